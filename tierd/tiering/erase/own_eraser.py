"""Plans and carries out `tierd erase` in the bucket when tierd is the broker (remote/PROTOCOLS.md, "Erasing").

Event loop thread only.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.segment_scans import count_partitions_at_once
from tierd.remote.format.heads import Head, update_head, with_erased_to
from tierd.remote.format.topic_files import read_topic
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.expiry_plan import read_expiry
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.erase.plan import (
    ErasedPartition,
    ErasePlan,
    EraseProgress,
    EraseResult,
    EraseTarget,
    Erasure,
    LocalSegments,
    Remainder,
    RemainderKind,
    TopicLiveness,
    describe_kept,
    describe_offsets,
    find_stop,
)
from tierd.tiering.erase.topic_objects import (
    TopicObjects,
    find_displaced_topics,
    find_partitions,
    read_expired_segments,
)
from tierd.tiering.erase.wal_eraser import WalEraser
from tierd.tiering.interface.command_results import ProgressCallback
from tierd.tiering.retention.remote_deleter import delete_segments
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler


@dataclass(frozen=True, slots=True)
class OwnEraser:
    """Plans an erasure, records it in the heads, and deletes its objects. Each step can be repeated.

    The broker deletes the local segments between `record` and `erase`. All methods raise RemoteUnavailable.
    """

    context: TiererContext
    publisher: MetadataPublisher
    scheduler: UploadScheduler
    purge_cache: Callable[[], Awaitable[None]]
    wal: WalEraser
    cancel_rewrite: Callable[[PartitionId], Awaitable[None]] = lambda part: asyncio.sleep(0)

    async def plan(self, target: EraseTarget, before_ms: int | None, local: Sequence[LocalSegments]) -> ErasePlan:
        """Choose the offsets to erase in the target's topics. Nothing is changed.

        Only the broker knows which topic is live, so the plan has all of them as deleted.
        """
        context, topic = self.context, target.topic
        await self.require_claim()
        objects = await context.blocking(partial(TopicObjects, context.bucket, topic))
        by_part = {segments.part: segments for segments in local}
        parts = await context.blocking(partial(find_partitions, context.bucket, topic))
        logged_ends = await self.wal.read_logged_ends(topic)
        parts |= {*by_part, *logged_ends, *(row.part for row in context.catalog.partitions() if row.topic == topic)}
        topics = {part.topic_id: TopicLiveness.DELETED for part in sorted(parts)}
        parts = {part for part in parts if target.covers(part.topic_id)}
        planned: dict[PartitionId, tuple[ErasedPartition, list[Remainder]]] = {}

        async def plan(part: PartitionId) -> None:
            await context.pages.load(part)
            work = partial(self._plan_partition, objects, topic, part, before_ms, by_part.get(part))
            erased, found = await context.blocking(work, Priority.BULK)
            if part not in by_part and self.wal.has_wal:
                if before_ms is None:
                    erased = replace(erased, stop=max(erased.stop, logged_ends.get(part, 0)))
                else:
                    found.append(_describe_logged_records(EraseTarget(topic, part.topic_id)))
            planned[part] = erased, found

        at_once = count_partitions_at_once(context.bucket, map(context.catalog.count_segments, parts))
        await context.bucket.transfers.for_each(parts, plan, at_once)
        results = [planned[part] for part in sorted(parts)]
        remainders = [*objects.remainders, *(remainder for _, found in results for remainder in found)]
        remainders += await self.wal.plan([erased for erased, _ in results])
        displaced = await context.blocking(partial(find_displaced_topics, context.bucket, target))
        is_in_wal = any(erased.stop and erased.part in logged_ends for erased, _ in results)
        return ErasePlan(tuple(erased for erased, _ in results), tuple(remainders), topics, displaced, is_in_wal)

    def _plan_partition(
        self, objects: TopicObjects, topic: str, part: PartitionId, before_ms: int | None, local: LocalSegments | None
    ) -> tuple[ErasedPartition, list[Remainder]]:
        """Plan the erasure of one partition, and list what will remain.

        Blocking. The catalog is read after the listing, because an upload creates its row before any object.
        """
        catalog, found = self.context.catalog, objects.scan(part)
        row, rows = catalog.partition(part), catalog.segments(part)
        ends = [row.copied_to or 0, row.log_start or 0] if row else []
        stop = max([0, *ends, *(s.remote.next_base for s in rows)]) if local is None else local.stop
        needed = {segment.remote.segment_id for segment in rows if segment.state is not CopyState.DELETE_STARTED}
        if before_ms is None:
            strays = {name.segment_id for name in found.names.values() if name.base >= stop} - needed
            remainders = objects.describe_unknown(part, found)
        else:
            strays, remote, segments = set(), catalog.views(part), () if local is None else local.segments
            expired = read_expired_segments(
                self.context.bucket,
                found,
                read_expiry(catalog, part),
                listed=remote,
                listed_ids=needed,
                before_ms=before_ms,
            )
            remote += expired.values()
            end = stop if row is not None or local is not None else 0
            stop = min(stop, find_stop(remote, segments, [(0, end)], catalog.erased.of(part), before_ms))
            where = f"{topic}-{part.partition}" if local else f"{topic}-{part.partition} (topic id {part.topic_id})"
            remainders = describe_kept(where, [*remote, *segments], stop, before_ms)
            remainders += objects.describe_unlisted(part, found, stop, {*needed, *expired})
        count, size_bytes = found.measure(lambda name: name.base < stop or name.segment_id in strays)
        erased = ErasedPartition(topic_id=part.topic_id, partition=part.partition, stop=stop)
        return replace(erased, strays=tuple(sorted(strays)), segments=count, bucket_bytes=size_bytes), remainders

    async def record(self, erasure: Erasure) -> None:
        """Record the erased offsets in the heads. From then on, they are neither uploaded nor recovered."""
        context = self.context
        await self.require_claim()
        stops = {p.part: p.stop for p in erasure.partitions if p.stop}
        await asyncio.to_thread(context.catalog.erased.advance, stops)  # the WAL can outlive a partition's row
        stops = {part: stop for part, stop in stops.items() if context.catalog.partition(part) is not None}
        await context.bucket.transfers.for_each(stops, context.pages.load)
        await asyncio.to_thread(self._record_in_catalog, stops)
        for part in stops:
            context.notify_broker(part)
        if not await self.publisher.write_heads(list(stops)):
            cause = self.publisher.last_error or context.claim_status.why_not_owned
            raise RemoteUnavailable(f"cannot record the erasure in the partition heads: {cause}")

    def _record_in_catalog(self, stops: dict[PartitionId, int]) -> None:
        catalog = self.context.catalog
        for part, stop in stops.items():
            catalog.set_copied_to(part, stop)
            catalog.set_log_start(part, stop)
            catalog.release(part, stop, self.context.now_ms())

    async def erase(self, erasure: Erasure, report: ProgressCallback) -> EraseResult:
        """Delete the objects with all their versions, and the cached data."""
        context, progress = self.context, EraseProgress(erasure.partitions, report)
        for erased in erasure.partitions:
            await self.scheduler.wait_for_uploads_below(erased.part, erased.stop)
            await self.cancel_rewrite(erased.part)
        objects = await context.blocking(partial(TopicObjects, context.bucket, erasure.topic))
        results: dict[PartitionId, EraseResult] = {}

        async def erase(erased: ErasedPartition) -> None:
            results[erased.part] = await self._erase_partition(objects, erasure, erased)
            progress.add(erased)

        await self.require_claim()
        at_once = count_partitions_at_once(context.bucket, (erased.segments for erased in erasure.partitions))
        await context.bucket.transfers.for_each(erasure.partitions, erase, at_once)
        await self.purge_cache()
        in_wal = await self._erase_wal(erasure)
        await context.blocking(objects.remove_temporary_files)
        await self.publisher.flush()  # an entry that stays in a head is below `erased_to`, so a failure is harmless
        remainders = [remainder for part in sorted(results) for remainder in results[part].remainders]
        is_settled = all(result.is_settled for result in (*results.values(), in_wal))
        return EraseResult((*objects.remainders, *remainders, *in_wal.remainders), is_settled)

    async def _erase_wal(self, erasure: Erasure) -> EraseResult:
        context, result = self.context, await self.wal.erase(erasure)
        for erased in erasure.partitions if result.remainders and erasure.before_ms is None else ():
            if context.catalog.partition(erased.part) is None:
                await context.blocking(partial(self._record_without_catalog, erasure.topic, erased.part, erased.stop))
        return result

    async def _erase_partition(self, objects: TopicObjects, erasure: Erasure, erased: ErasedPartition) -> EraseResult:
        context, part, now_ms = self.context, erased.part, self.context.now_ms()
        bases_stop = MAX_OFFSET if erased.strays else erased.stop
        rows = await context.pages.query(partial(context.catalog.segments_between, part, 0, bases_stop))
        kept = [r.remote for r in rows if r.state is not CopyState.DELETE_STARTED and r.remote.next_base > erased.stop]
        kept_ids, strays = {segment.segment_id for segment in kept}, set(erased.strays)
        selected = [row for row in rows if row.remote.base < erased.stop or row.remote.segment_id in strays]
        selected = [row for row in selected if row.remote.segment_id not in kept_ids]
        due = [row for row in selected if not may_be_in_flight(context, row, now_ms)]
        for row in selected:
            context.drop_cached(row.remote.segment_id)

        def delete() -> list[Remainder]:
            delete_segments(context.bucket, context.catalog, context.refusals, due, now_ms=now_ms)
            remaining = objects.erase(part, erased.stop, strays, kept_ids)
            needs_head = remaining and strays and context.catalog.partition(part) is None
            if needs_head and (bases := [name.base for name in objects.scan(part).names.values()]):
                self._record_without_catalog(erasure.topic, part, max(bases) + 1)
            return remaining

        remainders = await context.blocking(delete, Priority.BULK)
        context.losses.clear(part, selected)
        if context.catalog.partition(part) is not None:
            context.notify_broker(part)
        for segment in (segment for segment in kept if segment.base < erased.stop):
            detail = f"{describe_offsets(segment.base, erased.stop)} are in one object with later records"
            failed = erasure.before_ms is None
            remainders.append(
                Remainder(kind=RemainderKind.STRADDLING, where=segment.log_key, detail=detail, failed=failed)
            )
        return EraseResult(tuple(remainders), is_settled=len(due) == len(selected))

    def _record_without_catalog(self, topic: str, part: PartitionId, stop: int) -> None:
        """Give a partition of a deleted topic a head again, so that `--as-of` hides its locked versions. Blocking."""
        store, keys = self.context.bucket.store, self.context.bucket.keys
        file = read_topic(store, keys, topic, part.topic_id)
        if file is None or file.deleted_ms is None:
            return
        empty = Head(
            topic=topic,
            topic_id=part.topic_id,
            partition=part.partition,
            epoch=file.epoch,
            incarnation=Uuid(os.urandom(16)),
            updated_ms=0,  # a later time than the catalog records would suggest another writer
        )

        def change(old: Head | None) -> Head:
            return with_erased_to(old or empty, stop, erased_all=True)

        update_head(store, keys, change, topic=topic, topic_id=part.topic_id, partition=part.partition)

    async def require_claim(self) -> None:
        if not await self.context.ownership.verify():
            raise RemoteUnavailable(f"the bucket is not claimed: {self.context.claim_status.why_not_owned}")


def may_be_in_flight(context: TiererContext, row: CatalogSegment, now_ms: int) -> bool:
    """Return whether a request of this abandoned upload can still take effect. Its row must then be kept."""
    return row.due_ms is not None and now_ms < row.due_ms <= now_ms + context.options.settle_ms


def _describe_logged_records(target: EraseTarget) -> Remainder:
    detail = "any records of this topic that only the WAL has may remain in its objects and their old versions"
    return Remainder(kind=RemainderKind.LATER_SEGMENTS, where=str(target), detail=detail)
