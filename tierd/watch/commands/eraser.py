"""Carries out `tierd erase` in watch mode (remote/PROTOCOLS.md, "Erasing"). Event loop only.

The node that receives the command records the erasure in the heads. Every node then does the same for each such head,
once per run: it stops its uploads of the erased offsets, unlinks its pins and deletes the objects. An upload that was
in flight is therefore deleted by the node that made it, and a crashed node's work is completed by any other.
"""

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.state_files import CUTS
from tierd.reader.catalog.partition_loader import read_head_end
from tierd.remote.format.heads import Head, HeadFields, update_head
from tierd.remote.transfer.priority import Priority
from tierd.storage.format.file_names import parse_segment_file
from tierd.tiering.erase.plan import (
    ErasedPartition,
    ErasePlan,
    EraseProgress,
    EraseResult,
    EraseTarget,
    Erasure,
    Remainder,
    RemainderKind,
    describe_offsets,
)
from tierd.tiering.erase.topic_objects import TopicObjects, find_displaced_topics
from tierd.tiering.interface.command_results import ProgressCallback
from tierd.watch.bucket_owner_check import require_unclaimed
from tierd.watch.commands.erasure_planner import ErasurePlanner
from tierd.watch.model.head_coverage import describe_first_head, with_erasure
from tierd.watch.model.replicas import FULL_ROUND
from tierd.watch.watch_tierer import WatchTierer

log = logging.getLogger(__name__)

_RETRY_MS = 30_000


def _must_record(erasure: Erasure, erased: ErasedPartition) -> bool:
    """An empty log may have replaced one whose records are still in the pins of some node."""
    may_be_truncated = erasure.before_ms is None and bool(erased.leader_epoch)
    return bool(erased.stop) or erased.erases_all or may_be_truncated


