"""Converts the write-ahead log to ordinary segments in a local directory. Blocking.

`plan.py` decides which offsets are wanted, and explains what happens after each kind of damage.

1. `downloads.py` yields the objects in order, `plan.py` selects their valid ranges, and `spool.py`
   passes the batches to each partition's `spool.py`. The spool keeps the first copy of each wanted offset.
   This step is repeated for the offsets that a spool has deferred for lack of space.
2. `segment_builder.py` checks and indexes each complete file. Only then does a partition need its producer state.
3. The planned offsets that are in no segment by now are lost, once `confirm_losses` has read the bucket again.
"""

import hashlib
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from tierd.base.errors import DiskFull
from tierd.base.files import Disk
from tierd.base.ids import ID_BYTES, PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect, subtract
from tierd.config.topic_settings import KIB, MIB
from tierd.reader.segments.producer_state import build_seed
from tierd.reader.wal.converted import (
    ConvertedPartition,
    ConvertedSegment,
    ObjectDamage,
    WalConversion,
    find_missing_last,
    find_object_damage,
)
from tierd.reader.wal.downloads import PIECE_BYTES, Chunk, WalObject, count_front_bytes, read_objects, read_preambles
from tierd.reader.wal.plan import PartitionPlan, RangeFilter, WalPlan, confirm_losses
from tierd.reader.wal.segment_builder import SegmentBuilder
from tierd.reader.wal.spool import PartitionSpool, RangeSink, RangeSplitter
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.segment.manifest import IndexFiles, join_indexes
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket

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


# --- Describes the segments that a conversion of the write-ahead log would make, from the preambles alone. Blocking.
# A listing needs no more, so it downloads no batches and needs no encryption key. The segments have no batches. Their
# offsets and sizes are known, but their largest timestamp is estimated by the time of the last append.
_SEED = build_seed((), ())
_INDEXES, _LAYOUT = join_indexes(
    IndexFiles(offset=b"", timestamp=b"", producer_snapshot=_SEED.snapshot, leader_epoch=_SEED.leader_epochs)
)


def outline_later_records(
    plan: WalPlan, until_ms: int, directory: Path, disk: Disk
) -> dict[PartitionId, ConvertedPartition]:
    """Outline the partitions whose time bound shows that the WAL adds no record from before *until_ms*.

    A read up to that time skips such a segment, so its size does not matter. It does load the producer state, which
    has no open transaction. Raise DiskFull or OSError.
    """
    found = {}
    for part, item in plan.partitions.items():
        bound = plan.tail.time_bounds.get(part)
        if bound is None or bound.smallest_ms < max(until_ms, 1) or item.holes or not item.added:
            continue
        if not subtract(item.added, [(bound.start, bound.stop)]):
            time_ms = max(bound.smallest_ms, plan.cut_ms or 0)
            segments = [_describe_segment(item, directory, span, 1, time_ms, bound.smallest_ms) for span in item.added]
            found[part] = ConvertedPartition(plan=item, segments=segments)
    if found:
        disk.write_new(directory / "outline.indexes", _INDEXES)
    return found


def outline_wal(bucket: Bucket, plan: WalPlan, directory: Path) -> WalConversion:
    """The segments name files in the empty *directory*.

    Raise WalChanged, RemoteUnavailable, RequestRefused or NewerFormat.
    """
    wanted = RangeFilter(plan, (item for item in plan.partitions.values() if item.added or item.holes))
    outlines = {key: _PartitionOutline(item, directory) for key, item in wanted.partitions.items()}
    limits: dict[bytes, int] = {}
    damage = []
    with closing(read_preambles(bucket, wanted.select_objects())) as objects:
        for found in objects:
            damage += find_object_damage(bucket.keys, plan, found)
            limits |= wanted.advance_to(found.position)
            for key, start, stop, size_bytes, append_ms in found.iterate_rows():
                if key in limits:
                    outlines[key].add(start, min(stop, limits[key]), size_bytes, append_ms)
    damage += find_missing_last(bucket.keys, plan)
    partitions = {part: ConvertedPartition(plan=item) for part, item in plan.partitions.items()}
    partitions |= {item.plan.part: item.finish() for item in outlines.values()}
    confirm_losses(bucket, plan, {part: item.lost for part, item in partitions.items() if item.lost})
    messages = (*(message for _, message in damage), *map(str, plan.tail.errors))
    return WalConversion(plan=plan, partitions=partitions, damage=tuple(dict.fromkeys(messages)))


class _PartitionOutline:
    """Joins consecutive ranges. Like a spool, it counts each offset once, and fills a hole completely or not at all."""

    def __init__(self, plan: PartitionPlan, directory: Path) -> None:
        self.plan = plan
        self._directory = directory
        self._missing = [*plan.holes, *plan.added]
        self._runs: dict[int, tuple[int, int, int]] = {}
        """By end offset, the base offset, the size and the append time."""

    def add(self, start: int, stop: int, size_bytes: int, append_ms: int) -> None:
        spans = intersect(self._missing, start, stop) if start < stop else []
        for first, end in spans:
            base, known_bytes, _ = self._runs.pop(first, (first, 0, 0))
            share_bytes = -(-size_bytes * (end - first) // (stop - start))
            self._runs[end] = base, known_bytes + share_bytes, append_ms
        if spans:
            self._missing = subtract(self._missing, spans)

    def finish(self) -> ConvertedPartition:
        incomplete = [hole for hole in self.plan.holes if intersect(self._missing, *hole)]
        segments = [
            _describe_segment(self.plan, self._directory, (base, stop), size_bytes, append_ms)
            for stop, (base, size_bytes, append_ms) in sorted(self._runs.items())
            if not intersect(incomplete, base, stop)
        ]
        return ConvertedPartition(plan=self.plan, segments=segments, lost=subtract(self._missing, self.plan.holes))


def _describe_segment(
    plan: PartitionPlan, directory: Path, span: Span, size_bytes: int, append_ms: int, smallest_ms: int | None = None
) -> ConvertedSegment:
    base, stop = span
    segment_id = Uuid(hashlib.sha256(f"outline {plan.part} {base} {stop}".encode()).digest()[:ID_BYTES])
    entry = HeadEntry(
        base=base, next_base=stop, segment_id=segment_id, size_bytes=size_bytes, index_sizes=(), append_ms=append_ms
    )
    if size_bytes:
        index_sizes = tuple(item.length for item in _LAYOUT.parts())
        entry = replace(
            entry, index_sizes=index_sizes, largest_timestamp_ms=append_ms, smallest_timestamp_ms=smallest_ms
        )
    return ConvertedSegment(
        part=plan.part, topic=plan.topic, entry=entry, layout=_LAYOUT, log_path=directory / "outline.log"
    )
