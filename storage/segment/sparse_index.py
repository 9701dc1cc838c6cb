"""A segment's offset index and time index as in-memory arrays, and the builder that adds their entries.

Arrays let `bisect` search in C. The entries of the active segment are buffered here and written in bulk.
`format.offset_index` and `format.time_index` decode the same files entry by entry, for inspection.
"""

import sys
from array import array
from bisect import bisect_left, bisect_right
from struct import Struct

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.storage.format.batch_header import NO_TIMESTAMP
from tierd.storage.format.batch_walk import IndexedRun, IndexState
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES, TIME_ENTRY_BYTES

_U32 = "I"
_I64 = "q"
assert array(_U32).itemsize == 4
_SWAP = sys.byteorder == "little"
_TIME_ENTRY = Struct(">qI")


class OffsetEntries:
    """A segment's offset index in memory.

    It holds pairs of a batch's relative last offset and file position. Both strictly ascend.
    """

    __slots__ = ("base", "from_log", "positions", "relatives", "written")

    def __init__(self, base: int) -> None:
        self.base = base
        self.from_log = True
        """Whether it was built from the batches since startup. If so, a mismatch means that the log is corrupt."""
        self.relatives = array(_U32)
        self.positions = array(_U32)
        self.written = 0
        """The number of entries already written to the file."""

    def __len__(self) -> int:
        return len(self.relatives)

    @property
    def size_bytes(self) -> int:
        return len(self.relatives) * OFFSET_ENTRY_BYTES

    def add(self, last_offset: int, position: int) -> None:
        self.relatives.append(last_offset - self.base)
        self.positions.append(position)

    def floor_at(self, offset: int) -> int:
        """Return the index of the last entry at or below *offset*, or -1."""
        return bisect_right(self.relatives, offset - self.base) - 1

    def floor_position(self, position: int) -> int:
        """Return the position of the last indexed batch that starts at or before *position*, or 0."""
        at = bisect_right(self.positions, position)
        return self.positions[at - 1] if at else 0

    def first_from(self, position: int) -> tuple[int, int] | None:
        """Return the last offset and position of the first indexed batch at or after *position*, or None."""
        at = bisect_left(self.positions, position)
        return (self.relatives[at] + self.base, self.positions[at]) if at < len(self.positions) else None

    def go_on_with(self, other: OffsetEntries, position: int) -> None:
        """Append the entries of *other* at or after *position*."""
        at = bisect_left(other.positions, position)
        self.relatives.extend(other.relatives[at:])
        self.positions.extend(other.positions[at:])

    def to_bytes(self, start: int = 0) -> bytes:
        """Encode the entries from index *start* on in the file format."""
        both = array(_U32, bytes((len(self.relatives) - start) * OFFSET_ENTRY_BYTES))
        both[0::2] = self.relatives[start:]
        both[1::2] = self.positions[start:]
        if _SWAP:
            both.byteswap()
        return both.tobytes()

    @classmethod
    def from_bytes(cls, raw: bytes, base: int, where: str, log_bytes: int) -> OffsetEntries:
        """Parse a file that may end in zero padding. Raises CorruptFile unless it fits a log of *log_bytes*."""
        both = _words(raw, OFFSET_ENTRY_BYTES, where)
        entries = cls(base)
        entries.from_log = False
        entries.relatives = both[0::2]
        entries.positions = both[1::2]
        entries.written = len(entries)
        for name, column in (("offsets", entries.relatives), ("positions", entries.positions)):
            if not _strictly_ascending(column):
                raise CorruptFile(where, 0, f"the {name} in the offset index do not ascend")
        if entries.positions and entries.positions[-1] >= log_bytes:
            raise CorruptFile(where, 0, f"index position {entries.positions[-1]} is beyond the log's {log_bytes} bytes")
        return entries


class TimeEntries:
    """A segment's time index in memory.

    It holds pairs of a timestamp and the last offset of the batch that first reached it. Timestamps strictly ascend.
    """

    __slots__ = ("base", "offsets", "timestamps", "written")

    def __init__(self, base: int) -> None:
        self.base = base
        self.timestamps = array(_I64)
        self.offsets = array(_I64)
        self.written = 0

    def __len__(self) -> int:
        return len(self.timestamps)

    @property
    def size_bytes(self) -> int:
        return len(self.timestamps) * TIME_ENTRY_BYTES

    def add(self, timestamp_ms: int, last_offset: int) -> None:
        self.timestamps.append(timestamp_ms)
        self.offsets.append(last_offset)

    @property
    def last(self) -> tuple[int, int] | None:
        return (self.timestamps[-1], self.offsets[-1]) if self.timestamps else None

    def go_on_with(self, other: TimeEntries, offset: int) -> None:
        """Append the entries of *other* at or after *offset*."""
        for timestamp_ms, last_offset in zip(other.timestamps, other.offsets, strict=True):
            if last_offset >= offset and (self.last is None or timestamp_ms > self.last[0]):
                self.add(timestamp_ms, last_offset)

    def floor(self, timestamp_ms: int) -> int | None:
        """Return the offset of the last entry at or before *timestamp_ms*, or None."""
        entry = self.entry_at(timestamp_ms)
        return None if entry is None else entry[1]

    def entry_at(self, timestamp_ms: int) -> tuple[int, int] | None:
        """Return the last entry at or before *timestamp_ms*, or None."""
        at = bisect_right(self.timestamps, timestamp_ms)
        return (self.timestamps[at - 1], self.offsets[at - 1]) if at else None

    def to_bytes(self, start: int = 0) -> bytes:
        base = self.base
        relatives = [offset - base for offset in self.offsets[start:]]
        return b"".join(map(_TIME_ENTRY.pack, self.timestamps[start:], relatives))

    @classmethod
    def from_bytes(cls, raw: bytes, base: int, where: str, next_base: int | None) -> TimeEntries:
        """Parse a file that may end in zero padding. Raises CorruptFile unless its offsets are below *next_base*."""
        words = _words(raw, TIME_ENTRY_BYTES, where)
        entries = cls(base)
        entries.offsets = array(_I64, [base + relative for relative in words[2::3]])
        del words[2::3]
        if _SWAP:
            words[0::2], words[1::2] = words[1::2], words[0::2]
        entries.timestamps = array(_I64, words.tobytes())
        entries.written = len(entries)
        if not (_strictly_ascending(entries.timestamps) and _ascending(entries.offsets)):
            raise CorruptFile(where, 0, "the entries of the time index do not ascend")
        if next_base is not None and entries.offsets and entries.offsets[-1] >= next_base:
            raise CorruptFile(where, 0, f"time index offset {entries.offsets[-1]} is beyond end offset {next_base}")
        return entries