@dataclass(slots=True)
class WatchEraser:
    """Handles `tierd erase`, and applies the erasures that other nodes have recorded. Keep `run` running."""

    tierer: WatchTierer
    rescan: Callable[[], Awaitable[None]]
    """Scans the bucket now, so that erased segments are no longer served or cached."""
    _pending: dict[PartitionId, HeadFields] = field(default_factory=dict)
    _has_pending: asyncio.Event = field(default_factory=asyncio.Event)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    # --- the command --------------------------------------------------------------------------------------------------
    async def plan(self, target: EraseTarget, before_ms: int | None) -> ErasePlan:
        """Raises RemoteUnavailable, CorruptFile."""
        context, pipeline = self.tierer.context, self.tierer.pipeline
        self._require_open()
        await pipeline.update_pins()
        return await context.blocking(ErasurePlanner(context.bucket, pipeline, target, before_ms).plan)

    async def record(self, erasure: Erasure) -> None:
        """Record the erased offsets in the heads, whichever node leads the partitions. Raises TierdError."""
        context = self.tierer.context
        self._require_open()
        await context.blocking(partial(require_unclaimed, context.bucket))
        await context.bucket.transfers.for_each(
            (erased for erased in erasure.partitions if _must_record(erasure, erased)),
            lambda erased: context.blocking(partial(self._write_head, erasure, erased)),
            self.tierer.leadership.inventory.count_at_once(erased.part for erased in erasure.partitions),
        )

    def _write_head(self, erasure: Erasure, erased: ErasedPartition) -> None:
        """Keep the head's epoch and node. The new incarnation makes the leader reload the partition. Blocking."""
        context = self.tierer.context
        topic_id, partition = erased.topic_id, erased.partition
        name = TopicPartition(erasure.topic, partition)
        first = replace(describe_first_head(name, erased.part, context.node, 0), begun_at=None)

        def change(current: Head | None) -> Head:
            head = with_erasure(current or first, erased, is_complete=erasure.before_ms is None)
            head = replace(head, entries=tuple(entry for entry in head.entries if entry.next_base > head.erased_end))
            if head == current:
                return head
            return replace(head, incarnation=Uuid(os.urandom(16)), updated_ms=context.clock.now_ms())

        update_head(
            context.bucket.store,
            context.bucket.keys,
            change,
            topic=erasure.topic,
            topic_id=topic_id,
            partition=partition,
            on_rotten=(lambda raw, why: None) if erasure.before_ms is None else None,
        )

    async def erase(self, erasure: Erasure, report: ProgressCallback) -> EraseResult:
        """Delete this node's copies and the objects of a recorded erasure. Raises TierdError, OSError."""
        self._require_open()
        remainders = await self._apply(erasure, report)
        await self.rescan()
        await self.tierer.notices.tick()
        context = self.tierer.context
        displaced = await context.blocking(partial(find_displaced_topics, context.bucket, erasure.target))
        return EraseResult(tuple(remainders), displaced=displaced)

    def _require_open(self) -> None:
        context = self.tierer.context
        if not context.held:
            raise RemoteUnavailable(f"the archive is not open yet: {context.claim_status.why_not_owned}")

    # --- erasures that a bucket scan finds ----------------------------------------------------------------------------
    def observe(self, heads: Mapping[PartitionId, HeadFields]) -> None:
        """Queue the erasures in *heads* now, and again once no request of an abandoned upload can take effect."""
        self._queue(heads)
        asyncio.get_running_loop().call_later(self.tierer.context.options.settle_ms / 1000, self._queue, heads)

    def _queue(self, heads: Mapping[PartitionId, HeadFields]) -> None:
        self._pending.update(heads)
        self._has_pending.set()

    async def run(self) -> None:
        """Apply queued erasures until cancelled."""
        while True:
            await self._has_pending.wait()
            await self.apply_pending()

    async def apply_pending(self) -> None:
        self._has_pending.clear()
        pending, self._pending = self._pending, {}
        by_topic: dict[str, dict[PartitionId, HeadFields]] = defaultdict(dict)
        for part, head in pending.items():
            by_topic[head.topic][part] = head
        for topic, heads in by_topic.items():
            partitions = tuple(
                ErasedPartition(topic_id=head.topic_id, partition=head.partition, stop=head.erased_to)
                for head in heads.values()
            )
            try:
                erasure = Erasure(topic=topic, before_ms=0, requested_ms=0, partitions=partitions)
                remainders = await self._apply(erasure, lambda _: None)
            except (TierdError, OSError) as error:
                log.warning("cannot apply an erasure; will retry: %s", error, extra={"topic": topic})
                asyncio.get_running_loop().call_later(_RETRY_MS / 1000, self._queue, heads)
                continue
            failures = [remainder for remainder in remainders if remainder.failed]
            for remainder in failures:
                log.warning("erased records remain: %s", remainder.detail, extra={"where": remainder.where})
            if not failures:
                log.info("applied an erasure", extra={"topic": topic, "partitions": len(heads)})

    # --- both ---------------------------------------------------------------------------------------------------------
    async def _apply(self, erasure: Erasure, report: ProgressCallback) -> list[Remainder]:
        """Erase up to the offsets that the heads have now, which are at least those of *erasure*."""
        context, progress = self.tierer.context, EraseProgress(erasure.partitions, report)
        bucket, heads = context.bucket, dict[PartitionId, Head]()
        found: dict[PartitionId, list[Remainder]] = {}

        async def read(erased: ErasedPartition) -> None:
            key = bucket.keys.head(erasure.topic, erased.topic_id, erased.partition)
            work = partial(read_head_end, bucket, key, lambda head: [(0, head.erased_end)], lambda why: None)
            if stored := await context.blocking(work):
                stop = stored.head.erased_end
                straddling = tuple(entry for entry in stored.head.entries if entry.base < stop < entry.next_base)
                heads[erased.part] = replace(stored.head, entries=straddling)
                self.tierer.leadership.ownership.release_if_replaced(erased.part, stored.head)
                if stop < erased.stop:
                    raise TierdError(
                        f"the bucket's metadata of {erasure.topic}-{erased.partition} has lost the erased offset; "
                        "upgrade tierd on all brokers, then repeat `tierd erase`"
                    )

        async def erase(erased: ErasedPartition) -> None:
            head = heads.get(erased.part)
            stop, kept = (0, ()) if head is None else (head.erased_end, head.entries)
            work = partial(objects.erase, erased.part, stop, set(erased.strays), {entry.segment_id for entry in kept})
            found[erased.part] = await context.blocking(work, Priority.BULK) + self._describe_pins(erased.part)
            found[erased.part] += self._describe_discarded_pins(erasure, erased.part)
            for entry in kept:
                detail = f"{describe_offsets(entry.base, stop)} are in one object with later records"
                where, failed = f"{erasure.topic}-{erased.partition}", erasure.before_ms is None
                found[erased.part].append(
                    Remainder(kind=RemainderKind.STRADDLING, where=where, detail=detail, failed=failed)
                )
            progress.add(erased)

        async with self._lock:
            await bucket.transfers.for_each(erasure.partitions, read)
            await self._drop_local_copies(heads)
            await context.blocking(partial(require_unclaimed, bucket))
            objects = await context.blocking(partial(TopicObjects, bucket, erasure.topic))
            await bucket.transfers.for_each(erasure.partitions, erase)
            await context.blocking(objects.remove_temporary_files)
        return [*objects.remainders, *(remainder for part in sorted(found) for remainder in found[part])]

    async def _drop_local_copies(self, heads: Mapping[PartitionId, Head]) -> None:
        """End this node's uploads of the erased records, and unlink their pins."""
        tierer, pipeline = self.tierer, self.tierer.pipeline
        stops = {part: head.erased_end for part, head in heads.items()}
        await asyncio.to_thread(tierer.pin_manager.erased.record, heads)
        await tierer.leadership.skip_erased(stops)
        for part, stop in stops.items():
            await tierer.scheduler.wait_for_uploads_below(part, stop)
            await tierer.rewriter.replacer.cancel(part)
        await pipeline.gap_filler.wait_until_idle()
        await pipeline.update_pins(FULL_ROUND, stops)
        await asyncio.to_thread(self._remove_cuts, stops)
        pipeline.polled.set()

    def _remove_cuts(self, stops: Mapping[PartitionId, int]) -> None:
        """Delete the segments that were downloaded to be uploaded again after an unclean election. Blocking."""
        for part, stop in stops.items():
            with suppress(FileNotFoundError):
                for path in list((self.tierer.context.options.state_dir / CUTS / str(part)).iterdir()):
                    if (file := parse_segment_file(path.name)) is None or file.offset < stop:
                        self.tierer.pin_manager.pins.disk.unlink(path)

    def _describe_discarded_pins(self, erasure: Erasure, origin: PartitionId) -> Iterator[Remainder]:
        pins = self.tierer.pin_manager.pins
        for part in pins.parts:
            if pins.origin_of(part) == origin and (pinned := pins.segments(part)) is not None:
                offsets = describe_offsets(pinned.closed[0].base, pinned.closed[-1].next_base)
                detail = f"the pins of {offsets}, which Kafka has truncated, are kept"
                failed = erasure.before_ms is None
                yield Remainder(kind=RemainderKind.PIN, where=str(pinned.directory), detail=detail, failed=failed)

    def _describe_pins(self, part: PartitionId) -> list[Remainder]:
        pins = self.tierer.pin_manager.pins
        pinned, tail = pins.segments(part), pins.tail(part)
        if tail is None:
            return []
        stop = self.tierer.pin_manager.erased.find_erased_end(part, self.tierer.pipeline.broker.replicas.get(part))
        found = []
        for segment in filter(None, (*(pinned.closed if pinned else ()), tail.active)):
            if segment.base < stop and segment.size_bytes:
                failed = segment.next_base <= stop
                why = "could not be unlinked" if failed else "is kept until its later records are archived"
                detail = f"the pin of {describe_offsets(segment.base, segment.next_base)} {why}"
                found.append(Remainder(kind=RemainderKind.PIN, where=str(tail.directory), detail=detail, failed=failed))
        return found
