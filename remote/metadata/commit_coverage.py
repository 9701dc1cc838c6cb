"""The part of a node report that says through which time the commit history is archived. No I/O."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tierd.remote.metadata.commit_files import CommitPoint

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
