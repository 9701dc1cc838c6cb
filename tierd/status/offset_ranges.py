"""Divides a partition's offsets into ranges by where they are stored: on local disk, in the bucket, or both."""

from collections.abc import Sequence
from enum import StrEnum
from itertools import pairwise
from typing import NamedTuple

from tierd.config.modes import describe_mode
from tierd.status.document import PartitionRow


class Location(StrEnum):
    """Where a range of offsets is stored. The values are shown to users."""

    REMOTE = "remote only"
    BOTH = "both"
    LOGGED = "local and WAL"
    """In no uploaded segment yet, but in the write-ahead log in the bucket."""
    LOCAL = "local only"
    GAP = "gap"
    UNKNOWN = "unknown"
    """Not on the local disk, and the state of the bucket is not known."""


class OffsetRange(NamedTuple):
    location: Location
    start: int
    stop: int


def find_offset_ranges(row: PartitionRow, mode: str | None) -> list[OffsetRange]:
    """Return ascending ranges that cover [log_start, log_end) of a partition in the status document.

    The list is empty if the partition is empty or its offsets are unknown.
    """
    start, end = row["log_start"], row["log_end"]
    if start is None or end is None:
        return []
    local_start = end if not describe_mode(mode).writes_bucket or row["local_start"] is None else row["local_start"]
    copied_to = row["copied_to"] or 0
    logged_to = row["logged_to"] or 0
    gaps = row["gaps"]
    remote_gaps = [*gaps, *(row["remote_gaps"] or ())]
    # If the logs are Kafka's, `gaps` describes only the bucket.
    local_gaps = () if describe_mode(mode).follows_cluster else gaps
    edges = {start, end, local_start, copied_to, logged_to, *(edge for gap in remote_gaps for edge in gap)}
    bounds = sorted(edge for edge in edges if start <= edge <= end)
    not_remote, not_local = _find_covered(bounds, remote_gaps), _find_covered(bounds, local_gaps)
    ranges: list[OffsetRange] = []
    for first, stop in pairwise(bounds):
        is_remote = first < copied_to and first not in not_remote
        if first >= local_start and first not in not_local:
            is_logged = copied_to <= first < logged_to
            location = Location.BOTH if is_remote else Location.LOGGED if is_logged else Location.LOCAL
        elif is_remote:
            location = Location.REMOTE
        else:
            location = Location.UNKNOWN if row["remote_bytes"] is None and first not in not_remote else Location.GAP
        if ranges and ranges[-1].location is location:
            first = ranges.pop().start
        ranges.append(OffsetRange(location, first, stop))
    return ranges


def is_gap_on_disk(row: PartitionRow, mode: str | None) -> bool:
    """Return whether the disk has the only copy of offsets that the bucket has lost. The archive lag ignores those."""
    if not row["remote_gaps"]:
        return False
    local_only = (found for found in find_offset_ranges(row, mode) if found.location is Location.LOCAL)
    return any(found.start < (row["copied_to"] or 0) for found in local_only)


def _find_covered(offsets: Sequence[int], gaps: Sequence[Sequence[int]]) -> set[int]:
    """Return those of the ascending *offsets* that are in one of the [start, stop) *gaps*, which may overlap."""
    pending, covered, covered_to = sorted(map(tuple, gaps), reverse=True), set(), 0
    for offset in offsets:
        while pending and pending[-1][0] <= offset:
            covered_to = max(covered_to, pending.pop()[1])
        if offset < covered_to:
            covered.add(offset)
    return covered
