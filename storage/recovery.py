"""Reading segments again: after an unclean stop, and wherever an index, snapshot or epoch file is missing or wrong.

What a segment holds is what a walk over its batches finds good (scan.py); everything else follows from that. The
table in ENGINE.md, "Recovery", says what becomes of each kind of damage.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.storage.aborted import AbortedEntries
from tierd.storage.batch import BatchHeader, size_at
from tierd.storage.gaps import Gap
from tierd.storage.header import LENGTH_END, MIN_BATCH_BYTES
from tierd.storage.indexing import IndexBuilder
from tierd.storage.lineage import Lineage
from tierd.storage.names import Suffix
from tierd.storage.producers import CompletedTxn, Producers
from tierd.storage.progress import Meter
from tierd.storage.remaking import walk_segment
from tierd.storage.replay import aborted_entry, take_in
from tierd.storage.scan import scan_segment
from tierd.storage.segment import Segment, read_aborted
from tierd.storage.setaside import SetAside
from tierd.storage.txnindex import AbortedEntry


@dataclass(frozen=True, slots=True)
class Cut:
    """Bytes that recovery took out of a segment."""

    base: int
    next_offset: int
    """Offset after the last good batch that is left."""
    position: int
    size_bytes: int
    reason: str


def cut_off(
    set_aside: SetAside,
    disk: Disk,
    name: TopicPartition,
    segment: Segment,
    position: int,
    next_offset: int,
    reason: str,
    inode: int | None = None,
) -> Cut | None:
    """Take all from *position* on out of the segment's log, set aside and durable; None when it was only zeros.

    Any thread, with *inode*: raises CorruptFile when another file has the log's name now. The segment itself is left
    to the caller.
    """
    path, size_bytes = segment.handle.path, segment.size_bytes
    kept = set_aside.cut(name, path, position, size_bytes)
    file = disk.open(path)
    try:
        if inode is not None and os.fstat(file.fd).st_ino != inode:
            raise CorruptFile(str(path), position, "what was to be cut has been replaced")
        file.truncate(position)
        file.fsync()  # the recovery point may be here: nobody would look for what comes back behind it
    finally:
        file.close()
    disk.set_mtime(path, segment.append_ms)
    return None if kept is None else Cut(segment.base, next_offset, position, size_bytes - position, reason)


class Recovery:
    """Re-reads segments of one partition in order and lets what it finds flow into producers and lineage."""

    def __init__(
        self,
        name: TopicPartition,
        disk: Disk,
        set_aside: SetAside,
        producers: Producers,
        lineage: Lineage,
        now_ms: int,
        meter: Meter | None = None,
        on_gap: Callable[[Gap], None] | None = None,
        on_lost_end: Callable[[int], None] | None = None,
    ) -> None:
        """Both callbacks run before bytes are cut. *on_gap* gets the offsets lost between two segments, *on_lost_end*
        the end offset of valid batches that follow a corrupt one in the last segment."""
        self._on_lost_end = on_lost_end
        self._name = name
        self._disk = disk
        self._set_aside = set_aside
        self._now_ms = now_ms
        self._meter = meter
        self._on_gap = on_gap
        self.producers = producers
        self.lineage = lineage
        self.cuts: list[Cut] = []
        self.sparse = False
        """Whether a recovered segment had holes between its batches or records: it was compacted."""

    def replay(self, segment: Segment, start: int) -> None:
        """Take the batches from offset *start* on into the producer state; the files stay as they are."""

        def on_batch(fd: int, position: int, header: BatchHeader) -> None:
            if header.base_offset >= start:
                self._take_in(fd, position, header)

        walk_segment(segment, on_batch, meter=self._meter)

    def recover(self, segment: Segment, next_base: int | None, interval_bytes: int) -> int:
        """Keep the good part of the segment, set the rest aside, make its indexes again; give the offset after it.

        The segment is left with a builder, as if it were active; `seal` and `close` it unless it is.
        """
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
            entry = aborted_entry(self._take_in(fd, position, header))
            if entry is not None:
                aborted.append(entry)

        scan = walk_segment(segment, on_batch, next_base, self._meter)
        if next_base is not None and scan.next_offset < next_base:
            aborted += _named_behind(segment, scan.next_offset, next_base)
        segment.activate(self._disk, builder, AbortedEntries())
        if scan.good_bytes < segment.size_bytes:
            if next_base is not None and scan.next_offset < next_base and self._on_gap is not None:
                self._on_gap((scan.next_offset, next_base))
            if next_base is None and self._on_lost_end is not None:
                end = _end_after_corruption(segment, scan.good_bytes, scan.next_offset)
                if end > scan.next_offset:
                    self._on_lost_end(end)
            reason = scan.problem.reason if scan.problem is not None else ""
            cut = cut_off(self._set_aside, self._disk, self._name, segment, scan.good_bytes, scan.next_offset, reason)
            segment.size_bytes = scan.good_bytes
            if cut is not None:
                self.cuts.append(cut)
        segment.hints.clear()
        self._rewrite(segment, aborted)
        return scan.next_offset

    def forget_aborted(self, segment: Segment, end: int) -> None:
        """The log ends at *end*, in *segment*: what its index names of markers behind that is not known any more."""
        assert segment.aborted is not None
        aborted = list(segment.aborted.since(0))
        kept = [entry for entry in aborted if entry.marker_offset < end]
        if kept != aborted:
            self._rewrite(segment, kept)

    def _take_in(self, fd: int, position: int, header: BatchHeader) -> CompletedTxn | None:
        batch = os.pread(fd, header.size_bytes, position) if header.control else b""
        return take_in(self.producers, header, batch, self._now_ms)

    def _rewrite(self, segment: Segment, aborted: list[AbortedEntry]) -> None:
        """The index files from nothing: what is on disk may be anything."""
        if segment.has_txn_index:
            self._disk.unlink(segment.path(Suffix.TXN_INDEX))
        segment.set_aborted(aborted)
        segment.write_indexes(self._disk, trim=True, anew=True)


def _end_after_corruption(segment: Segment, position: int, next_offset: int) -> int:
    """Return the end offset of the valid batches after the corrupt one at *position*, or *next_offset* if none."""
    with segment.handle.path.open("rb", buffering=0) as file:
        frame = os.pread(file.fileno(), LENGTH_END, position)
        if len(frame) < LENGTH_END or size_at(frame) < MIN_BATCH_BYTES:
            return next_offset
        scan = scan_segment(file.fileno(), segment.size_bytes, segment.base, start=position + size_at(frame))
        scan.next_offset = next_offset
        return max((header.next_offset for _, header in scan), default=next_offset)


def _named_behind(segment: Segment, end: int, next_base: int) -> list[AbortedEntry]:
    """Transactions whose marker was lost with all from *end* on: their other records must stay unseen."""
    try:
        return list(read_aborted(segment, next_base).since(end))
    except CorruptFile:
        return []
