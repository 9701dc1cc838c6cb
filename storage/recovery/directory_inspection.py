"""Read-only inspection of Kafka log directories, shared by `tierd serve`, `watch`, `import` and other commands.

`list_log_directory` classifies the subdirectories of a log directory. `resolve_files` decides which files of a
partition are authoritative after an interrupted compaction or deletion. `measure_segment` finds where a segment really
ends, and `inspect_partition` combines the two. All functions block and none writes. If a broker is running, any of them
can raise FileNotFoundError; the caller then starts again.
"""

import errno
import os
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import ID_BYTES, TopicPartition, Uuid
from tierd.config.topic_names import KRAFT_LOG
from tierd.storage.format import file_names, indexes
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import Mark, MarkedDirectory, SegmentFile, Suffix, segment_file
from tierd.storage.format.segment_scan import WINDOW_BYTES, scan_segment
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.storage.segment.segment import read_index_tail

INDEX_SUFFIXES = (Suffix.TXN_INDEX, Suffix.TIME_INDEX, Suffix.INDEX)
LOG_LAST = (*INDEX_SUFFIXES, Suffix.LOG)
"""The order in which a segment's files are renamed or removed, so that an interrupted change can be finished."""
_KRAFT_LOG_ID = Uuid((1).to_bytes(ID_BYTES, "big"))
"""Kafka's Uuid.METADATA_TOPIC_ID."""


@dataclass(frozen=True, slots=True)
class LogDirectoryListing:
    """The subdirectories of a log directory, sorted by name."""

    partitions: Mapping[TopicPartition, Path]
    marked: Mapping[Path, MarkedDirectory]
    """The `-delete`, `-future` and `-stray` directories."""
    other: tuple[str, ...]
    """The KRaft metadata log and names that Kafka does not use."""


def list_log_directory(path: Path) -> LogDirectoryListing:
    """Classify the subdirectories of a Kafka log directory as partitions, marked (such as `-delete`) or other. Raises
    OSError."""
    partitions, marked, other = {}, {}, []
    with os.scandir(path) as entries:
        directories = sorted(entry.name for entry in entries if entry.is_dir())
    for name in directories:
        tp = file_names.parse_partition_directory(name)
        # An older tierd allowed an ordinary topic with the name of the KRaft metadata log.
        if tp is not None and not (tp.topic == KRAFT_LOG and read_topic_id(path / name) == _KRAFT_LOG_ID):
            partitions[tp] = path / name
        elif (mark := file_names.parse_marked_directory(name)) is not None:
            marked[path / name] = mark
        else:
            other.append(name)
    return LogDirectoryListing(partitions, marked, tuple(other))


@dataclass(frozen=True, slots=True)
class SegmentFiles:
    """The files of one segment under their current names."""

    directory: Path
    base: int
    marks: Mapping[Suffix, Mark] = field(default_factory=dict)
    """The files that have a `.swap` or `.deleted` name; all others have their plain name or do not exist."""

    def path(self, suffix: Suffix = Suffix.LOG) -> Path:
        return self.directory / segment_file(self.base, suffix, self.marks.get(suffix, Mark.NONE))


@dataclass(frozen=True, slots=True)
class ResolvedFiles:
    """The state of a partition directory once interrupted swaps and deletions are resolved."""

    directory: Path
    present: Mapping[Suffix, Mapping[int, Mark]]
    """The authoritative files by suffix and offset, each with the mark that it has now."""
    repairs: tuple[tuple[SegmentFile, bool], ...]
    """The steps that put the directory in order: rename a file to its plain name (True) or remove it (False). After
    any prefix of these steps the directory resolves to the same records."""
    expired: tuple[int, ...]
    """The bases of `.log.deleted` files before the first segment: deleted by retention, but still readable."""
    vanished: tuple[int, ...]
    """The bases that have used index files but no `.log`."""

    @property
    def bases(self) -> list[int]:
        return sorted(self.present[Suffix.LOG])

    def segment(self, base: int) -> SegmentFiles:
        return _segment_files(self.directory, self.present, base)


def _segment_files(directory: Path, present: Mapping[Suffix, Mapping[int, Mark]], base: int) -> SegmentFiles:
    return SegmentFiles(directory, base, {suffix: mark for suffix in LOG_LAST if (mark := present[suffix].get(base))})


