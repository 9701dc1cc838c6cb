"""Decides which objects of the write-ahead log (WAL) are no longer needed. No I/O.

`writer.py` explains the whole rule and its terms. An object must never be released while it may have the bucket's only
copy of a record that is still wanted. Age proves nothing, because segment uploads can be paused or fail for any length
of time. Neither does the local log, which may be lost with the host. The policy only trusts what the bucket has.

Objects are released oldest first, so the question is always whether *all objects up to a position* can go. The state of
the object at that position answers it for the earlier ones too, because a partition's `logged_end` falls only when its
`since` rises. Each row of that state is compared with the partition's `Coverage`, and the first matching line applies:

    The partition                                                            Needs the objects
    has a loss that is not accepted, among the offsets that the WAL has      yes, they may have the last copy
    belongs to a topic whose deletion is recorded in the bucket              no
    has segments, or has deleted its records, up to the row's `logged_end`   no
    has been logged again, so that its newest `since` is after the position  no, later objects have the records
    (otherwise)                                                              yes

A partition that needs the objects is a `Hold`, and a single hold keeps them for all partitions. For example, let
objects 1, 2 and 3 have `logged_end` 100, 200 and 300 for a partition whose segments end at 250. Objects 1 and 2 are
released. Object 3 is held for the offsets 250 to 299, and so is every later object.

`releaser.py` collects the inputs, and `releaser.py` applies the decision. remote/PROTOCOLS.md ("Deleting objects") has
the protocol.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect
from tierd.config.topic_settings import HOUR_MS
from tierd.remote.format.wal.tables import PartitionState, WalRange
from tierd.remote.object_keys import WalPosition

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
    LOST = "their segment is lost; see `tierd gaps list`"


@dataclass(frozen=True, slots=True)
class Coverage:
    """What the bucket has of a partition apart from the WAL."""

    end: int
    """The partition's head in the bucket accounts for the offsets below this one: as uploaded, deleted or lost."""
    reason: HoldReason = HoldReason.PENDING
    """Why the offsets from `end` on are in no segment."""
    lost: Sequence[Span] = ()
    """The lost offsets that the operator has not accepted with `tierd gaps accept`."""
    is_deleted: bool = False
    """Whether the bucket records the topic's deletion. No reader uses its ranges, but an erasure needs their end."""


@dataclass(frozen=True, slots=True)
class Hold:
    """A partition that needs an object."""

    state: PartitionState
    reason: HoldReason

    @property
    def is_blocked(self) -> bool:
        """Whether tierd cannot store the records elsewhere until the operator acts."""
        return self.reason not in (HoldReason.PENDING, HoldReason.COPY_DISABLED)

    def __str__(self) -> str:
        name = f"{self.state.topic}-{self.state.part.partition}"
        return f"the WAL has records of {name} that are in no segment, because {self.reason.value}"


@dataclass(frozen=True, slots=True)
class ReleasePolicy:
    find_coverage: Callable[[PartitionId], Coverage]
    newest: WalState
    """The state of the last object that was uploaded."""
    starts: Mapping[PartitionId, int]
    """The offset at which the WAL begins for each partition; see `find_starts`. An unknown one counts as 0."""

    def iter_holds(self, position: WalPosition, state: WalState) -> Iterator[Hold]:
        """Yield the partitions that need the objects up to *position*. *state* is of that object or a later one."""
        for row in state.values():
            reason = self._find_hold_reason(position, row)
            if reason is not None:
                yield Hold(row, reason)

    def _find_hold_reason(self, position: WalPosition, row: PartitionState) -> HoldReason | None:
        """Apply the table in the module's docstring."""
        coverage = self.find_coverage(row.part)
        wal_start = self.starts.get(row.part, 0)
        if intersect(coverage.lost, wal_start, row.logged_end):
            return HoldReason.LOST
        if coverage.is_deleted:
            return None
        if row.logged_end <= coverage.end:
            return None
        if self._is_logged_again_after(position, row.part):
            return None
        return coverage.reason

    def _is_logged_again_after(self, position: WalPosition, part: PartitionId) -> bool:
        newest_row = self.newest.get(part)
        return newest_row is not None and newest_row.since > position


def needs_row(row: PartitionState, coverage: Coverage) -> bool:
    """Return whether later states must repeat the *row* of a partition that is no longer logged.

    Without the row, nothing would hold the partition's objects, and a recovery would not look for its ranges.
    """
    return row.logged_end > coverage.end or bool(coverage.lost)


def find_starts(state: WalState, ranges: Iterable[WalRange]) -> dict[PartitionId, int]:
    """Return the offset at which the WAL begins for each partition, given the tables of its first object."""
    starts = {part: row.logged_end for part, row in state.items()}
    for wal_range in ranges:
        starts[wal_range.part] = min(wal_range.start, starts.get(wal_range.part, 0))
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
    if released == 0:
        return 0
    return (released + held) // 2
