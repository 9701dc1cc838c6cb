"""Finds the file ranges that answer a fetch from the local log (ENGINE.md, "Read"). Event loop thread only.

Only batch headers are read; the records go from the file to the socket. A sequential read starts at a cached position
and needs no index search for it.
"""

import os
import struct
from collections.abc import Callable, Iterator

from tierd.base.errors import CorruptFile, TierdError
from tierd.storage.errors import RepairInProgress
from tierd.storage.format.batch_header import (
    HEADER_BYTES,
    LENGTH_END,
    MAGIC,
    BatchHeader,
    parse_header,
    refuse_unknown_format,
)
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES, OffsetIndex
from tierd.storage.format.legacy_messages import resolve_wrapper
from tierd.storage.fs.fd_cache import FileHandle
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.segment import Segment, read_index_tail
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.segment.sparse_index import OffsetEntries
from tierd.storage.view import EMPTY_SLICE, AbortedTxn, FileSpan, LogSlice

_HEAD = struct.Struct(">qi4xb6xi")  # base offset, length, magic, last offset delta
_HEAD_BYTES = 27
assert _HEAD.size == _HEAD_BYTES
_NO_HEAD = (0, 0, -1, 0)
_WINDOW_BYTES = 4096
_MAX_SPANS = 64
"""The maximum number of segments in one read, which bounds its file descriptors."""


BatchPosition = tuple[int, int, int, int]
"""The position, base offset, last offset and size of a batch. The base offset of a v0 or v1 wrapper is not in its
header and is given as the last offset; `read_header` finds the real one."""


class SegmentsChanged(TierdError):
    """Validation has repaired or removed a segment. The caller must restart the read."""


