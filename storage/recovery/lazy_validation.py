"""Validates a closed segment on first use if startup did not scan it (ENGINE.md, "Recovery"). Event loop only.

Its first offset must be within its range, the file must end with a complete batch, and it must reach the next segment
or at least the last offset in its indexes. Only the headers after the last index entry are read. A repair can be slow,
so it goes through the RepairQueue.
"""

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES, TIME_ENTRY_BYTES, OffsetIndex, TimeIndex
from tierd.storage.recovery.segment_recovery import Truncation, truncate_segment
from tierd.storage.segment.index_rebuild import RebuiltIndexes
from tierd.storage.segment.log_reader import is_last_time_entry_valid, iter_batch_positions
from tierd.storage.segment.segment import Segment, read_index_tail
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.segment.sparse_index import OffsetEntries
from tierd.storage.state.offset_gaps import Gap, GapTracker
from tierd.storage.state.quarantine import LogContext

log = logging.getLogger(__name__)

_INDEXES = (
    (Suffix.INDEX, OffsetIndex, OFFSET_ENTRY_BYTES),
    (Suffix.TIME_INDEX, TimeIndex, TIME_ENTRY_BYTES),
)


_MAX_UNINDEXED_BYTES = 4 * 1024 * 1024
"""An index whose last entry is further than this from the end of the segment is rebuilt."""

OnRepaired = Callable[[Truncation | None, Gap | None], None]
"""Called with the truncation and the lost offsets when a segment's repair is complete."""


@dataclass(frozen=True, slots=True)
class _ValidEnd:
    """The end of a segment's valid data."""

    position: int
    next_offset: int
    reason: str = ""
    """Why the segment is incomplete or corrupt; empty if it is intact."""


def validate_closed_segment(
    context: LogContext, name: TopicPartition, segments: SegmentList, gaps: GapTracker, at: int, on_repair: OnRepaired
) -> bool:
    """Validate the closed segment with index *at*. Return True if it is intact, and False if it was repaired.

    Lost offsets are recorded first. Then a torn or overlapping tail is truncated, and later segments contained in this
    one are quarantined. A hole before the next segment is a loss only if the indexes mention its offsets: compaction
    leaves holes, and an adopted topic may have been compacted earlier, whatever its settings are now.

    The callback *on_repair* runs when a repair is complete.
    Raises RepairInProgress, CorruptFile, DiskFull, OSError; the call can then be retried.
    """
    first = at
    while first and not segments[first - 1].checked and _has_lost_all_batches(context, segments, first):
        first -= 1  # the preceding segment may contain the missing records
    return all(_validate(context, name, segments, gaps, number, on_repair) for number in range(first, at + 1))


def _has_lost_all_batches(context: LogContext, segments: SegmentList, at: int) -> bool:
    """Return whether the segment has lost all its batches. Cached, because a long run of them is checked often."""
    segment = segments[at]
    if not segment.hollow:
        ending = _inspect(context, segments, at)
        segment.hollow = bool(ending.reason) and not ending.position
    return segment.hollow


def _inspect(context: LogContext, segments: SegmentList, at: int) -> _ValidEnd:
    segment, stop = segments[at], segments.next_base(at)
    assert stop is not None
    context.repairs.check(segment)
    indexed_offset = _last_indexed_offset(segment)  # read before the indexes can be rebuilt
    ending = _ending(context, segment, stop)
    if not ending.reason and ending.next_offset <= indexed_offset < stop:
        return replace(ending, reason=f"its indexes mention offset {indexed_offset}")
    return ending


