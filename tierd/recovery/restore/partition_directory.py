"""Assembles a restored partition directory, and finds its missing offsets by the rules of `tierd verify`. Blocking.

The directory has a `-delete` suffix until it is complete. Kafka and tierd remove such directories at startup, so no
broker serves a partial restore.
"""

import hashlib
import os
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, islice
from pathlib import Path
from typing import overload
from uuid import UUID

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, uncovered
from tierd.reader.segment_download import restore_mtime
from tierd.reader.segments.local_files import read_txn_index
from tierd.reader.segments.log_stream import iter_batches, replay_producers
from tierd.reader.segments.prefix import SegmentPrefix, back_to_gap
from tierd.reader.segments.producer_state import find_snapshot
from tierd.reader.segments.transactions import TransactionOutcome, is_markerless, read_marker
from tierd.reader.verify.findings import Coverage, Finding, Verdict, check_coverage, indexed_offsets
from tierd.recovery.restore.lost_ranges import (
    DroppedTransaction,
    LostRange,
    list_lost_ranges,
    read_dropped,
    read_last_snapshot,
)
from tierd.recovery.restore.plan import PartitionRestorePlan
from tierd.remote.format.heads import LossMap
from tierd.remote.format.rewrites import is_rewritten
from tierd.storage.format import file_names
from tierd.storage.format.batch import batch_size_at, rebuild_batch
from tierd.storage.format.batch_header import (
    ATTRIBUTES_AT,
    CONTROL,
    MAGIC,
    MAGIC_AT,
    MIN_BATCH_BYTES,
    BatchHeader,
    parse_header,
)
from tierd.storage.format.file_names import (
    LEADER_EPOCH_CHECKPOINT,
    PARTITION_METADATA,
    DirectoryMark,
    Mark,
    Suffix,
    log_file,
    marked_directory,
    parse_segment_file,
    partition_directory,
    segment_file,
)
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES, encode_txn_index
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs, encode_partition_metadata
from tierd.storage.format.segment_scan import SegmentScan, pread, scan_segment
from tierd.storage.format.snapshot_file import ProducerEntry, encode_snapshot, open_transactions, parse_snapshot
from tierd.storage.recovery.gap_markers import (
    GapMarkerWriter,
    Transaction,
    encode_markers,
    find_unmarked_gap,
    place_markers,
)
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.segment.sparse_index import IndexBuilder, OffsetEntries, TimeEntries
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.offset_gaps import RecordedGaps, write_gap_copy
from tierd.storage.state.producer_state import ProducerStateManager, apply_batch
from tierd.storage.view import AcceptedGap
from tierd.tiering.upload.segment_rewrite import REMOVED_RECORDS, read_unknown, remove_markerless, replace_batches


def find_missing_offsets(directory: Path, plan: PartitionRestorePlan) -> Iterator[Finding]:
    """Scan the segments in *directory* whose record count is too low or unknown. Raises OSError. The restored files are
    read, not the bucket, so that a resumed restore also covers the segments of earlier runs."""
    for prefix, _ in plan.list_incomplete():
        if path_exists(directory / file_names.log_file(prefix.base)):
            yield from check_coverage(
                _measure(directory, prefix, plan.evidence.losses.recorded), plan.evidence, prefix.segment.segment_id
            )
    if (emptied := plan.emptied) is not None:
        yield from check_coverage(Coverage(emptied.base, emptied.stop), plan.evidence, emptied.segment.segment_id)