def resolve_files(directory: Path, listing: Iterable[str] | None = None) -> ResolvedFiles:
    """Decide which files are authoritative, as Kafka's LogLoader does. *listing* replaces listing the directory.

    Files are opened only if there are `.swap` files, `.deleted` files between segments, or indexes without a log.
    Raises OSError.
    """
    if listing is None:
        with os.scandir(directory) as entries:
            listing = [entry.name for entry in entries if not entry.is_dir()]
    return _Resolver(directory, listing).resolve()


class _Resolver:
    def __init__(self, directory: Path, listing: Iterable[str]) -> None:
        self._directory = directory
        self._present: dict[Suffix, dict[int, Mark]] = {suffix: {} for suffix in Suffix}
        self._logs = self._present[Suffix.LOG]
        self._marked: dict[Mark, list[SegmentFile]] = {mark: [] for mark in Mark}
        self._repairs: list[tuple[SegmentFile, bool]] = []
        for file in filter(None, map(file_names.parse_segment_file, listing)):
            if file.mark:
                self._marked[file.mark].append(file)
            else:
                self._present[file.suffix][file.offset] = Mark.NONE
        self._deleted = {file.offset for file in self._marked[Mark.DELETED] if file.suffix is Suffix.LOG}

    def resolve(self) -> ResolvedFiles:
        self._resolve_swaps()
        self._resolve_deletions()
        first = min(self._logs, default=None)
        expired = sorted(base for base in self._deleted if first is not None and base < first)
        orphans = (self._present[Suffix.INDEX].keys() & self._present[Suffix.TIME_INDEX].keys()) - self._logs.keys()
        vanished = sorted(base for base in orphans if self._has_index_entries(base))
        return ResolvedFiles(self._directory, self._present, tuple(self._repairs), tuple(expired), tuple(vanished))

    def _has_index_entries(self, base: int) -> bool:
        return any(any(self._path(base, suffix).read_bytes()) for suffix in (Suffix.TIME_INDEX, Suffix.INDEX))

    def _resolve_swaps(self) -> None:
        """Resolve an interrupted compaction. `.swap` files replace the segments that they overlap, unless the swap had
        only begun."""
        swaps: dict[int, set[Suffix]] = {}
        for file in self._marked[Mark.SWAP]:
            swaps.setdefault(file.offset, set()).add(file.suffix)
        cleaned = {file.offset for file in self._marked[Mark.CLEANED]}
        for base in [base for base in sorted(swaps) if self._must_discard(base, swaps[base], cleaned)]:
            self._repairs += ((SegmentFile(base, suffix, Mark.SWAP), False) for suffix in sorted(swaps.pop(base)))
        self._repairs += ((file, False) for file in self._marked[Mark.CLEANED])
        for base, suffixes in sorted(swaps.items()):
            if Suffix.LOG in suffixes:
                end = max(self._measure_swap(base).next_offset, base + 1)
                # Without an old log at this base, the plain indexes there already belong to the new segment.
                for old in sorted(old for old in self._logs if base <= old < end):
                    self._remove(old, LOG_LAST)
            for suffix in LOG_LAST:
                if suffix in suffixes:
                    self._restore(SegmentFile(base, suffix, Mark.SWAP))

    def _must_discard(self, base: int, suffixes: set[Suffix], cleaned: set[int]) -> bool:
        """Whether the swap at *base* had only begun, or is damaged while the segments that it replaces are intact.

        Kafka discards every `.swap` file at or after a `.cleaned` one, because it splits segments back to front. Here
        it is kept once the removal of the old segments has begun, because it may then be the only copy.
        """
        if base in cleaned:
            return True
        source = max((old for old in self._logs if old <= base), default=None)
        if source is None or any(deleted >= base for deleted in self._deleted):
            return False
        if min(cleaned, default=base) >= base and (Suffix.LOG not in suffixes or not self._measure_swap(base).damage):
            return False
        return source == base or self._measure(source).next_offset > base

    def _measure_swap(self, base: int) -> SegmentExtent:
        return measure_segment(SegmentFiles(self._directory, base, dict.fromkeys(LOG_LAST, Mark.SWAP)))

    def _measure(self, base: int) -> SegmentExtent:
        return measure_segment(_segment_files(self._directory, self._present, base))

    def _resolve_deletions(self) -> None:
        """Resolve interrupted deletions: `.deleted` files are removed, except for a segment whose removal would leave a
        hole.

        Retention removes the oldest segment first, but after a power failure a later one may be marked and an older one
        not. Compaction also leaves marked segments between others; then the preceding segment has a marked file too.
        """
        restored = set()
        for base in sorted(self._deleted - self._logs.keys()):
            if self._leaves_hole(base):
                restored.add(base)
                self._deleted.remove(base)
                self._logs[base] = Mark.DELETED
            else:
                self._remove(base, INDEX_SUFFIXES)  # first, because indexes without any log indicate a loss
        # Newest first: after another crash, a marked segment must still have the marked file of its predecessor.
        for file in sorted(self._marked[Mark.DELETED], key=lambda file: -file.offset):
            if file.offset in restored:
                self._restore(file)
            else:
                self._repairs.append((file, False))

    def _leaves_hole(self, base: int) -> bool:
        previous = max((other for other in self._logs if other < base), default=None)
        if previous is None or previous in self._deleted or base > max(self._logs):
            return False
        extent = self._measure(previous)
        return extent.damage is None and extent.next_offset <= base  # damage is reported as a loss of its own

    def _path(self, base: int, suffix: Suffix) -> Path:
        return self._directory / segment_file(base, suffix, self._present[suffix][base])

    def _remove(self, base: int, suffixes: Iterable[Suffix]) -> None:
        for suffix in suffixes:
            if self._present[suffix].pop(base, None) is not None:
                self._repairs.append((SegmentFile(base, suffix), False))

    def _restore(self, file: SegmentFile) -> None:
        self._present[file.suffix][file.offset] = file.mark
        self._repairs.append((file, True))


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentExtent:
    """The valid part of a segment: offsets [base, next_offset) in bytes [0, valid_bytes) of its `.log`."""

    files: SegmentFiles
    next_offset: int
    valid_bytes: int
    file_bytes: int
    """Larger than `valid_bytes` if the file is preallocated or damaged."""
    last_batch: BatchHeader | None
    largest_timestamp_ms: int | None
    """From the time index; None if there is none."""
    append_ms: int
    indexed_to: int
    """The offset after the last one that the index files mention."""
    damage: CorruptFile | None
    """Why the bytes after `valid_bytes` are not batches of this segment; None if there are none or only zeros. An
    UnknownFormat is not corruption: the caller must refuse the segment."""

    @property
    def base(self) -> int:
        return self.files.base


