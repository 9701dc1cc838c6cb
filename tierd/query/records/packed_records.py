"""Decoded records without a Python object for each. No I/O. Cython compiles this module (see `tierd.native`)."""

from array import array
from collections.abc import Sequence
from enum import IntEnum
from itertools import chain
from typing import Any, NamedTuple

import cython

from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record, encode_records

if cython.compiled:
    from cython.cimports.tierd.native.libc import memcpy  # type: ignore[import-untyped]

_ROW_BYTES = cython.declare(cython.int, 40)
_VALUE_LENGTH_AT = 28
_MIN_RECORD_BYTES = cython.declare(cython.int, 7)
_U64 = cython.declare(cython.ulonglong, 2**64 - 1)


class Summary(NamedTuple):
    size_bytes: int
    """A lower bound of the uncompressed size of the records in a log."""
    first_ms: int
    smallest_ms: int
    largest_ms: int
    has_keys: bool
    """Whether every record has a key."""
    is_dense: bool
    """Whether the offsets are consecutive."""


class Column(IntEnum):
    OFFSETS = 0
    TIMESTAMPS = 1
    KEYS = 2
    VALUES = 3
    HEADERS = 4
    HEADER_NAMES = 5
    HEADER_VALUES = 6


class PackedRecords(RecordColumns):
    """The bytes of the records, a row for each record, and a row for each header. `RecordPacker` writes them.

    A record's row has its offset and timestamp as int64, and then as int32: the position and length of its key, those
    of its value, and the number of its first header and their count. A header's row has the position and length of its
    name and of its value. A null has the length -1.

    Each list of RecordColumns is built on first use. A change to such a list reaches neither slices nor formatters.
    """

    __slots__ = ("data", "header_rows", "rows")

    def __init__(self, data: bytes, rows: bytes, header_rows: bytes) -> None:
        self.data, self.rows, self.header_rows = data, rows, header_rows

    def __len__(self) -> int:
        return len(self.rows) // _ROW_BYTES

    def __getattr__(self, name: str) -> list[Any]:
        if name not in RecordColumns.__dataclass_fields__:
            raise AttributeError(name)
        column = _Table(self).list_column(Column[name.upper()])
        setattr(self, name, column)
        return column

    def __getitem__(self, part: slice) -> PackedRecords:
        start, stop, step = part.indices(len(self))
        if step != 1:
            raise ValueError("a slice of packed records cannot have a step")
        return PackedRecords(self.data, self.rows[start * _ROW_BYTES : stop * _ROW_BYTES], self.header_rows)

    @property
    def size_bytes(self) -> int:
        """The memory that the records keep alive, without their lists."""
        return len(self.data) + len(self.rows) + len(self.header_rows)

    def arrow_buffers(self, column: Column) -> tuple[int, bytes, bytes, bytes]:
        """Return the length, validity bitmap, offsets and data of an Arrow array.

        An int64 array has only data, and the list array HEADERS only offsets, which refer to HEADER_NAMES and
        HEADER_VALUES.
        """
        if column <= Column.TIMESTAMPS:
            return len(self), b"", b"", memoryview(self.rows).cast("q")[column :: _ROW_BYTES // 8].tobytes()
        if column == Column.HEADERS:
            return len(self), b"", _Table(self).list_header_ends().tobytes(), b""
        return _Table(self).build_binary_array(column)


@cython.final
@cython.cclass
class _Table:
    """Typed views of packed records, and the loops over them."""

    data: cython.const_uchar[::1]
    numbers: cython.const_longlong[::1]
    """The rows, with 5 items each."""
    spans: cython.const_int[::1]
    """The rows, with 10 items each."""
    header_spans: cython.const_int[::1]
    count: cython.Py_ssize_t
    out: cython.uchar[::1]
    out_at: cython.Py_ssize_t

    def __init__(self, records: PackedRecords) -> None:
        rows = memoryview(records.rows)
        self.data, self.numbers, self.spans = records.data, rows.cast("q"), rows.cast("i")
        self.header_spans = memoryview(records.header_rows).cast("i")
        self.count, self.out_at = len(self.spans) // 10, 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _first_header(self, row: cython.Py_ssize_t) -> cython.Py_ssize_t:
        """Return the index in `header_spans` of the record's first header."""
        number: cython.Py_ssize_t = self.spans[10 * row + 8]
        return 4 * number

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _headers_end(self, row: cython.Py_ssize_t) -> cython.Py_ssize_t:
        count: cython.Py_ssize_t = self.spans[10 * row + 9]
        return self._first_header(row) + 4 * count

    @cython.cfunc
    @cython.inline
    def _copy_field(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t) -> Any:
        if length <= 0:
            return None if length else b""
        if at + length > len(self.data):
            raise IndexError("a field is outside the data")
        if cython.compiled:
            return cython.address(self.data[at])[:length]
        return self.data[at : at + length]

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _write_field(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t) -> cython.int:
        if length <= 0:
            return 0
        if at + length > len(self.data) or self.out_at + length > len(self.out):
            raise IndexError("a field is outside the data")
        if cython.compiled:
            memcpy(cython.address(self.out[self.out_at]), cython.address(self.data[at]), length)
        else:
            self.out[self.out_at : self.out_at + length] = self.data[at : at + length]
        self.out_at += length
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _write_varint(self, rest: cython.ulonglong) -> cython.int:
        """Write a number that is already zigzag-encoded."""
        at: cython.Py_ssize_t = self.out_at
        while rest > 0x7F:
            self.out[at] = rest & 0x7F | 0x80
            rest >>= 7
            at += 1
        self.out[at] = rest
        self.out_at = at + 1
        return 0

    def list_column(self, column: cython.int) -> list[Any]:
        if column <= Column.TIMESTAMPS:
            return [self.numbers[5 * row + column] for row in range(self.count)]
        if column <= Column.VALUES:
            spans = self.spans
            return [self._copy_field(spans[at], spans[at + 1]) for at in range(2 * column, len(spans), 10)]
        return [self._list_headers(row) if self.spans[10 * row + 9] else () for row in range(self.count)]

    @cython.cfunc
    def _list_headers(self, row: cython.Py_ssize_t) -> Any:
        headers = []
        at: cython.Py_ssize_t
        for at in range(self._first_header(row), self._headers_end(row), 4):
            name: bytes = self._copy_field(self.header_spans[at], self.header_spans[at + 1])
            value = self._copy_field(self.header_spans[at + 2], self.header_spans[at + 3])
            headers.append((name.decode("utf-8", "surrogateescape"), value))
        return tuple(headers)

    def list_header_ends(self) -> array[int]:
        """Return a zero, and then the number of headers up to and including each record."""
        ends = array("i", [0]) * (self.count + 1)
        view: cython.int[::1] = ends
        for row in range(self.count):
            view[row + 1] = view[row] + self.spans[10 * row + 9]
        return ends

    def build_binary_array(self, column: cython.int) -> tuple[int, bytes, bytes, bytes]:
        is_header: cython.bint = column >= Column.HEADER_NAMES
        count: cython.Py_ssize_t = self.list_header_ends()[self.count] if is_header else self.count
        field: cython.int = 2 * (column - Column.HEADER_NAMES if is_header else column)
        spans: cython.const_int[::1] = self.header_spans if is_header else self.spans
        validity, ends = bytearray((count + 7) // 8), array("i", [0]) * (count + 1)
        bits: cython.uchar[::1] = validity
        offsets: cython.int[::1] = ends
        starts: cython.int[::1] = ends[:]
        number: cython.Py_ssize_t = 0
        size_bytes: cython.longlong = 0
        at: cython.Py_ssize_t
        for row in range(self.count):
            first: cython.Py_ssize_t = self._first_header(row) if is_header else 10 * row
            for at in range(first + field, self._headers_end(row) if is_header else first + field + 1, 4):
                if spans[at + 1] >= 0:
                    bits[number >> 3] |= 1 << (number & 7)
                    size_bytes += spans[at + 1]
                if size_bytes >> 31:
                    raise OverflowError("the column exceeds 2 GiB")
                starts[number], offsets[number + 1] = spans[at], size_bytes
                number += 1
        self.out = data = bytearray(size_bytes)
        with cython.nogil:
            for number in range(count):
                self._write_field(starts[number], offsets[number + 1] - offsets[number])
        self.out = None
        return count, bytes(validity), ends.tobytes(), bytes(data)

    def summarize(self) -> Summary:
        size_bytes: cython.longlong = 0
        smallest_ms: cython.longlong = self.numbers[1]
        largest_ms: cython.longlong = smallest_ms
        has_keys: cython.bint = True
        is_dense: cython.bint = True
        at: cython.Py_ssize_t
        for row in range(self.count):
            size_bytes += _MIN_RECORD_BYTES + max(0, self.spans[10 * row + 5]) + max(0, self.spans[10 * row + 7])
            for at in range(self._first_header(row) + 1, self._headers_end(row), 2):
                size_bytes += max(0, self.header_spans[at])
            smallest_ms = min(smallest_ms, self.numbers[5 * row + 1])
            largest_ms = max(largest_ms, self.numbers[5 * row + 1])
            has_keys &= self.spans[10 * row + 5] >= 0
            is_dense &= self.numbers[5 * row] - row == self.numbers[0]
        return Summary(size_bytes, self.numbers[1], smallest_ms, largest_ms, has_keys, is_dense)

    def encode(self, base_ms: cython.longlong) -> bytes:
        sizes: cython.longlong[::1] = array("q", [0]) * self.count
        total_bytes: cython.longlong = 0
        at: cython.Py_ssize_t
        for row in range(self.count):  # a record starts with its length
            size_bytes: cython.longlong = 1 + _measure_varint(_zigzag_difference(self.numbers[5 * row + 1], base_ms))
            size_bytes += _measure_varint(2 * row) + _measure_varint(2 * self.spans[10 * row + 9])
            size_bytes += _measure_field(self.spans[10 * row + 5]) + _measure_field(self.spans[10 * row + 7])
            for at in range(self._first_header(row) + 1, self._headers_end(row), 2):
                size_bytes += _measure_field(self.header_spans[at])
            sizes[row] = size_bytes
            total_bytes += _measure_field(size_bytes)
        self.out = payload = bytearray(total_bytes)
        with cython.nogil:
            for row in range(self.count):
                self._write_varint(2 * sizes[row])
                self.out_at += 1  # the attributes are zero
                self._write_varint(_zigzag_difference(self.numbers[5 * row + 1], base_ms))
                self._write_varint(2 * row)
                self._encode_field(self.spans[10 * row + 4], self.spans[10 * row + 5])
                self._encode_field(self.spans[10 * row + 6], self.spans[10 * row + 7])
                self._write_varint(2 * self.spans[10 * row + 9])
                for at in range(self._first_header(row), self._headers_end(row), 2):
                    self._encode_field(self.header_spans[at], self.header_spans[at + 1])
        self.out = None
        return bytes(payload)

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _encode_field(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t) -> cython.int:
        self._write_varint(1 if length < 0 else 2 * length)
        return self._write_field(at, length)


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _zigzag_difference(left: cython.ulonglong, right: cython.ulonglong) -> cython.ulonglong:
    """Subtract like Java's `long`, and encode the result."""
    difference: cython.ulonglong = (left - right) & _U64
    return (difference << 1 & _U64) ^ (_U64 if difference >> 63 else 0)


@cython.cfunc
@cython.inline
@cython.exceptval(check=False)
def _measure_varint(encoded: cython.ulonglong) -> cython.int:
    size_bytes: cython.int = 1
    while encoded > 0x7F:
        encoded >>= 7
        size_bytes += 1
    return size_bytes


@cython.cfunc
@cython.inline
@cython.exceptval(check=False)
def _measure_field(length: cython.longlong) -> cython.longlong:
    return 1 if length < 0 else _measure_varint(2 * length) + length


def take(records: RecordColumns, indexes: Sequence[int]) -> RecordColumns:
    """Return the records at *indexes*, which must not be negative."""
    if isinstance(records, PackedRecords):
        rows = b"".join([records.rows[index * _ROW_BYTES : (index + 1) * _ROW_BYTES] for index in indexes])
        return PackedRecords(records.data, rows, records.header_rows)
    return RecordColumns(*([column[index] for index in indexes] for column in records.columns))


def view_offsets(records: RecordColumns) -> Sequence[int]:
    """Return the offsets without building a list."""
    if isinstance(records, PackedRecords):
        return memoryview(records.rows).cast("q")[:: _ROW_BYTES // 8]
    return records.offsets


def find_tombstones(records: RecordColumns) -> list[int]:
    """Return the indexes of the records with a null value, without copying the other values."""
    if isinstance(records, PackedRecords):
        lengths = memoryview(records.rows).cast("i")[_VALUE_LENGTH_AT // 4 :: _ROW_BYTES // 4]
        may_have_null = b"\xff" * 4 in lengths.tobytes()  # a null has the length -1
        return [at for at, length in enumerate(lengths) if length < 0] if may_have_null else []
    return [at for at, value in enumerate(records.values) if value is None]


def summarize(records: RecordColumns) -> Summary:
    """Return the size, times and other properties of *records*, which must not be empty."""
    if isinstance(records, PackedRecords):
        return _Table(records).summarize()
    headers, times, offsets = list(chain.from_iterable(records.headers)), records.timestamps, records.offsets
    names = "".join(name for name, _ in headers).encode(errors="surrogateescape")
    fields = chain(records.keys, records.values, [names], (value for _, value in headers))
    size_bytes = sum(map(len, filter(None, fields))) + _MIN_RECORD_BYTES * len(records)
    is_dense = offsets == list(range(offsets[0], offsets[0] + len(offsets)))
    return Summary(size_bytes, times[0], min(times), max(times), None not in records.keys, is_dense)


def encode_payload(records: RecordColumns, base_ms: int) -> bytes:
    """Return the uncompressed payload of a batch in which the records have consecutive offsets."""
    if isinstance(records, PackedRecords):
        return _Table(records).encode(base_ms)
    return encode_records(map(Record, range(len(records)), *records.columns[1:]), 0, base_ms)
