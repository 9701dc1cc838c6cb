"""Deletes released segments from the bucket. See `manager.py` for the whole rule and its terms.

A segment is released when the log start offset passes it or its topic is deleted. It is deleted once
`tierd.delete.delay.ms` has elapsed, unless the current limits retain it (`cancelled_deletes.py`).

A reader of the bucket must never take a deletion for a loss, nor find a manifest without its data. The order is
therefore (remote/PROTOCOLS.md, "Deleting"):

1. Write the head with the new log start offset. A partition whose head cannot be written is skipped. The segments of a
   deleted topic are released only after its tombstone is written.
2. Verify ownership, and apply the current limits once more.
3. Record DELETE_STARTED in the catalog.
4. Delete the manifests. Then, in a second request, delete the other objects of the segments whose manifest is gone.
5. Remove the catalog rows. The heads of a deleted topic are deleted when their partitions have no rows left.

A row that stays DELETE_STARTED is deleted again from step 2, which is harmless. Its `due_ms` says when:

    due_ms   Cause                                                  Next attempt
    None     a crash or an outage interrupted the delete            the next tick
    set      the bucket refused it (access denied, Object Lock)     a day later, or in a sweep
    set      a failed or superseded upload is scheduled for it      at that time

A superseded segment stays while it has the only copy of some records (`reader/catalog/lost_segments.py`).

A batch may span partitions, and batches run in parallel. The rows are read in rounds of bounded size. A partition is
skipped until it is loaded.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched, groupby

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import without_kept
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.status_queries import REFUSED_RETRY_MS, BatchRefusal, RefusedDeletes
from tierd.remote.format.failures import Operation, is_permanent
from tierd.remote.format.rewrites import is_rewritten
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import DeleteOutcome
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.expiry_plan import delete_delay_ms
from tierd.tiering.context.fan_out import FanOut, require_ownership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import COMMIT_WITHIN_MS
from tierd.tiering.retention.cancelled_deletes import DeleteCanceller
from tierd.tiering.sweep.old_versions import index_refused
from tierd.tiering.upload.publisher import MetadataPublisher

log = logging.getLogger(__name__)

Results = dict[PartitionId, TierdError | None]
"""The partitions that a tick has worked on, each with its error or None."""

_MAX_KEYS = 1_000
"""The S3 limit for one DeleteObjects request."""
BATCH = _MAX_KEYS // 2
"""Segments per batch. The second request of a batch deletes two objects of each."""
_ROUND_SEGMENTS = 10_000
"""Released segments are read from the catalog in rounds of about this many, which take about 15 MB."""
_WINDOW_SEGMENTS = 4 * BATCH
"""The most that one partition adds to a round. The check of a batch reads the partition's earlier ones again."""
_FIRST_WINDOW_SEGMENTS = 16
"""This many usually show whether a partition has anything to delete."""
_PROGRESS_INTERVAL_MS = 60_000


