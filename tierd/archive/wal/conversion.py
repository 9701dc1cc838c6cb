"""Converts the write-ahead log to ordinary segments in a local directory. Blocking.

`plan.py` decides which offsets are wanted, and explains what happens after each kind of damage.

1. `downloads.py` yields the objects in order, `range_filter.py` selects their valid ranges, and `range_splitter.py`
   passes the batches to each partition's `spool.py`. The spool keeps the first copy of each wanted offset.
   This step is repeated for the offsets that a spool has deferred for lack of space.
2. `segment_builder.py` checks and indexes each complete file. Only then does a partition need its producer state.
3. The planned offsets that are in no segment by now are lost, once `confirm_losses` has read the bucket again.
"""

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from pathlib import Path

from tierd.archive.wal.chunk_reader import Chunk
from tierd.archive.wal.converted import ConvertedPartition, ConvertedSegment, WalConversion
from tierd.archive.wal.damage import ObjectDamage, find_missing_last, find_object_damage
from tierd.archive.wal.downloads import PIECE_BYTES, WalObject, count_front_bytes, read_objects, read_preambles
from tierd.archive.wal.plan import WalPlan, confirm_losses
from tierd.archive.wal.range_filter import RangeFilter
from tierd.archive.wal.range_splitter import RangeSink, RangeSplitter
from tierd.archive.wal.segment_builder import SegmentBuilder
from tierd.archive.wal.spool import PartitionSpool
from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.config.topic_settings import KIB, MIB
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket

SEGMENT_BYTES = 64 * MIB
_BUFFER_BYTES = 32 * MIB
"""All spools are flushed after this much data."""
_HIGH_COMPRESSION_RATIO = 20
_PARTITION_OVERHEAD_BYTES = 12 * KIB


def convert_wal(
    bucket: Bucket,
    plan: WalPlan,
    directory: Path,
    disk: Disk,
    *,
    on_segment: Callable[[ConvertedSegment], None] = lambda segment: None,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
    max_spooled_bytes: int | None = None,
    segment_bytes: int | None = None,
) -> WalConversion:
    """Write the segments of *plan* below *directory*, which the caller removes.

    The callbacks run in this thread, and may block or raise. Each partition's segments arrive in offset order.
    A caller that deletes their files soon after can pass *max_spooled_bytes*: when the incomplete segments together
    exceed it, the largest ones end early or are deferred. Otherwise *directory* needs space for all segments.

    Raise WalChanged, DiskFull or OSError. RemoteUnavailable (including KeyMissing), RequestRefused (including
    ObjectArchived), NewerFormat and UnknownFormat are raised too, because they prove no loss.
    """
    segment_bytes = segment_bytes or SEGMENT_BYTES
    wanted = RangeFilter(plan, (item for item in plan.partitions.values() if item.added or item.holes))
    disk.mkdir(directory)
    if max_spooled_bytes is None:
        _check_free_space(bucket, wanted, directory, disk)
    builders = {}
    spools = {}
    for key, item in wanted.partitions.items():
        folder = directory / f"{item.part.topic_id.raw.hex()}-{item.part.partition}"
        builders[key] = SegmentBuilder(bucket, disk, item, on_segment)
        spools[key] = PartitionSpool(item, folder, disk, segment_bytes, builders[key].add)
    download = _Download(wanted, spools, on_progress, max_spooled_bytes)
    damage = [*download.run(bucket, plan), *map(str, plan.tail.errors)]
    while repeated := [key for key, spool in spools.items() if spool.needs_another_pass]:
        for key in repeated:
            spools[key].begin_next_pass()
        deferred = RangeFilter(plan, (wanted.partitions[key] for key in repeated))
        download = _Download(deferred, spools, on_progress, max_spooled_bytes)
        damage += download.run(bucket, plan)
    partitions = {part: ConvertedPartition(plan=item) for part, item in plan.partitions.items()}
    with closing(_load_histories(bucket, builders)) as loaded:
        for key, builder in loaded:
            spools[key].finish()
            partitions[wanted.partitions[key].part] = builder.finish()
            damage += builder.damage
            download.report_progress()
    confirm_losses(bucket, plan, {part: item.lost for part, item in partitions.items() if item.lost})
    return WalConversion(plan=plan, partitions=partitions, damage=tuple(dict.fromkeys(damage)))


