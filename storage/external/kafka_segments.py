"""Finds the segment files of a Kafka broker's replica, and follows its active segment. Nothing is written."""

import os
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.storage.format.batch_header import HEADER_BYTES, LENGTH_END, MAGIC, MAGIC_AT, MIN_BATCH_BYTES, parse_header
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES, TIME_ENTRY_BYTES, TXN_ENTRY_BYTES, parse_txn_index
from tierd.storage.fs.directory_lock import identify_directory
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment, resolve_files
from tierd.storage.recovery.segment_recovery import find_aborted
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.index_rebuild import RebuiltIndexes, RebuiltTxnIndex, StagedFiles, build_indexes
from tierd.storage.segment.log_reader import is_time_entry_valid
from tierd.storage.segment.segment import AbortedTransactions, Segment, SegmentIndexes
from tierd.storage.segment.sparse_index import IndexBuilder, OffsetEntries, TimeEntries
from tierd.storage.state.quarantine import LogContext

# --- Finds the segment files of a Kafka broker's replica. Nothing is written: bad indexes are rebuilt in memory.
_INTERVAL_BYTES = 4096
_TAIL_BYTES = 8
"""A file that ends in this many zeros is checked for preallocated space."""


class _MarkedSegment(Segment):
    """A segment with files that still have a `.swap` or `.deleted` name."""

    __slots__ = ("marked_files",)

    def __init__(self, files: SegmentFiles, fds: FdCache) -> None:
        super().__init__(files.directory, files.base, fds)
        self.marked_files = files
        self.handle = fds.handle(files.path())

    def path(self, suffix: Suffix) -> Path:
        return self.marked_files.path(suffix)


def list_kafka_segments(
    directories: Iterable[Path], topic_id: Uuid, start: int, context: LogContext, identity: str | None = None
) -> list[Segment]:
    """Return the segments that begin at or after *start*, ascending, each from the first directory that has it.

    The first directory is Kafka's. It is skipped if the topic was deleted and created again, which is detected by its
    *identity* if one is given, and otherwise by *topic_id*. The others have pins, which count only after the last one
    without an offset index: that was pinned while it was active, and may lack its transaction index. Raises OSError.
    """
    found: dict[int, SegmentFiles] = {}
    for number, directory in enumerate(directories):
        try:
            if number == 0 and not _belongs_to_topic(directory, topic_id, identity):
                continue
            listing = os.listdir(directory)
        except FileNotFoundError:
            continue
        files = resolve_files(directory, listing)
        stop = min(found, default=None)  # a later directory may have the same offsets with other segment boundaries
        bases = [base for base in files.bases if start <= base and (stop is None or base < stop)]
        unindexed = max((base for base in bases if number and base not in files.present[Suffix.INDEX]), default=-1)
        found |= {base: files.segment(base) for base in bases if base > unindexed}
    segments = [
        _MarkedSegment(segment_files, context.fds)
        if segment_files.marks
        else Segment(segment_files.directory, base, context.fds)
        for base, segment_files in sorted(found.items())
    ]
    for segment in segments:
        detect_txn_index(segment)
    return segments


def _belongs_to_topic(directory: Path, topic_id: Uuid, identity: str | None) -> bool:
    if identity is not None:
        return identify_directory(directory).digest == identity
    return read_topic_id(directory) in (None, topic_id)


def measure_closed_segment(segment: Segment, stop: int | None) -> None:
    """Set the size and append time of a closed segment, without any preallocated space. Raises OSError.

    A pin needs *stop*, the base offset of the next segment, because Kafka's cleaner may have joined the two.
    """
    with segment.handle.path.open("rb", buffering=0) as file:
        stat = os.fstat(file.fileno())
        tail = os.pread(file.fileno(), _TAIL_BYTES, max(stat.st_size - _TAIL_BYTES, 0))
    segment.size_bytes, segment.append_ms = stat.st_size, stat.st_mtime_ns // 1_000_000
    if stop is not None or (tail and not any(tail)):
        files = (
            segment.marked_files
            if isinstance(segment, _MarkedSegment)
            else SegmentFiles(segment.directory, segment.base)
        )
        extent = measure_segment(files)
        if extent.damage is None:
            segment.size_bytes = extent.valid_bytes
        if stop is not None and extent.next_offset > stop:
            with segment.handle.path.open("rb", buffering=0) as file:
                later = (found[0] for found in _batches(file.fileno(), 0, segment.size_bytes) if found[2] >= stop)
                segment.size_bytes = next(later, segment.size_bytes)