@dataclass(eq=False)
class RemoteDeleter:
    """Deletes the segments of expired offsets and of deleted topics from the bucket, after the delete delay.

    Runs on the event loop; the requests run in threads.
    """

    context: TiererContext
    publisher: MetadataPublisher
    may_delete: Callable[[], Awaitable[bool]]
    canceller: DeleteCanceller
    check_range: Callable[[PartitionId, Span], Awaitable[None]]
    """Lists the live segments with these base offsets, and records the faulty ones as lost."""

    async def tick(self) -> None:
        """Delete the released segments that are due, resume interrupted deletes, and remove emptied deleted topics."""
        context = self.context
        await asyncio.to_thread(context.catalog.release_deleted_topics)
        now_ms = context.now_ms()
        with_released = await self._find_partitions_with_deletable(now_ms)
        started = self.started_and_due()
        with_started = [row.remote.part for row in started]
        emptied = [row.part for row in self._emptied_partitions()]
        pending = {*with_released, *with_started, *emptied}
        context.failures.retain(Operation.DELETE, pending)  # forgets the failures of the other partitions
        if not pending or not await self.may_delete():
            return
        fan_out = FanOut(context)
        results: Results = {}
        try:
            await self._delete_all(fan_out, await self._confirm_rewrites(fan_out, started, results), now_ms, results)
            if await self._delete_released(fan_out, with_released, now_ms, results):
                await self._delete_heads(fan_out, results)
        finally:
            self._record_results(results)

    async def _confirm_rewrites(
        self, fan_out: FanOut, rows: Sequence[CatalogSegment], results: Results
    ) -> Sequence[CatalogSegment]:
        """Return *rows* without the replaced segments whose replacement is not in the head, or is damaged."""
        catalog = self.context.catalog
        replaced: dict[PartitionId, list[CatalogSegment]] = {}
        for row in rows:
            if row.is_superseded and catalog.read_rewrites(row.remote.part).has_rewritten:
                replaced.setdefault(row.remote.part, []).append(row)
        if not replaced:
            return rows
        confirmed = [row for row in rows if not (row.is_superseded and row.remote.part in replaced)]

        async def confirm(part: PartitionId) -> None:
            start, stop = replaced[part][0].remote.base, max(row.remote.next_base for row in replaced[part])
            bases = [
                row.remote.base for row in catalog.committed(part, start, stop) if is_rewritten(row.remote.segment_id)
            ]
            if bases:
                await self.check_range(part, (bases[0], bases[-1] + 1))
            if await self.publisher.ensure_head_current(part):
                confirmed.extend(await asyncio.to_thread(_select_unneeded, catalog, replaced[part]))

        await fan_out.for_each(replaced, confirm, results.__setitem__)
        return confirmed

    async def _delete_released(
        self, fan_out: FanOut, parts: Iterable[PartitionId], now_ms: int, results: Results
    ) -> bool:
        """Delete in rounds. Return False if an outage or another owner has ended that."""
        context = self.context
        positions = dict.fromkeys(parts, 0)
        done, reported_ms = 0, context.clock.monotonic_ms()
        while rows := await self._read_round(positions, now_ms):
            if fan_out.aborted is not None or not await context.ownership.verify(COMMIT_WITHIN_MS):
                return False
            published = await self._write_heads(rows)
            for part in {row.remote.part for row in rows} - {row.remote.part for row in published}:
                positions.pop(part, None)
            await self._delete_all(fan_out, published, now_ms, results)
            done += len(published)
            if positions and context.clock.monotonic_ms() - reported_ms >= _PROGRESS_INTERVAL_MS:
                reported_ms = context.clock.monotonic_ms()
                log.info("deleting expired segments", extra={"segments": done, "partitions_left": len(positions)})
        return True

    async def _find_partitions_with_deletable(self, now_ms: int) -> list[PartitionId]:
        """Cancel the due deletes that the current limits retain, and return the partitions that still have some."""
        parts = []
        for part in await self.due_partitions(now_ms):
            if self.context.held:
                await self.canceller.cancel(part)
            if await self._has_deletable(part, now_ms):
                parts.append(part)
        return parts

    async def _has_deletable(self, part: PartitionId, now_ms: int) -> bool:
        rows, start = await self.read_deletable(part, now_ms, 0, _FIRST_WINDOW_SEGMENTS)
        while start is not None and not rows:
            rows, start = await self.read_deletable(part, now_ms, start)
        return bool(rows)

    async def _write_heads(self, rows: Sequence[CatalogSegment]) -> list[CatalogSegment]:
        """Write the heads of the partitions of *rows*, and return the rows whose head is now current."""
        current = await self.publisher.write_each(_list_partitions(rows))
        return [row for row in rows if row.remote.part in current]

    async def retry_refused(self) -> int:
        """Repeat the refused deletes now, and return how many segments remain. Raises the bucket's errors."""
        context = self.context
        rows = _select_unneeded(context.catalog, context.refusals.list_segments())
        delete = partial(self._delete, now_ms=context.now_ms())
        await context.bucket.transfers.for_each(batched(rows, BATCH, strict=False), delete)
        return len(_select_unneeded(context.catalog, context.refusals.list_segments()))

    def started_and_due(self) -> list[CatalogSegment]:
        """Return the segments whose delete was interrupted, or was scheduled for a time that has come."""
        context = self.context
        trusted_now_ms = context.clock_guard.expiry_time_ms(context.options.age_guard_ms)
        due = due_deletes(context.catalog, min(context.now_ms(), trusted_now_ms))
        return self.canceller.select_unretained(due)

    async def due_partitions(self, now_ms: int) -> list[PartitionId]:
        """Return the partitions that may have deletable segments."""
        return await asyncio.to_thread(self.context.catalog.partitions_due_for_deletion, now_ms, DAY_MS)

    async def read_deletable(
        self, part: PartitionId, now_ms: int, start: int, limit: int | None = None
    ) -> tuple[list[CatalogSegment], int | None]:
        """Return the next segments whose delete delay has elapsed, and that the current limits do not retain.

        They ascend from the base offset *start*. The second result is where to continue, or None after the last one.
        """
        catalog, limit = self.context.catalog, limit or _WINDOW_SEGMENTS
        if not catalog.is_loaded(part):
            return [], None
        delay_ms = delete_delay_ms(catalog.partition(part))
        released = await asyncio.to_thread(catalog.released_before, part, now_ms - delay_ms, start=start, limit=limit)
        verdict = self.context.clock_guard.check()

        def has_delay_elapsed(row: CatalogSegment) -> bool:
            if not delay_ms:
                return True  # this does not depend on the clock
            if row.released_ms is None:
                return False
            deadline_ms = verdict.deadline_ms(row.released_ms, delay_ms)
            return deadline_ms is not None and deadline_ms <= now_ms

        # If the limit separates two rows of one base offset, the second waits for the next tick.
        next_start = released[-1].remote.base + 1 if len(released) == limit else None
        return self.canceller.select_unretained(filter(has_delay_elapsed, released)), next_start

    async def _read_round(self, positions: dict[PartitionId, int], now_ms: int) -> list[CatalogSegment]:
        """Read one window of each of the first partitions, and advance or remove their *positions*."""
        rows: list[CatalogSegment] = []
        while positions and not rows:
            for part in list(positions):
                window, start = await self.read_deletable(part, now_ms, positions[part])
                rows += window
                if start is None:
                    del positions[part]
                else:
                    positions[part] = start
                if len(rows) >= _ROUND_SEGMENTS:
                    break
        return rows

    async def _delete_all(self, fan_out: FanOut, rows: Sequence[CatalogSegment], now_ms: int, results: Results) -> None:
        delete = partial(self._delete, now_ms=now_ms)
        await _run_batches(
            fan_out, batched(rows, BATCH, strict=False), delete, results, part_of=lambda row: row.remote.part
        )

    async def _delete(self, batch: Sequence[CatalogSegment], *, now_ms: int) -> None:
        context = self.context
        await require_ownership(context)
        batch = self.canceller.select_unretained(batch)  # a limit may have been raised meanwhile
        if not batch:
            return
        for row in batch:
            context.drop_cached(row.remote.segment_id)
        delete = partial(_delete_batch, context.bucket, context.catalog, context.refusals, batch, now_ms=now_ms)
        deleted = await context.blocking(delete, Priority.BACKGROUND)
        counts = Counter(row.remote.part for row in deleted)
        for part in _list_partitions(batch):
            fields = {"partition": context.views.name_of(part), "segments": counts[part]}
            log.info("remote segments deleted", extra=fields)
            context.notify_broker(part)

    async def _delete_heads(self, fan_out: FanOut, results: Results) -> None:
        async def delete(batch: Sequence[CatalogPartition]) -> None:
            await require_ownership(self.context)
            await self.publisher.delete_partitions(batch)

        batches = batched(self._emptied_partitions(), _MAX_KEYS, strict=False)
        await _run_batches(fan_out, batches, delete, results, part_of=lambda row: row.part)

    def _emptied_partitions(self) -> list[CatalogPartition]:
        """Return the partitions of deleted topics that have no segments left and whose tombstone has been written."""
        return [row for row in self.context.catalog.emptied_partitions() if row.part not in self.context.views]

    def _record_results(self, results: Results) -> None:
        context = self.context
        if context.stopping:
            return
        for part, error in results.items():
            if error is None:
                context.failures.succeeded(Operation.DELETE, part)
            else:
                fields = {"partition": context.views.name_of(part)}
                log.warning("remote delete failed and will be retried: %s", error, extra=fields)
                context.partition_failed(Operation.DELETE, error, part)