def _measure(directory: Path, prefix: SegmentPrefix, lost: Sequence[Span]) -> Coverage:
    base, coverage = prefix.base, Coverage(prefix.base, prefix.stop, lost)
    path = directory / file_names.log_file(base)
    size_bytes = min(path.stat().st_size, prefix.size_bytes)  # without appended markers
    with path.open("rb", buffering=0) as file:
        for _, header in scan_segment(file.fileno(), size_bytes, base, str(path)):
            coverage.add(header)
    with suppress(FileNotFoundError, CorruptFile):  # an unusable index proves nothing
        offsets = OffsetEntries.from_bytes((directory / file_names.index_file(base)).read_bytes(), base, "", size_bytes)
        times = TimeEntries.from_bytes((directory / file_names.time_index_file(base)).read_bytes(), base, "", None)
        coverage.indexed += indexed_offsets(offsets, times)
    return coverage


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredPartition:
    """The result for one partition, which has offsets [log_start, log_end)."""

    plan: PartitionRestorePlan
    topic_id: Uuid
    log_start: int
    log_end: int
    size_bytes: int
    """The total size of its `.log` files."""
    indexes_bytes: int
    lost: tuple[LostRange, ...]
    warnings: tuple[Finding, ...] = ()
    """Offsets without a record that compaction removed or could have removed."""
    markers: int = 0
    """The number of ABORT markers that were appended at the end. `log_end` includes them."""
    dropped: tuple[DroppedTransaction, ...] = ()
    largest_producer_id: int | None = None
    """Of the producers that had not expired at the end of the log."""

    @property
    def has_unaccepted_loss(self) -> bool:
        return any(not lost.accepted for lost in self.lost)


def staging_path(root: Path, name: TopicPartition, topic_id: Uuid) -> Path:
    """Return the temporary directory of a partition. It is the same in every run of one restore."""
    digest = hashlib.sha256(str(PartitionId(topic_id, name.partition)).encode()).digest()
    return root / marked_directory(name, UUID(bytes=digest[:16]), DirectoryMark.DELETE)


