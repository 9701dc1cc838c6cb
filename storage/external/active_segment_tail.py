"""Incremental reading of the active segment of a Kafka broker. Event loop thread only.

The log may extend beyond the high watermark, the indexes are preallocated, and their newest entry may be half written.
Therefore only complete batches below a given offset are accepted.
"""

import os
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage.external.kafka_segments import require_in_place
from tierd.storage.format.batch_header import HEADER_BYTES, LENGTH_END, MAGIC, MAGIC_AT, MIN_BATCH_BYTES, parse_header
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.offset_index import ENTRY_BYTES as OFFSET_ENTRY_BYTES
from tierd.storage.format.time_index import ENTRY_BYTES as TIME_ENTRY_BYTES
from tierd.storage.format.txn_index import ENTRY_BYTES as TXN_ENTRY_BYTES
from tierd.storage.format.txn_index import parse_txn_index
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.segment.log_reader import is_time_entry_valid
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.sparse_index import IndexBuilder, OffsetEntries, TimeEntries

_HEAD = struct.Struct(">qi4xb6xi8xq")  # base offset, length, magic, last offset delta, largest timestamp
assert _HEAD.size <= HEADER_BYTES
_WINDOW_BYTES = 4096
_INTERVAL_BYTES = 64 * 1024
"""The interval of the in-memory index. It is coarser than Kafka's, because there may be thousands of partitions."""
_MAX_SCAN_BYTES = 8 * _INTERVAL_BYTES
"""If more than this is unread, Kafka's index is used to skip ahead."""


class ActiveSegmentTail:
    """The read position in an active segment that a Kafka broker is appending to.

    `offset` and the segment's `size_bytes` both point just after the last accepted batch.
    """

    def __init__(self, segment: Segment) -> None:
        segment.builder, segment.aborted, segment.checked = IndexBuilder(segment.base), AbortedTransactions(), True
        self.segment = segment
        self.offset = segment.base

    def advance(self, stop: int) -> None:
        """Accept the complete batches below *stop*. After CorruptFile or OSError, discard this object."""
        segment, builder = self.segment, self.segment.builder
        assert builder is not None
        fd = segment.handle.acquire()
        try:
            file_bytes = os.fstat(fd).st_size
            if file_bytes - segment.size_bytes > _MAX_SCAN_BYTES:
                self._skip_ahead(fd, file_bytes, stop)
            for position, size, base, last, timestamp_ms in _batches(fd, segment.size_bytes, file_bytes):
                if last >= stop or base < self.offset:
                    break
                builder.note(position, size, last, timestamp_ms, _INTERVAL_BYTES)
                segment.size_bytes = position + size
                self.offset = last + 1
        finally:
            segment.handle.release()
        self._load_aborted(stop)
        require_in_place(segment)

    def _skip_ahead(self, fd: int, file_bytes: int, stop: int) -> None:
        """Skip ahead to the last batch below *stop* that Kafka's offset index points to."""
        segment, builder, base = self.segment, self.segment.builder, self.segment.base
        assert builder is not None
        known, max_entries = segment.size_bytes, (file_bytes - segment.size_bytes) // _INTERVAL_BYTES
        raw = _sample_index(
            segment.path(Suffix.INDEX),
            OFFSET_ENTRY_BYTES,
            lambda entry: int.from_bytes(entry[4:], "big") <= known,
            lambda entry: int.from_bytes(entry[:4], "big") + base < stop,
            max_entries,
            spare=1,  # the newest entry may be half written; the time entries for the older ones are complete
        )
        offsets = OffsetEntries.from_bytes(raw, base, segment.where, file_bytes)
        if not len(offsets):
            return
        position, last = offsets.positions[-1], offsets.relatives[-1] + base
        found = next(_batches(fd, position, file_bytes), None)
        if found is None or found[3] != last:
            raise CorruptFile(segment.where, position, f"the offset index expects a batch ending at {last}")
        raw = _sample_index(
            segment.path(Suffix.TIME_INDEX),
            TIME_ENTRY_BYTES,
            lambda entry: int.from_bytes(entry[8:], "big") + base < self.offset,
            lambda entry: int.from_bytes(entry[8:], "big") + base <= last,
            max_entries,
        )
        times = TimeEntries.from_bytes(raw, base, segment.where, None)
        segment.size_bytes = position + found[1]  # the range that `is_time_entry_valid` may read
        builder.offsets.go_on_with(offsets, known)
        if times.last is not None and times.last[0] > builder.max_timestamp_ms:
            if not is_time_entry_valid(segment, fd, builder.offsets, times.last):
                raise CorruptFile(segment.where, position, f"time index entry {times.last} matches no batch")
            builder.times.go_on_with(times, self.offset)
            builder.max_timestamp_ms, builder.max_offset = times.last
        builder.since_bytes = 0
        segment.size_bytes, self.offset = position, found[2]

    def _load_aborted(self, stop: int) -> None:
        """Load the aborts below *stop*. Kafka writes their index entries before the markers become readable."""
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
    """Yield (position, size, first offset, last offset, max timestamp) of each complete batch from *position*. Stop at
    bytes that do not parse, because Kafka may be writing there."""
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


def _sample_index(
    path: Path,
    entry_bytes: int,
    known: Callable[[bytes], bool],
    wanted: Callable[[bytes], bool],
    max_entries: int,
    *,
    spare: int = 0,
) -> bytes:
    """Sample about *max_entries* entries evenly from a growing index file, from the first that is not *known* to the
    last that is *wanted*. Ignore the newest *spare* entries. Raises OSError."""
    with path.open("rb", buffering=0) as file:
        fd = file.fileno()

        def entry(i: int) -> bytes:
            return os.pread(fd, entry_bytes, i * entry_bytes)

        slots = range(os.fstat(fd).st_size // entry_bytes)
        used = bisect_left(slots, True, key=lambda i: not any(entry(i)))
        usable = range(max(used - spare, 0))
        first = bisect_left(usable, True, key=lambda i: not known(entry(i)))
        stop = bisect_left(usable, True, lo=first, key=lambda i: not wanted(entry(i)))
        raw = os.pread(fd, (stop - first) * entry_bytes, first * entry_bytes)
    count = len(raw) // entry_bytes
    step = max(count // max(max_entries, 1), 1)
    chosen = reversed(range(count - 1, -1, -step))  # always includes the last entry
    return b"".join(raw[i * entry_bytes : (i + 1) * entry_bytes] for i in chosen)
