"""Rescans segments after an unclean shutdown, or when a snapshot is missing (ENGINE.md, "Recovery"). The valid batches
are authoritative: indexes, producer state and leader epochs are derived from them."""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import Span
from tierd.storage.format.batch import batch_size_at
from tierd.storage.format.batch_header import HEADER_BYTES, LENGTH_END, MIN_BATCH_BYTES, BatchHeader, parse_header
from tierd.storage.format.file_names import Mark, Suffix, parse_partition_directory, parse_segment_file, segment_file
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.segment.index_rebuild import LoadProgressMeter, RebuiltTxnIndex, stage_files, walk_segment
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.segment.segment import AbortedTransactions, Segment, read_aborted
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.offset_gaps import Gap
from tierd.storage.state.producer_state import CompletedTxn, ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.state.quarantine import Quarantine

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Truncation:
    """The bytes that recovery removed from the end of a segment."""

    base: int
    next_offset: int
    """The offset after the last remaining batch."""
    position: int
    size_bytes: int
    reason: str


def truncate_segment(
    set_aside: Quarantine,
    disk: Disk,
    name: TopicPartition,
    segment: Segment,
    position: int,
    next_offset: int,
    reason: str,
    inode: int | None = None,
) -> Truncation | None:
    """Quarantine the bytes from *position* on, and durably truncate the `.log`. Return None if they were all zeros.

    Safe in any thread if *inode* is given: CorruptFile is raised if the file has been replaced. The caller updates the
    Segment object.
    """
    path, size_bytes = segment.handle.path, segment.size_bytes
    kept = set_aside.cut(name, path, position, size_bytes)
    with closing(disk.open(path)) as file:
        if inode is not None and os.fstat(file.fd).st_ino != inode:
            raise CorruptFile(str(path), position, "the file was replaced before it could be truncated")
        file.truncate(position)
        disk.set_mtime(path, segment.append_ms)
        file.fsync()  # the flushed offset may be here, so bytes that reappear after a crash would not be checked
    return None if kept is None else Truncation(segment.base, next_offset, position, size_bytes - position, reason)


@dataclass
class SegmentRecovery:
    """Scans the segments of one partition in order, and updates its producer state and leader epochs."""

    name: TopicPartition
    disk: Disk
    set_aside: Quarantine
    producers: ProducerStateManager
    lineage: LeaderEpochCache
    now_ms: int
    meter: LoadProgressMeter | None = None
    on_gap: Callable[[Gap], None] | None = None
    """Gets the offsets lost between two segments, before any truncation."""
    on_lost_end: Callable[[int], None] | None = None
    """Gets the end offset of valid batches that follow a corrupt one in the last segment, before any truncation."""
    cuts: list[Truncation] = field(default_factory=list)
    sparse: bool = False
    """Whether a recovered segment had holes in its offsets, which means that it was compacted."""

    def replay(self, segment: Segment, start: int) -> None:
        """Apply the batches from offset *start* on to the producer state, without changing any file."""

        def on_batch(fd: int, position: int, header: BatchHeader) -> None:
            if header.base_offset >= start:
                self._apply(fd, position, header)

        walk_segment(segment, on_batch, meter=self.meter)

    def recover(self, segment: Segment, next_base: int | None, interval_bytes: int) -> int:
        """Truncate the segment after its last valid batch, rebuild its indexes, and return its end offset. The segment
        is left active; the caller must `seal` and `close` it unless it is the last one."""
        builder = IndexBuilder(segment.base)
        aborted: list[AbortedEntry] = []
        expected = None

        def on_batch(fd: int, position: int, header: BatchHeader) -> None:
            nonlocal expected
            if header.count <= header.last_offset_delta or header.base_offset != (expected or header.base_offset):
                self.sparse = True
            expected = header.next_offset
            builder.note(position, header.size_bytes, header.last_offset, header.max_timestamp_ms, interval_bytes)
            self.lineage.note(header.leader_epoch, header.base_offset)
            entry = aborted_entry(self._apply(fd, position, header))
            if entry is not None:
                aborted.append(entry)

        scan = walk_segment(segment, on_batch, next_base, self.meter)
        if next_base is not None and scan.next_offset < next_base:
            aborted += _aborts_in_lost_range(segment, scan.next_offset, next_base)
        segment.activate(self.disk, builder, AbortedTransactions())
        if scan.good_bytes < segment.size_bytes:
            if next_base is not None and scan.next_offset < next_base and self.on_gap is not None:
                self.on_gap((scan.next_offset, next_base))
            if next_base is None and self.on_lost_end is not None:
                end = _end_after_corruption(segment, scan.good_bytes, scan.next_offset)
                if end > scan.next_offset:
                    self.on_lost_end(end)
            reason = scan.problem.reason if scan.problem is not None else ""
            cut = truncate_segment(
                self.set_aside, self.disk, self.name, segment, scan.good_bytes, scan.next_offset, reason
            )
            segment.size_bytes = scan.good_bytes
            if cut is not None:
                self.cuts.append(cut)
        segment.hints.clear()
        self._rewrite_indexes(segment, aborted)
        return scan.next_offset

    def forget_aborted(self, segment: Segment, end: int) -> None:
        """Remove the transaction index entries whose marker is at or after *end*, the new log end offset."""
        assert segment.aborted is not None
        aborted = list(segment.aborted.since(0))
        kept = [entry for entry in aborted if entry.marker_offset < end]
        if kept != aborted:
            self._rewrite_indexes(segment, kept)

    def _apply(self, fd: int, position: int, header: BatchHeader) -> CompletedTxn | None:
        batch = os.pread(fd, header.size_bytes, position) if header.control else b""
        return apply_batch(self.producers, header, batch, self.now_ms)

    def _rewrite_indexes(self, segment: Segment, aborted: list[AbortedEntry]) -> None:
        """Rewrite all index files from scratch, because their contents cannot be trusted."""
        if segment.has_txn_index:
            self.disk.unlink(segment.path(Suffix.TXN_INDEX))
        segment.set_aborted(aborted)
        segment.write_indexes(self.disk, trim=True, overwrite=True)


