"""How far the write-ahead log (WAL) has one partition, and which of its batches come next. Event loop thread only.

`cutter.py` takes the cuts. A cursor's `logged_end` becomes the promise that the bucket has all offsets below it, so it
must never skip a record. It passes only offsets that a confirmed cut has logged, that segments have, that are deleted,
or that the local log has lost. Planning a step does not move it; `advance` does, once the step is in the bucket.

A cut takes up to two spans of a partition:

    uploaded_end              logged_end        cut_end
    | repeated span, if any   | new span        |

A step is planned a little after the instant of the cut. It has nothing beyond `cut_end`, the log end at that instant,
whatever has been appended, uploaded or deleted since.

A *repetition* logs the first span again, so that the earlier objects can be deleted or no longer have to be trusted. It
may take several cuts. The partition's `since` rises only with the last of them, so a crash in between loses nothing.
"""

from collections.abc import Awaitable, Callable, Collection, Container, Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.broker.common.ports import CutDemands, WalTier
from tierd.broker.partitions.log_startup import list_logged_gaps
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_settings import MIB
from tierd.remote.format.wal.tables import LocalRange, LoggedEnd, PartitionUpdate
from tierd.storage.log.file_ranges import UNLIMITED_BYTES, LogMark, SegmentRange, count_bytes, locate_ranges, mark_end

_UNKNOWN_EPOCH = -1


class Repetition(NamedTuple):
    """The offsets [start, stop) are still to be logged again. No object before *sequence* is needed afterwards."""

    start: int
    stop: int
    sequence: int


class Step(NamedTuple):
    """A partition's share of a cut, and what remains of its repetition after that."""

    update: PartitionUpdate
    repetition: Repetition | None


