"""The part of a remote segment that is restored, and the producer state at its start. Blocking."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from tierd.base.errors import CorruptFile
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import ProducerEntry, parse_snapshot
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.inventory.producer_state import read_seed
from tierd.tiering.inventory.remote_batches import remote_batches, replay_producers


@dataclass(frozen=True, slots=True)
class SegmentPrefix:
    """The batches of a segment before offset *stop*, which are its first *size_bytes*. Usually the whole segment."""

    segment: RemoteSegment
    stop: int
    size_bytes: int

    @property
    def base(self) -> int:
        return self.segment.base

    @property
    def is_whole(self) -> bool:
        return self.stop == self.segment.next_base


def whole_segment(segment: RemoteSegment) -> SegmentPrefix:
    return SegmentPrefix(segment, segment.next_base, segment.size_bytes)


def prefix_below(bucket: Bucket, segment: RemoteSegment, stop: int) -> SegmentPrefix:
    """Return the prefix before *stop*, where an overlapping segment starts. Raises what `remote_batches` raises."""
    with remote_batches(bucket, segment) as batches:
        for position, header, _ in batches:
            if header.next_offset > stop:
                if header.base_offset < stop:
                    reason = f"a batch spans offset {stop}, where the next segment starts"
                    raise CorruptFile(segment.stem, position, reason)
                return SegmentPrefix(segment, stop, position)
    return SegmentPrefix(segment, stop, segment.size_bytes)


def snapshot_at_end(bucket: Bucket, segment: RemoteSegment) -> list[ProducerEntry]:
    """Return the producer state at the end of the segment, if one was stored. Raises as `remote_batches` does."""
    if not segment.layout.producer_snapshot.length:
        return []
    return parse_snapshot(read_seed(bucket, segment).snapshot, segment.indexes_key)


def producers_before(bucket: Bucket, prefixes: Sequence[SegmentPrefix], at: int) -> ProducerStateManager:
    """Return the producer state at the start of `prefixes[at]`; empty after a gap. Raises as `remote_batches` does."""
    earlier = [number for number in range(at) if prefixes[number].segment.size_bytes]
    if not earlier or not _are_contiguous(prefixes[earlier[-1] : at + 1]):
        return ProducerStateManager()
    last = earlier[-1]
    if prefixes[last].is_whole:
        return ProducerStateManager.from_entries(snapshot_at_end(bucket, prefixes[last].segment), 0)
    producers = producers_before(bucket, prefixes, last)
    with remote_batches(bucket, prefixes[last].segment, prefixes[last].size_bytes) as batches:
        return replay_producers(producers, batches)


def _are_contiguous(prefixes: Sequence[SegmentPrefix]) -> bool:
    return all(before.stop == after.base for before, after in pairwise(prefixes))