def _end_after_corruption(segment: Segment, position: int, next_offset: int) -> int:
    """Return the end offset of the valid batches after the corrupt one at *position*, or *next_offset* if none."""
    with segment.handle.path.open("rb", buffering=0) as file:
        frame = os.pread(file.fileno(), LENGTH_END, position)
        if len(frame) < LENGTH_END or batch_size_at(frame) < MIN_BATCH_BYTES:
            return next_offset
        scan = scan_segment(file.fileno(), segment.size_bytes, segment.base, start=position + batch_size_at(frame))
        scan.next_offset = next_offset
        return max((header.next_offset for _, header in scan), default=next_offset)


def _aborts_in_lost_range(segment: Segment, end: int, next_base: int) -> list[AbortedEntry]:
    """Return the indexed aborts whose marker was lost from *end* on. Their remaining records must stay hidden."""
    try:
        return list(read_aborted(segment, next_base).since(end))
    except CorruptFile:
        return []


# --- Rebuilds a segment's `.txnindex` from its batch headers and markers. The transactions that were open at its base
# offset come from the newest earlier producer snapshot and the batches after that.
def find_aborted(directory: Path, base: int, size_bytes: int) -> list[AbortedEntry]:
    """Return the entries that the `.txnindex` of the segment at *base* must contain. Safe in any thread. Raises
    OSError, and CorruptFile if the log is corrupt or no snapshot covers the segments that are no longer local."""
    producers = load_producers_at(directory, base)
    return list(_replay(producers, directory / segment_file(base, Suffix.LOG), size_bytes, base))