def _validate(
    context: LogContext, name: TopicPartition, segments: SegmentList, gaps: GapTracker, at: int, on_repaired: OnRepaired
) -> bool:
    """Validate one segment whose predecessor needs no further validation."""
    segment, ending = segments[at], _inspect(context, segments, at)
    covered = _contained(segments, at, ending.next_offset)
    stop = segments.next_base(at + covered)
    assert stop is not None
    if ending.next_offset > stop:
        ending = _ending_below(context, segment, stop)
    lost = (ending.next_offset, stop) if ending.reason and ending.next_offset < stop else None
    if lost is not None and gaps.holds(lost):
        lost = None
    if not covered and lost is None and ending.position == segment.size_bytes:
        if not _is_time_index_valid(context, segment):
            context.indexes.renew(segment)
        segment.checked = True
        if (remade := context.indexes.unsettled(segment)) is not None:
            remade.put()
            segment.largest = segment.view = None
        return True
    if lost is not None:
        fields = {"partition": str(name), "log": segment.where, "start": lost[0], "stop": lost[1]}
        log.warning("a closed segment ends before the next one begins", extra=fields)
        gaps.note(lost)
    removed = [_remove_next(context, name, segments, at) for _ in range(covered)]
    repair = _SegmentRepair(context, name, segment, ending, lost, removed, gaps, on_repaired)
    context.repairs.do(segment, repair.run)
    return False


def _is_time_index_valid(context: LogContext, segment: Segment) -> bool:
    """Return whether the last time index entry matches the log; retention and time lookups depend on it."""
    if not segment.size_bytes or (indexes := context.indexes.of(segment)).offsets.from_log:
        return True
    fd = segment.handle.acquire()
    try:
        return is_last_time_entry_valid(segment, fd, indexes.offsets, indexes.times.last)
    finally:
        segment.handle.release()


def _last_indexed_offset(segment: Segment) -> int:
    """Return the last offset that either index file mentions, or base - 1 if there is none."""
    offset = segment.base - 1
    for suffix, view, entry_bytes in _INDEXES:
        try:
            last = view(read_index_tail(segment.path(suffix), entry_bytes), segment.base).last
        except FileNotFoundError:
            continue
        offset = offset if last is None else max(offset, last.offset)
    return offset


def _ending(context: LogContext, segment: Segment, stop: int) -> _ValidEnd:
    if not segment.size_bytes:
        return _ValidEnd(0, segment.base)
    fd = segment.handle.acquire()
    try:
        size = min(os.fstat(fd).st_size, segment.size_bytes)
        try:
            _, first, _, _ = next(
                iter_batch_positions(fd, 0, size, segment.where, segment.base), (0, segment.base, 0, 0)
            )
        except UnknownFormat:
            raise
        except CorruptFile as error:
            return _ValidEnd(0, segment.base, error.reason)
        if not segment.base <= first < stop:
            return _ValidEnd(0, segment.base, f"its first offset {first} is outside its range")
        try:
            return _walk(segment, fd, size, context.indexes.of(segment).offsets)
        except CorruptFile:  # the index entry is wrong, or points to the torn batch
            return _walk(segment, fd, size, context.indexes.renew(segment).offsets)
    finally:
        segment.handle.release()


def _walk(segment: Segment, fd: int, size: int, entries: OffsetEntries) -> _ValidEnd:
    """Scan from the last index entry to the end. Raise CorruptFile if that entry does not match its batch."""
    begin = position = entries.positions[-1] if len(entries) else 0
    if size - begin > _MAX_UNINDEXED_BYTES and not entries.from_log:
        raise CorruptFile(segment.where, begin, "the index ends far before the end of the segment")
    expected = entries.relatives[-1] + entries.base if len(entries) else None
    end = segment.base
    try:
        for at, base, last, batch_bytes in iter_batch_positions(fd, begin, size, segment.where, segment.base):
            if expected is not None and last != expected:
                raise CorruptFile(segment.where, at, f"the index expects last offset {expected}, found {last}")
            if base < end:
                return _ValidEnd(position, end, f"offset {base} is repeated")
            expected = None
            position, end = at + batch_bytes, last + 1
    except CorruptFile as error:
        if expected is not None or isinstance(error, UnknownFormat):
            raise
        return _ValidEnd(position, end, error.reason)
    return _ValidEnd(position, end)


