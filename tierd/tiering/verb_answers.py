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
    state = tierer.state

    async def get_status(request: m.GetStatus, _: Call) -> tuple[RemoteStatus, ...]:
        return tuple(await tierer.status())

    async def get_conditions(request: m.GetConditions, _: Call) -> m.Conditions:
        return m.Conditions(tuple(tierer.notes()), tuple(await state.blocking(state.refusals.known)))

    async def get_stored(request: m.GetStored, _: Call) -> tuple[StoredRow, ...]:
        return tuple(StoredRow(*row) for row in await state.blocking(state.catalog.stored))

    async def check_name(request: m.CheckTopicName, _: Call) -> str | None:
        return await state.blocking(lambda: check_topic_name(state.bucket.store, state.bucket.keys, request.topic))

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
        return replace(health, paused=state.paused is not None, failures=tuple(summarize(state.failures.current())))

    process.health_hooks.append(add_health)
    process.reconfigure_hooks.append(tierer.reconfigure)
    process.rpc.register(
        m.GetStatus.handled_by(get_status),
        m.GetConditions.handled_by(get_conditions),
        m.GetFailures.handled_by(lambda *_: tuple(state.failures.current())),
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
    """Why the next segment of *part* is not copied, the oldest local one is on the disk, the oldest remote one in the
    bucket. Raises Usage when nobody knows the partition."""
    state, catalog, now_ms = tierer.state, tierer.state.catalog, tierer.state.clock.now_ms()
    view, row = state.views.get(part), catalog.partition(part)
    if view is None and row is None:
        raise Usage("the tierer knows nothing of this partition")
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


def _trouble(tierer: BaseTierer) -> Waiting | None:
    """What keeps all evictions and deletes from being done."""
    why = tierer.retention.trouble()
    return None if why is None else Waiting(WaitReason.CLOCK if tierer.state.held else WaitReason.CLAIM, why)
