"""Describes the segments that a conversion of the write-ahead log would make, from the preambles alone. Blocking.

A listing needs no more, so it downloads no batches and needs no encryption key. The segments have no batches. Their
offsets and sizes are known, but their largest timestamp is estimated by the time of the last append.
"""

import hashlib
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from tierd.archive.segments.producer_state import build_seed
from tierd.archive.wal.converted import ConvertedPartition, ConvertedSegment, WalConversion
from tierd.archive.wal.damage import find_missing_last, find_object_damage
from tierd.archive.wal.downloads import read_preambles
from tierd.archive.wal.plan import PartitionPlan, WalPlan, confirm_losses
from tierd.archive.wal.range_filter import RangeFilter
from tierd.base.disk import Disk
from tierd.base.ids import ID_BYTES, PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect, subtract
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.segment.index_bundle import IndexFiles, join_indexes
from tierd.remote.store_factory import Bucket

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
