"""How far an archive may be behind its Kafka cluster before a person must act. `status` and `verify --source` use it.

Each node reports the intervals that its settings allow, so a reader needs no settings. docs/operate/monitoring.md
documents the bound.
"""

from collections.abc import Iterable
from dataclasses import dataclass

MARGIN_MS = 5 * 60_000
"""For what no setting bounds: an upload, a node report, a transaction, and the restart of a broker or of tierd."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveIntervals:
    """The longest times for which a node's settings keep a change out of the bucket."""

    records_ms: int | None
    """None if a topic has no `tierd.archive.max.age.ms`."""
    groups_ms: int


def find_max_record_lag_ms(nodes: Iterable[ArchiveIntervals | None]) -> int | None:
    """Return the largest normal age of a recovery point, or None if a node has no limit or does not report it."""
    return _add_margin([None if node is None else node.records_ms for node in nodes])


def find_max_group_lag_ms(nodes: Iterable[ArchiveIntervals | None]) -> int | None:
    return _add_margin([None if node is None else node.groups_ms for node in nodes])


def _add_margin(intervals_ms: list[int | None]) -> int | None:
    known_ms = [interval_ms for interval_ms in intervals_ms if interval_ms is not None]
    return max(known_ms) + MARGIN_MS if known_ms and len(known_ms) == len(intervals_ms) else None