@dataclass(frozen=True)
class PartitionDirectory:
    """A partition that is being restored into the data directory *root*."""

    root: Path
    plan: PartitionRestorePlan
    topic_id: Uuid
    is_for_kafka: bool = False
    """Kafka needs ABORT markers for the transactions that are open at the end, and no other control records."""
    closes_last_segment: bool = False
    """Whether appends must go to a new segment, because the broker will treat the restored ones as already uploaded."""
    needs_gap_file: bool = False
    """Whether tierd will serve it as a new log. With the old id, the bucket has the state of its gaps."""
    failed: dict[int, str] = field(default_factory=dict)
    """The error of each segment that could not be restored, by base offset."""

    @cached_property
    def final(self) -> Path:
        return self.root / partition_directory(self.plan.name)

    @cached_property
    def path(self) -> Path:
        return staging_path(self.root, self.plan.name, self.topic_id)

    def lacks_markers(self) -> bool:
        """Return whether the finished directory may be from an earlier release, which wrote no ABORT markers."""
        return self.is_for_kafka and bool((found := self.result()).dropped) and not found.markers

    def lacks_segments(self) -> bool:
        """Return whether the finished directory lacks a planned segment, which an earlier run could not get."""
        if any(is_outdated(self.final, prefix) for prefix in self.plan.prefixes):
            return True
        sizes = _log_sizes(self.final)
        absent = [item.base for item in self.plan.prefixes if item.size_bytes and not sizes.get(item.base)]
        # Finishing the directory again removes the deleted segments that have left the bucket, so growth is no reason.
        return any(base < max(sizes) or not self.plan.is_resumed_recovery for base in absent)

    def has_unplanned_recovered_segments(self) -> bool:
        """Return whether the finished directory has deleted segments that have left the bucket since."""
        if not (self.plan.is_resumed_recovery and path_exists(self.final)):
            return False
        missing = self.plan.missing
        return any(size and covers(missing, base, base + 1) for base, size in _log_sizes(self.final).items())

    def reopen(self, disk: Disk, offset: int) -> None:
        """Make the directory unfinished, and remove each segment that extends past *offset*, if only by a marker."""
        if path_exists(self.final):
            disk.replace(self.final, self.path)
            disk.fsync_dir(self.root)
        if not path_exists(self.path):
            return
        for base in sorted(_log_sizes(self.path), reverse=True):
            with suppress(CorruptFile):  # an interrupted run may have torn a marker
                if base < offset and _end(self.path, base) <= offset:
                    break
            disk.unlink(self.path / log_file(base))
        disk.fsync_dir(self.path)

    def finish(self, disk: Disk) -> None:
        """Make the directory complete and durable, and rename it. The caller syncs *root*. Raises DiskFull, OSError."""
        prefixes = PresentPrefixes(self.plan.prefixes, lambda prefix: prefix.base not in self.failed)
        bases, ends = [item.base for item in prefixes], [item.stop for item in prefixes]
        self._remove_stale_files(disk, frozenset(bases), frozenset(ends))
        for prefix in prefixes:  # a power failure can undo an earlier run's append, but keep the mtime that it caused
            if restore_mtime(disk, path := self.path / log_file(prefix.base), prefix):
                disk.fsync_file(path)
        for at, prefix in enumerate(
            remove_markerless(disk, self.path, prefixes) if self._has_markerless(bases) else ()
        ):
            prefixes[at] = prefix
        for at, prefix in enumerate(prefixes if self.is_for_kafka else ()):
            prefixes[at] = empty_foreign_controls(disk, self.path, prefix)
        markers = AbortMarkerWriter(disk, self.path, self.plan, prefixes)
        markers.abort_at_gaps()
        has_marker_segment = self.is_for_kafka and markers.abort_at_end()
        if not has_marker_segment and self._needs_empty_segment(bases):
            bases.append(self.plan.log_end)
            for suffix in (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.LOG):
                disk.write_new(self.path / segment_file(self.plan.log_end, suffix), b"")
        epochs = LeaderEpochCache(self.path, disk, [EpochEntry(item.epoch, item.start) for item in self.plan.epochs])
        epochs.cut_start(max(self.plan.log_start, bases[0]))
        disk.write_new(self.path / LEADER_EPOCH_CHECKPOINT, encode_epochs(epochs.entries))
        disk.write_new(self.path / PARTITION_METADATA, encode_partition_metadata(self.topic_id))
        disk.fsync_file(self.path / LEADER_EPOCH_CHECKPOINT)
        disk.fsync_file(self.path / PARTITION_METADATA)
        disk.fsync_dir(self.path)
        disk.replace(self.path, self.final)

    def _has_markerless(self, bases: Sequence[int]) -> bool:
        """Return whether `remove_markerless` has anything to do. It keeps all segments in memory."""
        entries = (
            entry for base in bases for entry in read_txn_index(self.path / segment_file(base, Suffix.TXN_INDEX))
        )
        return path_exists(self.path / REMOVED_RECORDS) or any(map(is_markerless, entries))

    def _needs_empty_segment(self, bases: Sequence[int]) -> bool:
        """An empty active segment also keeps the offsets of lost or compacted records from being reused."""
        return not bases or self.closes_last_segment or _end(self.path, bases[-1]) != self.plan.log_end

    def _remove_stale_files(self, disk: Disk, bases: Set[int], ends: Set[int]) -> None:
        """Delete temporary files, and segments from an earlier run that are no longer in the plan."""
        for name in os.listdir(self.path):
            file = parse_segment_file(name)
            if name in (LEADER_EPOCH_CHECKPOINT, PARTITION_METADATA, REMOVED_RECORDS):
                continue
            wanted = ends if file is not None and file.suffix is Suffix.SNAPSHOT else bases
            if file is None or file.mark is not Mark.NONE or file.offset not in wanted:
                disk.unlink(self.path / name)

    def result(self, missing: Sequence[Finding] = ()) -> RestoredPartition:
        """Describe the finished directory. *missing* has the offsets without a record inside its segments."""
        sizes = _log_sizes(self.final)
        last = max(sizes)
        end, start = _end(self.final, last), max(self.plan.log_start, min(sizes))
        markers = max(0, end - self.plan.log_end) if self.is_for_kafka else 0
        prefixes = PresentPrefixes(self.plan.prefixes, lambda prefix: prefix.base in sizes)
        producers = read_last_snapshot(self.final, [*(prefix.stop for prefix in prefixes), end - markers])
        holes = self._list_holes(sizes, end - markers)
        unknown = read_unknown(self.final)
        return RestoredPartition(
            plan=self.plan,
            topic_id=self.topic_id,
            log_start=min(start, end),
            log_end=end,
            size_bytes=sum(sizes.values()),
            indexes_bytes=sum(prefix.segment.indexes_bytes for prefix in prefixes if sizes[prefix.base]),
            lost=list_lost_ranges(self.plan, holes=holes, findings=missing, unknown=unknown, errors=self.failed),
            warnings=tuple(finding for finding in missing if finding.verdict is not Verdict.FAILURE),
            markers=markers,
            dropped=read_dropped(self.final, prefixes, producers, end - markers),
            largest_producer_id=max((entry.producer_id for entry in producers), default=None),
        )

    def record_gaps(self, disk: Disk, restored: RestoredPartition, missing: Sequence[Finding]) -> None:
        """Write the gap file of the finished directory. The arguments are those of `result`."""
        holes = self._list_holes(_log_sizes(self.final), restored.log_end)
        in_segments = ((item.start, item.stop) for item in missing if item.verdict is Verdict.FAILURE)
        lost = intersect([*holes, *in_segments], restored.log_start, restored.log_end)
        write_gap_record(disk, self.final, self.topic_id, lost, self.plan.evidence.losses)

    def _list_holes(self, sizes: Mapping[int, int], end: int) -> list[Span]:
        restored = (prefix for prefix in self.plan.prefixes if prefix.base in sizes)
        present = {prefix.base: prefix.stop for prefix in chain(restored, filter(None, [self.plan.emptied]))}
        if self.plan.is_resumed_recovery:
            present |= {
                base: _end(self.final, base) for base in sizes.keys() - present.keys() if base < end and sizes[base]
            }
        return uncovered(present.items(), self.plan.log_start, end)


