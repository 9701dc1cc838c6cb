"""Loads partition directories in parallel at startup, and recovers them after an unclean shutdown.

After a clean shutdown, only the end of the active segment and the newest snapshot are read. Otherwise the segments from
the flushed offset on are scanned. Older segments are validated on first use (`lazy_validation`).
"""

import logging
import os
import sys
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.files import is_regular_file, path_exists, write_atomically
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic_settings import MIB, TopicSettings
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header, refuse_unknown_format
from tierd.storage.format.file_names import Mark, Suffix, index_file, parse_segment_file, segment_file
from tierd.storage.format.indexes import (
    OFFSET_ENTRY_BYTES,
    AbortedEntry,
    OffsetIndex,
    encode_txn_index,
    parse_txn_index,
)
from tierd.storage.format.segment_scan import read_header
from tierd.storage.format.snapshot_file import open_transactions
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.recovery.gap_markers import GapMarkerWriter, find_unmarked_gap
from tierd.storage.recovery.leftover_files import (
    FoundFile,
    PartitionFiles,
    RecordedChanges,
    clean_up_leftovers,
    create_empty_log,
    find_damaged_segments,
    remove_orphaned_indexes,
)
from tierd.storage.recovery.segment_recovery import SegmentRecovery, Truncation, abort_undecided
from tierd.storage.segment.index_rebuild import LoadProgressMeter, rebuild_indexes, walk_segment
from tierd.storage.segment.log_reader import is_last_time_entry_valid, iter_batch_positions, read_last_epoch
from tierd.storage.segment.segment import Segment, is_sealed, read_aborted, read_index_tail, read_indexes, remove_files
from tierd.storage.segment.segment_list import SegmentList, estimate_first_append_ms
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.state.fetched_outcomes import is_mirrored
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.offset_gaps import Gap
from tierd.storage.state.producer_state import RETAINED_BATCHES, ProducerSnapshots, ProducerStateManager
from tierd.storage.state.quarantine import LogContext
from tierd.storage.state.segment_inventory import (
    ListedSegment,
    TxnIndexInventory,
    list_segments,
    read_inventory,
    write_inventory,
)

log = logging.getLogger(__name__)

_LOG = (Suffix.LOG, Mark.NONE)


@dataclass(slots=True)
class LoadedLog:
    """The state read from a partition directory, from which a Log is constructed."""

    segments: SegmentList
    producers: ProducerStateManager
    lineage: LeaderEpochCache
    """The leader epoch history."""
    snapshots: ProducerSnapshots
    log_start: int
    log_end: int
    recovery_point: int
    listed: TxnIndexInventory
    """The record of which segments have a transaction index."""
    cuts: list[Truncation] = field(default_factory=list)
    """The truncations that recovery made."""
    start_known: bool = True
    """False if only the bucket may have the log start offset."""
    forgetful: bool = False
    """Whether the producer state or leader epochs below the first local segment are missing."""
    is_inventory_stale: bool = False
    """Whether the segment inventory differs from the closed segments."""
    suspects: Sequence[int] = ()
    """The base offsets of the segments whose size has changed, which must be validated before they are uploaded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionCheckpoints:
    """One partition's entries in the checkpoint files, and whether the last shutdown was clean."""

    clean: bool
    recovery_point: int = 0
    log_start: int | None = None
    cleaned_to: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionToLoad:
    """A partition directory and the inputs needed to load it."""

    name: TopicPartition
    topic_id: Uuid
    directory: Path
    settings: TopicSettings
    given: PartitionCheckpoints


def load_log(context: LogContext, partition: PartitionToLoad, meter: LoadProgressMeter | None = None) -> LoadedLog:
    """Load one partition. Corrupt files are repaired or quarantined. Safe in any thread, because it does not use the
    descriptor or index cache. Raises OSError, and StartRefused for an unknown message format."""
    directory, checkpoints = partition.directory, partition.given
    try:
        check_formats(directory, None if checkpoints.clean else checkpoints.recovery_point)
        return _Loader(context, partition, meter or LoadProgressMeter(directory, 1)).load()
    except UnknownFormat as error:
        raise StartRefused(
            f"cannot open partition {partition.name}: {error}. The file was not changed. Upgrade tierd, or move "
            f"{directory} out of the data directory"
        ) from error


