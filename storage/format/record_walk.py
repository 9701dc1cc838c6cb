"""The parser of uncompressed v2 records (FORMAT.md, "Record"), and the loops that run it for a whole batch. No I/O.

Cython compiles this module (see `tierd.native`). Invalid records raise ValueError, and truncated ones IndexError.
"""

from array import array
from collections.abc import Buffer, Iterable
from typing import Any, NamedTuple

import cython

from tierd.storage.format.batch_header import CODEC_MASK, HEADER_BYTES, LOG_APPEND_TIME
from tierd.storage.format.compression import MAX_WHOLE_BYTES, decompress_group

if cython.compiled:
    from cython.cimports.tierd.native.libc import (  # type: ignore[import-untyped]
        PyByteArray_Resize,
        memcmp,
        memcpy,
        memmem,
    )

IS_COMPILED: bool = cython.compiled
"""If False, the loops are tens of times slower, and they hold the GIL."""

Headers = tuple[tuple[str, bytes | None], ...]
"""Names that are not valid UTF-8 use surrogate escapes."""
RawRecord = tuple[int, int, bytes | None, bool, int, int, int]
"""Offset delta, timestamp delta, key, whether it has a value, and the payload positions of the record's start, its
offset delta and its end."""

_INVALID = (IndexError, ValueError)
_MAX = cython.declare(cython.longlong, 2**63 - 1)
_MIN = cython.declare(cython.longlong, -_MAX - 1)
_LONG_LOOP_BYTES = cython.declare(cython.Py_ssize_t, 128 * 1024)
"""A shorter loop keeps the GIL, because getting it back can take milliseconds."""
_LONG_SCAN_BYTES = cython.declare(cython.Py_ssize_t, 8 * _LONG_LOOP_BYTES)
"""The same for the timestamp scan, which is several times as fast as the other loops."""
_MAX_SCANNED_BYTES = cython.declare(cython.Py_ssize_t, 64 * 1024 * 1024)
"""Packing cannot be interrupted, so it returns after this many bytes even if the filter drops them all."""
_MAX_BATCH_BYTES = cython.declare(cython.Py_ssize_t, MAX_WHOLE_BYTES + HEADER_BYTES)
_MAX_RECORDS = cython.declare(cython.int, 100_000)
_ROW_BYTES = cython.declare(cython.int, 40)
_HEADER_BYTES = cython.declare(cython.int, HEADER_BYTES)
_CODEC_MASK = cython.declare(cython.int, CODEC_MASK)
_LOG_APPEND_TIME = cython.declare(cython.int, LOG_APPEND_TIME)

# The fields of an entry of `find_batches`: those of BatchHeader, the next offset, and the position in the data.
_BASE_OFFSET = cython.declare(cython.int, 0)
_SIZE_BYTES = cython.declare(cython.int, 1)
_MAGIC = cython.declare(cython.int, 3)
_ATTRIBUTES = cython.declare(cython.int, 5)
_LAST_OFFSET_DELTA = cython.declare(cython.int, 6)
_BASE_TIMESTAMP = cython.declare(cython.int, 7)
_MAX_TIMESTAMP = cython.declare(cython.int, 8)
_COUNT = cython.declare(cython.int, 12)
_POSITION = cython.declare(cython.int, 14)
_ENTRY_FIELDS = cython.declare(cython.int, 15)


class RecordSummary(NamedTuple):
    smallest_ms: int
    largest_ms: int
    has_keys: bool
    """Whether every record has a key."""
    is_dense: bool
    """Whether record i has offset delta i."""


class BatchKeys(NamedTuple):
    """The keys of a batch in record order."""

    found: list[bytes]
    dense: bool
    """Whether record i has offset delta i."""
    tombstones: bool
    """Whether any record has a null value."""


def explain(error: IndexError | ValueError) -> str:
    """Return what a cursor's *error* says about the record. The text of an IndexError depends on the buffer."""
    return "it is truncated" if isinstance(error, IndexError) else str(error)


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _add_wrapping(left: cython.longlong, right: cython.longlong) -> cython.longlong:
    """Add like Java's `long`."""
    if right > 0 and left > _MAX - right:
        return (left + _MIN) + (right + _MIN)
    if right < 0 and left < _MIN - right:
        return (left - _MIN) + (right - _MIN)
    return left + right


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _unzigzag(encoded: cython.longlong) -> cython.longlong:
    return (encoded >> 1) ^ -(encoded & 1)