def is_outdated(folder: Path, prefix: SegmentPrefix) -> bool:
    """Return whether an earlier run may have restored a segment that the rewritten one of *prefix* has replaced.

    Both have the same file name, and compaction often gives them the same size.
    """
    if not is_rewritten(prefix.segment.segment_id) or not path_exists(path := folder / log_file(prefix.base)):
        return False
    with suppress(CorruptFile):  # an interrupted run may have replaced the indexes
        return path.stat().st_size != prefix.size_bytes or _end(folder, prefix.base) != prefix.stop
    return True


def _log_sizes(folder: Path) -> dict[int, int]:
    with os.scandir(folder) as entries:
        files = ((parse_segment_file(entry.name), entry) for entry in entries if entry.name.endswith(Suffix.LOG))
        return {file.offset: entry.stat().st_size for file, entry in files if file is not None}


def _end(folder: Path, base: int) -> int:
    """Return the offset after the segment's last batch, reading only the batches from its last index entry on."""
    path, end = folder / log_file(base), base
    with path.open("rb", buffering=0) as file:
        size_bytes = os.fstat(file.fileno()).st_size
        start = _last_indexed_position(folder, base, size_bytes)
        for _, _, last, _ in iter_batch_positions(file.fileno(), start, size_bytes, str(path)):
            end = last + 1
    return end


def _last_indexed_position(folder: Path, base: int, log_bytes: int) -> int:
    with suppress(FileNotFoundError, CorruptFile), (folder / file_names.index_file(base)).open("rb", 0) as file:
        last = os.pread(file.fileno(), OFFSET_ENTRY_BYTES, max(0, file.seek(0, os.SEEK_END) - OFFSET_ENTRY_BYTES))
        return max(OffsetEntries.from_bytes(last, base, "", log_bytes).positions, default=0)
    return 0


# --- Records the losses of a restored partition in its gap file. Blocking.
# Its segments cannot tell a lost offset from a compacted one. With the file, the daemon reports each unaccepted loss,
# takes the accepted ones to its own bucket, and lets consumers pass a gap at the end.
def write_gap_record(disk: Disk, folder: Path, topic_id: Uuid, missing: Iterable[Span], losses: LossMap) -> None:
    """Write the gap file of a partition with *missing* offsets.

    *losses* are those of the source. Raises DiskFull, OSError.
    """
    if not (lost := merge_spans(missing)):
        return
    accepted = (
        AcceptedGap(start, stop, gap.who, gap.reason, gap.accepted_ms or 0)
        for gap in (*losses.gaps, *losses.expired)
        for start, stop in intersect(lost, gap.start, gap.stop)
    )
    write_gap_copy(disk, folder, topic_id, RecordedGaps(lost=tuple(lost), accepted=tuple(sorted(accepted))))


