"""The last segment of a log while another process appends to it, as far as it has been looked at. Loop thread only.

Its files are longer than what may be read, its indexes have room behind their entries, and the newest entry may be half
written. So only whole batches below a given end are taken in: from what is known on, or from the last one that the
other's index leads to.
"""

import os
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage.aborted import AbortedEntries
from tierd.storage.header import HEADER_BYTES, LENGTH_END, MAGIC, MAGIC_AT, MIN_BATCH_BYTES, parse_header
from tierd.storage.index import ENTRY_BYTES as OFFSET_ENTRY_BYTES
from tierd.storage.indexing import IndexBuilder
from tierd.storage.log_read import has_time
from tierd.storage.names import Suffix
from tierd.storage.segment import Segment
from tierd.storage.sparse import OffsetEntries, TimeEntries
from tierd.storage.timeindex import ENTRY_BYTES as TIME_ENTRY_BYTES
from tierd.storage.txnindex import ENTRY_BYTES as TXN_ENTRY_BYTES
from tierd.storage.txnindex import parse_txn_index

_HEAD = struct.Struct(">qi4xb6xi8xq")  # base offset, length, magic, last offset delta, largest timestamp
assert _HEAD.size <= HEADER_BYTES
_WINDOW_BYTES = 4096
_INTERVAL_BYTES = 64 * 1024
"""Between entries kept in memory: coarser than in Kafka's files, for there may be thousands of such segments."""
_FAR_BYTES = 8 * _INTERVAL_BYTES
"""Further than this is not walked: the other's index leads there."""


class GrowingEnd:
    """`offset` is the one after the last batch taken in; the segment's `size_bytes` is where that ends."""

    def __init__(self, segment: Segment) -> None:
        segment.builder, segment.aborted, segment.checked = IndexBuilder(segment.base), AbortedEntries(), True
        self.segment = segment
        self.offset = segment.base

    def advance(self, stop: int) -> None:
        """Take in the whole batches below *stop*, as far as they are there. Raises CorruptFile, OSError: then begin
        anew, with another one."""
        segment, builder = self.segment, self.segment.builder
        assert builder is not None
        fd = segment.handle.acquire()
        try:
            file_bytes = os.fstat(fd).st_size
            if file_bytes - segment.size_bytes > _FAR_BYTES:
                self._leap(fd, file_bytes, stop)
            for position, size, base, last, timestamp_ms in _batches(fd, segment.size_bytes, file_bytes):
                if last >= stop or base < self.offset:
                    break
                builder.note(position, size, last, timestamp_ms, _INTERVAL_BYTES)
                segment.size_bytes = position + size
                self.offset = last + 1
        finally:
            segment.handle.release()
        self._note_aborted(stop)

    def _leap(self, fd: int, file_bytes: int, stop: int) -> None:
        """Go on at the last batch below *stop* that the index leads to, if that is further than where we are."""
        segment, builder, base = self.segment, self.segment.builder, self.segment.base
        assert builder is not None
        known, most = segment.size_bytes, (file_bytes - segment.size_bytes) // _INTERVAL_BYTES
        raw = _entries(
            segment.path(Suffix.INDEX),
            OFFSET_ENTRY_BYTES,
            lambda entry: int.from_bytes(entry[4:], "big") <= known,
            lambda entry: int.from_bytes(entry[:4], "big") + base < stop,
            most,
            spare=1,  # the newest one may be half written; when it is there, what belongs to the others is, too
        )
        offsets = OffsetEntries.from_bytes(raw, base, segment.where, file_bytes)
        if not len(offsets):
            return
        position, last = offsets.positions[-1], offsets.relatives[-1] + base
        found = next(_batches(fd, position, file_bytes), None)
        if found is None or found[3] != last:
            raise CorruptFile(segment.where, position, f"the index says that the batch here ends at {last}")
        raw = _entries(
            segment.path(Suffix.TIME_INDEX),
            TIME_ENTRY_BYTES,
            lambda entry: int.from_bytes(entry[8:], "big") + base < self.offset,
            lambda entry: int.from_bytes(entry[8:], "big") + base <= last,
            most,
        )
        times = TimeEntries.from_bytes(raw, base, segment.where, None)
        segment.size_bytes = position + found[1]  # as far as `has_time` may look
        builder.offsets.go_on_with(offsets, known)
        if times.last is not None and times.last[0] > builder.max_timestamp_ms:
            if not has_time(segment, fd, builder.offsets, times.last):
                raise CorruptFile(segment.where, position, f"no batch has the time {times.last} that the index names")
            builder.times.go_on_with(times, self.offset)
            builder.max_timestamp_ms, builder.max_offset = times.last
        builder.since_bytes = 0
        segment.size_bytes, self.offset = position, found[2]

    def _note_aborted(self, stop: int) -> None:
        """Transactions whose abort lies below *stop*: they are in the index before anybody may read the marker."""
        segment, entries = self.segment, self.segment.aborted
        assert entries is not None
        known = len(entries) * TXN_ENTRY_BYTES
        path = segment.path(Suffix.TXN_INDEX)
        try:
            if os.stat(path).st_size < known + TXN_ENTRY_BYTES:
                return
        except FileNotFoundError:
            return
        with path.open("rb", buffering=0) as file:
            file.seek(known)
            raw = file.readall()
        for entry in parse_txn_index(raw[: len(raw) - len(raw) % TXN_ENTRY_BYTES], str(path)):
            if entry.marker_offset >= stop:
                break
            segment.note_aborted(entry)