@cython.cfunc
@cython.with_gil
@cython.exceptval(-1)
def _refuse(template: cython.p_const_char, number: cython.longlong) -> cython.int:
    """Raise ValueError. Formatting the message in a function of its own keeps the callers small enough to inline."""
    raise ValueError(bytes(template).decode().format(number))


@cython.final
@cython.cclass
class RecordCursor:
    """A position in a buffer of records, and the fields of the record that was read last. A null has the length -1."""

    data: cython.const_uchar[::1]
    at: cython.Py_ssize_t
    end: cython.Py_ssize_t
    """The end of the batch."""
    stop: cython.Py_ssize_t
    """The end of the record."""
    left: cython.longlong
    """The number of records that a loop has yet to read."""
    timestamp_delta: cython.longlong
    offset_delta: cython.longlong
    offset_delta_at: cython.Py_ssize_t
    key_at: cython.Py_ssize_t
    key_length: cython.Py_ssize_t
    value_at: cython.Py_ssize_t
    value_length: cython.Py_ssize_t
    header_count: cython.longlong
    headers_at: cython.Py_ssize_t
    name_at: cython.Py_ssize_t
    name_length: cython.Py_ssize_t
    field_at: cython.Py_ssize_t
    """This and the next describe the last field, which is the value after `_read_header`."""
    field_length: cython.Py_ssize_t
    smallest: cython.longlong
    largest: cython.longlong
    has_keys: cython.bint
    is_dense: cython.bint

    def __init__(self, data: Buffer) -> None:
        self.data = data
        self.at, self.end = 0, len(self.data)

    # -- the format --

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _read_varint(self) -> cython.longlong:
        """Return a varint of up to 5 bytes, still zigzag-encoded."""
        at: cython.Py_ssize_t = self.at
        byte: cython.longlong = self.data[at]
        if byte < 0x80:  # nearly all lengths and deltas
            self.at = at + 1
            return byte
        value: cython.longlong = byte & 0x7F
        shift: cython.int = 7
        while byte > 0x7F:
            if shift == 35:
                return _refuse(b"a varint of more than {} bytes", 5)
            at += 1
            byte = self.data[at]
            value |= (byte & 0x7F) << shift
            shift += 7
        self.at = at + 1
        return value

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _read_timestamp(self) -> cython.int:
        """Skip the unused attributes byte, and read the timestamp delta. Bits beyond the 64th are dropped."""
        at: cython.Py_ssize_t = self.at + 1
        byte: cython.longlong = self.data[at]
        sign: cython.longlong = -(byte & 1)
        value: cython.longlong = (byte & 0x7F) >> 1
        shift: cython.int = 6
        while byte > 0x7F:
            if shift > 62:
                return _refuse(b"a varint of more than {} bytes", 10)
            at += 1
            byte = self.data[at]
            value |= (byte & 0x7F) << shift if shift < 62 else (byte & 1) << shift | (_MIN if byte & 2 else 0)
            shift += 7
        self.timestamp_delta, self.at = value ^ sign, at + 1
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _read_field(self) -> cython.int:
        encoded: cython.longlong = self._read_varint()
        self.field_at = self.at
        if encoded == 1:
            self.field_length = -1
        elif encoded & 1 or encoded >> 1 > self.stop - self.at:
            return _refuse(b"invalid field length {}", _unzigzag(encoded))
        else:
            self.field_length = encoded >> 1
            self.at += encoded >> 1
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _read_length(self) -> cython.int:
        encoded: cython.longlong = self._read_varint()
        if encoded & 1 or encoded >> 1 > self.end - self.at:
            return _refuse(b"a record of {} bytes does not fit its batch", _unzigzag(encoded))
        self.stop = self.at + (encoded >> 1)
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _read_through_key(self) -> cython.int:
        self._read_timestamp()
        self.offset_delta_at = self.at
        self.offset_delta = _unzigzag(self._read_varint())
        self._read_field()
        self.key_at, self.key_length = self.field_at, self.field_length
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _read_header(self) -> cython.int:
        self._read_field()
        if self.field_length < 0:
            return _refuse(b"a header without a name", 0)
        self.name_at, self.name_length = self.field_at, self.field_length
        return self._read_field()

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _read_body(self) -> cython.int:
        """Read the record after its length, and check that its fields and headers fill it exactly."""
        self._read_through_key()
        self._read_field()
        self.value_at, self.value_length = self.field_at, self.field_length
        self.header_count = _unzigzag(self._read_varint())
        self.headers_at = self.at
        if self.header_count:
            if not 0 <= self.header_count <= self.stop - self.at:
                return _refuse(b"invalid header count {}", self.header_count)
            for _ in range(self.header_count):
                self._read_header()
        if self.at != self.stop:
            return _refuse(b"its length differs from that of its fields by {} bytes", self.stop - self.at)
        return 0

    @cython.cfunc
    def _copy_field(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t) -> Any:
        """Return the bytes of a field that `_read_field` has checked, or None."""
        if length <= 0:
            return None if length else b""
        if cython.compiled:
            return cython.address(self.data[at])[:length]
        return bytes(self.data[at : at + length])

    # -- readers --

    def decode_body(
        self, start: cython.Py_ssize_t, stop: cython.Py_ssize_t
    ) -> tuple[int, int, bytes | None, bytes | None, Headers]:
        """Return the offset delta, timestamp delta, key, value and headers of the record body in [start, stop)."""
        if not 0 <= start <= stop <= self.end:
            raise IndexError("the record is outside the buffer")
        self.at, self.stop = start, stop
        self._read_body()
        key, value = self._copy_field(self.key_at, self.key_length), self._copy_field(self.value_at, self.value_length)
        headers = []
        self.at = self.headers_at
        for _ in range(self.header_count):
            self._read_header()
            name = self._copy_field(self.name_at, self.name_length).decode("utf-8", "surrogateescape")
            headers.append((name, self._copy_field(self.field_at, self.field_length)))
        return self.offset_delta, self.timestamp_delta, key, value, tuple(headers)

    def list_keys(self, count: cython.int) -> list[bytes | None] | None:
        """Return the keys, or None unless the buffer is exactly *count* valid records."""
        keys = []
        try:
            for _ in range(count):
                self._read_length()
                self._read_body()
                keys.append(self._copy_field(self.key_at, self.key_length))
        except _INVALID:
            return None
        return keys if count >= 0 and self.at == self.end else None

    # -- timestamps, for produce validation and uploads --

    def summarize(self, count: cython.int, base_ms: cython.longlong) -> RecordSummary | None:
        """Return None unless the buffer is exactly *count* valid records, and at least one."""
        try:
            if self.end < _LONG_LOOP_BYTES:
                self._summarize(count, base_ms)
            else:
                with cython.nogil:
                    self._summarize(count, base_ms)
        except _INVALID:
            return None
        if count < 1 or self.at != self.end:
            return None
        return tuple.__new__(RecordSummary, (self.smallest, self.largest, self.has_keys, self.is_dense))

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _summarize(self, count: cython.int, base_ms: cython.longlong) -> cython.int:
        self.smallest, self.largest, self.has_keys, self.is_dense = _MAX, _MIN, True, True
        for number in range(count):
            self._read_length()
            self._read_body()
            time_ms: cython.longlong = _add_wrapping(base_ms, self.timestamp_delta)
            if time_ms < self.smallest:
                self.smallest = time_ms
            if time_ms > self.largest:
                self.largest = time_ms
            self.has_keys &= self.key_length >= 0
            self.is_dense &= self.offset_delta == number
        return 0

    def scan_timestamps(self, at: cython.Py_ssize_t, end: cython.Py_ssize_t, count: cython.int) -> tuple[int, int, int]:
        """Skip up to *count* records from *at* on by their lengths, until one has its timestamp at or after *end*.

        Return the position and number of the remaining records, and the smallest timestamp delta. The position may be
        after *end*, so that a batch can be scanned in chunks.
        """
        self.stop, self.end, self.left, self.smallest = at, end, count, _MAX
        try:
            if end - at < _LONG_SCAN_BYTES:
                self._scan_timestamps()
            else:
                with cython.nogil:
                    self._scan_timestamps()
        except IndexError:
            pass
        return self.stop, self.left, self.smallest

    def scan_batches(self, bounds: cython.const_longlong[::1], counts: cython.const_longlong[::1]) -> array[int]:
        """Return the smallest timestamp delta of each batch, up to the first one that its records do not fill exactly.

        *bounds* has the start and end of each batch's records, and *counts* their number.
        """
        deltas = array("q", [0]) * (len(bounds) // 2)
        view: cython.longlong[::1] = deltas
        for number in range(len(view)):
            self.stop, self.end = bounds[2 * number], bounds[2 * number + 1]
            self.left, self.smallest = counts[number], _MAX
            try:
                if self.end - self.stop < _LONG_SCAN_BYTES:
                    self._scan_timestamps()
                else:
                    with cython.nogil:
                        self._scan_timestamps()
            except _INVALID:
                return deltas[:number]
            if self.left or self.stop != self.end:
                return deltas[:number]
            view[number] = self.smallest
        return deltas

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _scan_timestamps(self) -> cython.int:
        while self.left > 0 and self.stop < self.end:
            self.at = self.stop
            encoded: cython.longlong = self._read_varint()
            if encoded & 1:
                return _refuse(b"a record of {} bytes", _unzigzag(encoded))
            stop: cython.Py_ssize_t = self.at + (encoded >> 1)
            # The first delta is 0, except after compaction. From then on, only negative ones matter, which are odd.
            if self.data[self.at + 1] & 1 or self.smallest > 0:
                self._read_timestamp()
                if self.at > self.end:
                    break
                self.smallest = min(self.smallest, self.timestamp_delta)
            self.stop = stop
            self.left -= 1
        return 0

    # -- compaction, which copies values and headers unread --

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def _read_for_compaction(self) -> cython.bint:
        """Read a record through its key, move to its end, and return whether it has a value."""
        self._read_length()
        self._read_through_key()
        if self.at >= self.stop or self.offset_delta < 0:
            raise ValueError("the fields do not fit in the record")
        has_value: cython.bint = self.data[self.at] != 1  # the zigzag encoding of the length -1
        self.at = self.stop
        return has_value

    def extract_keys(self, count: cython.int) -> BatchKeys | None:
        """Return the keys of the *count* records that fill the buffer, or None if a key is null or a record corrupt."""
        keys = []
        is_dense: cython.bint = True
        has_values: cython.bint = True
        try:
            for number in range(count):
                has_values &= self._read_for_compaction()
                if self.key_length < 0:
                    return None
                keys.append(self._copy_field(self.key_at, self.key_length))
                is_dense &= self.offset_delta == number
        except _INVALID:
            return None
        return tuple.__new__(BatchKeys, (keys, is_dense, not has_values)) if self.at == self.end else None

    def read_raw_records(self, numbers: Iterable[int], found: list[RawRecord]) -> int:
        """Add the records with the ascending indexes *numbers* to *found*, and return the position after the last."""
        number: cython.longlong
        following: cython.longlong = 0
        for number in numbers:
            for _ in range(number - following):
                self._read_length()
                self.at = self.stop
            following = number + 1
            start: cython.Py_ssize_t = self.at
            has_value: cython.bint = self._read_for_compaction()
            key = self._copy_field(self.key_at, self.key_length)
            found.append(
                (self.offset_delta, self.timestamp_delta, key, has_value, start, self.offset_delta_at, self.at)
            )
        return self.at


@cython.final
@cython.cclass
class _Output:
    """A growing buffer, with views for integers of each size. Only growing needs the GIL."""

    buffer: bytearray
    size_bytes: cython.Py_ssize_t
    int8s: cython.uchar[::1]
    int32s: cython.int[::1]
    int64s: cython.longlong[::1]

    def __init__(self, capacity_bytes: cython.Py_ssize_t) -> None:
        self.buffer, self.size_bytes = bytearray(), 0
        self._resize(capacity_bytes)

    @cython.cfunc
    @cython.with_gil
    @cython.exceptval(-1)
    def _resize(self, capacity_bytes: cython.Py_ssize_t) -> cython.int:
        self.int8s = self.int32s = self.int64s = None
        if cython.compiled:
            PyByteArray_Resize(self.buffer, capacity_bytes // 8 * 8 + 8)
        else:
            self.buffer.resize(capacity_bytes // 8 * 8 + 8)
        view = memoryview(self.buffer)
        self.int8s, self.int32s, self.int64s = view, view.cast("i"), view.cast("q")
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def extend(self, more_bytes: cython.Py_ssize_t) -> cython.Py_ssize_t:
        """Add *more_bytes* for the caller to fill, and return their position."""
        at: cython.Py_ssize_t = self.size_bytes
        if at + more_bytes >= len(self.int8s):
            self._resize(2 * at + more_bytes)
        self.size_bytes = at + more_bytes
        return at

    def finish(self) -> bytes:
        self.int8s = self.int32s = self.int64s = None
        self.buffer.resize(self.size_bytes)
        return bytes(self.buffer)


@cython.final
@cython.cclass
class RecordPacker:
    """Copies the selected records of batches into the three buffers of `PackedRecords`. Use it once.

    A record is selected if its offset is in [start, stop), its timestamp in [first_ms, last_ms], and it has the key,
    the substring in its value, and all the headers.
    """

    start: cython.longlong
    stop: cython.longlong
    first_ms: cython.longlong
    last_ms: cython.longlong
    wanted: cython.const_uchar[::1]
    """The key, the substring, and the names and values of the headers, one after the other."""
    wanted_ends: cython.longlong[::1]
    """A zero, and then where each of those ends."""
    has_key: cython.bint
    has_filter: cython.bint
    entries: cython.const_longlong[::1]
    index: cython.Py_ssize_t
    max_bytes: cython.Py_ssize_t
    scanned_bytes: cython.Py_ssize_t
    data: _Output
    rows: _Output
    header_rows: _Output
    data_before: cython.Py_ssize_t
    """This and the next two are the sizes of the outputs before the current batch."""
    rows_before: cython.Py_ssize_t
    header_rows_before: cython.Py_ssize_t

    def __init__(
        self,
        offsets: tuple[int, int],
        times_ms: tuple[int, int],
        key: bytes | None,
        substring: bytes | None,
        headers: Iterable[tuple[bytes, bytes]],
    ) -> None:
        self.start, self.stop = offsets
        self.first_ms, self.last_ms = times_ms
        wanted, ends = bytearray(), array("q", [0])
        for field in [key or b"", substring or b"", *[field for pair in headers for field in pair]]:
            wanted += field
            ends.append(len(wanted))
        self.wanted, self.wanted_ends, self.has_key = bytes(wanted) + b"\0", ends, key is not None
        self.has_filter = self.has_key or len(wanted) > 0 or len(ends) > 3

    def pack(
        self, source: bytes, entries: bytes, index: cython.Py_ssize_t, max_bytes: cython.Py_ssize_t
    ) -> tuple[tuple[bytes, bytes, bytes], int]:
        """Pack the batches in *source* that the *entries* of `find_batches` describe, from number *index* on.

        Stop when the result has *max_bytes*, or before a batch that is invalid, too large or in an old format. Return
        the buffers and the next index.
        """
        self.entries, self.index = memoryview(entries).cast("q"), index
        self.max_bytes, self.scanned_bytes = max_bytes, 0
        # Memory that is not written costs nothing, whereas a buffer that grows has to wait for the GIL.
        self.data, self.rows, self.header_rows = _Output(max_bytes), _Output(max_bytes // 4), _Output(max_bytes // 4)
        spans, bounds = self._list_payloads(), array("q")
        view, stored = memoryview(source), RecordCursor(source)
        while self._is_next_packable():
            records, first = stored, self.index
            if self.entries[first * _ENTRY_FIELDS + _ATTRIBUTES] & _CODEC_MASK:
                plain, bounds = decompress_group(view, spans, first - index)
                records = RecordCursor(plain)
            if not self._try_to_pack(records, bounds, records is stored) or self.index == first:
                break
        return (self.data.finish(), self.rows.finish(), self.header_rows.finish()), self.index

    @cython.cfunc
    def _list_payloads(self) -> Any:
        """Return the spans of the remaining entries for `decompress_group`."""
        spans = array("q", [0]) * (3 * (len(self.entries) // _ENTRY_FIELDS - self.index))
        view: cython.longlong[::1] = spans
        for number in range(len(view) // 3):
            entry: cython.Py_ssize_t = (self.index + number) * _ENTRY_FIELDS
            if self.entries[entry + _MAGIC] == 2:
                view[3 * number] = self.entries[entry + _ATTRIBUTES] & _CODEC_MASK
                view[3 * number + 1] = self.entries[entry + _POSITION] + _HEADER_BYTES
                view[3 * number + 2] = self.entries[entry + _POSITION] + self.entries[entry + _SIZE_BYTES]
        return spans

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _is_next_packable(self) -> cython.bint:
        entry: cython.Py_ssize_t = self.index * _ENTRY_FIELDS
        return (
            entry < len(self.entries)
            and self.data.size_bytes + self.rows.size_bytes + self.header_rows.size_bytes < self.max_bytes
            and self.scanned_bytes < _MAX_SCANNED_BYTES
            and self.entries[entry + _MAGIC] == 2
            and 0 <= self.entries[entry + _COUNT] <= _MAX_RECORDS
            and _HEADER_BYTES <= self.entries[entry + _SIZE_BYTES] <= _MAX_BATCH_BYTES
            and self.entries[entry + _POSITION] >= 0
        )

    @cython.cfunc
    @cython.exceptval(-1)
    def _try_to_pack(
        self, records: RecordCursor, bounds: cython.const_longlong[::1], is_stored: cython.bint
    ) -> cython.bint:
        """Pack the next uncompressed batches, or the decompressed ones at *bounds*. Return False at an invalid one."""
        try:
            if is_stored or (len(bounds) and bounds[len(bounds) - 1] >= _LONG_LOOP_BYTES):
                with cython.nogil:
                    self._pack_batches(records, bounds, is_stored)
            else:
                self._pack_batches(records, bounds, is_stored)
        except _INVALID:
            self.data.size_bytes, self.rows.size_bytes = self.data_before, self.rows_before
            self.header_rows.size_bytes = self.header_rows_before
            return False
        return True

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _pack_batches(
        self, records: RecordCursor, bounds: cython.const_longlong[::1], is_stored: cython.bint
    ) -> cython.int:
        bound: cython.Py_ssize_t = 0
        while self._is_next_packable():
            entry: cython.Py_ssize_t = self.index * _ENTRY_FIELDS
            if is_stored and not self.entries[entry + _ATTRIBUTES] & _CODEC_MASK:
                position: cython.Py_ssize_t = min(self.entries[entry + _POSITION], len(records.data))
                records.at, records.end = position + _HEADER_BYTES, position + self.entries[entry + _SIZE_BYTES]
            elif not is_stored and bound < len(bounds):
                records.at, records.end = bounds[bound], bounds[bound + 1]
                bound += 2
            else:
                break
            self._pack_batch(records)
        return 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _pack_batch(self, records: RecordCursor) -> cython.int:
        self.data_before, self.rows_before = self.data.size_bytes, self.rows.size_bytes
        self.header_rows_before = self.header_rows.size_bytes
        if records.end > len(records.data):
            return _refuse(b"the batch is outside the buffer", 0)
        entry: cython.Py_ssize_t = self.index * _ENTRY_FIELDS
        base_offset: cython.longlong = self.entries[entry + _BASE_OFFSET]
        last_delta: cython.longlong = self.entries[entry + _LAST_OFFSET_DELTA]
        base_ms: cython.longlong = self.entries[entry + _BASE_TIMESTAMP]
        time_ms: cython.longlong = self.entries[entry + _MAX_TIMESTAMP]
        has_create_times: cython.bint = not self.entries[entry + _ATTRIBUTES] & _LOG_APPEND_TIME
        self.scanned_bytes += records.end - records.at
        for _ in range(self.entries[entry + _COUNT]):
            records._read_length()
            records._read_body()
            if not 0 <= records.offset_delta <= last_delta:
                return _refuse(b"the offset delta {} is outside the batch", records.offset_delta)
            offset: cython.longlong = _add_wrapping(base_offset, records.offset_delta)
            if has_create_times:
                time_ms = _add_wrapping(base_ms, records.timestamp_delta)
            is_in_range: cython.bint = self.start <= offset < self.stop and self.first_ms <= time_ms <= self.last_ms
            if is_in_range and (not self.has_filter or self._has_wanted_fields(records)):
                self._add_record(records, offset, time_ms)
            records.at = records.stop
        if records.at != records.end:
            return _refuse(b"{} extra bytes", records.end - records.at)
        self.index += 1
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _add_record(self, records: RecordCursor, offset: cython.longlong, time_ms: cython.longlong) -> cython.int:
        size_bytes: cython.Py_ssize_t = records.stop - records.key_at
        to: cython.Py_ssize_t = self.data.extend(size_bytes)
        if cython.compiled:
            memcpy(cython.address(self.data.int8s[to]), cython.address(records.data[records.key_at]), size_bytes)
        else:
            self.data.int8s[to : to + size_bytes] = records.data[records.key_at : records.stop]
        moved: cython.Py_ssize_t = to - records.key_at
        row: cython.Py_ssize_t = self.rows.extend(_ROW_BYTES) >> 2
        self.rows.int64s[row >> 1], self.rows.int64s[(row >> 1) + 1] = offset, time_ms
        self.rows.int32s[row + 4], self.rows.int32s[row + 5] = to, records.key_length
        self.rows.int32s[row + 6], self.rows.int32s[row + 7] = records.value_at + moved, records.value_length
        self.rows.int32s[row + 8], self.rows.int32s[row + 9] = self.header_rows.size_bytes >> 4, records.header_count
        records.at = records.headers_at
        for _ in range(records.header_count):
            records._read_header()
            row = self.header_rows.extend(16) >> 2
            self.header_rows.int32s[row] = records.name_at + moved
            self.header_rows.int32s[row + 1] = records.name_length
            self.header_rows.int32s[row + 2] = records.field_at + moved
            self.header_rows.int32s[row + 3] = records.field_length
        return 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _has_wanted_fields(self, records: RecordCursor) -> cython.bint:
        if self.has_key and not self._equals(records, records.key_at, records.key_length, 0):
            return False
        name: cython.Py_ssize_t
        for name in range(2, len(self.wanted_ends) - 1, 2):
            records.at = records.headers_at
            for _ in range(records.header_count):
                records._read_header()
                if self._equals(records, records.name_at, records.name_length, name) and self._equals(
                    records, records.field_at, records.field_length, name + 1
                ):
                    break
            else:
                return False
        return self._contains(records, records.value_at, records.value_length, 1)

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _equals(
        self, records: RecordCursor, at: cython.Py_ssize_t, length: cython.Py_ssize_t, number: cython.Py_ssize_t
    ) -> cython.bint:
        """Return whether a field equals item *number* of `wanted`."""
        is_as_long: cython.bint = length == self.wanted_ends[number + 1] - self.wanted_ends[number]
        return is_as_long and self._contains(records, at, length, number)

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _contains(
        self, records: RecordCursor, at: cython.Py_ssize_t, length: cython.Py_ssize_t, number: cython.Py_ssize_t
    ) -> cython.bint:
        """Return whether a field that `_read_field` has checked contains item *number* of `wanted`."""
        start: cython.Py_ssize_t = self.wanted_ends[number]
        size_bytes: cython.Py_ssize_t = self.wanted_ends[number + 1] - start
        if not size_bytes or length < size_bytes:
            return not size_bytes
        if cython.compiled:
            field, wanted = cython.address(records.data[at]), cython.address(self.wanted[start])
            if length == size_bytes:
                return not memcmp(field, wanted, length)
            return memmem(field, length, wanted, size_bytes) is not cython.NULL
        return self.wanted[start : start + size_bytes] in bytes(records.data[at : at + length])
