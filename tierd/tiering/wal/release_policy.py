"""Decides which WAL objects are no longer needed (LAYOUT.md, "Deleting objects"). No I/O.

The state of an object speaks for all earlier ones, because `logged_end` falls only when `since` rises.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect
from tierd.config.topic_settings import HOUR_MS
from tierd.remote.object_keys import WalPosition
from tierd.remote.wal.tables import PartitionState, WalRange

GRACE_MS = 15 * 60_000
"""A released object stays this long, for the readers and copies that have seen earlier heads."""
MAX_HOLD_MS = 2 * HOUR_MS
"""Records are moved out of objects of this age. With the default age limit, segments have them long before."""

WalState = Mapping[PartitionId, PartitionState]


class HoldReason(Enum):
    """Why records are in no segment. The values complete a message."""

    PENDING = "they are waiting for their upload; see `tierd why`"
    COPY_DISABLED = "the topic has remote.log.copy.disable=true"
    """They can still be logged again."""
    PAUSED = "uploads are paused; run `tierd resume`"
    NOT_ARCHIVED = "the topic is no longer archived; archive it again, or erase it"
    OFFLINE = "the partition is offline; bring its data directory back, or declare it lost"
    LOST = "their segment is lost; see `tierd gaps`"


@dataclass(frozen=True, slots=True)
class Coverage:
    """What the bucket has of a partition apart from the WAL."""

    end: int
    """The stored head accounts for the offsets below this one."""
    reason: HoldReason = HoldReason.PENDING
    """Applies to the later offsets."""
    lost: Sequence[Span] = ()
    """Losses that are not accepted. The WAL may have their last copy."""
    is_deleted: bool = False
    """Whether the tombstone is stored. No reader uses the topic's ranges then, but an erasure needs their end."""


@dataclass(frozen=True, slots=True)
class Hold:
    """A partition that needs an object."""

    state: PartitionState
    reason: HoldReason

    @property
    def is_blocked(self) -> bool:
        """Whether tierd cannot store the records elsewhere."""
        return self.reason not in (HoldReason.PENDING, HoldReason.COPY_DISABLED)

    def __str__(self) -> str:
        name = f"{self.state.topic}-{self.state.part.partition}"
        return f"the WAL has records of {name} that are in no segment, because {self.reason.value}"


@dataclass(frozen=True, slots=True)
class ReleasePolicy:
    find_coverage: Callable[[PartitionId], Coverage]
    newest: WalState
    starts: Mapping[PartitionId, int]
    """See `find_starts`."""

    def iter_holds(self, position: WalPosition, state: WalState) -> Iterator[Hold]:
        """Yield what needs the objects up to *position*. *state* is of that object or a later one."""
        for row in state.values():
            if (reason := self._find_reason(position, row)) is not None:
                yield Hold(row, reason)

    def _find_reason(self, position: WalPosition, row: PartitionState) -> HoldReason | None:
        coverage, newest = self.find_coverage(row.part), self.newest.get(row.part)
        if intersect(coverage.lost, self.starts.get(row.part, 0), row.logged_end):
            return HoldReason.LOST
        if coverage.is_deleted or row.logged_end <= coverage.end:
            return None
        is_logged_again = newest is not None and newest.since > position
        return None if is_logged_again else coverage.reason


def needs_row(row: PartitionState, coverage: Coverage) -> bool:
    """Return whether later states must repeat the *row* of a partition that is no longer logged."""
    return row.logged_end > coverage.end or bool(coverage.lost)


def find_starts(state: WalState, ranges: Iterable[WalRange]) -> dict[PartitionId, int]:
    """Return the offset at which the WAL begins for each partition, given the tables of its first object."""
    starts = {part: row.logged_end for part, row in state.items()}
    for item in ranges:
        starts[item.part] = min(item.start, starts.get(item.part, 0))
    return starts


def is_idle_since(state: WalState, newest: WalState) -> bool:
    """Return whether nothing was appended after *state*."""
    return all(part in state and state[part].log_end == row.log_end for part, row in newest.items())


def choose_candidate(released: int, held: int, count: int) -> int:
    """Return the index to check next among *count* objects, of which [released, held) are undecided.

    Both ends come before the bisection, because usually all objects are released, or none.
    """
    if held == count:
        return count - 1
    return (released + held) // 2 if released else 0
