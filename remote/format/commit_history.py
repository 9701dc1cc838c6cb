"""The files of the commit history: the offset commits in a Kafka cluster's `__consumer_offsets`. No I/O.

See LAYOUT.md, "Commit history". A file stores the fields of each class as an array, in their order.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import astuple, dataclass
from typing import Any, Final, NamedTuple

from tierd.base.errors import CorruptFile
from tierd.remote.format.documents import (
    MAX_ROWS_PER_LINE,
    VERSION,
    parsing_lines,
    write_lines,
)


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """The place after a batch in a partition of `__consumer_offsets`."""

    offset: int
    fingerprint: int
    """Identifies that batch and the topic selection, so that ranges of different histories are never joined."""


LOG_START: Final = Position(0, 0)


@dataclass(frozen=True, slots=True, order=True)
class CommitPoint:
    """States that the partition's high watermark had not passed *position* at a time on the writer's clock."""

    partition: int
    position: Position
    time_ms: int


class CommittedOffset(NamedTuple):
    group: str
    topic: str
    partition: int
    offset: int | None
    """None if the offset was deleted."""
    leader_epoch: int | None = None
    metadata: str = ""


class CommitBatch(NamedTuple):
    base_offset: int
    time_ms: int
    producer_id: int | None
    """None unless the batch belongs to a transaction."""
    producer_epoch: int
    offsets: tuple[CommittedOffset, ...]


class TransactionMarker(NamedTuple):
    base_offset: int
    time_ms: int
    producer_id: int
    producer_epoch: int
    is_commit: bool


Entry = CommitBatch | TransactionMarker


@dataclass(frozen=True, slots=True)
class CommitRange:
    """The entries of a partition between two positions."""

    partition: int
    start: Position | None
    """None for a checkpoint, which has the compacted entries of the whole log before `stop`."""
    stop: Position
    entries: Sequence[Entry]


@dataclass(frozen=True, slots=True)
class CommitFile:
    points: Sequence[CommitPoint]
    ranges: Sequence[CommitRange]


def count_rows(entries: Iterable[Entry]) -> int:
    """Return the number of offsets and markers."""
    return sum(len(entry.offsets) if isinstance(entry, CommitBatch) else 1 for entry in entries)


def encode_commit_file(file: CommitFile) -> bytes:
    """Raises LimitExceeded."""
    return write_lines(_to_lines(file))


def _to_lines(file: CommitFile) -> Iterator[dict[str, object]]:
    ranges = [
        (item.partition, item.start and astuple(item.start), astuple(item.stop), len(item.entries))
        for item in file.ranges
    ]
    yield {"version": VERSION, "points": list(map(astuple, file.points)), "ranges": ranges}
    line: list[Entry] = []
    rows = 0
    for entry in (entry for item in file.ranges for entry in item.entries):
        line.append(entry)
        rows += count_rows([entry])
        if rows >= MAX_ROWS_PER_LINE:
            yield {"entries": line}
            line, rows = [], 0
    yield {"entries": line}


def parse_commit_file(raw: bytes, where: str) -> CommitFile:
    """Raises NewerFormat, or CorruptFile if the file is invalid or truncated."""
    with parsing_lines(raw, where, "a file of offset commits") as (header, lines):
        points = [CommitPoint(int(number), _parse_position(at), int(ms)) for number, at, ms in header["points"]]
        entries = [_parse_entry(*row) for line in lines for row in line["entries"]]
        ranges, taken = [], 0
        for partition, raw_start, raw_stop, count in header["ranges"]:
            start = None if raw_start is None else _parse_position(raw_start)
            stop = _parse_position(raw_stop)
            if start is not None and start.offset >= stop.offset:
                raise ValueError("a range is empty")
            ranges.append(CommitRange(int(partition), start, stop, entries[taken : taken + count]))
            taken += count
    if taken != len(entries):
        raise CorruptFile(where, 0, f"it has {len(entries)} entries, but its header counts {taken}")
    return CommitFile(points, ranges)


def _parse_position(row: Any) -> Position:
    return Position(*map(int, row))


def _parse_entry(base_offset: int, time_ms: int, producer_id: Any, epoch: int, content: Any) -> Entry:
    if isinstance(content, bool):
        return TransactionMarker(int(base_offset), int(time_ms), int(producer_id), int(epoch), content)
    offsets = tuple(
        CommittedOffset(str(group), str(topic), int(partition), _optional(offset), _optional(leader_epoch), str(text))
        for group, topic, partition, offset, leader_epoch, text in content
    )
    return CommitBatch(int(base_offset), int(time_ms), _optional(producer_id), int(epoch), offsets)


def _optional(number: Any) -> int | None:
    return None if number is None else int(number)


# --- The part of a node report that says through which time the commit history is archived. No I/O.
INEXACT_OFFSETS: Final = "group offsets would not be exact after a recovery"
MAX_STEP_BACK_MS: Final = 5 * 60_000
"""How much data a consistent recovery gives up for exact group offsets."""
HANGING_AFTER_MS: Final = 15 * 60_000
"""Kafka's longest transaction timeout."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitCoverage:
    partition_count: int | None = None
    """Of `__consumer_offsets`: 0 if the cluster lists no such topic, and None if that is unknown."""
    points: tuple[CommitPoint, ...] = ()
    """For the partitions that the instance follows or has followed. The bucket has their entries."""
    since_ms: int | None = None
    """When the history last began in a compacted log, with no recent point to which a cut could return instead."""
    problem: str | None = None
    """Why the history is not growing, or not exact."""


def find_covered_ms(coverages: Iterable[CommitCoverage | None]) -> int | None:
    """Return the time through which all partitions are archived, given the coverage of each node, or None."""
    known = [coverage for coverage in coverages if coverage is not None]
    latest = find_latest_points(known)
    if len(latest) < count_partitions(known):
        return None
    return min((point.time_ms for point in latest), default=None)


def find_latest_points(coverages: Iterable[CommitCoverage]) -> list[CommitPoint]:
    points = sorted((point for coverage in coverages for point in coverage.points), key=lambda point: point.time_ms)
    return list({point.partition: point for point in points}.values())


def count_partitions(coverages: Iterable[CommitCoverage]) -> int:
    return max((coverage.partition_count or 0 for coverage in coverages), default=0)
