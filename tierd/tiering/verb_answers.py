"""Answers with a tierer what verbs want of it: the calls of `verb_messages`."""

from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

from tierd.base.errors import TierdError
from tierd.base.errors import Usage as WrongUsage
from tierd.base.ids import PartitionId
from tierd.remote.key_limits import check_topic_name
from tierd.remote.view import Waiting
from tierd.tiering import ahead
from tierd.tiering import verb_messages as m
from tierd.tiering.dropping import note
from tierd.tiering.tierer import Tierer
from tierd.tiering.usage import StoredRow, Usage
from tierd.tiering.why import Why, why_local, why_remote, why_uncopied

Handlers = dict[type, Callable[[Any], Coroutine[Any, Any, m.VerbMessage]]]


def handlers(tierer: Callable[[], Tierer], usage: Callable[[], Usage | None]) -> Handlers:
    """By message; *tierer* gives the one that is configured, or raises. An archive's process has only a *usage*."""
    return {**_doing(tierer), **_asking(tierer, usage)}


def _doing(tierer: Callable[[], Tierer]) -> Handlers:
    async def sweep(message: m.SweepBucket) -> m.VerbMessage:
        result = await tierer().sweep.run(dry=message.dry, purge=message.purge, retry=True)
        return m.Swept(message.call, result)

    async def check_name(message: m.CheckTopicName) -> m.VerbMessage:
        state = tierer().state
        problem = await state.blocking(lambda: check_topic_name(state.bucket.store, state.bucket.keys, message.topic))
        return m.TopicNameChecked(message.call, problem)

    async def look_into(message: m.LookInto) -> m.VerbMessage:
        return m.Looking(message.call, tierer().look_into(message.part, message.start, message.stop))

    async def gaps(message: m.GetGaps) -> m.VerbMessage:
        return m.GapsFound(message.call, await tierer().gaps.known())

    async def accept(message: m.AcceptGap) -> m.VerbMessage:
        accepted = await tierer().gaps.accept(
            message.topic,
            message.partition,
            message.start,
            message.stop,
            who=message.who,
            why=message.why,
            dry=message.dry,
        )
        return m.GapsFound(message.call, accepted)

    async def keep_file(message: m.KeepFile) -> m.VerbMessage:
        await tierer().keep_file(message.series, message.raw)
        return m.FileKept(message.call, None)

    async def get_file(message: m.GetFile) -> m.VerbMessage:
        return m.FileKept(message.call, await tierer().kept_file(message.series))

    async def pause(message: m.SetPause) -> m.VerbMessage:
        return m.PauseSet(message.call, await tierer().pause(message.pause, dry=message.dry))

    return {
        m.SetPause: pause,
        m.SweepBucket: sweep,
        m.CheckTopicName: check_name,
        m.LookInto: look_into,
        m.GetGaps: gaps,
        m.AcceptGap: accept,
        m.KeepFile: keep_file,
        m.GetFile: get_file,
    }


def _asking(tierer: Callable[[], Tierer], usage: Callable[[], Usage | None]) -> Handlers:
    async def outlook(message: m.GetOutlook) -> m.VerbMessage:
        retention = tierer().retention
        found = await retention.outlooks(message.within_ms, message.topic)
        return m.OutlookFound(message.call, retention.trouble(), found)

    async def why(message: m.GetWhy) -> m.VerbMessage:
        part, found = message.part, tierer()
        return m.WhyFound(message.call, *reasons(found, part))

    async def conditions(message: m.GetConditions) -> m.VerbMessage:
        found, state = tierer(), tierer().state
        notes = found.notes()
        return m.ConditionsFound(message.call, tuple(notes), tuple(await state.blocking(state.refusals.known)))

    async def failures(message: m.GetFailures) -> m.VerbMessage:
        return m.FailuresFound(message.call, tuple(tierer().state.failures.current()))

    async def used(message: m.GetUsage) -> m.VerbMessage:
        meter = usage()
        if meter is None:
            raise TierdError("the tierer is not configured yet")
        if message.since_start:
            return m.UsageFound(message.call, tuple(meter.since_start()))
        return m.UsageFound(message.call, await meter.rows(message.month))

    async def stored(message: m.GetStored) -> m.VerbMessage:
        state = tierer().state
        rows = await state.blocking(state.catalog.stored)
        return m.StoredFound(message.call, tuple(StoredRow(*row) for row in rows))

    return {
        m.GetConditions: conditions,
        m.GetFailures: failures,
        m.GetOutlook: outlook,
        m.GetWhy: why,
        m.GetUsage: used,
        m.GetStored: stored,
    }


def reasons(tierer: Tierer, part: PartitionId) -> tuple[Why | None, Why | None, Why | None]:
    """Why the next segment of *part* is not copied, the oldest local one is on the disk, the oldest remote one in the
    bucket. Raises WrongUsage when nobody knows the partition."""
    state, catalog, now_ms = tierer.state, tierer.state.catalog, tierer.state.clock.now_ms()
    view, row = state.views.get(part), catalog.partition(part)
    if view is None and row is None:
        raise WrongUsage("the tierer knows nothing of this partition")
    trouble = _trouble(tierer)
    copy = local = None
    if view is not None:
        waiting = tierer.copying.waiting(part)
        copy = _with(note(state, part), why_uncopied(view, waiting, tierer.copying.uncopied(part)))
        lost = {loss.segment_id for loss in state.losses.of(part)}
        committed = [(one.base, one.next_base) for one in ahead.copies(catalog, view, lost)]
        local = why_local(view, committed, now_ms=now_ms, trouble=trouble, waiting=waiting)
    remote = why_remote(
        view,
        catalog.segments(part),
        now_ms=now_ms,
        bucket_ms=state.now_ms(),
        delay_ms=ahead.delay_of(row),
        trouble=trouble,
    )
    return copy, local, remote


def _with(dropped: str | None, why: Why | None) -> Why | None:
    """What will never be copied is said beside what waits for it."""
    if dropped is None:
        return why
    return Why(reason="dropped", detail=dropped) if why is None else replace(why, detail=f"{why.detail}; {dropped}")


def _trouble(tierer: Tierer) -> Waiting | None:
    """What keeps all evictions and deletes from being done."""
    why = tierer.retention.trouble()
    return None if why is None else Waiting("clock" if tierer.state.held else "claim", why)
