"""One log segment: its files and its in-memory state. Event loop thread only.

The active segment has a `builder` and a writable file. A closed segment gets no more appends; compaction replaces it
with a new Segment. `base` never changes.
"""

import os
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, path_exists
from tierd.base.text import counted
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP, BatchHeader, parse_header
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.storage.format.indexes import (
    OFFSET_ENTRY_BYTES,
    TIME_ENTRY_BYTES,
    TXN_ENTRY_BYTES,
    AbortedEntry,
    TimeIndex,
    encode_txn_index,
    parse_txn_index,
)
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.segment.sparse_index import IndexBuilder, OffsetEntries, TimeEntries, preallocated_index_bytes
from tierd.storage.view import AbortedTxn, SegmentView

if TYPE_CHECKING:
    from tierd.storage.format.batch_walk import IndexedRun

_MAX_HINTS = 64


class Segment:
    __slots__ = (
        "_txn_written",
        "aborted",
        "append_ms",
        "base",
        "builder",
        "checked",
        "directory",
        "first_append_ms",
        "gone",
        "handle",
        "has_txn_index",
        "hidden_ms",
        "hints",
        "hollow",
        "largest",
        "loaded",
        "size_bytes",
        "view",
    )

    def __init__(self, directory: Path, base: int, fds: FdCache, size_bytes: int = 0, append_ms: int = 0) -> None:
        self.directory = directory
        self.base = base
        self.handle = fds.handle(directory / segment_file(base, Suffix.LOG))
        self.size_bytes = size_bytes
        """The size of the batches. A preallocated file is larger."""
        self.append_ms = append_ms
        """The wall clock time of the last append, stored as the file's mtime."""
        self.first_append_ms: int | None = None
        """The wall clock time of the first append, or an earlier time if that is unknown. None while empty."""
        self.builder: IndexBuilder | None = None
        self.gone = False
        """Whether it has been deleted or replaced, or its log was closed."""
        self.checked = False
        """Whether it was written, recovered or validated (`lazy_validation`) since startup."""
        self.hollow = False
        """Whether it appears to have lost all its batches, so that its predecessor must be validated first."""
        self.loaded: SegmentIndexes | None = None
        """The indexes of a closed segment while the IndexCache holds them."""
        self.largest: tuple[int, int] | None = None
        """The cached result of `largest_timestamp` for a closed segment."""
        self.hidden_ms: int | None = None
        """Largest timestamp in batches whose header lacks it (`timestamps.py`); -1 if none, None if unknown."""
        self.hints: dict[int, int] = {}
        """Maps offsets where reads ended to batch positions, because most reads continue from there."""
        self.view: SegmentView | None = None
        """The cached view of a closed segment."""
        self.has_txn_index = False
        """Whether it contains an abort marker."""
        self.aborted: AbortedTransactions | None = None
        """The aborted transactions of the active segment. The IndexCache holds those of closed segments."""
        self._txn_written = 0

    def __repr__(self) -> str:
        return f"Segment({self.path(Suffix.LOG)}, {self.size_bytes} bytes)"

    def path(self, suffix: Suffix) -> Path:
        return self.directory / segment_file(self.base, suffix)

    def files(self) -> list[Path]:
        """Return all its possible paths. The `.log` is first: startup removes the others if it is missing."""
        return [self.path(suffix) for suffix in Suffix]

    @property
    def where(self) -> str:
        return str(self.handle.path)

    def hint(self, offset: int, position: int) -> None:
        """Remember that a read from *offset* starts at file position *position*."""
        if len(self.hints) >= _MAX_HINTS:
            self.hints.clear()
        self.hints[offset] = position

    def rehome(self, directory: Path, fds: FdCache, disk: Disk) -> None:
        """Switch to the copy of the files in *directory*. Current readers keep their descriptors."""
        writable_by = None if self.handle.writable_by is None else disk
        self.handle.drop()
        self.directory = directory
        self.handle = fds.handle(directory / segment_file(self.base, Suffix.LOG), writable_by)

    # -- the active segment --

    def create_files(self, disk: Disk, index_bytes: int, preallocate_bytes: int | None) -> None:
        """Create the files of a new active segment. The caller must fsync the directory. Raises DiskFull."""
        for suffix, size_bytes in (
            (Suffix.LOG, preallocate_bytes or 0),
            (Suffix.INDEX, preallocated_index_bytes(index_bytes, OFFSET_ENTRY_BYTES)),
            (Suffix.TIME_INDEX, preallocated_index_bytes(index_bytes, TIME_ENTRY_BYTES)),
        ):
            with closing(disk.open(self.path(suffix), create=True)) as file:
                file.truncate(size_bytes)
        self.hidden_ms = NO_TIMESTAMP
        self.activate(disk, IndexBuilder(self.base), AbortedTransactions())

    def extend_indexes(self, disk: Disk, index_bytes: int) -> None:
        """Preallocate the trimmed index files of a segment that becomes active again."""
        for suffix, entry_bytes in ((Suffix.INDEX, OFFSET_ENTRY_BYTES), (Suffix.TIME_INDEX, TIME_ENTRY_BYTES)):
            path = self.path(suffix)
            with closing(disk.open(path)) as file:
                file.truncate(max(path.stat().st_size, preallocated_index_bytes(index_bytes, entry_bytes)))

    def activate(self, disk: Disk, builder: IndexBuilder, aborted: AbortedTransactions) -> None:
        """Make this the active segment. *aborted* is the content of its `.txnindex`. It is loaded up front, because a
        read that failed after a write would leave the state inconsistent with the file."""
        self.aborted, self._txn_written = aborted, len(aborted)
        self.builder = builder
        self.checked = True
        self.loaded = None
        self.handle.drop()
        self.handle.writable_by = disk

    def note(self, header: BatchHeader, now_ms: int, interval_bytes: int) -> None:
        """Record a batch that has been written at the end of the file."""
        assert self.builder is not None
        self.builder.note(
            self.size_bytes, header.size_bytes, header.last_offset, header.max_timestamp_ms, interval_bytes
        )
        self._note_append(header.size_bytes, now_ms)

    def note_run(self, run: IndexedRun, now_ms: int) -> None:
        """Like `note`, for batches whose index entries are already built."""
        assert self.builder is not None
        self.builder.note_run(run)
        self._note_append(run.size_bytes, now_ms)

    def _note_append(self, size_bytes: int, now_ms: int) -> None:
        self.size_bytes += size_bytes
        # The clock guard recognizes a slow clock's times only if they are not replaced by the last correct one.
        if now_ms > self.append_ms or now_ms < self.append_ms - CLOCK_LIMIT_MS:
            self.append_ms = now_ms
        if self.first_append_ms is None:
            self.first_append_ms = now_ms

    def note_all(self, headers: Sequence[BatchHeader], now_ms: int, interval_bytes: int) -> None:
        """Like `note`, for batches whose timestamps have not been validated."""
        assert self.builder is not None
        note, position = self.builder.note, self.size_bytes
        for header in headers[:-1]:
            last_offset = header.base_offset + header.last_offset_delta
            note(position, header.size_bytes, last_offset, header.max_timestamp_ms, interval_bytes)
            position += header.size_bytes
        self.size_bytes = position
        self.note(headers[-1], now_ms, interval_bytes)
        if any(header.lacks_max_timestamp for header in headers):
            self.hidden_ms = None

    def note_aborted(self, entry: AbortedEntry) -> None:
        """Add an aborted transaction to the segment's in-memory transaction index."""
        assert self.aborted is not None
        self.aborted.add(entry)
        self.has_txn_index = True

    def write_indexes(self, disk: Disk, *, trim: bool, overwrite: bool = False) -> None:
        """Write the buffered index entries, or with *overwrite* all of them. The files of the active segment may lag,
        because recovery rebuilds them after a crash."""
        assert self.builder is not None
        if trim:
            self.builder.note_time()
        for suffix, entries, entry_bytes in (
            (Suffix.INDEX, self.builder.offsets, OFFSET_ENTRY_BYTES),
            (Suffix.TIME_INDEX, self.builder.times, TIME_ENTRY_BYTES),
        ):
            if overwrite:
                disk.write_new(self.path(suffix), entries.to_bytes())
                entries.written = len(entries)
            else:
                self._write_index(disk, suffix, entries, entry_bytes, trim=trim)
        self._write_txn_index(disk)

    def _write_index(
        self, disk: Disk, suffix: Suffix, entries: OffsetEntries | TimeEntries, entry_bytes: int, *, trim: bool
    ) -> None:
        if not trim and entries.written == len(entries):
            return
        with closing(disk.open(self.path(suffix), create=True)) as file:
            if entries.written < len(entries):
                file.pwrite(entries.to_bytes(entries.written), entries.written * entry_bytes)
                entries.written = len(entries)
            if trim:
                file.truncate(entries.size_bytes)

    def _write_txn_index(self, disk: Disk) -> None:
        entries = self.aborted
        if entries is None or self._txn_written >= len(entries):
            return
        with closing(disk.open(self.path(Suffix.TXN_INDEX), create=True)) as file:
            file.pwrite(entries.to_bytes(self._txn_written), self._txn_written * TXN_ENTRY_BYTES)
        self._txn_written = len(entries)

    def seal(self, disk: Disk) -> None:
        """Trim the files to their contents, and set the mtime to the last append. The builder is kept."""
        self.write_indexes(disk, trim=True)
        if self.handle.path.stat().st_size > self.size_bytes:  # it was preallocated, possibly under earlier settings
            self.handle.writer().truncate(self.size_bytes)
        disk.set_mtime(self.handle.path, self.append_ms)

    def close(self) -> None:
        """Turn the active segment into a closed one."""
        assert self.builder is not None
        self.largest = self.largest_timestamp()
        self.loaded = SegmentIndexes(self.builder.offsets, self.builder.times)
        self.builder = None
        self.aborted = None
        self.handle.writable_by = None

    # -- active and closed segments --

    def largest_timestamp(self) -> tuple[int, int] | None:
        """Return the largest timestamp and the last offset of the first batch with it, or None. Raises OSError."""
        if self.builder is not None:
            pair = (self.builder.max_timestamp_ms, self.builder.max_offset)
            return pair if pair[0] > NO_TIMESTAMP else None
        if self.largest is None and self.size_bytes:
            last = TimeIndex(read_index_tail(self.path(Suffix.TIME_INDEX), TIME_ENTRY_BYTES), self.base).last
            # otherwise the entry is corrupt
            if last is not None and last.timestamp_ms >= 0 and last.offset >= self.base:
                self.largest = (last.timestamp_ms, last.offset)
        return self.largest

    def set_aborted(self, entries: list[AbortedEntry]) -> None:
        """Replace the aborted transactions with those found by recovery. `write_indexes` stores them."""
        self.aborted = AbortedTransactions(entries)
        self._txn_written = 0
        self.has_txn_index = bool(entries)