class LogReader:
    """Finds batches in the segments of one partition."""

    def __init__(self, segments: SegmentList, indexes: IndexCache, settle: Callable[[int], bool]) -> None:
        """*settle* validates the closed segment with a given index before first use, and returns False on a repair."""
        self._segments = segments
        self._indexes = indexes
        self._validate = settle
        self.misnumbered: Segment | None = None
        """A segment that is not served. No CRC covers a base offset, so a consumer would accept the wrong one."""

    def read(self, offset: int, max_bytes: int, stop: int, log_end: int, *, committed: bool) -> LogSlice:
        """Return complete batches below *stop*, starting with the one that contains or follows *offset*.

        The first batch is returned even if it exceeds *max_bytes*. With *committed*, the slice lists its aborted
        transactions. Raises SegmentsChanged, RepairInProgress, CorruptFile, DiskFull, OSError.
        """
        if offset >= stop:
            return EMPTY_SLICE
        active = self._segments.active
        start = active.hints.get(offset)
        if start is not None and offset >= active.base and active is not self.misnumbered:
            end = active.size_bytes if stop >= log_end else active.hints.get(stop, start)
            if 0 < end - start <= max_bytes:
                return self._read_tail(active, offset, start, min(stop, log_end), end, committed=committed)
        at = self._segments.find(offset)
        segment = self._segments[at]
        start = segment.hints.get(offset)
        is_readable = segment.checked and segment is not self.misnumbered
        if start is not None and is_readable and start + max_bytes < segment.size_bytes:
            next_base = self._segments.next_base(at)
            if stop >= (log_end if next_base is None else next_base):
                return self._read_sequential(segment, at, offset, start, max_bytes, log_end, committed=committed)
        return self._read_general(offset, max_bytes, stop, log_end, committed=committed)

    def _read_tail(self, active: Segment, offset: int, start: int, stop: int, end: int, *, committed: bool) -> LogSlice:
        """The fast path of a consumer that follows the log: everything visible after its previous read."""
        aborted = self.aborted(offset, stop) if committed else ()
        length = end - start
        active.hint(stop, end)
        span = tuple.__new__(FileSpan, (active.handle.acquire(), start, length))
        return LogSlice((span,), length, aborted, None, active.handle.release)

    def _read_sequential(
        self, segment: Segment, at: int, offset: int, start: int, max_bytes: int, log_end: int, *, committed: bool
    ) -> LogSlice:
        """The fast path of a consumer that lags: continue after its last read, within one fully readable segment."""
        handle = segment.handle
        fd = handle.acquire()
        try:
            end = self._find_end(segment, fd, start, start + max_bytes, segment.size_bytes, first=True)
            aborted = self.aborted(offset, self._offset_bound(at, end, log_end)) if committed else ()
        except BaseException:
            handle.release()
            raise
        return LogSlice(
            (tuple.__new__(FileSpan, (fd, start, end - start)),), end - start, aborted, None, handle.release
        )

    def _read_general(self, offset: int, max_bytes: int, stop: int, log_end: int, *, committed: bool) -> LogSlice:
        handles: list[FileHandle] = []
        try:
            spans, at = self._spans(offset, max_bytes, stop, log_end, handles)
            aborted: tuple[AbortedTxn, ...] = ()
            if committed and spans:
                last = spans[-1]
                aborted = self.aborted(offset, self._offset_bound(at, last.position + last.length, log_end))
        except BaseException:
            _release(handles)
            raise
        if len(spans) == 1:
            return LogSlice((spans[0],), spans[0].length, aborted, None, handles[0].release)
        if not spans:
            return EMPTY_SLICE
        length = sum(span.length for span in spans)
        return LogSlice(tuple(spans), length, aborted, None, lambda: _release(handles))

    def _spans(
        self, offset: int, max_bytes: int, stop: int, log_end: int, handles: list[FileHandle]
    ) -> tuple[list[FileSpan], int]:
        """Return the spans and the index of the last one's segment. Acquired handles are added to *handles*."""
        segments = self._segments
        spans: list[FileSpan] = []
        at = last = segments.find(offset)
        while True:
            segment, next_base = segments[at], segments.next_base(at)
            if (not segment.checked or segment is self.misnumbered) and not self._is_ready(at, must=not spans):
                return spans, last
            is_fully_readable = stop >= (log_end if next_base is None else next_base)
            if segment.size_bytes:
                fd = segment.handle.acquire()
                handles.append(segment.handle)
                start = self.locate(segment, fd, offset)
                end = full = segment.size_bytes if is_fully_readable else self.locate(segment, fd, stop)
                if end - start > max_bytes:
                    end = self._find_end(segment, fd, start, start + max_bytes, full, first=not spans)
                elif next_base is None and is_fully_readable:
                    segment.hint(stop, end)
                if end > start:
                    spans.append(FileSpan(fd, start, end - start))
                    last = at
                    max_bytes -= end - start
                else:
                    handles.pop().release()
                if end < full:
                    return spans, last
            if next_base is None or next_base >= stop or len(spans) >= _MAX_SPANS or (spans and max_bytes <= 0):
                return spans, last
            offset = next_base
            at += 1

    def _is_ready(self, at: int, *, must: bool) -> bool:
        """Return whether segment *at* can be read. If not and *must* is set, raise RepairInProgress or CorruptFile.
        Raises SegmentsChanged."""
        try:
            unchanged = self.is_settled(at)
        except RepairInProgress:
            if must:
                raise
            return False
        if not unchanged:
            raise SegmentsChanged(f"{self._segments[at].where} was repaired during the read")
        is_misnumbered = self._segments[at] is self.misnumbered
        if is_misnumbered and must:
            raise CorruptFile(self._segments[at].where, 0, "the segment has a batch with a wrong base offset")
        return not is_misnumbered

    def is_settled(self, at: int) -> bool:
        """Validate segment *at* if needed, and return False if that changed the segments."""
        return self._segments[at].checked or self._segments.next_base(at) is None or self._validate(at)

    def locate(self, segment: Segment, fd: int, offset: int) -> int:
        """Return the position of the first batch whose last offset is >= *offset*, or the segment's size if there is
        none. The index is rebuilt if an entry proves wrong."""
        if offset <= segment.base:
            return 0
        position = segment.hints.get(offset)
        if position is not None:
            return position
        position = self._search_index(segment, lambda entries: _seek(segment, fd, entries, offset))
        segment.hint(offset, position)
        return position

    def _search_index[Result](self, segment: Segment, search: Callable[[OffsetEntries], Result]) -> Result:
        """Run *search* on the offset index. If an entry is wrong, rebuild the index and retry. Raises CorruptFile."""
        entries = self._entries(segment)
        try:
            return search(entries)
        except CorruptFile:
            if entries.from_log:
                raise
            return search(self._indexes.renew(segment).offsets)

    def _find_end(self, segment: Segment, fd: int, start: int, limit: int, end: int, *, first: bool) -> int:
        """Return the last batch boundary at or before *limit*. With *first*, include at least one batch."""
        begin = max(start, self._entries(segment).floor_position(limit))
        if begin > start or not first:
            # The indexed batch almost always crosses the limit, which its header alone confirms.
            head = os.pread(fd, _HEAD_BYTES, begin)
            if len(head) == _HEAD_BYTES:
                base, length, magic, delta = _HEAD.unpack(head)
                size = length + LENGTH_END
                if magic == MAGIC and delta >= 0 and size >= HEADER_BYTES and limit < begin + size <= end:
                    segment.hint(base, begin)
                    return begin

        def search(entries: OffsetEntries) -> int:
            begin = max(start, entries.floor_position(limit))
            for position, base, _, size in iter_batch_positions(fd, begin, end, segment.where):
                if position + size > limit and not (first and position == start):
                    segment.hint(base, position)
                    return position
            return end

        return self._search_index(segment, search)

    def has_time(self, segment: Segment, time: tuple[int, int]) -> bool:
        """Return whether the time index entry *time* matches the log. Raises CorruptFile, OSError."""
        fd = segment.handle.acquire()
        try:
            return self._search_index(segment, lambda entries: is_time_entry_valid(segment, fd, entries, time))
        finally:
            segment.handle.release()

    def _entries(self, segment: Segment) -> OffsetEntries:
        return segment.builder.offsets if segment.builder is not None else self._indexes.of(segment).offsets

    def _offset_bound(self, at: int, end_position: int, log_end: int) -> int:
        """Return an upper bound, from the index, for the offsets before *end_position* in segment *at*."""
        segment = self._segments[at]
        fd = segment.handle.acquire()
        try:
            found = self._search_index(segment, lambda entries: _first_from(segment, fd, entries, end_position))
        finally:
            segment.handle.release()
        if found is not None:
            return found
        next_base = self._segments.next_base(at)
        return log_end if next_base is None else next_base

    def aborted(self, start: int, stop: int) -> tuple[AbortedTxn, ...]:
        """Return the aborted transactions that overlap [start, stop), in marker order. Raises CorruptFile, OSError."""
        found: list[AbortedTxn] = []
        first = self._segments.find(start)
        # This loop dominates a read of a log with many segments, so it avoids a call per segment.
        for at, segment in enumerate(self._segments.since(first), first):
            if segment.has_txn_index:
                entries = self._indexes.aborted(segment, self._segments.next_base(at))
                if entries.find(start, stop, found):
                    break
        return tuple(found)

    def batches(self, offset: int, stop: int) -> Iterator[tuple[BatchHeader, bytes]]:
        """Yield the batches from *offset* on that start below *stop*. Raises CorruptFile, OSError."""
        following: int | None = offset
        while following is not None:
            offset, at = following, self._segments.find(following)
            segment = self._segments[at]
            if segment.base >= stop:
                return
            if not self.is_settled(at):
                continue
            following = self._segments.next_base(at)
            if not segment.size_bytes:
                continue
            fd = segment.handle.acquire()
            try:
                begin = self.locate(segment, fd, offset)
                for position, _, _, size in iter_batch_positions(fd, begin, segment.size_bytes, segment.where):
                    batch = os.pread(fd, size, position)
                    header = parse_header(batch, 0, segment.where)
                    if header.is_wrapper:
                        header = resolve_wrapper(batch, header)
                    if header.base_offset >= stop:
                        return
                    yield header, batch
            finally:
                segment.handle.release()


