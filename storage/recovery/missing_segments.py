"""Compares a partition's files with its segment inventory at startup (ENGINE.md, "Lost files"). Performs no I/O.

Kafka and earlier releases delete and compact segments without updating the inventory, so a difference counts only if
neither explains it.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tierd.storage.state.segment_inventory import ListedSegment


class FoundFile(NamedTuple):
    """The size and the modification time of a `.log`."""

    size_bytes: int
    append_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedChanges:
    """How far any program may have deleted or compacted the log, according to the files that Kafka maintains too."""

    deleted_below: int
    compacted_below: int


def find_damaged_segments(
    listed: Sequence[ListedSegment], found: Mapping[int, FoundFile], changes: RecordedChanges
) -> Iterator[ListedSegment]:
    """Yield the listed segments whose `.log` is missing or has another size, unless *changes* explain that.

    *found* has the files by base offset.
    """
    bases = sorted(found)
    by_base = {segment.base: segment for segment in listed}
    for base, segment in sorted(by_base.items()):
        file = found.get(base)
        is_intact = file is not None and file.size_bytes == segment.size_bytes
        if is_intact or not segment.size_bytes or segment.next_base <= changes.deleted_below:
            continue
        at = bisect_right(bases, base)
        if at and base < changes.compacted_below:
            # Compaction rewrites the first segment of each group, and removes the others.
            survivor = by_base.get(bases[at - 1])
            if survivor is None or found[survivor.base] != (survivor.size_bytes, survivor.append_ms):
                continue
        yield segment