def detect_txn_index(segment: Segment) -> None:
    """Set `segment.has_txn_index` from the size of the file. Raises OSError."""
    try:
        segment.has_txn_index = os.stat(segment.path(Suffix.TXN_INDEX)).st_size >= TXN_ENTRY_BYTES
    except FileNotFoundError:
        require_in_place(segment)
        segment.has_txn_index = False


def require_in_place(segment: Segment) -> None:
    """Raise FileNotFoundError if Kafka has deleted the segment, or replaced the file that is open.

    Open files stay readable, but transaction indexes are read by name. So call this after reading those: they list the
    aborts of a segment only while it is in place, because Kafka removes segments in order, and each `.log` first.
    """
    current, opened = os.stat(segment.handle.path), segment.handle.stat_open_file()
    if opened is not None and not os.path.samestat(current, opened):
        raise FileNotFoundError(f"Kafka has replaced {segment.where}")


class ExternalIndexCache(IndexCache):
    """The index cache for Kafka's segments. Raises FileNotFoundError if Kafka has deleted the `.log`."""

    def renew(self, segment: Segment) -> SegmentIndexes:
        os.stat(segment.path(Suffix.LOG))  # an index that was deleted with its log needs no rebuild
        return super().renew(segment)

    def aborted(self, segment: Segment, next_base: int | None) -> AbortedTransactions:
        if segment.aborted is None and segment not in self._aborted:
            os.stat(segment.path(Suffix.LOG))
        return super().aborted(segment, next_base)


@dataclass(frozen=True, slots=True)
class _InMemoryTxnIndex(RebuiltTxnIndex):
    """A rebuilt transaction index that exists only in memory."""

    def put(self) -> bool:
        self.file.segment.has_txn_index = bool(len(self.entries))
        return not self.file.segment.gone


def make_read_only_context(context: LogContext) -> LogContext:
    """Return a copy of *context* with its own index cache, which never writes rebuilt indexes to disk."""

    def remake(segment: Segment, size_bytes: int) -> RebuiltIndexes:
        indexes, next_offset = build_indexes(segment, _INTERVAL_BYTES, size_bytes=size_bytes)
        return RebuiltIndexes(
            StagedFiles(segment, segment.directory, (), context.disk), indexes, size_bytes, next_offset
        )

    def remake_aborted(segment: Segment, why: CorruptFile) -> RebuiltTxnIndex:
        entries = AbortedTransactions(find_aborted(segment.directory, segment.base, segment.size_bytes))
        return _InMemoryTxnIndex(StagedFiles(segment, segment.directory, (), context.disk), entries)

    return replace(context, indexes=ExternalIndexCache(remake, remake_aborted, context.repairs), remake=remake)


# --- Incremental reading of the active segment of a Kafka broker. Event loop thread only.
# The log may extend beyond the high watermark, the indexes are preallocated, and their newest entry may be half
# written. Therefore only complete batches below a given offset are accepted.
_HEAD = struct.Struct(">qi4xb6xi8xq")  # base offset, length, magic, last offset delta, largest timestamp
assert _HEAD.size <= HEADER_BYTES
_WINDOW_BYTES = 4096
_TAIL_INTERVAL_BYTES = 64 * 1024
"""The interval of the in-memory index. It is coarser than Kafka's, because there may be thousands of partitions."""
_MAX_SCAN_BYTES = 8 * _TAIL_INTERVAL_BYTES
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
                builder.note(position, size, last, timestamp_ms, _TAIL_INTERVAL_BYTES)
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
        known, max_entries = segment.size_bytes, (file_bytes - segment.size_bytes) // _TAIL_INTERVAL_BYTES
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