def abort_undecided(disk: Disk, directory: Path, base: int, stop: int, report: Callable[[Span], None]) -> bool:
    """Replace the `.txnindex` that was lost with all or the end of the segment [base, stop), and return whether it did.

    Any transaction that ended in the lost offsets may have been aborted, so all of them are taken as aborted, as
    `tierd restore` does. *report* first receives the remaining offsets that this affects. Raises DiskFull, OSError.
    """
    path = directory / segment_file(base, Suffix.LOG)
    extent = measure_segment(SegmentFiles(directory, base)) if path_exists(path) else None
    lost_start = base if extent is None else extent.next_offset
    try:
        producers = load_producers_at(directory, base)
        known = [] if extent is None else list(_replay(producers, path, extent.valid_bytes, base))
    except CorruptFile:
        return False  # the segments before it are not local either
    before = open_transactions(producers.entries())
    files = filter(None, map(parse_segment_file, os.listdir(directory)))
    later = [file.offset for file in files if file.suffix is Suffix.SNAPSHOT and file.offset >= stop]
    _, after = _load_newest_snapshot(directory, sorted(later)[:1], max(later, default=0))
    still_open = open_transactions(after.entries())
    ended = [transaction for transaction in before if transaction not in still_open]
    entries = [
        AbortedEntry(producer_id, first, marker_offset, before[0][0])
        for marker_offset, (first, producer_id) in zip(range(lost_start, stop), ended, strict=False)
    ]
    for entry in entries:
        fields = {"directory": str(directory), "producer": entry.producer_id, "first": entry.first_offset}
        log.error("a transaction whose outcome was lost is taken as aborted", extra=fields)
    if entries:
        report((min(entry.first_offset for entry in entries), lost_start))
        write_atomically(disk, directory / segment_file(base, Suffix.TXN_INDEX), encode_txn_index([*known, *entries]))
    return bool(entries)


def load_producers_at(directory: Path, base: int) -> ProducerStateManager:
    """Return the producer state below offset *base*, where a segment ends. Raises like `find_aborted`."""
    files = [file for name in os.listdir(directory) if (file := parse_segment_file(name)) and file.mark is Mark.NONE]
    logs = sorted(file.offset for file in files if file.suffix is Suffix.LOG and file.offset < base)
    offset, producers = _load_newest_snapshot(
        directory, [file.offset for file in files if file.suffix is Suffix.SNAPSHOT], base
    )
    if offset is None and (logs or [base])[0] > 0:
        raise CorruptFile(str(directory), 0, f"no producer snapshot shows the open transactions at offset {base}")
    for at, next_base in zip(logs, [*logs, base][1:], strict=True):
        if next_base > (offset or 0):
            path = directory / segment_file(at, Suffix.LOG)
            for _ in _replay(producers, path, path.stat().st_size, offset or 0):
                pass
    return producers


def _load_newest_snapshot(directory: Path, offsets: list[int], limit: int) -> tuple[int | None, ProducerStateManager]:
    for offset in sorted((candidate for candidate in offsets if candidate <= limit), reverse=True):
        path = directory / segment_file(offset, Suffix.SNAPSHOT)
        try:
            return offset, ProducerStateManager.from_entries(parse_snapshot(path.read_bytes(), str(path)), 0)
        except CorruptFile, FileNotFoundError:
            continue  # an older snapshot gives the same result after a longer replay
    return None, ProducerStateManager()


def _replay(producers: ProducerStateManager, path: Path, size_bytes: int, start: int) -> Iterator[AbortedEntry]:
    """Apply the segment's batches from offset *start* on to *producers*, and yield the aborted transactions."""
    with path.open("rb", buffering=0) as file:
        fd = file.fileno()
        for position, base, _, size in iter_batch_positions(fd, 0, size_bytes, str(path)):
            if base < start:
                continue
            header = parse_header(os.pread(fd, HEADER_BYTES, position), 0, str(path))
            entry = aborted_entry(
                apply_batch(producers, header, os.pread(fd, size, position) if header.control else b"", 0)
            )
            if entry is not None:
                yield entry


def rebuild_txn_index(disk: Disk, set_aside: Quarantine, segment: Segment, why: CorruptFile) -> RebuiltTxnIndex:
    """Quarantine a closed segment's `.txnindex`, which *why* describes as invalid, and stage a rebuilt one. Safe in any
    thread. After DiskFull, OSError or CorruptFile the segment is unchanged."""
    log.warning("rebuilding a corrupt transaction index", extra={"log": segment.where, "why": why.reason})
    entries = AbortedTransactions(find_aborted(segment.directory, segment.base, segment.size_bytes))
    path = segment.path(Suffix.TXN_INDEX)
    if path_exists(path):
        tp = parse_partition_directory(segment.directory.name)
        assert tp is not None
        set_aside.cut(tp, path, 0, path.stat().st_size)
    return RebuiltTxnIndex(
        stage_files(disk, segment, {Suffix.TXN_INDEX: entries.to_bytes()} if len(entries) else {}), entries
    )