def measure_segment(files: SegmentFiles, *, stop: int | None = None, deep: bool = False) -> SegmentExtent:
    """Find the last valid batch, or the last one that ends at or before offset *stop*. Only the batches from the last
    index entry on are checked, unless *deep* is set or that entry is unusable. Raises OSError."""
    # A broker writes the log before the indexes, so reading them first never finds entries beyond the end of the log.
    entry = indexes.OffsetIndex(_index_tail(files.path(Suffix.INDEX), indexes.OFFSET_ENTRY_BYTES), files.base).last
    time = indexes.TimeIndex(_index_tail(files.path(Suffix.TIME_INDEX), indexes.TIME_ENTRY_BYTES), files.base).last
    if time is not None and (time.timestamp_ms < 0 or time.offset < files.base):
        time = None
    with files.path().open("rb", buffering=0) as file:
        fd, where = file.fileno(), str(files.path())
        stat = os.fstat(fd)
        skip = entry.position if entry is not None and 0 < entry.position < stat.st_size and not deep else 0
        for start in dict.fromkeys((skip, 0)):
            last, valid_bytes, damage = _scan(fd, start, stat.st_size, files.base, stop, where)
            if last is not None:
                break
        if damage is not None and _is_zero(fd, valid_bytes, stat.st_size):
            damage = None
    return SegmentExtent(
        files=files,
        next_offset=files.base if last is None else last.next_offset,
        valid_bytes=valid_bytes,
        file_bytes=stat.st_size,
        last_batch=last,
        largest_timestamp_ms=None if time is None else time.timestamp_ms,
        append_ms=stat.st_mtime_ns // 1_000_000,
        indexed_to=max([files.base, *(found.offset + 1 for found in (entry, time) if found is not None)]),
        damage=damage,
    )