@dataclass(slots=True, eq=False)
class Cursor:
    partition: Partition
    cut_end: int
    """The log end at the last cut, even if that has failed."""
    overdue_end: int = 0
    """The `cut_end` before that. Offsets below it that are not logged are overdue."""
    logged_end: int = 0
    """As of the last confirmed cut."""
    offered_end: int = 0
    """The `logged_end` of the last failed cut. Its object may exist, so no later cut may take less."""
    repetition: Repetition | None = None
    rewinds: int = 0
    """The number of times that a mirror had shortened the log at the last cut."""
    _mark: LogMark | None = None
    """Where the new span of the last step has ended, if that is known."""

    def __post_init__(self) -> None:
        self.partition.logged_end = self.logged_end

    @classmethod
    def open(cls, partition: Partition, stored: LoggedEnd | None, sequence: int) -> Cursor:
        """Continue after *stored* if the local log has the same history, and otherwise after the uploaded end."""
        log = partition.log
        if stored is not None and _continues(partition, stored):
            return cls(partition, cut_end=log.log_end, logged_end=stored.offset, rewinds=partition.rewinds)
        # An empty repetition makes the first confirmed step raise `since`, so that earlier objects are not used.
        repetition = Repetition(start=0, stop=0, sequence=sequence)
        return cls(partition, cut_end=log.log_end, repetition=repetition, rewinds=partition.rewinds)

    @property
    def uploaded_end(self) -> int:
        """The offset below which the cut needs no batches."""
        return min(max(self.partition.copied_to or 0, self.partition.log.log_start), self.cut_end)

    @property
    def is_behind(self) -> bool:
        """Whether the last cut has left offsets unlogged."""
        return self.logged_end < self.cut_end

    def repeat(self, sequence: int) -> None:
        """Begin to log the partition again, in the objects from *sequence* on."""
        self.repetition = Repetition(start=0, stop=self.logged_end, sequence=sequence)

    def begin_cut(self, end: int, sequence: int) -> None:
        """Start over if a mirror has shortened the log. Its source may now send the records in other batches."""
        self.overdue_end = self.cut_end
        self.cut_end = end
        if self.rewinds != self.partition.rewinds:
            self.rewinds = self.partition.rewinds
            self.logged_end = self.offered_end = 0
            self.repeat(sequence)

    def find_new_span(self) -> Span:
        """Return the offsets that are not logged yet, and can be now."""
        stop = 0 if self.partition.log.settings.remote_log_copy_disable else self.cut_end
        return self._narrow(self.logged_end, stop, passed=list_logged_gaps(self.partition))

    def find_offered_span(self) -> Span:
        """Return the leading part of the new span that a failed cut has taken, which the next cut must include."""
        start, stop = self.find_new_span()
        return start, max(start, min(self.offered_end, stop))

    def find_repeated_span(self) -> Span:
        """Return the offsets that can be logged again now."""
        return (0, 0) if self.repetition is None else self._narrow(self.repetition.start, self.repetition.stop)

    def plan_step(self, new_bytes: int, repeated_bytes: int) -> Step:
        """Select about so many bytes of each span. Raise the errors of `locate_ranges`."""
        log = self.partition.log
        new_span = self.find_new_span()
        appended = self._locate_appended(new_span) if new_bytes == UNLIMITED_BYTES else None
        if appended is None:
            ranges, logged_end = self._locate(new_span, new_bytes)
            if logged_end < self.offered_end:
                ranges, logged_end = self._locate(self.find_offered_span(), UNLIMITED_BYTES)
            self._mark = _mark_range_end(ranges[-1]) if ranges else mark_end(log)
        else:
            ranges = [appended]
            logged_end = appended.stop

        repetition = self.repetition
        since_sequence = None
        if repetition is not None:
            repeated, next_offset = self._locate(self.find_repeated_span(), repeated_bytes)
            ranges = repeated + ranges
            if next_offset >= repetition.stop:  # This step completes it.
                since_sequence = repetition.sequence
                repetition = None
            else:
                repetition = repetition._replace(start=next_offset)

        epoch = log.epoch_at(logged_end - 1)
        update = PartitionUpdate(
            part=self.partition.id,
            log_start=min(log.log_start, self.cut_end),
            log_end=self.cut_end,
            logged_end=logged_end,
            leader_epoch=_UNKNOWN_EPOCH if epoch is None else epoch,
            ranges=tuple(map(_describe_range, ranges)),
            since_sequence=since_sequence,
            passes_gap=appended is None and self._has_gap_in(new_span[0], logged_end),
            skips_uploaded=new_span[0] > self.logged_end or since_sequence is not None,
        )
        return Step(update, repetition)

    def plan_without_log(self) -> Step:
        """Return the step of a partition that was deleted, or has gone offline or failed, since the cut."""
        step = self.plan_failure(self.partition.log.failed or "it is deleted or offline")
        return step._replace(update=step.update._replace(is_deleted=self.partition.deleted))

    def plan_failure(self, error: str) -> Step:
        """Return a step without ranges, for which the tierer leaves the partition out and reports *error*."""
        log_start = min(self.partition.log.log_start, self.cut_end)
        update = PartitionUpdate(part=self.partition.id, log_start=log_start, log_end=self.cut_end, error=error)
        return Step(update, self.repetition)

    def advance(self, step: Step) -> None:
        """Apply a step that is in the bucket."""
        self.logged_end = step.update.logged_end
        self.repetition = step.repetition
        self.partition.logged_end = self.logged_end

    def _has_gap_in(self, start: int, stop: int) -> bool:
        return any(gap_start < stop and start < gap_stop for gap_start, gap_stop in self.partition.log.gaps)

    def _narrow(self, start: int, stop: int, passed: Container[Span] = ()) -> Span:
        """Skip what segments have, and end before a gap that may still be filled, unless it is to be *passed*."""
        log = self.partition.log
        start = max(start, self.uploaded_end)
        stop = min(stop, self.cut_end)
        for gap_start, gap_stop in log.found_gaps:
            if start < gap_stop and (gap_start, gap_stop) not in passed:
                stop = min(stop, gap_start)
        return start, max(start, stop)

    def _locate_appended(self, span: Span) -> SegmentRange | None:
        """The fast path, which reads no file: *span* is what the active segment has gained since the previous cut."""
        before = self._mark
        after = mark_end(self.partition.log)
        self._mark = after
        if before is None or before.segment is not after.segment or before.offset == after.offset:
            return None
        if span != (before.offset, after.offset) or self._has_gap_in(*span):
            return None
        return SegmentRange(after.segment, before.position, after.position - before.position, *span)

    def _locate(self, span: Span, max_bytes: int) -> tuple[list[SegmentRange], int]:
        """Return about *max_bytes* from the start of *span*, and the offset after them."""
        start, stop = span
        if not max_bytes:
            return [], start
        log = self.partition.log
        known_gaps = log.gaps
        found = locate_ranges(log, start, stop, max_bytes)
        if log.gaps != known_gaps:  # The search has found a gap, which would be logged as offsets without records.
            return [], start
        return found


def _continues(partition: Partition, stored: LoggedEnd) -> bool:
    """Return whether the local log has the records that the bucket has before *stored*, or has deleted them."""
    log = partition.log
    if stored.offset > log.log_end:
        return False
    if stored.offset <= log.log_start:
        return True
    return log.epoch_at(stored.offset - 1) == stored.leader_epoch


def _mark_range_end(found: SegmentRange) -> LogMark | None:
    return LogMark(found.segment, found.position + found.size_bytes, found.stop) if found.size_bytes else None


def _describe_range(found: SegmentRange) -> LocalRange:
    segment = found.segment
    return LocalRange(segment.where, found.position, found.size_bytes, found.start, found.stop, segment.append_ms)


# --- Limits the overdue batches in a cut, and has the rest uploaded as segments where it can. Event loop thread only.
# After an outage, one cut with everything that has piled up could be too large to ever succeed. So a cut takes a
# limited amount of *overdue* batches: those that an earlier cut should have logged, and those that are being logged
# again. It takes the partitions with the fewest such bytes first, and *defers* the others. Their segments are rolled
# and uploaded as usual. If that would not help, they are logged in *pieces*, one partition per cut.
#
# Batches that were appended since the previous cut are not overdue, so a steady load never becomes a backlog. The
# exceptions are a cut that is late, and a mirror that is catching up.
#
# The batches of a failed cut count against the limit, but are never deferred. Its object may have arrived, so readers
# may have seen them, and a recovery takes only the offsets that the newest state names.
#
# Deferring breaks no promise. Until the batches are in the bucket, the partition's `logged_end` stays below its
# `log_end`, so they are not acknowledged as being there, and a recovery reports the difference.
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