# --- The planned segments that a restored directory has, with the sizes that rewrites have given them.
class PresentPrefixes(Sequence[SegmentPrefix]):
    """Like a list of those *planned* prefixes that are present, but with eight bytes of memory for each."""

    def __init__(self, planned: Sequence[SegmentPrefix], is_present: Callable[[SegmentPrefix], bool]) -> None:
        self._planned = planned
        self._indexes = array("q", (at for at, prefix in enumerate(planned) if is_present(prefix)))
        self._rewritten: dict[int, SegmentPrefix] = {}

    def __len__(self) -> int:
        return len(self._indexes)

    @overload
    def __getitem__(self, index: int) -> SegmentPrefix: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[SegmentPrefix]: ...
    def __getitem__(self, index: int | slice) -> SegmentPrefix | Sequence[SegmentPrefix]:
        if isinstance(index, slice):
            return [self[at] for at in range(len(self))[index]]
        return self._rewritten.get(self._indexes[index]) or self._planned[self._indexes[index]]

    def __iter__(self) -> Iterator[SegmentPrefix]:
        return (self[at] for at in range(len(self)))

    def __setitem__(self, index: int, prefix: SegmentPrefix) -> None:
        if prefix != self[index]:
            self._rewritten[self._indexes[index]] = prefix


# --- Aborts the transactions of a restored partition whose markers are not in the bucket. Blocking.
# A transaction that is open at a gap gets its marker in the gap (`gap_markers.py`). One that is open after the last
# segment is aborted at the end of the log. tierd does that at startup. Kafka has no coordinator state for it, so the
# restore adds a segment of markers.
_INDEX_INTERVAL_BYTES = 4096


@dataclass(frozen=True)
class AbortMarkerWriter:
    """Writes markers into the unfinished directory *folder*, which has the segments *prefixes* of *plan*.

    The methods raise CorruptFile, DiskFull and OSError.
    """

    disk: Disk
    folder: Path
    plan: PartitionRestorePlan
    prefixes: PresentPrefixes

    def abort_at_gaps(self) -> None:
        """Append markers to each segment that a gap follows. A resumed restore downloads such a segment again."""
        for at in reversed(range(len(self.prefixes))):
            prefix = self.prefixes[at]
            if at + 1 < len(self.prefixes) and prefix.stop < self.prefixes[at + 1].base:
                self._abort_at_gap(at)
            elif (start := find_unmarked_gap(self.folder, prefix.base)) is not None:  # archived from a restored log
                self._gap_writer.repair(prefix.base, (start, prefix.stop))

    def abort_at_end(self) -> bool:
        """Write a segment of markers at the planned log end. Return False if no transaction is open there."""
        producers = self._producers_after(len(self.prefixes) - 1)
        transactions, base = open_transactions(producers.entries()), self.plan.log_end
        if not transactions:
            return False
        before = encode_snapshot(producers.entries())
        timestamp_ms = _marker_time_ms(self.prefixes[-1])
        aborted = place_markers(transactions, (base, base + len(transactions))).entries
        markers = encode_markers(aborted, producers.entries(), timestamp_ms, self._epoch_at)
        indexes = IndexBuilder(base)
        for number, marker in enumerate(markers):
            apply_batch(producers, parse_header(marker), marker, 0)
            indexes.note(number * len(marker), len(marker), base + number, timestamp_ms, _INDEX_INTERVAL_BYTES)
        indexes.note_time()
        for offset, suffix, content in (
            (base, Suffix.LOG, b"".join(markers)),
            (base, Suffix.INDEX, indexes.offsets.to_bytes()),
            (base, Suffix.TIME_INDEX, indexes.times.to_bytes()),
            (base, Suffix.TXN_INDEX, encode_txn_index(aborted)),
            (base + len(markers), Suffix.SNAPSHOT, encode_snapshot(producers.entries())),
        ):
            self.disk.write_new(self.folder / segment_file(offset, suffix), content)
            self.disk.fsync_file(self.folder / segment_file(offset, suffix))
        write_atomically(self.disk, self.folder / segment_file(base, Suffix.SNAPSHOT), before)
        return True

    def _abort_at_gap(self, at: int) -> None:
        prefix, following = self.prefixes[at], self.prefixes[at + 1]
        producers = self._producers_after(at).entries()
        if not (count := len(open_transactions(producers))):
            return
        is_narrow = count > following.base - prefix.stop
        continuing = {header.producer_id for _, header, _ in self._batches(following)} if is_narrow else set()
        plan = self._gap_writer.plan(
            prefix.base, (prefix.stop, following.base), open_transactions(producers), continuing
        )
        if plan.unplaced:
            self._empty_batches(plan.unplaced, at)
        if plan.entries:
            self._gap_writer.abort(prefix.base, plan.entries, producers)

    def _empty_batches(self, transactions: Sequence[Transaction], last: int) -> None:
        """Remove the records of *transactions* up to `prefixes[last]`. They would otherwise appear committed."""
        first_offsets = {producer_id: first for first, producer_id in transactions}
        for at, prefix in enumerate(islice(self.prefixes, last + 1)):
            if prefix.stop <= min(first_offsets.values()):
                continue
            emptied = {
                position: rebuild_batch(header, [])
                for position, header, _ in self._batches(prefix)
                if not header.control and header.base_offset >= first_offsets.get(header.producer_id, prefix.stop)
            }
            if emptied:
                self.prefixes[at] = replace_batches(self.disk, self.folder, prefix, emptied)

    @cached_property
    def _gap_writer(self) -> GapMarkerWriter:
        bases = [prefix.base for prefix in self.prefixes]
        open_at_end = open_transactions(self._producers_after(len(self.prefixes) - 1).entries())
        return GapMarkerWriter(self.disk, self.folder, bases, open_at_end, self._epoch_at)

    def _epoch_at(self, offset: int) -> int:
        return max((item.epoch for item in self.plan.epochs if item.start <= offset), default=0)

    def _producers_after(self, at: int) -> ProducerStateManager:
        """Return the state at the end of `prefixes[at]`, from the last snapshot and the segments that follow it."""

        def read(prefix: SegmentPrefix) -> list[ProducerEntry] | None:
            snapshot = self.folder / segment_file(prefix.stop, Suffix.SNAPSHOT)
            return parse_snapshot(snapshot.read_bytes(), str(snapshot)) if path_exists(snapshot) else None

        entries, later = find_snapshot(back_to_gap(self.prefixes, at), read)  # a gap aborts what was open before it
        producers = ProducerStateManager.from_entries(entries or (), 0)
        for prefix in later:
            replay_producers(producers, self._batches(prefix))
        return producers

    def _batches(self, prefix: SegmentPrefix) -> Iterator[tuple[int, BatchHeader, bytes | memoryview]]:
        path = self.folder / log_file(prefix.base)
        with path.open("rb", buffering=0) as file:
            yield from iter_batches(SegmentScan(pread(file.fileno()), prefix.size_bytes, prefix.base, str(path)))


