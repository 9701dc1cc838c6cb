"""The recovery points that a mirror's segments and write-ahead log reach together. No I/O."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.commit_coverage import CommitCoverage
from tierd.remote.metadata.json_document import Id
from tierd.remote.metadata.stored_time import is_future_time


class WalPoint(NamedTuple):
    """A recovery point that holds for a log which reaches the offset `end`."""

    time_ms: int
    end: int
    topic: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WalTopicPoints:
    topic: str
    topic_id: Id
    points: tuple[tuple[int, int, int], ...]
    """Each partition's number, time and end offset."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalCoverage:
    node: int
    written_ms: int
    topics: tuple[WalTopicPoints, ...]
    commit_history: CommitCoverage | None = None
    """Its points may depend on the commits in a WAL object."""


def group_wal_points(points: Mapping[PartitionId, WalPoint]) -> tuple[WalTopicPoints, ...]:
    rows: dict[tuple[str, Uuid], list[tuple[int, int, int]]] = defaultdict(list)
    for part, point in points.items():
        rows[point.topic, part.topic_id].append((part.partition, point.time_ms, point.end))
    return tuple(WalTopicPoints(topic=name, topic_id=key, points=tuple(row)) for (name, key), row in rows.items())


def find_wal_points(coverages: Iterable[WalCoverage | None]) -> dict[PartitionId, WalPoint]:
    """Return the latest point of each partition."""
    found: dict[PartitionId, WalPoint] = {}
    for topic in (topic for coverage in coverages if coverage is not None for topic in coverage.topics):
        for number, time_ms, end in topic.points:
            part = PartitionId(topic.topic_id, number)
            if part not in found or found[part].time_ms < time_ms:
                found[part] = WalPoint(time_ms, end, topic.topic)
    return found


def drop_future_wal_points(coverage: WalCoverage, stored_ms: int | None) -> WalCoverage | None:
    """Omit the points that were written while a clock was ahead. Return None if *coverage* itself was."""
    if is_future_time(coverage.written_ms, stored_ms):
        return None
    points = find_wal_points([coverage])
    credible = {part: point for part, point in points.items() if not is_future_time(point.time_ms, stored_ms)}
    return coverage if len(credible) == len(points) else replace(coverage, topics=group_wal_points(credible))