@dataclass(slots=True, eq=False)
class SegmentIndexes:
    """The offset index and time index of a segment in memory."""

    offsets: OffsetEntries
    times: TimeEntries

    @property
    def size_bytes(self) -> int:
        """The estimated memory use."""
        return 256 + self.offsets.size_bytes + 16 * len(self.times)


def read_indexes(segment: Segment, next_base: int | None) -> SegmentIndexes:
    """Read both index files and check their consistency. Raise CorruptFile if one is invalid or missing."""
    raw = {}
    for suffix in (Suffix.INDEX, Suffix.TIME_INDEX):
        path = segment.path(suffix)
        try:
            raw[suffix] = path.read_bytes()
        except FileNotFoundError as error:
            raise CorruptFile(str(path), 0, "the file is missing") from error
    where = segment.where
    offsets = OffsetEntries.from_bytes(raw[Suffix.INDEX], segment.base, where, segment.size_bytes)
    times = TimeEntries.from_bytes(raw[Suffix.TIME_INDEX], segment.base, where, next_base)
    if not len(times) and segment.size_bytes and _has_timestamp(segment):
        raise CorruptFile(
            str(segment.path(Suffix.TIME_INDEX)), 0, "the time index is empty, but the segment has timestamps"
        )
    return SegmentIndexes(offsets, times)