async def _run_batches[Row](
    fan_out: FanOut,
    batches: Iterable[Sequence[Row]],
    delete: Callable[[Sequence[Row]], Awaitable[None]],
    results: Results,
    *,
    part_of: Callable[[Row], PartitionId],
) -> None:
    """Run *delete* for all *batches*, and add the result for each of their partitions to *results*.

    A batch that is rejected permanently is repeated for each partition alone, so that one cannot block the others.
    """
    to_repeat: dict[PartitionId, list[Row]] = {}
    shared_rejections: dict[PartitionId, TierdError] = {}

    async def run(batch: Sequence[Row]) -> None:
        await delete(batch)
        for row in batch:
            results.setdefault(part_of(row), None)  # the error of another batch stays

    def on_error(batch: Sequence[Row], error: TierdError) -> None:
        errors = dict.fromkeys(map(part_of, batch), error)
        if len(errors) == 1 or not is_permanent(error):
            results.update(errors)
            return
        shared_rejections.update(errors)
        for row in batch:
            to_repeat.setdefault(part_of(row), []).append(row)

    await fan_out.for_each(batches, run, on_error)
    await fan_out.for_each(to_repeat.values(), run, on_error)
    if fan_out.aborted is not None:  # some were not repeated, so it is unknown which partition is at fault
        results.update(shared_rejections)


def _list_partitions(rows: Iterable[CatalogSegment]) -> list[PartitionId]:
    return list(dict.fromkeys(row.remote.part for row in rows))