def position_of(extent: SegmentExtent, offset: int) -> int:
    """The position of the first batch at or after *offset*. Raises CorruptFile if a batch spans it, OSError."""
    if offset <= extent.base:
        return 0
    if offset >= extent.next_offset:
        return extent.valid_bytes
    try:
        entry = indexes.OffsetIndex(extent.files.path(Suffix.INDEX).read_bytes(), extent.base).floor(offset - 1)
    except FileNotFoundError:
        entry = None
    where = str(extent.files.path())
    with extent.files.path().open("rb", buffering=0) as file:
        for start in (entry.position, 0) if entry is not None and entry.position > 0 else (0,):
            scan = scan_segment(file.fileno(), extent.valid_bytes, extent.base, where, start=start)
            for position, header in scan:
                if header.next_offset <= offset:
                    continue
                if position == start > 0:
                    break  # the index entry is wrong
                if header.base_offset < offset:
                    raise CorruptFile(where, position, f"cannot split the segment at offset {offset}: a batch spans it")
                return position
    raise scan.problem or CorruptFile(where, scan.good_bytes, "the segment changed while it was being read")


def _scan(
    fd: int, start: int, size_bytes: int, base: int, stop: int | None, where: str
) -> tuple[BatchHeader | None, int, CorruptFile | None]:
    """Return the last valid batch, the position after it, and what ended the scan early."""
    scan, last = scan_segment(fd, size_bytes, base, where, start=start), None
    for position, header in scan:
        if stop is not None and header.next_offset > stop:
            return last, position, CorruptFile(where, position, f"offset {stop} belongs to the next segment")
        last = header
    return last, scan.good_bytes, scan.problem


def _index_tail(path: Path, entry_bytes: int) -> bytes:
    try:
        return read_index_tail(path, entry_bytes)
    except FileNotFoundError, IsADirectoryError:
        return b""


def _is_zero(fd: int, start: int, stop: int) -> bool:
    """Whether bytes [start, stop) are all zero. Holes of a sparse file are skipped."""
    while start < stop:
        piece = os.pread(fd, min(WINDOW_BYTES, stop - start), start)
        if piece != bytes(len(piece)):
            return False
        try:
            start = os.lseek(fd, start + WINDOW_BYTES, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            break
    return True


@dataclass(frozen=True, slots=True)
class Hole:
    """Offsets [start, stop) between two segments of a partition."""

    start: int
    stop: int
    evidence: str | None
    """What proves that records were lost; None if compaction could explain the hole."""


@dataclass(frozen=True, slots=True)
class PartitionContents:
    """The segments of a partition in order and without overlap; the last one is the active segment."""

    segments: tuple[SegmentExtent, ...]
    holes: tuple[Hole, ...]


def inspect_partition(files: ResolvedFiles, *, deep_from: int | None = None) -> PartitionContents:
    """Measure every segment. Those with offsets at or after *deep_from* are read completely. Raises OSError.

    As in `serve`, a segment that is entirely within the preceding one is ignored, and one that reaches into the next
    is cut there.
    """
    bases = files.bases
    segments, holes, at = [], [], 0
    while at < len(bases):
        deep = deep_from is not None and (at + 1 == len(bases) or bases[at + 1] > deep_from)
        extent = measure_segment(files.segment(bases[at]), deep=deep)
        at += 1
        while at + 1 < len(bases) and bases[at + 1] <= extent.next_offset:
            at += 1
        if at < len(bases) and extent.next_offset > bases[at]:
            extent = measure_segment(extent.files, stop=bases[at], deep=deep)
        if at < len(bases) and extent.next_offset < bases[at]:
            holes.append(Hole(extent.next_offset, bases[at], _evidence_of_loss(files, extent, bases[at])))
        segments.append(extent)
    return PartitionContents(tuple(segments), tuple(holes))


def _evidence_of_loss(files: ResolvedFiles, extent: SegmentExtent, next_base: int) -> str | None:
    if extent.damage is not None:
        return str(extent.damage)
    if extent.next_offset < extent.indexed_to <= next_base:
        return f"{extent.files.path()} is truncated: its indexes mention offset {extent.indexed_to - 1}"
    at = bisect_left(files.vanished, extent.next_offset)
    if at < len(files.vanished) and files.vanished[at] < next_base:
        return f"{files.segment(files.vanished[at]).path()} is missing, but its index files exist"
    return None