def _batches(fd: int, position: int, end: int) -> Iterator[tuple[int, int, int, int, int]]:
    """(position, size, first offset, last offset, largest timestamp) of each whole batch from *position* on. What is no
    batch ends it: somebody may be writing there."""
    window, start = b"", position
    while position + MIN_BATCH_BYTES <= end:
        if min(position + HEADER_BYTES, end) > start + len(window):
            window, start = os.pread(fd, min(_WINDOW_BYTES, end - position), position), position
            if len(window) < min(HEADER_BYTES, end - position):
                return
        if window[position - start + MAGIC_AT] < MAGIC:
            try:
                header = parse_header(window, position - start)
            except CorruptFile:
                return
            base, size, delta, timestamp_ms = header.base_offset, header.size_bytes, 0, header.max_timestamp_ms
        elif position + HEADER_BYTES <= end:
            base, length, magic, delta, timestamp_ms = _HEAD.unpack_from(window, position - start)
            size = length + LENGTH_END
            if magic != MAGIC or size < HEADER_BYTES or delta < 0:
                return
        else:
            return
        if position + size > end:
            return
        yield position, size, base, base + delta, timestamp_ms
        position += size


def _entries(
    path: Path,
    entry_bytes: int,
    known: Callable[[bytes], bool],
    wanted: Callable[[bytes], bool],
    most: int,
    *,
    spare: int = 0,
) -> bytes:
    """Of an index file that somebody appends to about *most* entries, evenly, from the first that is not *known* to the
    last that is *wanted*; the last *spare* ones of all do not count. Raises OSError."""
    with path.open("rb", buffering=0) as file:
        fd = file.fileno()

        def entry(i: int) -> bytes:
            return os.pread(fd, entry_bytes, i * entry_bytes)

        room = range(os.fstat(fd).st_size // entry_bytes)
        used = bisect_left(room, True, key=lambda i: not any(entry(i)))
        there = range(max(used - spare, 0))
        first = bisect_left(there, True, key=lambda i: not known(entry(i)))
        stop = bisect_left(there, True, lo=first, key=lambda i: not wanted(entry(i)))
        raw = os.pread(fd, (stop - first) * entry_bytes, first * entry_bytes)
    count = len(raw) // entry_bytes
    step = max(count // max(most, 1), 1)
    chosen = reversed(range(count - 1, -1, -step))  # the last one always
    return b"".join(raw[i * entry_bytes : (i + 1) * entry_bytes] for i in chosen)