def _seek(segment: Segment, fd: int, entries: OffsetEntries, offset: int) -> int:
    at = entries.floor_at(offset)
    begin = entries.positions[at] if at >= 0 else 0
    expected = entries.relatives[at] + entries.base if at >= 0 else None
    for position, _, last, _ in iter_batch_positions(fd, begin, segment.size_bytes, segment.where):
        if expected is not None and last != expected:
            raise CorruptFile(segment.where, position, f"the index expects last offset {expected}, found {last}")
        if last >= offset:
            return position
        expected = None
    return segment.size_bytes


def _first_from(segment: Segment, fd: int, entries: OffsetEntries, position: int) -> int | None:
    """Return the last offset of the first indexed batch at or after *position*. Raise CorruptFile on a mismatch."""
    found = entries.first_from(position)
    if found is None or entries.from_log:
        return found if found is None else found[0]
    offset, begin = found
    _, _, last, _ = next(iter_batch_positions(fd, begin, segment.size_bytes, segment.where))
    if last != offset:
        raise CorruptFile(segment.where, begin, f"the index expects last offset {offset}, found {last}")
    return offset


def is_last_time_entry_valid(segment: Segment, fd: int, entries: OffsetEntries, time: tuple[int, int] | None) -> bool:
    """Return whether *time*, the last time index entry, matches its batch and no batch at the end of the segment has a
    larger timestamp. Raises CorruptFile."""
    if time is None:
        return True
    begin = entries.positions[-1] if len(entries) else 0
    return is_time_entry_valid(segment, fd, entries, time) and all(
        parse_header(os.pread(fd, HEADER_BYTES, position), 0, segment.where).max_timestamp_ms <= time[0]
        for position, *_ in iter_batch_positions(fd, begin, segment.size_bytes, segment.where)
    )


