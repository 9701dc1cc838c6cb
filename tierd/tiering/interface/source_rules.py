"""What Kafka may have done while tierd was not following it. No I/O.

Mirror and watch mode collect their own evidence, and both decide here. Absent evidence means "unverified".
tests/simulation/source_event_cases.py runs the same events against both.
"""

from collections.abc import Iterable
from typing import NamedTuple

from tierd.base.offset_ranges import Span


# --- tombstones ------------------------------------------------------------------------------------------------------
class DeleteHorizon(NamedTuple):
    """A batch that the cleaner has visited: its delete horizon is the time of that plus `delete.retention.ms`."""

    written_ms: int
    """A time at or before the cleaning."""
    horizon_ms: int


def find_lowest_retention_ms(
    retentions_ms: Iterable[int | None], horizons: Iterable[DeleteHorizon], now_ms: int
) -> int:
    """Return a lower bound for the `delete.retention.ms` that the cleaner has applied, given its known values.

    A horizon that is too close to its batch reveals a lower value. The cleaning may have been as late as *now_ms*.
    """
    known_ms = min((retention_ms or 0 for retention_ms in retentions_ms), default=0)
    revealed = (item for item in horizons if item.horizon_ms - item.written_ms < known_ms)
    return min([known_ms, *(item.horizon_ms - now_ms for item in revealed)])


def may_have_lost_tombstone(*, complete_ms: int, now_ms: int, lowest_retention_ms: int) -> bool:
    """Return whether Kafka may have removed a tombstone that was written after *complete_ms*."""
    return now_ms - complete_ms >= lowest_retention_ms


# --- the end of a deleted partition ----------------------------------------------------------------------------------
class EndVerdict(NamedTuple):
    gap: Span | None
    """The offsets that Kafka is known to have had, and the archive lacks."""
    unverified_from: int | None
    """The offset from which Kafka may have had further records."""


def judge_end(*, archived_to: int, seen_to: int, is_confirmed: bool) -> EndVerdict:
    """Decide which offsets at the end of a partition are a gap, and which are unverified.

    *seen_to* is the highest end offset that was observed. *is_confirmed* states that no record can have followed.
    """
    gap = (archived_to, seen_to) if archived_to < seen_to else None
    return EndVerdict(gap, None if is_confirmed else max(archived_to, seen_to))


# --- the start of a partition ----------------------------------------------------------------------------------------
class StartVerdict(NamedTuple):
    expected_from: int
    """What Kafka no longer has from this offset on is a gap."""
    unverified: Span | None


def judge_start(*, first_offset: int, predates_archive: bool | None) -> StartVerdict:
    """Decide from which offset a partition's records are expected, and which are unverified.

    *first_offset* is the log start offset at which tierd first sees a partition.

    *predates_archive* states whether the partition existed before its topic was to be archived, if that is known.
    """
    if predates_archive is False or not first_offset:
        return StartVerdict(0, None)
    return StartVerdict(first_offset, None if predates_archive else (0, first_offset))