def read_aborted(segment: Segment, next_base: int | None) -> AbortedTransactions:
    """Read the segment's `.txnindex`, if it has one. Raises CorruptFile, OSError."""
    if not segment.has_txn_index:
        return AbortedTransactions()
    path = segment.path(Suffix.TXN_INDEX)
    try:
        raw = path.read_bytes()
    except FileNotFoundError as error:
        raise CorruptFile(str(path), 0, "the file is missing") from error
    return AbortedTransactions.from_bytes(raw, segment.base, str(path), next_base)


def _has_timestamp(segment: Segment) -> bool:
    with segment.handle.path.open("rb", buffering=0) as file:
        return parse_header(os.pread(file.fileno(), HEADER_BYTES, 0), 0, segment.where).max_timestamp_ms > 0


def is_sealed(segment: Segment) -> bool:
    """Return whether a closed segment's time index ends with the entry that `seal` writes. Other corruption is not
    detected. Raises OSError."""
    path = segment.path(Suffix.TIME_INDEX)
    if not path_exists(path):
        return True
    last = read_index_tail(path, TIME_ENTRY_BYTES)
    return any(last[-TIME_ENTRY_BYTES:]) if last else not (segment.size_bytes and _has_timestamp(segment))


def read_index_tail(path: Path, entry_bytes: int) -> bytes:
    """Return the last entry of an index file, or the whole file if it is still preallocated. Raises OSError."""
    with path.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        last = os.pread(file.fileno(), entry_bytes, max(0, size - entry_bytes))
        return last if any(last) and not size % entry_bytes else file.readall()