def _ending_below(context: LogContext, segment: Segment, stop: int) -> _ValidEnd:
    """Return the end of the last batch that is entirely below offset *stop*."""
    entries = context.indexes.of(segment).offsets
    number = entries.floor_at(stop - 1)
    position = entries.positions[number] if number >= 0 else 0
    end = segment.base
    fd = segment.handle.acquire()
    try:
        for at, _, last, _ in iter_batch_positions(fd, position, segment.size_bytes, segment.where):
            position = at
            if last >= stop:
                break
            end = last + 1
    finally:
        segment.handle.release()
    return _ValidEnd(position, end, f"offset {stop} belongs to the next segment")


def _contained(segments: SegmentList, at: int, end: int) -> int:
    """Return how many segments after index *at* end at or below *end*, and so are contained in that segment."""
    count = 0
    while (next_end := segments.next_base(at + count + 1)) is not None and next_end <= end:
        count += 1
    return count


def _remove_next(context: LogContext, name: TopicPartition, segments: SegmentList, at: int) -> Segment:
    """Remove the segment after index *at*, which duplicates part of it, from the list."""
    duplicate = segments.remove(at + 1)
    log.warning(
        "setting aside a segment that the preceding one contains",
        extra={"partition": str(name), "log": duplicate.where},
    )
    context.indexes.forget(duplicate)
    duplicate.handle.drop()
    segments[at].view = None
    return duplicate


@dataclass
class _SegmentRepair:
    """The repair of one segment. Call `run` in any thread, and the function that it returns on the event loop."""

    context: LogContext
    name: TopicPartition
    segment: Segment
    ending: _ValidEnd
    lost: Gap | None
    contained: Sequence[Segment]
    gaps: GapTracker
    on_repaired: OnRepaired

    def __post_init__(self) -> None:
        segment = self.segment
        self._directory = segment.directory
        self._staged = self.context.indexes.unsettled(segment)
        self._inode = os.stat(segment.handle.path).st_ino
        self._torn = self.ending.position < segment.size_bytes

    def run(self) -> Callable[[], None]:
        """Quarantine duplicate segments, save the gaps and truncate a torn tail. Return a function that applies the
        repair on the event loop. After CorruptFile, DiskFull or OSError the repair can be retried."""
        for duplicate in self.contained:
            for suffix in (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX):
                if path_exists(path := duplicate.path(suffix)):
                    self.context.set_aside.move(self.name, path)
        self.gaps.keep()
        if not self._torn:
            return partial(self._apply, None, None)
        rebuilt = self.context.remake(self.segment, self.ending.position)
        try:
            cut = self._truncate()
        except BaseException:
            rebuilt.files.discard()
            raise
        return partial(self._apply, rebuilt, cut)

    def _truncate(self) -> Truncation | None:
        ending, context = self.ending, self.context
        position, end, reason = ending.position, ending.next_offset, ending.reason
        cut = truncate_segment(
            context.set_aside, context.disk, self.name, self.segment, position, end, reason, inode=self._inode
        )
        fields = {"partition": str(self.name), "base": self.segment.base, "position": position}
        log.warning(
            "truncated a segment and moved the removed bytes to the set-aside directory: %s", reason, extra=fields
        )
        return cut

    def _apply(self, rebuilt: RebuiltIndexes | None, cut: Truncation | None) -> None:
        segment = self.segment
        if segment.gone or segment.directory != self._directory:
            if rebuilt is not None:
                rebuilt.files.discard()
            return
        if rebuilt is not None:
            segment.size_bytes = self.ending.position
            segment.hints.clear()
            segment.view = segment.largest = None
        segment.checked = True
        if rebuilt is not None:
            self.context.indexes.take(rebuilt)
        elif self._staged is not None:
            self._staged.put()
        self.on_repaired(cut, self.lost)