def delete_segments(
    bucket: Bucket, catalog: Catalog, refusals: RefusedDeletes, segments: Sequence[CatalogSegment], *, now_ms: int
) -> int:
    """Delete the segments (steps 3 to 5), and return how many were deleted. Blocking.

    The caller must have decided that they may be deleted. A refused delete stays DELETE_STARTED and is due again in a
    day. After RemoteUnavailable, `due_deletes` returns the unfinished ones.
    """
    with bucket.transfers.group(Priority.BACKGROUND) as group:
        delete = partial(_delete_batch, bucket, catalog, refusals, now_ms=now_ms)
        return sum(map(len, group.imap_unordered(delete, batched(segments, BATCH, strict=False))))


def due_deletes(catalog: Catalog, now_ms: int) -> list[CatalogSegment]:
    """Return the DELETE_STARTED segments that are due, except superseded ones that have the only copy of a record."""
    return _select_unneeded(catalog, catalog.list_due_deletes(now_ms))


def _select_unneeded(catalog: Catalog, rows: Iterable[CatalogSegment]) -> list[CatalogSegment]:
    """Drop the rows that have the only copy of a record, and those of partitions for which that is not known yet."""
    return without_kept(catalog, (row for row in rows if catalog.is_loaded(row.remote.part)))


def _delete_batch(
    bucket: Bucket, catalog: Catalog, refusals: RefusedDeletes, batch: Sequence[CatalogSegment], *, now_ms: int
) -> list[CatalogSegment]:
    """Delete the segments of one batch, and return those that were not refused. Blocking."""
    _record_started(catalog, batch)
    with_objects = [row for row in batch if row.remote.size_bytes]  # an empty segment is only an entry in the head
    _abort_unfinished_uploads(bucket, with_objects)
    refused = _delete_objects(bucket, with_objects)
    return _record_outcomes(catalog, refusals, batch, refused, retry_ms=now_ms + REFUSED_RETRY_MS)


def _record_started(catalog: Catalog, batch: Sequence[CatalogSegment]) -> None:
    """Record the deletes, and remember the superseded segments, so that they are not adopted if they are put back."""
    catalog.mark_delete_started(*[row for row in batch if row.state is not CopyState.DELETE_STARTED])
    superseded = (row for row in batch if row.is_superseded)
    for part, rows in groupby(superseded, lambda row: row.remote.part):
        catalog.expiries.add_superseded(part, rows)


def _abort_unfinished_uploads(bucket: Bucket, rows: Sequence[CatalogSegment]) -> None:
    """Abort the multipart uploads that failed or interrupted attempts have left behind."""

    def abort(row: CatalogSegment) -> None:
        for upload in list(bucket.store.list_uploads(row.remote.log_key)):
            bucket.store.abort_upload(upload.key, upload.upload_id)

    unfinished = [row for row in rows if row.remote.log_etag is None and row.records is None]
    with bucket.transfers.group() as group:
        list(group.imap_unordered(abort, unfinished))


def _delete_objects(bucket: Bucket, rows: Sequence[CatalogSegment]) -> dict[str, DeleteOutcome]:
    """Delete the manifests, and then the data of those that are gone. Return the refusals by key."""
    refused = index_refused(bucket.store.delete([row.remote.manifest_key for row in rows]))
    without_manifest = [row.remote for row in rows if row.remote.manifest_key not in refused]
    data_keys = [key for remote in without_manifest for key in (remote.log_key, remote.indexes_key)]
    return refused | index_refused(bucket.store.delete(data_keys))


def _record_outcomes(
    catalog: Catalog,
    refusals: RefusedDeletes,
    batch: Sequence[CatalogSegment],
    refused: Mapping[str, DeleteOutcome],
    *,
    retry_ms: int,
) -> list[CatalogSegment]:
    """Schedule the segments that have a *refused* object for *retry_ms*. Remove the rows of the rest, and return it."""
    refused_by_partition: dict[PartitionId, list[DeleteOutcome]] = {}
    deleted: list[CatalogSegment] = []
    remaining: list[CatalogSegment] = []
    for row in batch:
        keys = [row.remote.stem + kind for kind in reversed(ObjectKind)]
        refused_objects = [refused[key] for key in keys if key in refused]
        refused_by_partition.setdefault(row.remote.part, []).extend(refused_objects)
        if refused_objects:
            remaining.append(row)
        else:
            deleted.append(row)
    if remaining:
        catalog.mark_delete_started(*remaining, due_ms=retry_ms)
    catalog.mark_delete_finished(*deleted)

    refusal = BatchRefusal.of(refused.values())
    if refusal is not None:  # log once per batch
        fields = {"key": refusal.key, "reason": refusal.why, "locked_until_ms": refusal.until_ms}
        log.error("the bucket refused a delete; retrying in one day", extra={"segments": len(remaining), **fields})
    summaries = {part: BatchRefusal.of(outcomes) for part, outcomes in refused_by_partition.items()}
    refusals.record_batch(summaries, retry_ms)
    return deleted
