"""RPC handlers for status requests and admin commands, in the modes that upload: own mode and watch mode."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from tierd.base.errors import UsageError
from tierd.base.ids import PartitionId
from tierd.broker.worker.client import LOW_PRIORITY_COMMAND, WorkerClient
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.process import TiererProcess
from tierd.ipc.rpc import Call
from tierd.reader.catalog.status_queries import list_deleted_topics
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
    tierer.rewriter.replacer.host = WorkerClient(process.clock, command=LOW_PRIORITY_COMMAND)

    async def get_conditions() -> m.Conditions:
        refused = tuple(await asyncio.to_thread(context.refusals.current))
        deleted = await asyncio.to_thread(list_deleted_topics, context.catalog)
        records = await asyncio.to_thread(list_deleted_records or partial(list_from_catalog, context.catalog))
        return m.Conditions(tuple(tierer.notes()), refused, deleted, tierer.notices.open.unverified, records)

    async def get_stored(*, by_topic: bool) -> tuple[StoredRow, ...]:
        rows = tuple(StoredRow(*row) for row in await asyncio.to_thread(context.catalog.stored_by_topic))
        total = StoredRow("", sum(row.segments for row in rows), sum(row.bytes for row in rows))
        return rows if by_topic else (total,)

    async def check_name(topic: str) -> str | None:
        return await context.blocking(lambda: check_topic_name(context.bucket.store, context.bucket.keys, topic))

    async def probe_conditional_writes() -> bool:
        return not describe_backend(context.bucket.url).needs_probe or await has_conditional_writes(context)

    async def preview_retention(within_ms: int, topic: str | None) -> m.RetentionPreviews:
        previews = await tierer.retention.preview(within_ms, topic)
        return m.RetentionPreviews(tierer.retention.blocking_reason(), previews)

    async def rotate_keys(call: Call, *, dry: bool) -> CommandResult:
        return await (tierer.rotation.plan() if dry else tierer.rotation.rotate(call.send_progress))

    async def accept_gaps(
        topic: str, partition: int | None, start: int | None, stop: int | None, *, who: str, why: str, dry: bool
    ) -> tuple[GapRow, ...]:
        if partition is None:
            return await tierer.gaps.accept_topic(topic, who=who, why=why, dry=dry)
        return await tierer.gaps.accept(topic, partition, start, stop, who=who, why=why, dry=dry)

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
        m.get_status.handled_with_call(lambda call: _send_status(tierer, call)),
        m.get_conditions.handled_by(get_conditions),
        m.get_failures.handled_by(lambda: tuple(context.failures.current())),
        m.get_source_policies.handled_by(context.policies.list_last_known),
        m.get_stored.handled_by(get_stored),
        m.check_topic_name.handled_by(check_name),
        m.probe_conditional_writes.handled_by(probe_conditional_writes),
        m.preview_retention.handled_by(preview_retention),
        m.preview_change.handled_by(tierer.retention.preview_change),
        m.explain_partition.handled_by(lambda part: context.pages.retry(partial(_explain, tierer, part))),
        m.list_keys.handled_by(lambda: tierer.rotation.read_keys()),  # own mode replaces `rotation` when it opens
        m.rotate_keys.handled_with_call(rotate_keys),
        m.sweep_bucket.handled_with_call(
            lambda call, *, dry, purge: tierer.sweeper.run(dry=dry, purge=purge, retry=True, report=call.send_progress)
        ),
        m.compact.handled_with_call(
            lambda call, topic, *, dry: tierer.rewrite_reports.compact(topic, dry=dry, report=call.send_progress)
        ),
        m.explain_rewrites.handled_by(tierer.rewrite_reports.explain),
        m.recheck_range.handled_by(tierer.recheck_range),
        m.repair_topic_file.handled_by(tierer.publisher.repair_topic_file),
        m.get_gaps.handled_by(tierer.gaps.list_gaps),
        m.accept_gap.handled_by(accept_gaps),
        m.acknowledge.handled_by(tierer.notices.acknowledge),
        m.set_pause.handled_by(tierer.pause),
    )


def _count_waiting(tierer: BaseTierer, outage: Outage) -> Outage:
    """Count the partitions that have a segment to upload, or that watch mode cannot take over during *outage*."""
    unarchived = (row for row in tierer.context.failures.current() if row.operation is Operation.ARCHIVE)
    waiting = {row.where for row in unarchived if row.partition is not None and row.awaits_bucket}
    waiting.update(map(str, tierer.scheduler.planner.list_waiting_partitions()))
    return replace(outage, waiting_partitions=len(waiting))


async def _send_status(tierer: BaseTierer, call: Call) -> None:
    rows = await tierer.status()
    for start in range(0, len(rows), _STATUS_BATCH_ROWS):
        call.send_progress(tuple(rows[start : start + _STATUS_BATCH_ROWS]))
        await asyncio.sleep(0)


async def _explain(tierer: BaseTierer, part: PartitionId) -> m.Explanations:
    return explain_partition(tierer, part)


def explain_partition(tierer: BaseTierer, part: PartitionId) -> m.Explanations:
    """Raises UsageError if the partition is unknown."""
    context, catalog, now_ms = tierer.context, tierer.context.catalog, tierer.context.clock.now_ms()
    view, row = context.views.get(part), catalog.partition(part)
    copy = tierer.explain_without_view(part) if view is None else None
    if view is None and row is None and copy is None:
        raise UsageError("the upload state of this partition is not known yet; try again shortly")
    waiting = None
    if view is not None:
        waiting = tierer.scheduler.planner.waiting(part)
        upload = explain_upload(view, waiting, tierer.scheduler.planner.uncopied(part))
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
