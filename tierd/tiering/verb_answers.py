"""The tierer's handlers for status requests and admin commands in the modes that upload: own mode and watch mode."""

from dataclasses import replace

from tierd.base.errors import Usage
from tierd.base.ids import PartitionId
from tierd.ipc.calls import Call
from tierd.remote.failures import summarize
from tierd.remote.key_limits import check_topic_name
from tierd.remote.view import RemoteStatus, Waiting, WaitReason
from tierd.tiering import ahead
from tierd.tiering import messages as m
from tierd.tiering.base_tierer import BaseTierer
from tierd.tiering.dropping import note
from tierd.tiering.gaps import GapRow
from tierd.tiering.process import TiererProcess
from tierd.tiering.usage import StoredRow
from tierd.tiering.verbs import VerbResult
from tierd.tiering.why import Why, why_local, why_remote, why_uncopied


def register_uploader_handlers(process: TiererProcess, tierer: BaseTierer) -> None:
    context = tierer.state

    async def get_status(request: m.GetStatus, _: Call) -> tuple[RemoteStatus, ...]:
        return tuple(await tierer.status())

    async def get_conditions(request: m.GetConditions, _: Call) -> m.Conditions:
        return m.Conditions(tuple(tierer.notes()), tuple(await context.blocking(context.refusals.known)))

    async def get_stored(request: m.GetStored, _: Call) -> tuple[StoredRow, ...]:
        return tuple(StoredRow(*row) for row in await context.blocking(context.catalog.stored))

    async def check_name(request: m.CheckTopicName, _: Call) -> str | None:
        return await context.blocking(
            lambda: check_topic_name(context.bucket.store, context.bucket.keys, request.topic)
        )

    async def preview_retention(request: m.PreviewRetention, _: Call) -> m.RetentionPreview:
        previews = await tierer.retention.outlooks(request.within_ms, request.topic)
        return m.RetentionPreview(tierer.retention.trouble(), previews)

    async def rotate_keys(request: m.RotateKeys, call: Call) -> VerbResult:
        return await (tierer.rotation.plan() if request.dry else tierer.rotation.rotate(call.send_progress))

    async def accept_gap(gap: m.AcceptGap, _: Call) -> tuple[GapRow, ...]:
        return await tierer.gaps.accept(
            gap.topic, gap.partition, gap.start, gap.stop, who=gap.who, why=gap.why, dry=gap.dry
        )

    def add_health(health: m.Health) -> m.Health:
        return replace(health, paused=context.paused is not None, failures=tuple(summarize(context.failures.current())))

    process.health_hooks.append(add_health)
    process.reconfigure_hooks.append(tierer.reconfigure)
    process.rpc.register(
        m.GetStatus.handled_by(get_status),
        m.GetConditions.handled_by(get_conditions),
        m.GetFailures.handled_by(lambda *_: tuple(context.failures.current())),
        m.GetStored.handled_by(get_stored),
        m.CheckTopicName.handled_by(check_name),
        m.PreviewRetention.handled_by(preview_retention),
        m.ExplainPartition.handled_by(lambda request, _: m.Explanations(*reasons(tierer, request.part))),
        m.ListKeys.handled_by(lambda *_: tierer.rotation.uses()),
        m.RotateKeys.handled_by(rotate_keys),
        m.SweepBucket.handled_by(lambda request, _: tierer.sweep.run(dry=request.dry, purge=request.purge, retry=True)),
        m.RecheckRange.handled_by(lambda request, _: tierer.look_into(request.part, request.start, request.stop)),
        m.GetGaps.handled_by(lambda *_: tierer.gaps.known()),
        m.AcceptGap.handled_by(accept_gap),
        m.SetPause.handled_by(lambda request, _: tierer.pause(request.pause, dry=request.dry)),
    )


def reasons(tierer: BaseTierer, part: PartitionId) -> tuple[Why | None, Why | None, Why | None]:
    """Return the three fields of `Explanations` for a partition. Raises UsageError if the partition is unknown."""
    context, catalog, now_ms = tierer.state, tierer.state.catalog, tierer.state.clock.now_ms()
    view, row = context.views.get(part), catalog.partition(part)
    if view is None and row is None:
        raise Usage("this partition is not known to the tierer yet; try again shortly")
    blocked = _retention_blocker(tierer)
    copy = local = None
    if view is not None:
        waiting = tierer.copying.waiting(part)
        copy = _add_dropped_note(note(context, part), why_uncopied(view, waiting, tierer.copying.uncopied(part)))
        lost = {loss.segment_id for loss in context.losses.of(part)}
        committed = [(segment.base, segment.next_base) for segment in ahead.copies(catalog, view, lost)]
        local = why_local(view, committed, now_ms=now_ms, trouble=blocked, waiting=waiting)
    remote = why_remote(
        view,
        catalog.segments(part),
        now_ms=now_ms,
        bucket_ms=context.now_ms(),
        delay_ms=ahead.delay_of(row),
        trouble=blocked,
    )
    return copy, local, remote


def _add_dropped_note(dropped: str | None, why: Why | None) -> Why | None:
    """Add the description of segments that were dropped before upload to the explanation of the next upload."""
    if dropped is None:
        return why
    return Why(reason="dropped", detail=dropped) if why is None else replace(why, detail=f"{why.detail}; {dropped}")


def _retention_blocker(tierer: BaseTierer) -> Waiting | None:
    """Return the condition that suspends all evictions and deletes, if there is one."""
    detail = tierer.retention.trouble()
    return None if detail is None else Waiting(WaitReason.CLOCK if tierer.state.held else WaitReason.CLAIM, detail)