def estimate_recovery(directory: Path, checkpoints: PartitionCheckpoints) -> tuple[int, int]:
    """Return the number of segments and bytes to recover, estimated from file names and sizes."""
    if checkpoints.clean:
        return 0, 0
    files = (parse_segment_file(entry.name) for entry in os.scandir(directory))
    bases = sorted(file.offset for file in files if file is not None and (file.suffix, file.mark) == _LOG)
    bases = bases[max(bisect_right(bases, checkpoints.recovery_point) - 1, 0) :]
    return len(bases), sum((directory / segment_file(base, Suffix.LOG)).stat().st_size for base in bases)


class _Loader:
    def __init__(self, context: LogContext, partition: PartitionToLoad, meter: LoadProgressMeter) -> None:
        self._context = context
        self._disk = context.disk
        self._directory = partition.directory
        self._name = partition.name
        self._settings = partition.settings
        self._checkpoints = partition.given
        self._meter = meter
        self._now_ms = context.clock.now_ms()
        self._active_epoch: int | None = None
        """The leader epoch of the active segment's last batch, if `_open_active` has read it."""
        self._gaps = context.set_aside.gap_file(partition.name, partition.topic_id, partition.directory)
        self._txn_inventory = context.set_aside.txn_listed(partition.name, partition.topic_id)

    def load(self) -> LoadedLog:
        files = clean_up_leftovers(self._directory, self._disk)
        lineage = LeaderEpochCache.load(self._directory, self._disk)
        listed = read_inventory(self._directory) if files.has_inventory else []
        found = {base: self._stat_log(base) for base in files.logs}
        changes = self._find_recorded_changes(lineage)
        damaged = list(find_damaged_segments(listed, found, changes))
        self._record_losses(files, found, damaged)
        remove_orphaned_indexes(self._directory, self._disk, files)
        if not files.logs:
            return replace(self._create_empty(files), is_inventory_stale=bool(listed))
        segments = SegmentList([self._open_segment(base, found[base], files) for base in sorted(files.logs)])
        snapshots = ProducerSnapshots(self._directory, self._disk, files.of[Suffix.SNAPSHOT])
        log_end = self._open_active(segments.active, files) if self._checkpoints.clean else None
        first = len(segments) if log_end is not None else self._first_to_recover(segments)
        for segment, stop in islice(segments.ranges(), first):
            self._check_txn_index(segment, stop)
        self._rebuild_missing_indexes(segments, files, first)
        rebuilt = lineage is None
        if lineage is None:
            lineage = LeaderEpochCache(self._directory, self._disk, [])
        old_epochs = lineage.entries
        if rebuilt or self._lacks_last_epoch(lineage, segments, first):
            self._add_epochs(lineage, segments, first)
        start = segments[first].base if log_end is None else log_end
        recovery, has_snapshot = self._producers_at(start, segments, snapshots, lineage)
        load_recent_batches(recovery.producers, segments, start)
        reread = log_end is None
        if log_end is None:
            log_end = self._recover(recovery, segments, snapshots, first)
        self._finish_active(segments.active)
        lineage.cut_end(log_end)
        if rebuilt or lineage.entries != old_epochs:
            lineage.save()
        self._repair_unmarked_gaps(segments, recovery.producers, lineage)
        snapshots.sweep({segment.base for segment in segments} | {log_end})
        if log_end > segments.first.base and (reread or log_end not in snapshots):
            snapshots.write(log_end, recovery.producers)
        recovery_point = log_end if self._checkpoints.clean else min(self._checkpoints.recovery_point, log_end)
        if log_end < self._checkpoints.recovery_point:
            fields = {"partition": str(self._name), "log_end": log_end, "was_durable": self._checkpoints.recovery_point}
            log.error("the log ends below its flushed offset; appends continue after the lost offsets", extra=fields)
            self._gaps.reserve(self._checkpoints.recovery_point)
        log_start = self._log_start(segments.first.base)
        forgetful = segments.first.base > 0 and (rebuilt or not has_snapshot)
        return LoadedLog(
            segments,
            recovery.producers,
            lineage,
            snapshots,
            log_start,
            log_end,
            recovery_point,
            self._txn_inventory,
            recovery.cuts,
            self._start_known,
            forgetful,
            is_inventory_stale=sorted(listed) != list_segments(segments.ranges()),
            suspects=[
                entry.base
                for entry in listed
                if entry.base in found and found[entry.base].size_bytes != entry.size_bytes
            ],
        )

    def _stat_log(self, base: int) -> FoundFile:
        stat = os.stat(f"{self._directory}/{segment_file(base, Suffix.LOG)}")
        return FoundFile(stat.st_size, stat.st_mtime_ns // 1_000_000)

    def _find_recorded_changes(self, lineage: LeaderEpochCache | None) -> RecordedChanges:
        """Retention also cuts the leader epochs at the log start offset, which the checkpoint may not have."""
        epochs = () if lineage is None else lineage.entries
        deleted_below = max(self._checkpoints.log_start or 0, epochs[0].start_offset if epochs else 0)
        compacted_below = sys.maxsize if self._settings.compacted else self._checkpoints.cleaned_to or 0
        return RecordedChanges(deleted_below=deleted_below, compacted_below=compacted_below)

    def _record_losses(
        self, files: PartitionFiles, found: dict[int, FoundFile], damaged: Sequence[ListedSegment]
    ) -> None:
        """Record the offsets of the *damaged* segments, and of those that have index files but no `.log`."""
        logs = sorted(files.logs)
        stops = dict.fromkeys(files.vanished, sys.maxsize) | {entry.base: entry.next_base for entry in damaged}
        listed = {entry.base: entry for entry in damaged}
        for base, stop in sorted(stops.items()):
            log.error("a segment is missing or was changed", extra={"partition": str(self._name), "base": base})
            at = bisect_right(logs, base)
            if at < len(logs):
                self._replace_lost_txn_index(files, base, min(stop, logs[at]))
            if at == len(logs):
                if base in listed:
                    self._gaps.reserve(stop)
            elif at:
                self._record_loss_after(files, logs[at - 1], (base, min(stop, logs[at])))
            elif base in listed:  # Without a segment here, the log would start after the gap.
                self._gaps.add((base, min(stop, logs[0])))
                create_empty_log(self._disk, self._directory, base, listed[base].append_ms)
                files.logs.add(base)
                found[base] = self._stat_log(base)

    def _replace_lost_txn_index(self, files: PartitionFiles, base: int, stop: int) -> None:
        is_lost = base in self._txn_inventory.bases and base not in files.of[Suffix.TXN_INDEX]
        if is_lost and abort_undecided(self._disk, self._directory, base, stop, self._gaps.add_undecided):
            files.of[Suffix.TXN_INDEX].add(base)

    def _record_loss_after(self, files: PartitionFiles, previous_base: int, lost: Gap) -> None:
        """Record those offsets of a *lost* segment that the file at *previous_base* does not have."""
        base, stop = lost
        start = max(base, measure_segment(SegmentFiles(self._directory, previous_base)).next_offset)
        if start < stop:
            self._gaps.add((start, stop))
            if previous_base < base:
                self._keep_aborted(files, base, previous_base)

    def _keep_aborted(self, files: PartitionFiles, lost_base: int, previous_base: int) -> None:
        """Append the aborts of the lost segment to the preceding one's index, so that their records stay hidden."""
        merged: list[AbortedEntry] = []
        for base in (previous_base, lost_base):
            if base in files.of[Suffix.TXN_INDEX]:
                path = self._directory / segment_file(base, Suffix.TXN_INDEX)
                try:
                    entries = parse_txn_index(path.read_bytes(), str(path))
                except CorruptFile:
                    return  # the index will be rebuilt from the log as far as possible
                merged += (entry for entry in entries if not merged or entry.marker_offset > merged[-1].marker_offset)
        if merged and merged[-1].marker_offset >= lost_base:
            self._txn_inventory.note_rewrite(previous_base)
            write_atomically(
                self._disk, self._directory / segment_file(previous_base, Suffix.TXN_INDEX), encode_txn_index(merged)
            )
            files.of[Suffix.TXN_INDEX].add(previous_base)
            self._txn_inventory.remove(lost_base)

    def _first_to_recover(self, segments: SegmentList) -> int:
        if self._checkpoints.clean:
            return len(segments) - 1  # only the active segment was inconsistent
        first = segments.find(self._checkpoints.recovery_point)
        while first > 0 and not is_sealed(segments[first - 1]):
            first -= 1  # its batches were flushed while it was active, but its indexes were not
        return first

    def _open_segment(self, base: int, file: FoundFile, files: PartitionFiles) -> Segment:
        segment = Segment(self._directory, base, self._context.fds, file.size_bytes, file.append_ms)
        segment.has_txn_index = base in files.of[Suffix.TXN_INDEX]
        return segment

    def _check_txn_index(self, segment: Segment, stop: int) -> None:
        """Schedule a missing or altered transaction index for a rebuild on first use.

        The log cannot show the aborts in a gap, so the index of a segment that ends in one is replaced at once.
        """
        if not self._txn_inventory.misses(segment):
            return
        if segment.has_txn_index:
            self._context.set_aside.move(self._name, segment.path(Suffix.TXN_INDEX))
        segment.has_txn_index = True
        if self._gaps.load().holds((stop - 1, stop)):
            self._txn_inventory.note_rewrite(segment.base)
            abort_undecided(self._disk, self._directory, segment.base, stop, self._gaps.add_undecided)

    def _repair_unmarked_gaps(
        self, segments: SegmentList, producers: ProducerStateManager, epochs: LeaderEpochCache
    ) -> None:
        """Write the markers that an earlier release's restore has left out, except those of recorded gaps."""
        for segment, stop in reversed(list(segments.ranges())):
            start = find_unmarked_gap(self._directory, segment.base) if segment.has_txn_index else None
            if start is None or self._gaps.load().holds((start, start + 1)):
                continue
            bases = [item.base for item in segments]
            open_at_end = open_transactions(producers.entries())
            writer = GapMarkerWriter(self._disk, self._directory, bases, open_at_end, epochs.epoch_at)
            try:
                writer.repair(segment.base, (start, stop), before_index_change=self._txn_inventory.remove)
            except CorruptFile as error:
                log.error("cannot write missing abort markers: %s", error, extra={"partition": str(self._name)})
            segment.size_bytes = self._stat_log(segment.base).size_bytes
            segment.has_txn_index = path_exists(segment.path(Suffix.TXN_INDEX))

    def _create_empty(self, files: PartitionFiles) -> LoadedLog:
        """Create an empty segment at the log start offset, for a directory without segments."""
        start = self._checkpoints.log_start or 0
        if start < self._checkpoints.recovery_point:
            self._gaps.reserve(self._checkpoints.recovery_point)
        segment = Segment(self._directory, start, self._context.fds)
        segment.create_files(
            self._disk,
            self._settings.segment_index_bytes,
            self._settings.roll_bytes if self._settings.preallocate else None,
        )
        snapshots = ProducerSnapshots(self._directory, self._disk, files.of[Suffix.SNAPSHOT])
        lineage = LeaderEpochCache.load(self._directory, self._disk) or LeaderEpochCache(
            self._directory, self._disk, []
        )
        if lineage.cut_end(start):
            lineage.save()
        snapshot = snapshots.newest(start, self._now_ms, self._name, self._context.set_aside)
        producers = snapshot[1] if snapshot is not None and snapshot[0] == start else ProducerStateManager()
        snapshots.sweep({start})
        known, segments = self._start_known, SegmentList([segment])
        return LoadedLog(
            segments, producers, lineage, snapshots, start, start, start, self._txn_inventory, start_known=known
        )  # fmt: skip

    def _open_active(self, segment: Segment, files: PartitionFiles) -> int | None:
        """Reopen the active segment after a clean shutdown. Return its end offset, or None if it is inconsistent."""
        if self._txn_inventory.misses(segment):
            return None
        try:
            loaded = read_indexes(segment, None)
            builder = IndexBuilder(segment.base)
            builder.offsets, builder.times = loaded.offsets, loaded.times
            last = loaded.times.last
            if last is not None:
                builder.max_timestamp_ms, builder.max_offset = last
            end = segment.base
            with segment.handle.path.open("rb") as file:
                if segment.size_bytes:
                    first = parse_header(file.read(HEADER_BYTES), 0, segment.where)
                    builder.first_timestamp_ms = first.max_timestamp_ms
                    if first.base_offset < segment.base or not is_last_time_entry_valid(
                        segment, file.fileno(), loaded.offsets, last
                    ):
                        return None
                position = loaded.offsets.positions[-1] if len(loaded.offsets) else 0
                for last_position, _, last_offset, _ in iter_batch_positions(
                    file.fileno(), position, segment.size_bytes, segment.where
                ):
                    end = last_offset + 1
                    position = last_position
                if segment.size_bytes:
                    self._active_epoch = read_header(file.fileno(), position, segment.where).leader_epoch
                if segment.size_bytes and first.last_offset >= end:
                    return None
            aborted = read_aborted(segment, None)
        except CorruptFile:
            return None
        segment.activate(self._disk, builder, aborted)
        return end

    def _rebuild_missing_indexes(self, segments: SegmentList, files: PartitionFiles, stop: int) -> None:
        """Rebuild the missing index files of segments that are not recovered, because an upload needs them."""
        for i in range(min(stop, len(segments) - 1)):
            if not all(segments[i].base in files.of[suffix] for suffix in (Suffix.INDEX, Suffix.TIME_INDEX)):
                self._meter.expect(1, segments[i].size_bytes)
                rebuild_indexes(
                    segments[i], self._disk, self._settings.index_interval_bytes, self._meter, segments.next_base(i)
                )

    def _lacks_last_epoch(self, lineage: LeaderEpochCache, segments: SegmentList, stop: int) -> bool:
        """Return whether the checkpoint is older than the last batch of the first *stop* segments."""
        last = next((segment for segment in reversed(segments.since(0)[:stop]) if segment.size_bytes), None)
        if last is None or lineage.latest is None:
            return False
        next_base = segments.next_base(segments.find(last.base))
        if next_base is not None and lineage.entries[-1].start_offset >= next_base:
            return False
        epoch = self._active_epoch if next_base is None else read_last_epoch(last)
        return epoch is not None and epoch > lineage.latest

    def _add_epochs(self, lineage: LeaderEpochCache, segments: SegmentList, stop: int) -> None:
        """Add the later leader epochs of the first *stop* segments. Recovery adds those of the rest."""

        def on_batch(_: int, __: int, header: BatchHeader) -> None:
            lineage.note(header.leader_epoch, header.base_offset)

        start = segments.find(lineage.entries[-1].start_offset) if lineage.entries else 0
        for segment in segments.since(0)[start:stop]:
            self._meter.expect(1, segment.size_bytes)
            walk_segment(segment, on_batch, meter=self._meter)

    def _producers_at(
        self, start: int, segments: SegmentList, snapshots: ProducerSnapshots, lineage: LeaderEpochCache
    ) -> tuple[SegmentRecovery, bool]:
        """Load the producer state below *start* by snapshot and replay. Also return whether there was a snapshot."""
        snapshot = snapshots.newest(start, self._now_ms, self._name, self._context.set_aside)
        offset, producers = (segments.first.base, ProducerStateManager()) if snapshot is None else snapshot
        recovery = SegmentRecovery(
            self._name,
            self._disk,
            self._context.set_aside,
            producers,
            lineage,
            self._now_ms,
            self._meter,
            self._gaps.add,
            self._gaps.reserve,
        )
        if offset >= start:
            return recovery, snapshot is not None
        for i, segment in enumerate(segments):
            next_base = segments.next_base(i)
            if segment.base >= start or (next_base is not None and next_base <= offset):
                continue
            if segment.base > offset and segment.base not in snapshots:
                snapshots.write_durably(segment.base, producers)
            self._meter.expect(1, segment.size_bytes)
            recovery.replay(segment, offset)
        return recovery, snapshot is not None

    def _recover(
        self, recovery: SegmentRecovery, segments: SegmentList, snapshots: ProducerSnapshots, first: int
    ) -> int:
        """Recover the segments from index *first* on, and return the log end offset."""
        ends: list[int] = []
        """The end offset of each recovered segment."""
        earlier_states: list[ProducerStateManager] = []
        """The producer state at the end of each one's predecessor."""
        closed = first
        for i in range(first, len(segments)):
            segment, next_base = segments[i], segments.next_base(i)
            earlier_states.append(recovery.producers)
            if segment.base > segments.first.base:
                if ends and ends[-1] < segment.base:
                    self._resume_after_hole(recovery, segments, snapshots, segment.base)
                self._save_snapshot(snapshots, segment.base, recovery.producers, is_first=i == first)
            ends.append(recovery.recover(segment, next_base, self._settings.index_interval_bytes))
            if next_base is not None and self._can_be_fetched_again((ends[-1], next_base)):
                self._set_aside_after(segment, segments, snapshots)
                recovery.forget_aborted(segment, ends[-1])
                break
            while segment.size_bytes and closed < i:
                closed = self._close(segments, closed)  # no earlier segment can become the active one again
        lost = self._find_gaps(recovery, ends, [segment.base for segment in segments.since(first + 1)])
        while lost and lost[-1] and not segments.active.size_bytes and not self._gaps.load().is_lost(lost[-1]):
            # The offsets before this empty segment are missing, and the bucket may have some of them. End the log
            # before them until `Log.begin` has compared it with the bucket.
            self._gaps.reserve(segments.active.base)
            lost.pop()
            ends.pop()
            remove_files(segments.drop_last(), self._disk)
            recovery.producers = earlier_states.pop()
            recovery.forget_aborted(segments.active, ends[-1])
        while closed < len(segments) - 1:
            closed = self._close(segments, closed)
        for gap in lost:
            if gap is not None:
                self._gaps.add(gap)
        return ends[-1]

    def _save_snapshot(
        self, snapshots: ProducerSnapshots, base: int, producers: ProducerStateManager, *, is_first: bool
    ) -> None:
        """Save the state before a recovered segment. The first one's was loaded from its snapshot, if that exists."""
        if not self._checkpoints.clean and base >= self._checkpoints.recovery_point:
            snapshots.write(base, producers)  # the next flush covers it
        elif not is_first or base not in snapshots:
            snapshots.write_durably(base, producers)

    def _can_be_fetched_again(self, hole: Gap) -> bool:
        return hole[0] < hole[1] and is_mirrored(self._directory) and not self._gaps.load().is_lost(hole)

    def _set_aside_after(self, last: Segment, segments: SegmentList, snapshots: ProducerSnapshots) -> None:
        """Durably remove the segments after *last*, newest first."""
        write_inventory(self._disk, self._directory, (kept for kept in segments.ranges() if kept[0].base < last.base))
        while segments.active is not last:
            snapshots.forget(segments.active.base)
            for path in segments.drop_last().files():
                if path_exists(path):
                    self._context.set_aside.move(self._name, path)
        self._disk.fsync_dir(self._directory)

    def _resume_after_hole(
        self, recovery: SegmentRecovery, segments: SegmentList, snapshots: ProducerSnapshots, base: int
    ) -> None:
        """Reload the producer state from the snapshot at *base*, if there is one, because the missing offsets before it
        may have ended transactions."""
        producers = snapshots.at(base, self._now_ms)
        if producers is not None:
            load_recent_batches(producers, segments, base)
            recovery.producers = producers

    def _find_gaps(self, recovery: SegmentRecovery, ends: list[int], bases: list[int]) -> list[Gap | None]:
        """Return the gap after each segment but the last, or None. In a compacted log, a hole counts as a gap only if a
        truncation has recorded it."""
        dense = not self._settings.compacted and not recovery.sparse
        noted = self._gaps.load()
        return [
            (end, base) if end < base and (dense or noted.holds((end, base))) else None
            for end, base in zip(ends, bases, strict=False)
        ]

    def _close(self, segments: SegmentList, i: int) -> int:
        """Close segment *i* and return the next index."""
        segments[i].close()
        segments[i].loaded = None  # the index cache loads them on first use
        return i + 1

    def _finish_active(self, segment: Segment) -> None:
        segment.extend_indexes(self._disk, self._settings.segment_index_bytes)
        if segment.size_bytes:
            segment.first_append_ms = estimate_first_append_ms(self._directory, segment.base, segment.append_ms)

    @property
    def _start_known(self) -> bool:
        return self._checkpoints.log_start is not None or not self._settings.remote_storage_enable

    def _log_start(self, first_base: int) -> int:
        """Return the checkpointed log start offset, at least *first_base* unless the topic is tiered. A tiered
        partition without a checkpoint entry starts at 0 until the bucket supplies the offset."""
        given = self._checkpoints.log_start
        if self._settings.remote_storage_enable:
            return given or 0
        return first_base if given is None else max(given, first_base)


LOAD_THREADS = 4


def load_logs(context: LogContext, found: Sequence[PartitionToLoad], meter: LoadProgressMeter) -> list[LoadedLog]:
    """Load in parallel, since CRC checks and reads release the GIL. The first error cancels the rest and is raised."""
    for partition in found:
        meter.expect(*estimate_recovery(partition.directory, partition.given))
    meter.begin()

    def load(partition: PartitionToLoad) -> LoadedLog:
        loaded = load_log(context, partition, meter)
        meter.log_done()
        return loaded

    with ThreadPoolExecutor(LOAD_THREADS, thread_name_prefix="open") as threads:
        futures = [threads.submit(load, partition) for partition in found]
        done, _ = wait(futures, return_when=FIRST_EXCEPTION)
        if any(future.exception() for future in done):
            meter.stop()
            threads.shutdown(wait=False, cancel_futures=True)
    failed = [future for future in done if future.exception()]
    return [future.result() for future in failed or futures]


# --- Read-only check for unknown message formats, run before a partition directory is modified.
_NEWEST_SEGMENTS = 16
"""A newer format appears at the end of a log. Older segments are not opened, to keep startup fast."""


def check_formats(directory: Path, recover_from: int | None) -> None:
    """Raise UnknownFormat if the log ends with a batch of an unknown format, or a recent segment starts with one.

    Segments from offset *recover_from* on count as recent. Corruption is ignored here. An unknown batch elsewhere is
    refused when it is first read. Raises OSError.
    """
    with os.scandir(directory) as entries:
        logs = sorted(
            (file.offset, entry.path)
            for entry in entries
            if (file := parse_segment_file(entry.name)) is not None
            and file.suffix is Suffix.LOG
            and file.mark in (Mark.NONE, Mark.SWAP)
            and entry.is_file()
        )
    first = len(logs) - _NEWEST_SEGMENTS
    if recover_from is not None:
        first = min(first, bisect_right(logs, recover_from, key=lambda log: log[0]) - 1)
    for base, path in logs[max(first, 0) :]:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            size_bytes = os.fstat(fd).st_size
            refuse_unknown_format(os.pread(fd, HEADER_BYTES, 0), path, 0, size_bytes, base)
            if path == logs[-1][1]:
                _check_tail(fd, directory / index_file(base), path, base, size_bytes)
        finally:
            os.close(fd)


def _check_tail(fd: int, index: Path, path: str, base: int, size_bytes: int) -> None:
    """Raise UnknownFormat if a batch from the last index entry on has an unknown format. A wrong entry may point at
    bytes that only look like an unknown batch, so a finding is confirmed by a walk from the start of the segment."""
    last = OffsetIndex(read_index_tail(index, OFFSET_ENTRY_BYTES), base).last if is_regular_file(index) else None
    position = 0 if last is None else max(last.position, 0)
    if position and _find_unknown(fd, position, path, base, size_bytes) is None:
        return
    if (found := _find_unknown(fd, 0, path, base, size_bytes)) is not None:
        raise found


def _find_unknown(fd: int, position: int, path: str, base: int, size_bytes: int) -> UnknownFormat | None:
    try:
        for _ in iter_batch_positions(fd, position, size_bytes, path, base):
            pass
    except CorruptFile as error:
        return error if isinstance(error, UnknownFormat) else None
    return None


# --- Restores each producer's recent batches from the tail of the log; a snapshot holds only the last one.
# A client has up to five batches in flight, and resends all of them if a shutdown loses the responses. Each must be
# recognized as a duplicate, even after a roll or restart.
TAIL_BYTES = 4 * MIB
"""How much of the log to search. It must hold five batches of a producer and those of others in between."""
_WINDOW_BYTES = 64 * 1024


def load_recent_batches(producers: ProducerStateManager, segments: SegmentList, stop: int) -> None:
    """Add the batches before offset *stop* to *producers*, the state at that offset. Safe in any thread. Only headers
    are read, and only if a producer wrote in the tail. Corruption ends the search early."""
    oldest = [
        state.batches[0].first_offset for state in producers.producers if 0 < len(state.batches) < RETAINED_BATCHES
    ]
    if not oldest:
        return
    bytes_left, headers = TAIL_BYTES, list[BatchHeader]()
    for segment in reversed(segments.since(0)[: segments.find(stop - 1) + 1]):
        offset, position = _tail_of(segment, bytes_left)
        if offset < max(oldest):  # otherwise all wanted batches are further back
            headers = [*_headers(segment, position, stop), *headers]
        bytes_left -= segment.size_bytes - position
        if bytes_left <= 0:
            break
    producers.recall(headers)


def _tail_of(segment: Segment, tail_bytes: int) -> tuple[int, int]:
    """Return a lower bound for the offset, and the position, of a batch about *tail_bytes* before the end."""
    if segment.size_bytes <= tail_bytes:
        return segment.base, 0
    try:
        entry = OffsetIndex(segment.path(Suffix.INDEX).read_bytes(), segment.base).floor_position(
            segment.size_bytes - tail_bytes
        )
    except FileNotFoundError:
        entry = None
    return (segment.base, 0) if entry is None else (entry.offset, entry.position)


def _headers(segment: Segment, position: int, stop: int) -> Iterator[BatchHeader]:
    """Yield the headers of data batches with a producer id, from *position* to offset *stop* or any corruption."""
    with segment.handle.path.open("rb", buffering=_WINDOW_BYTES) as file:
        while position < segment.size_bytes:
            file.seek(position)
            try:
                header = parse_header(file.read(HEADER_BYTES), 0, segment.where)
            except CorruptFile:
                return
            if header.base_offset >= stop:
                return
            if header.has_producer and not header.control:
                yield header
            position += header.size_bytes
