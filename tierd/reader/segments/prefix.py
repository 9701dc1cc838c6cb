"""The part of a remote segment that is restored, and the producer state at its start. Blocking."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.log_stream import remote_batches, replay_producers
from tierd.reader.segments.producer_state import find_snapshot
from tierd.reader.segments.transactions import read_producers
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.state.producer_state import ProducerStateManager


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


def back_to_gap(prefixes: Sequence[SegmentPrefix], at: int) -> Iterator[SegmentPrefix]:
    """Yield `prefixes[at]` and the earlier ones, newest first, as far as their offsets are contiguous."""
    for number in range(at, -1, -1):
        yield prefixes[number]
        if number and prefixes[number - 1].stop != prefixes[number].base:
            return


def producers_before(bucket: Bucket, prefixes: Sequence[SegmentPrefix], at: int) -> ProducerStateManager:
    """Return the producer state at the start of `prefixes[at]`; empty after a gap. Raises as `remote_batches` does."""
    if at == 0 or prefixes[at - 1].stop != prefixes[at].base:
        return ProducerStateManager()
    return producers_after(bucket, prefixes, at - 1)


def producers_after(bucket: Bucket, prefixes: Sequence[SegmentPrefix], at: int) -> ProducerStateManager:
    """Return the producer state at the end of `prefixes[at]`. Raises as `remote_batches` does."""

    def read(prefix: SegmentPrefix) -> list[ProducerEntry] | None:
        return read_producers(bucket, prefix.segment) if prefix.is_whole and prefix.size_bytes else None

    entries, later = find_snapshot(back_to_gap(prefixes, at), read)
    producers = ProducerStateManager.from_entries(entries or (), 0)
    for prefix in later:
        with remote_batches(bucket, prefix.segment, prefix.size_bytes) as batches:
            replay_producers(producers, batches)
    return producers
