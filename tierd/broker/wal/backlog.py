"""Limits the overdue batches in a cut, and has the rest uploaded as segments where it can. Event loop thread only.

After an outage, one cut with everything that has piled up could be too large to ever succeed. So a cut takes a limited
amount of *overdue* batches: those that an earlier cut should have logged, and those that are being logged again. It
takes the partitions with the fewest such bytes first, and *defers* the others. Their segments are rolled and uploaded
as usual. If that would not help, they are logged in *pieces*, one partition per cut.

Batches that were appended since the previous cut are not overdue, so a steady load never becomes a backlog. The
exceptions are a cut that is late, and a mirror that is catching up.

The batches of a failed cut count against the limit, but are never deferred. Its object may have arrived, so readers may
have seen them, and a recovery takes only the offsets that the newest state names.

Deferring breaks no promise. Until the batches are in the bucket, the partition's `logged_end` stays below its
`log_end`, so they are not acknowledged as being there, and a recovery reports the difference.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, field

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.cut_listener import CutDemands
from tierd.broker.common.ports import WalTier
from tierd.broker.wal.cursor import Cursor
from tierd.config.topic_settings import MIB
from tierd.storage.log.file_ranges import count_bytes

OVERDUE_BYTES = 64 * MIB
"""A cut takes this much of the partitions with the fewest overdue bytes, and as much again of one other."""
MIN_SEGMENT_BYTES = MIB
_MAX_SEGMENT_FACTOR = 4
"""A partition does not wait for segments that are this many times larger than its overdue batches."""
_CATCH_UP_ROLL_MS = 60_000
"""While a mirror catches up, its segments are rolled at this interval, because it may never arrive."""

Roll = Callable[[Collection[PartitionId]], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Overdue:
    cursor: Cursor
    size_bytes: int
    recent_bytes: int = 0
    """The size of the batches after them."""
    offered_bytes: int = 0
    """The part of `size_bytes` that a failed cut has taken."""
    is_repeated: bool = False
    is_catching_up: bool = False


@dataclass(slots=True)
class ByteLimits:
    """How much a cut takes of each cursor's new and repeated offsets. A missing one has no limit."""

    new: dict[Cursor, int] = field(default_factory=dict)
    repeated: dict[Cursor, int] = field(default_factory=dict)