def remove_files(segment: Segment, disk: Disk) -> None:
    """Delete the files that `create_files` has created, if they exist."""
    segment.handle.drop()
    for suffix in (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX):
        with suppress(FileNotFoundError):
            disk.unlink(segment.path(suffix))


# --- The in-memory form of a segment's `.txnindex`, at 32 bytes per aborted transaction.
def abort_open_transactions(snapshot: bytes, offset: int, where: str) -> list[AbortedEntry]:
    """Return abort entries for the transactions that *snapshot* has open at *offset*, where a gap starts. Their outcome
    and part of their records are unknown. Raises CorruptFile."""
    firsts = open_transactions(parse_snapshot(snapshot, where) if snapshot else ())
    return [AbortedEntry(producer_id, first, offset + at, first) for at, (first, producer_id) in enumerate(firsts)]


class AbortedTransactions:
    """The aborted transactions of one segment, in marker order.

    Marker offsets and last stable offsets both ascend, which allows a binary search.
    """

    __slots__ = ("_firsts", "_markers", "_producers", "_stables")

    def __init__(self, entries: Iterable[AbortedEntry] = ()) -> None:
        self._producers = array("q")
        self._firsts = array("q")
        self._markers = array("q")
        self._stables = array("q")
        for entry in entries:
            self.add(entry)

    @classmethod
    def from_bytes(cls, raw: bytes, base: int, where: str, next_base: int | None) -> AbortedTransactions:
        """Parse the `.txnindex` of the segment [base, next_base). Raise CorruptFile if it is invalid or empty; a
        segment without aborts has no such file."""
        entries = parse_txn_index(raw, where)
        if not entries or entries[0].marker_offset < base:
            raise CorruptFile(
                where,
                0,
                f"the index is empty or starts below base offset {base} ({counted(len(entries), 'entry', 'entries')})",
            )
        if next_base is not None and entries[-1].marker_offset >= next_base:
            raise CorruptFile(
                where, len(raw) - TXN_ENTRY_BYTES, f"a marker is beyond the segment's end offset {next_base}"
            )
        stable = 0
        for i, entry in enumerate(entries):
            if not stable <= entry.last_stable <= entry.marker_offset + 1:
                raise CorruptFile(where, i * TXN_ENTRY_BYTES, f"last stable offset {entry.last_stable} is out of order")
            stable = entry.last_stable
        return cls(entries)

    def add(self, entry: AbortedEntry) -> None:
        self._producers.append(entry.producer_id)
        self._firsts.append(entry.first_offset)
        self._markers.append(entry.marker_offset)
        self._stables.append(entry.last_stable)

    def __len__(self) -> int:
        return len(self._markers)

    @property
    def size_bytes(self) -> int:
        """The estimated memory use."""
        return 512 + 32 * len(self)

    def since(self, marker_offset: int) -> Iterator[AbortedEntry]:
        """Yield the entries whose marker is at or after *marker_offset*."""
        for i in range(bisect_left(self._markers, marker_offset), len(self)):
            yield self._at(i)

    def find(self, start: int, stop: int, found: list[AbortedTxn]) -> bool:
        """Add the transactions that overlap [start, stop) to *found*. Return True if later segments have no more."""
        firsts, stables, producers = self._firsts, self._stables, self._producers
        for i in range(bisect_left(self._markers, start), len(firsts)):
            if firsts[i] < stop:
                found.append(AbortedTxn(producers[i], firsts[i]))
            if stables[i] >= stop:
                return True
        return False

    def to_bytes(self, begin: int = 0) -> bytes:
        """Encode the entries from index *begin* on."""
        return encode_txn_index(map(self._at, range(begin, len(self))))

    def _at(self, i: int) -> AbortedEntry:
        return AbortedEntry(self._producers[i], self._firsts[i], self._markers[i], self._stables[i])
