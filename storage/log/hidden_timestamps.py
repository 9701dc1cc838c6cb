"""Time searches over stored batches whose header lacks the max timestamp (ENGINE.md, "Time lookups").

Time indexes, manifests and retention use header timestamps, so the record timestamps of such a batch are *hidden* from
them. Produce corrects the header, but segments written earlier may contain such batches, and nothing marks those
segments. Reading a whole archive for each search is too expensive, so `plan_checks` selects the segments to read. Pure.
"""

from collections.abc import Buffer, Callable, Iterable
from enum import Enum, auto
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import HOUR_MS, MIB
from tierd.storage.format.batch_header import NO_TIMESTAMP, BatchHeader
from tierd.storage.format.records import iter_records

NEARBY_BYTES = MIB
NEARBY_SEGMENTS = 8
"""Within both limits, the segments that end at the indexed result are read completely."""
MAX_AHEAD_MS = HOUR_MS
"""How much later than its append time a record is expected to be: the default of `message.timestamp.after.max.ms`."""


class TimestampCheck(Enum):
    """The condition on which a time lookup must read every batch of a segment. Headers may lack the max timestamp."""

    ALL = auto()
    """Read every batch."""
    IF_LAST = auto()
    """Read every batch if the last one lacks its max timestamp."""
    IF_FIRST = auto()
    """Read every batch unless the first one has format v0 or v1."""


class SegmentTimes(NamedTuple):
    """What is known about a local or remote segment without reading it."""

    base: int
    size_bytes: int
    largest_timestamp_ms: int | None
    """The largest timestamp according to the batch headers."""
    append_ms: int


def plan_checks(segments: Iterable[SegmentTimes], timestamp_ms: int) -> dict[int, TimestampCheck]:
    """Select, by base offset, the *segments* to check in a search for the first record at or after *timestamp_ms*. The
    search is exact if timestamps ascend with offsets, or if all affected segments are small and near the result."""
    candidates: list[SegmentTimes] = []
    for segment in segments:
        if segment.size_bytes:
            candidates.append(segment)
            if segment.largest_timestamp_ms is not None and segment.largest_timestamp_ms >= timestamp_ms:
                break
    checks: dict[int, TimestampCheck] = {}
    nearby_bytes, seen_predecessor = 0, False
    for distance, segment in enumerate(reversed(candidates)):
        nearby_bytes += segment.size_bytes if distance or segment.size_bytes <= NEARBY_BYTES else 0
        is_nearby = distance < NEARBY_SEGMENTS and max(nearby_bytes, segment.size_bytes) <= NEARBY_BYTES
        is_recent = segment.append_ms + MAX_AHEAD_MS >= timestamp_ms
        if not segment.largest_timestamp_ms:  # a producer that does not set the field sends -1 or 0
            if is_nearby or is_recent:
                checks[segment.base] = TimestampCheck.ALL if is_nearby else TimestampCheck.IF_FIRST
            continue
        is_predecessor = not seen_predecessor and segment.largest_timestamp_ms < timestamp_ms
        seen_predecessor |= is_predecessor
        if is_recent and (is_nearby or is_predecessor):
            checks[segment.base] = TimestampCheck.ALL if is_nearby else TimestampCheck.IF_LAST
    return checks


def max_timestamp_of(header: BatchHeader, read_batch: Callable[[], Buffer]) -> int:
    """Return the largest record timestamp of a batch. *read_batch* is called only if the header lacks it."""
    return decode_max_timestamp(header, read_batch()) if header.lacks_max_timestamp else header.max_timestamp_ms


def decode_max_timestamp(header: BatchHeader, batch: Buffer) -> int:
    """Return the largest record timestamp of *batch*, or the header's value if the records do not decode."""
    try:
        return max((record.timestamp_ms for record in iter_records(batch, header)), default=NO_TIMESTAMP)
    except CorruptFile:
        return header.max_timestamp_ms
