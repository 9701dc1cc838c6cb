"""RPC handlers for status requests and admin commands, in the modes that upload: own mode and watch mode."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from tierd.base.errors import UsageError
from tierd.base.ids import PartitionId
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.process import TiererProcess
from tierd.ipc.rpc import Call
from tierd.reader.catalog.status_queries import list_deleted_topics
from tierd.reader.inventory.open_notices import OpenNotices
from tierd.remote.features.server import describe_backend
from tierd.remote.format.failures import Operation, summarize
from tierd.remote.format.views import Waiting, WaitReason
from tierd.remote.object_keys import check_topic_name
from tierd.status.problems import Outage
from tierd.status.retention import DeletedRecords
from tierd.tiering.context.bucket_probe import has_conditional_writes
from tierd.tiering.context.bucket_usage import StoredRow
from tierd.tiering.engine.base_tierer import BaseTierer
from tierd.tiering.interface.command_results import CommandResult, GapRow
from tierd.tiering.retention.deleted_records import list_from_catalog
from tierd.tiering.retention.emergency_drop import describe_dropped
from tierd.tiering.retention.preview import ChangePreview
from tierd.tiering.why import Explanation, explain_retention, explain_upload

_STATUS_BATCH_ROWS = 40


def register_uploader_handlers(
    process: TiererProcess,
    tierer: BaseTierer,
    list_deleted_records: Callable[[], tuple[DeletedRecords, ...]] | None = None,
) -> None:
    """Register the handlers of the admin requests that every uploading tierer serves.

    *list_deleted_records* is needed if the tierer's catalog does not cover the whole bucket.
    """
    context = tierer.context

    async def get_conditions(request: m.GetConditions, _: Call) -> m.Conditions:
        refused = tuple(await asyncio.to_thread(context.refusals.current))
        deleted = await asyncio.to_thread(list_deleted_topics, context.catalog)
        records = await asyncio.to_thread(list_deleted_records or partial(list_from_catalog, context.catalog))
        return m.Conditions(tuple(tierer.notes()), refused, deleted, tierer.notices.open.unverified, records)

    async def get_stored(request: m.GetStored, _: Call) -> tuple[StoredRow, ...]:
        rows = tuple(StoredRow(*row) for row in await asyncio.to_thread(context.catalog.stored_by_topic))
        total = StoredRow("", sum(row.segments for row in rows), sum(row.bytes for row in rows))
        return rows if request.by_topic else (total,)

    async def check_name(request: m.CheckTopicName, _: Call) -> str | None:
        return await context.blocking(
            lambda: check_topic_name(context.bucket.store, context.bucket.keys, request.topic)
        )

    async def probe_conditional_writes(request: m.ProbeConditionalWrites, _: Call) -> bool:
        return not describe_backend(context.bucket.url).needs_probe or await has_conditional_writes(context)

    async def preview_retention(request: m.PreviewRetention, _: Call) -> m.RetentionPreviews:
        previews = await tierer.retention.preview(request.within_ms, request.topic)
        return m.RetentionPreviews(tierer.retention.blocking_reason(), previews)

    async def preview_change(request: m.PreviewChange, _: Call) -> tuple[ChangePreview, ...]:
        return await tierer.retention.preview_change(request.logs, delete_all=request.delete_all)

    async def rotate_keys(request: m.RotateKeys, call: Call) -> CommandResult:
        return await (tierer.rotation.plan() if request.dry else tierer.rotation.rotate(call.send_progress))

    async def acknowledge(request: m.Acknowledge, _: Call) -> OpenNotices:
        return await tierer.notices.acknowledge(request.topic, who=request.who, why=request.why, dry=request.dry)

    def add_health(health: m.Health) -> m.Health:
        return replace(
            health,
            pause=context.paused,
            outage=health.outage and _count_waiting(tierer, health.outage),
            failures=tuple(summarize(context.list_unexplained_failures())),
            failed_uploads=context.failures.failed_uploads,
        )

    process.health_hooks.append(add_health)
    process.reconfigure_hooks.append(tierer.reconfigure)
    process.rpc.register(
        m.GetStatus.handled_by(lambda _, call: _send_status(tierer, call)),
        m.GetConditions.handled_by(get_conditions),
        m.GetFailures.handled_by(lambda *_: tuple(context.failures.current())),
        m.GetSourcePolicies.handled_by(lambda *_: context.policies.list_last_known()),
        m.GetStored.handled_by(get_stored),
        m.CheckTopicName.handled_by(check_name),
        m.ProbeConditionalWrites.handled_by(probe_conditional_writes),
        m.PreviewRetention.handled_by(preview_retention),
        m.PreviewChange.handled_by(preview_change),
        m.ExplainPartition.handled_by(lambda request, _: context.pages.retry(partial(_explain, tierer, request.part))),
        m.ListKeys.handled_by(lambda *_: tierer.rotation.read_keys()),
        m.RotateKeys.handled_by(rotate_keys),
        m.SweepBucket.handled_by(
            lambda request, call: tierer.sweeper.run(
                dry=request.dry, purge=request.purge, retry=True, report=call.send_progress
            )
        ),
        m.RecheckRange.handled_by(lambda request, _: tierer.recheck_range(request.part, request.start, request.stop)),
        m.RepairTopicFile.handled_by(lambda request, _: tierer.publisher.repair_topic_file(request.topic_id)),
        m.GetGaps.handled_by(lambda *_: tierer.gaps.list_gaps()),
        m.AcceptGap.handled_by(lambda request, _: _accept_gaps(tierer, request)),
        m.Acknowledge.handled_by(acknowledge),
        m.SetPause.handled_by(lambda request, _: tierer.pause(request.pause, dry=request.dry)),
    )


async def _accept_gaps(tierer: BaseTierer, gap: m.AcceptGap) -> tuple[GapRow, ...]:
    if gap.partition is None:
        return await tierer.gaps.accept_topic(gap.topic, who=gap.who, why=gap.why, dry=gap.dry)
    return await tierer.gaps.accept(
        gap.topic, gap.partition, gap.start, gap.stop, who=gap.who, why=gap.why, dry=gap.dry
    )


def _count_waiting(tierer: BaseTierer, outage: Outage) -> Outage:
    """Count the partitions that have a segment to upload, or that watch mode cannot take over during *outage*."""
    unarchived = (row for row in tierer.context.failures.current() if row.operation is Operation.ARCHIVE)
    waiting = {row.where for row in unarchived if row.partition is not None and row.awaits_bucket}
    return replace(outage, waiting_partitions=len(waiting | set(map(str, tierer.scheduler.list_waiting_partitions()))))


async def _send_status(tierer: BaseTierer, call: Call) -> None:
    rows = await tierer.status()
    for start in range(0, len(rows), _STATUS_BATCH_ROWS):
        call.send_progress(tuple(rows[start : start + _STATUS_BATCH_ROWS]))
        await asyncio.sleep(0)


async def _explain(tierer: BaseTierer, part: PartitionId) -> m.Explanations:
    return m.Explanations(*explain_partition(tierer, part))


def explain_partition(
    tierer: BaseTierer, part: PartitionId
) -> tuple[Explanation | None, Explanation | None, Explanation | None]:
    """Return the three fields of `Explanations` for a partition. Raises UsageError if the partition is unknown."""
    context, catalog, now_ms = tierer.context, tierer.context.catalog, tierer.context.clock.now_ms()
    view, row = context.views.get(part), catalog.partition(part)
    copy = tierer.explain_without_view(part) if view is None else None
    if view is None and row is None and copy is None:
        raise UsageError("the upload state of this partition is not known yet; try again shortly")
    waiting = None
    if view is not None:
        waiting = tierer.scheduler.waiting(part)
        upload = explain_upload(view, waiting, tierer.scheduler.uncopied(part))
        copy = _add_dropped_note(describe_dropped(context, part), upload)
    local, remote = explain_retention(
        catalog,
        part,
        view,
        context.losses.ids(part),
        now_ms=now_ms,
        bucket_ms=context.now_ms(),
        blocker=_retention_blocker(tierer),
        waiting=waiting,
    )
    return copy, local, remote


def _add_dropped_note(dropped: str | None, why: Explanation | None) -> Explanation | None:
    """Add the description of segments that were dropped before upload to the explanation of the next upload."""
    if dropped is None:
        return why
    if why is None:
        return Explanation(reason="dropped", detail=dropped, dropped=dropped)
    return replace(why, detail=f"{why.detail}; {dropped}", dropped=dropped)


def _retention_blocker(tierer: BaseTierer) -> Waiting | None:
    """Return the condition that suspends all evictions and deletes, if there is one."""
    detail = tierer.retention.blocking_reason()
    if detail is None:
        return None
    reason = WaitReason.CLOCK if tierer.context.held else WaitReason.CLAIM
    return Waiting(reason, detail, tierer.context.claim.awaits_bucket)
