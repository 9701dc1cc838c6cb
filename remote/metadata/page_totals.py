"""What a head records about each of its pages, so that a reader can skip the page (LAYOUT.md, "Head pages"). No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, Self

from tierd.remote.metadata.segment_tag import TAG_MODULUS, SegmentIdentity, segment_tag


class SegmentFields(SegmentIdentity, Protocol):
    """The fields that a head entry and a catalog's segment share."""

    @property
    def smallest_timestamp_ms(self) -> int | None: ...
    @property
    def largest_timestamp_ms(self) -> int | None: ...
    @property
    def append_ms(self) -> int | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class PageTotals:
    """The totals and time bounds of some entries. Readers check them against the page, so their meaning is fixed."""

    offsets: int
    """The number of offsets in the entries. It is less than the page's range if that has a gap."""
    segments: int
    """The number of entries that have objects."""
    size_bytes: int
    bounded_segments: int
    """The number of segments whose smallest timestamp is known."""
    smallest_timestamp_ms: int | None
    """Of the timestamps that the segments record. None, like `largest_timestamp_ms`, if there is none."""
    largest_timestamp_ms: int | None
    append_ms: int | None
    """The latest append time, or None if a segment has none."""
    segments_tag: int
    """The sum of the segments' tags, by which the key index recognizes them."""

    @classmethod
    def of(cls, entries: Sequence[SegmentFields], *, with_tag: bool = True) -> Self:
        """Without *with_tag*, this is much faster, but `segments_tag` is 0, so do not store or compare the result."""
        segments = [entry for entry in entries if entry.size_bytes]
        smallest = [at for entry in segments if (at := entry.smallest_timestamp_ms) is not None and at >= 0]
        largest = [at for entry in segments if (at := entry.largest_timestamp_ms) is not None and at >= 0]
        is_dated = all(entry.append_ms is not None for entry in segments)
        return cls(
            offsets=sum(entry.next_base - entry.base for entry in entries),
            segments=len(segments),
            size_bytes=sum(entry.size_bytes for entry in segments),
            bounded_segments=len(smallest),
            smallest_timestamp_ms=min(smallest + largest, default=None),
            largest_timestamp_ms=max(smallest + largest, default=None),
            append_ms=max((entry.append_ms or 0 for entry in entries), default=0) if is_dated else None,
            segments_tag=sum(map(segment_tag, segments)) % TAG_MODULUS if with_tag else 0,
        )