def _load_histories(
    bucket: Bucket, builders: Mapping[bytes, SegmentBuilder]
) -> Generator[tuple[bytes, SegmentBuilder]]:
    """Yield each builder once it has its archived state."""
    waiting = {key: builder for key, builder in builders.items() if builder.needs_history}
    yield from ((key, builder) for key, builder in builders.items() if key not in waiting)
    with bucket.transfers.group() as group:
        for item, _ in zip(waiting.items(), group.imap(SegmentBuilder.load_history, waiting.values()), strict=True):
            yield item


class _Download:
    """One pass over the objects, which fills the spools of the *wanted* partitions."""

    def __init__(
        self,
        wanted: RangeFilter,
        spools: dict[bytes, PartitionSpool],
        on_progress: Callable[[int, int], None],
        max_spooled_bytes: int | None,
    ) -> None:
        self._max_spooled_bytes = max_spooled_bytes
        self._buffer_bytes = min(_BUFFER_BYTES, max_spooled_bytes or _BUFFER_BYTES)
        self._wanted = wanted
        self._spools = spools
        self._on_progress = on_progress
        self._objects = wanted.select_objects()
        self._sinks: dict[bytes, RangeSink] = {}
        self._total_bytes = sum(info.size for info in self._objects.values())
        self._done_bytes = 0
        self._unflushed_bytes = 0
        self._was_needed = True

    def run(self, bucket: Bucket, plan: WalPlan) -> list[str]:
        """Return the messages about damage."""
        damage = []
        with closing(read_objects(bucket, self._objects, self._check_needed, self._count_first_bytes)) as objects:
            for found, chunks in objects:
                damage += find_object_damage(bucket.keys, plan, found)
                if chunks is not None:
                    damage += self._split(found, chunks)
                self._done_bytes += found.info.size
                self.report_progress()
        return [message for _, message in (*damage, *find_missing_last(bucket.keys, plan))]

    def report_progress(self) -> None:
        self._on_progress(self._done_bytes, self._total_bytes)

    def _check_needed(self, found: WalObject) -> bool:
        self._was_needed = self._wanted.is_needed(found)
        return self._was_needed

    def _count_first_bytes(self, info: ObjectInfo) -> int:
        """While the objects turn out to be needed, their preambles are not worth requests of their own."""
        if self._was_needed and info.size <= PIECE_BYTES:
            return info.size
        return count_front_bytes(info, expects_data=True)

    def _split(self, found: WalObject, chunks: Iterator[Chunk]) -> list[ObjectDamage]:
        for key, limit in self._wanted.advance_to(found.position).items():
            self._spools[key].limit_to(limit)
            self._sinks[key] = self._spools[key].add
        splitter = RangeSplitter(found.info.key, map(self._count_chunk, chunks))
        splitter.split(found.iterate_rows(), self._sinks)
        return [] if splitter.error is None else [(found.position, str(splitter.error))]

    def _count_chunk(self, chunk: Chunk) -> Chunk:
        self._unflushed_bytes += len(chunk) if isinstance(chunk, memoryview) else 0
        if self._unflushed_bytes > self._buffer_bytes:
            self._unflushed_bytes = 0
            if self._max_spooled_bytes is not None:
                self._release_largest(self._max_spooled_bytes)
            for spool in self._spools.values():
                spool.flush()
            self.report_progress()
        return chunk

    def _release_largest(self, max_bytes: int) -> None:
        spools = sorted(self._spools.values(), key=lambda spool: spool.size_bytes)
        spooled_bytes = sum(spool.size_bytes for spool in spools)
        while spooled_bytes > max_bytes:
            largest = spools.pop()
            spooled_bytes -= largest.size_bytes
            largest.release()


def _check_free_space(bucket: Bucket, wanted: RangeFilter, directory: Path, disk: Disk) -> None:
    """Raise DiskFull. The preambles are read only if the sizes of the objects leave a doubt."""
    objects = wanted.select_objects()
    free_bytes = disk.free_bytes(directory)
    overhead_bytes = _PARTITION_OVERHEAD_BYTES * len(wanted.partitions)
    if overhead_bytes + _HIGH_COMPRESSION_RATIO * sum(info.size for info in objects.values()) <= free_bytes:
        return
    needed_bytes = overhead_bytes
    with closing(read_preambles(bucket, objects)) as preambles:
        for found in preambles:
            needed_bytes += sum(size_bytes for _, size_bytes in wanted.iterate_needed(found))
    if needed_bytes > free_bytes:
        raise DiskFull(
            f"{directory}: converting the write-ahead log needs {needed_bytes // MIB + 1} MiB, but only "
            f"{free_bytes // MIB} MiB are free; free space on this file system"
        )