class Backlog:
    def __init__(self, tier: WalTier, roll: Roll, clock: Clock) -> None:
        self._tier = tier
        self._roll = roll
        self._clock = clock
        self._deferred: list[Overdue] = []
        """What did not fit into the last cut."""
        self._without_segments: Set[PartitionId] = frozenset()
        """The deferred partitions that no segment upload helps now. They are logged piece by piece."""
        self._left_out: Set[PartitionId] = frozenset()
        self._next_roll_ms: int | None = None

    def choose_limits(self, found: Collection[Overdue]) -> ByteLimits:
        limits = ByteLimits()
        total_bytes = sum(overdue.offered_bytes for overdue in found)
        has_piece = False
        self._deferred = []
        for overdue in sorted(found, key=lambda overdue: overdue.size_bytes):
            total_bytes += overdue.size_bytes - overdue.offered_bytes
            if total_bytes <= OVERDUE_BYTES:
                continue
            part = overdue.cursor.partition.id
            is_retried = part in self._left_out  # It may fail again, so it must not take the turn of another.
            gets_piece = part in self._without_segments and (is_retried or not has_piece)
            if gets_piece and not is_retried:
                has_piece = True
            of_kind = limits.repeated if overdue.is_repeated else limits.new
            of_kind[overdue.cursor] = OVERDUE_BYTES + overdue.recent_bytes if gets_piece else 0
            self._deferred.append(overdue)
        return limits

    async def upload_deferred(self, left_out: Set[PartitionId]) -> bool:
        """Roll the segments with the batches that a confirmed cut has deferred. Raise RemoteUnavailable.

        Return whether some must be logged instead. *left_out* are the partitions for which that has just failed.
        """
        deferred = self._select_due()
        large = {overdue.cursor.partition.id: overdue.cursor for overdue in deferred if _is_worth_segments(overdue)}
        with suppress(TierdError, OSError):  # a full disk must not stop the WAL
            if unrolled := {part for part, cursor in large.items() if _needs_roll(cursor)}:
                await self._roll(unrolled)
        uploading = await self._tier.select_uploading(tuple(large)) if large else ()
        self._without_segments = {overdue.cursor.partition.id for overdue in deferred}.difference(uploading)
        self._left_out = left_out
        return bool(self._without_segments - left_out)

    def list_ends(self) -> dict[Cursor, int]:
        """Return the log ends of the partitions whose new batches the last cut has deferred."""
        return {overdue.cursor: overdue.cursor.cut_end for overdue in self._deferred if not overdue.is_repeated}

    def select_deferred(self, ends: Mapping[Cursor, int]) -> dict[Cursor, int]:
        """Return those of an earlier `list_ends` that a backlog still keeps out of the bucket."""
        moving = (cursor for cursor in self.list_ends() if cursor.partition.id not in self._left_out)
        return {cursor: ends[cursor] for cursor in moving if cursor.logged_end < ends.get(cursor, 0)}

    def _select_due(self) -> list[Overdue]:
        """Return the deferred batches, but those of a mirror that is catching up only once per `_CATCH_UP_ROLL_MS`."""
        now_ms = self._clock.monotonic_ms()
        others = [overdue for overdue in self._deferred if not overdue.is_catching_up]
        self._next_roll_ms = self._next_roll_ms or now_ms + _CATCH_UP_ROLL_MS
        if len(others) < len(self._deferred) and now_ms < self._next_roll_ms:
            return others
        self._next_roll_ms = None
        return self._deferred


def find_overdue(cursor: Cursor, demands: CutDemands, *, is_late: bool) -> Iterator[Overdue]:
    """Yield what the limit applies to: the repetition, and the new span unless a request requires it.

    If the cut *is_late*, all batches that are not logged are overdue.
    """
    part = cursor.partition.id
    if cursor.repetition is not None:
        yield Overdue(cursor, _measure(cursor, *cursor.find_repeated_span()), is_repeated=True)
    is_catching_up = bool(demands.catching_up) and part in demands.catching_up and cursor.cut_end > cursor.overdue_end
    overdue_end = cursor.cut_end if is_late or is_catching_up else cursor.overdue_end
    if overdue_end <= cursor.logged_end:
        return
    start, stop = cursor.find_new_span()
    is_required = start < demands.required_ends.get(part, 0)
    if start < overdue_end and not is_required:
        size_bytes = _measure(cursor, start, min(overdue_end, stop))
        recent_bytes = _measure(cursor, overdue_end, stop)
        offered_bytes = _measure(cursor, *cursor.find_offered_span())
        yield Overdue(cursor, size_bytes, recent_bytes, offered_bytes, is_catching_up=is_catching_up)


def _measure(cursor: Cursor, start: int, stop: int) -> int:
    try:
        return count_bytes(cursor.partition.log, start, stop)
    except TierdError, OSError:
        return cursor.partition.log.size_bytes  # the cut or the segment's upload reports the error


def _is_worth_segments(overdue: Overdue) -> bool:
    cursor = overdue.cursor
    if overdue.size_bytes < MIN_SEGMENT_BYTES or cursor.partition.deleted or cursor.partition.offline:
        return False
    return _measure(cursor, cursor.uploaded_end, cursor.cut_end) <= _MAX_SEGMENT_FACTOR * overdue.size_bytes


def _needs_roll(cursor: Cursor) -> bool:
    """A roll does not help while a closed segment awaits its upload, or if another roll has followed the cut."""
    active = cursor.partition.log.active_view()
    return active is not None and cursor.uploaded_end >= active.base and cursor.cut_end > active.base
