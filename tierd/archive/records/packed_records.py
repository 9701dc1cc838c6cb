"""Records that the C module has decoded, without a Python object for each. No I/O."""

from collections.abc import Sequence
from enum import IntEnum
from itertools import chain
from types import ModuleType
from typing import Any, NamedTuple

from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record, encode_records

_ROW_BYTES = 40
"""The size of `Row` in tierd/native/packed.h."""
_VALUE_LENGTH_AT = 28
_MIN_RECORD_BYTES = 7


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
    """The bytes of the records, and a row with each record's offset, timestamp and the positions of its fields.

    Each list of RecordColumns is built on first use. A change to such a list reaches neither slices nor formatters.
    """

    __slots__ = ("compiled", "data", "rows")

    def __init__(self, compiled: ModuleType, data: bytes, rows: bytes) -> None:
        self.compiled, self.data, self.rows = compiled, data, rows

    def __len__(self) -> int:
        return len(self.rows) // _ROW_BYTES

    def __getattr__(self, name: str) -> list[Any]:
        if name not in RecordColumns.__dataclass_fields__:
            raise AttributeError(name)
        column: list[Any] = self.compiled.column_list(self.packed, Column[name.upper()])
        setattr(self, name, column)
        return column

    def __getitem__(self, part: slice) -> PackedRecords:
        start, stop, step = part.indices(len(self))
        if step != 1:
            raise ValueError("a slice of packed records cannot have a step")
        return PackedRecords(self.compiled, self.data, self.rows[start * _ROW_BYTES : stop * _ROW_BYTES])

    @property
    def packed(self) -> tuple[bytes, bytes]:
        """The argument for the functions of the C module."""
        return self.data, self.rows

    @property
    def size_bytes(self) -> int:
        """The memory that the records keep alive, without their lists."""
        return len(self.data) + len(self.rows)

    def arrow_buffers(self, column: Column) -> tuple[int, bytes, bytes, bytes]:
        """Return the length, validity bitmap, offsets and data of an Arrow array.

        An int64 array has only data, and the list array HEADERS only offsets, which refer to HEADER_NAMES and
        HEADER_VALUES.
        """
        buffers: tuple[int, bytes, bytes, bytes] = self.compiled.arrow_buffers(self.packed, column)
        return buffers


def take(records: RecordColumns, indexes: Sequence[int]) -> RecordColumns:
    """Return the records at *indexes*, which must not be negative."""
    if isinstance(records, PackedRecords):
        rows = b"".join([records.rows[index * _ROW_BYTES : (index + 1) * _ROW_BYTES] for index in indexes])
        return PackedRecords(records.compiled, records.data, rows)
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
        return Summary(*records.compiled.summarize_packed(records.packed))
    headers, times, offsets = list(chain.from_iterable(records.headers)), records.timestamps, records.offsets
    names = "".join(name for name, _ in headers).encode(errors="surrogateescape")
    fields = chain(records.keys, records.values, [names], (value for _, value in headers))
    size_bytes = sum(map(len, filter(None, fields))) + _MIN_RECORD_BYTES * len(records)
    is_dense = offsets == list(range(offsets[0], offsets[0] + len(offsets)))
    return Summary(size_bytes, times[0], min(times), max(times), None not in records.keys, is_dense)


def encode_payload(records: RecordColumns, base_ms: int) -> bytes:
    """Return the uncompressed payload of a batch in which the records have consecutive offsets."""
    if isinstance(records, PackedRecords):
        payload: bytes = records.compiled.encode_packed(records.packed, base_ms)
        return payload
    return encode_records(map(Record, range(len(records)), *records.columns[1:]), 0, base_ms)
