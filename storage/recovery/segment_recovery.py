"""Rescans segments after an unclean shutdown, or when a snapshot is missing (ENGINE.md, "Recovery"). The valid batches
are authoritative: indexes, producer state and leader epochs are derived from them."""

import os
from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.storage.format.batch import batch_size_at
from tierd.storage.format.batch_header import LENGTH_END, MIN_BATCH_BYTES, BatchHeader
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.segment.index_rebuild import walk_segment
from tierd.storage.segment.load_progress import LoadProgressMeter
from tierd.storage.segment.segment import Segment, read_aborted
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.offset_gaps import Gap
from tierd.storage.state.producer_state import CompletedTxn, ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.state.quarantine import Quarantine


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
    file = disk.open(path)
    try:
        if inode is not None and os.fstat(file.fd).st_ino != inode:
            raise CorruptFile(str(path), position, "the file was replaced before it could be truncated")
        file.truncate(position)
        disk.set_mtime(path, segment.append_ms)
        file.fsync()  # the flushed offset may be here, so bytes that reappear after a crash would not be checked
    finally:
        file.close()
    return None if kept is None else Truncation(segment.base, next_offset, position, size_bytes - position, reason)


class SegmentRecovery:
    """Scans the segments of one partition in order, and updates its producer state and leader epochs."""

    def __init__(
        self,
        name: TopicPartition,
        disk: Disk,
        set_aside: Quarantine,
        producers: ProducerStateManager,
        lineage: LeaderEpochCache,
        now_ms: int,
        meter: LoadProgressMeter | None = None,
        on_gap: Callable[[Gap], None] | None = None,
        on_lost_end: Callable[[int], None] | None = None,
    ) -> None:
        """Both callbacks run before any truncation. *on_gap* gets the offsets lost between two segments, and
        *on_lost_end* the end offset of valid batches that follow a corrupt one in the last segment."""
        self._on_lost_end = on_lost_end
        self._name = name
        self._disk = disk
        self._set_aside = set_aside
        self._now_ms = now_ms
        self._meter = meter
        self._on_gap = on_gap
        self.producers = producers
        self.lineage = lineage
        self.cuts: list[Truncation] = []
        self.sparse = False
        """Whether a recovered segment had holes in its offsets, which means that it was compacted."""

    def replay(self, segment: Segment, start: int) -> None:
        """Apply the batches from offset *start* on to the producer state, without changing any file."""

        def on_batch(fd: int, position: int, header: BatchHeader) -> None:
            if header.base_offset >= start:
                self._apply(fd, position, header)

        walk_segment(segment, on_batch, meter=self._meter)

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

        scan = walk_segment(segment, on_batch, next_base, self._meter)
        if next_base is not None and scan.next_offset < next_base:
            aborted += _aborts_in_lost_range(segment, scan.next_offset, next_base)
        segment.activate(self._disk, builder, AbortedTransactions())
        if scan.good_bytes < segment.size_bytes:
            if next_base is not None and scan.next_offset < next_base and self._on_gap is not None:
                self._on_gap((scan.next_offset, next_base))
            if next_base is None and self._on_lost_end is not None:
                end = _end_after_corruption(segment, scan.good_bytes, scan.next_offset)
                if end > scan.next_offset:
                    self._on_lost_end(end)
            reason = scan.problem.reason if scan.problem is not None else ""
            cut = truncate_segment(
                self._set_aside, self._disk, self._name, segment, scan.good_bytes, scan.next_offset, reason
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
        return apply_batch(self.producers, header, batch, self._now_ms)

    def _rewrite_indexes(self, segment: Segment, aborted: list[AbortedEntry]) -> None:
        """Rewrite all index files from scratch, because their contents cannot be trusted."""
        if segment.has_txn_index:
            self._disk.unlink(segment.path(Suffix.TXN_INDEX))
        segment.set_aborted(aborted)
        segment.write_indexes(self._disk, trim=True, anew=True)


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