def _marker_time_ms(prefix: SegmentPrefix) -> int:
    """Return a timestamp that is not above the segment's largest, so that its time index stays valid."""
    segment = prefix.segment
    times = (segment.largest_timestamp_ms, segment.append_ms)
    return min((time_ms for time_ms in times if time_ms is not None and time_ms > 0), default=0)


# --- Empties the restored control batches that are not transaction markers. Blocking.
# Redpanda begins each transaction with one. Kafka takes every control record of a producer for a marker, and does not
# start if it finds another type while it recovers a log. It ignores an empty control batch, and so do consumers.
def empty_foreign_controls(disk: Disk, folder: Path, prefix: SegmentPrefix) -> SegmentPrefix:
    """Rewrite the segment if needed. Return *prefix* with its new size. Raises CorruptFile, DiskFull, OSError."""
    emptied = {}
    for position, batch in _iter_control_batches(folder / log_file(prefix.base), prefix.size_bytes):
        header = parse_header(batch)
        if header.count and header.has_producer and read_marker(header, batch).outcome is TransactionOutcome.UNKNOWN:
            emptied[position] = rebuild_batch(header, [])
    return replace_batches(disk, folder, prefix, emptied) if emptied else prefix


def _iter_control_batches(path: Path, size_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Read only the start of the other batches. The download has checked them all."""
    position = 0
    with path.open("rb") as file:
        while position < size_bytes and len(start := file.read(MIN_BATCH_BYTES)) == MIN_BATCH_BYTES:
            batch_bytes = max(batch_size_at(start), MIN_BATCH_BYTES)
            if start[MAGIC_AT] == MAGIC and start[ATTRIBUTES_AT + 1] & CONTROL:
                yield position, start + file.read(batch_bytes - MIN_BATCH_BYTES)
            position = file.seek(position + batch_bytes)