def _words(raw: bytes, entry_bytes: int, where: str) -> array[int]:
    """Return the file as 32-bit words without its zero padding. No real entry is all zeros."""
    torn = len(raw) % entry_bytes
    if torn:
        raise CorruptFile(where, len(raw) - torn, f"{counted(torn, 'stray byte')} after the last complete entry")
    used = len(raw.rstrip(b"\0"))
    used += -used % entry_bytes
    words = array(_U32, raw[:used])
    if _SWAP:
        words.byteswap()
    return words


def _strictly_ascending(column: array[int]) -> bool:
    return _ascending(column) and len(set(column)) == len(column)


def _ascending(column: array[int]) -> bool:
    values = column.tolist()
    return values == sorted(values)


class IndexBuilder:
    """Builds a segment's indexes from its batches in order. Appends and rebuilds share it, so they agree."""

    __slots__ = ("first_timestamp_ms", "max_offset", "max_timestamp_ms", "offsets", "since_bytes", "times")

    def __init__(self, base: int) -> None:
        self.offsets = OffsetEntries(base)
        self.times = TimeEntries(base)
        self.since_bytes = 0
        """The bytes since the start of the last indexed batch."""
        self.max_timestamp_ms = NO_TIMESTAMP
        self.max_offset = base
        """The last offset of the batch that has `max_timestamp_ms`."""
        self.first_timestamp_ms: int | None = None
        """The max timestamp of the first batch, from which `segment.ms` is measured."""

    def note(self, position: int, size_bytes: int, last_offset: int, timestamp_ms: int, interval_bytes: int) -> None:
        """Add the batch at *position*, whose max timestamp is *timestamp_ms*."""
        if timestamp_ms > self.max_timestamp_ms:
            self.max_timestamp_ms = timestamp_ms
            self.max_offset = last_offset
        if self.first_timestamp_ms is None:
            self.first_timestamp_ms = timestamp_ms
        if self.since_bytes > interval_bytes:
            self.offsets.add(last_offset, position)
            self.note_time()
            self.since_bytes = 0
        self.since_bytes += size_bytes

    @property
    def state(self) -> IndexState:
        """What the loops of `batch_walk` need to index a whole run."""
        indexed_ms = self.times.timestamps[-1] if self.times.timestamps else NO_TIMESTAMP
        return IndexState(self.offsets.base, self.since_bytes, self.max_timestamp_ms, self.max_offset, indexed_ms)

    def note_run(self, run: IndexedRun) -> None:
        """Add the batches of a non-empty *run*, which was indexed from the current `state`."""
        self.offsets.relatives += run.offset_entries[0]
        self.offsets.positions += run.offset_entries[1]
        self.times.timestamps += run.time_entries[0]
        self.times.offsets += run.time_entries[1]
        _, self.since_bytes, self.max_timestamp_ms, self.max_offset, _ = run.state
        if self.first_timestamp_ms is None:
            self.first_timestamp_ms = run.first_timestamp_ms

    def note_time(self) -> None:
        """Add a time entry for the current maximum if it has none. Also called when the segment is closed."""
        last = self.times.last
        if self.max_timestamp_ms > (NO_TIMESTAMP if last is None else last[0]):
            self.times.add(self.max_timestamp_ms, self.max_offset)

    def full(self, file_bytes: int) -> bool:
        """Return whether an index file of *file_bytes* is full. One time entry is reserved for closing."""
        max_offset_entries = file_bytes // OFFSET_ENTRY_BYTES
        max_time_entries = file_bytes // TIME_ENTRY_BYTES
        return len(self.offsets.relatives) >= max_offset_entries or len(self.times.timestamps) >= max_time_entries - 1


def preallocated_index_bytes(file_bytes: int, entry_bytes: int) -> int:
    """Return the size of a preallocated index file: `segment.index.bytes` rounded down to whole entries."""
    return file_bytes - file_bytes % entry_bytes