def is_time_entry_valid(segment: Segment, fd: int, entries: OffsetEntries, time: tuple[int, int]) -> bool:
    """Return whether the time index entry *time* has the max timestamp of its batch. Raises CorruptFile."""
    timestamp_ms, offset = time
    at = entries.floor_at(offset)
    for position, base, last, _ in iter_batch_positions(
        fd, entries.positions[at] if at >= 0 else 0, segment.size_bytes, segment.where
    ):
        if last >= offset:
            header = parse_header(os.pread(fd, HEADER_BYTES, position), 0, segment.where)
            return (base <= offset or header.is_wrapper) and header.max_timestamp_ms == timestamp_ms
    return False


def read_last_epoch(segment: Segment) -> int | None:
    """Return the leader epoch of the segment's last batch, or None if a file is damaged. It does not use the descriptor
    or index cache. Raises OSError."""
    try:
        entry = OffsetIndex(read_index_tail(segment.path(Suffix.INDEX), OFFSET_ENTRY_BYTES), segment.base).last
        start = 0 if entry is None else max(entry.position, 0)
        with segment.handle.path.open("rb", buffering=0) as file:
            batches = iter_batch_positions(file.fileno(), start, segment.size_bytes, segment.where)
            position = max((position for position, *_ in batches), default=0)
            return parse_header(os.pread(file.fileno(), HEADER_BYTES, position), 0, segment.where).leader_epoch
    except CorruptFile, FileNotFoundError:
        return None


def iter_batch_positions(
    fd: int, position: int, end: int, where: str, floor: int | None = None
) -> Iterator[BatchPosition]:
    """Yield the batches between the batch boundary *position* and *end*. Raises CorruptFile. If *floor*, an offset at
    or below the first batch, is given, a batch of a newer format raises UnknownFormat."""
    window, start = b"", position
    while position < end:
        at = position - start
        if at + HEADER_BYTES > len(window) and start + len(window) < end:
            window, start, at = os.pread(fd, min(_WINDOW_BYTES, end - position), position), position, 0
        base, length, magic, delta = _HEAD.unpack_from(window, at) if at + _HEAD_BYTES <= len(window) else _NO_HEAD
        size = length + LENGTH_END
        if magic != MAGIC:
            if floor is not None:
                refuse_unknown_format(window[at : at + _HEAD_BYTES], where, position, end - position, floor)
            try:
                header = parse_header(window, at)
            except CorruptFile as error:
                raise CorruptFile(where, position, error.reason) from error
            base, magic, delta, size = header.base_offset, header.magic, 0, header.size_bytes
        if position + size > end or delta < 0 or (size < HEADER_BYTES and magic == MAGIC):
            raise CorruptFile(where, position, f"invalid batch header (magic {magic}, {size} bytes)")
        yield position, base, base + delta, size
        position += size


def _release(handles: list[FileHandle]) -> None:
    for handle in handles:
        handle.release()
