"""The compaction state of one log: plans a run, builds its job and swaps in the results. Event loop thread only."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.files import Disk
from tierd.storage.compaction.batch_cleaner import UNINDEXED_ABORT, LastBatch
from tierd.storage.compaction.cleaner import remove_marked_files
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.compaction.job import (
    CleanedGroup,
    CleanJob,
    CleanPlan,
    CleanReport,
    EraseJob,
    SourceSegment,
    find_cleanable_range,
    plan_clean,
)
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.file_names import MAX_OFFSET, Mark, Suffix, segment_file
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.recovery.directory_inspection import LOG_LAST
from tierd.storage.recovery.segment_recovery import find_aborted
from tierd.storage.segment.segment import Segment
from tierd.storage.state.segment_inventory import add_to_inventory, write_inventory
from tierd.storage.view import SegmentView

if TYPE_CHECKING:
    from tierd.storage.log.log import Log


class LogCompaction:
    """The compaction state of one log.

    For each run, call `plan`, `job`, `swap_in` for each group, `flush` and `finished`.
    """

    def __init__(self, log: Log) -> None:
        self._log = log
        self._segments = log._segments
        self.cleaned_to: int | None = None
        """The offset below which the log is compacted, as in `cleaner-offset-checkpoint`; None before any run."""
        self.erased_keys_to = 0
        """See `PartitionView`. The daemon sets it from its journal."""
        self.running = False
        """Whether closed segments may be replaced. No upload may start while this is set."""
        self.finished_ms: int | None = None
        """The wall clock time of the last successful run since startup."""
        self.problem: str | None = None
        """Why the last run failed, or None if it succeeded."""

    def know(self, cleaned_to: int | None) -> None:
        """Restore the offset below which the log is compacted from the checkpoint. It is capped at the log end offset,
        because recovery may have truncated the log."""
        self.cleaned_to = None if cleaned_to is None else min(cleaned_to, self._log.log_end)

    def plan(self, earlier_end: int, now_ms: int) -> CleanPlan | None:
        """Return the range to compact now, or None. Raises CorruptFile, OSError."""
        return plan_clean(self._log.view(), earlier_end, self._first_timestamp, now_ms)

    def dirty(self, earlier_end: int) -> CleanPlan | None:
        """Return the cleanable range regardless of its dirty ratio, or None. Raises CorruptFile, OSError."""
        return find_cleanable_range(self._log.view(), earlier_end, self._log._context.clock.now_ms())

    def job(
        self,
        plan: CleanPlan,
        *,
        now_ms: int,
        keep_deletes_from: int,
        memory_bytes: int,
        reserve_bytes: int,
        uploaded_to: int = 0,
    ) -> CleanJob:
        """Collect the cleaner's inputs for *plan*. Raises CorruptFile, OSError.

        They depend on transaction markers up to the log end offset, so flush the log to its end before `swap_in`.
        """
        settings = self._log.settings
        skips_segments = plan.start > self._segments[0].base
        return CleanJob(
            directory=self._log.directory,
            sources=self.list_sources(plan.start, plan.stop),
            first_dirty=plan.first_dirty,
            stop=plan.stop,
            now_ms=now_ms,
            delete_retention_ms=settings.delete_retention_ms,
            segment_bytes=settings.roll_bytes,
            index_bytes=settings.segment_index_bytes,
            index_interval_bytes=settings.index_interval_bytes,
            keep_deletes_from=0 if skips_segments else keep_deletes_from,
            uploaded_to=uploaded_to,
            aborted=self._aborted(plan.start, plan.stop),
            last_batches=self._last_batches(),
            memory_bytes=memory_bytes,
            reserve_bytes=reserve_bytes,
        )

    def erase_job(self, keys: ErasedKeys, *, reserve_bytes: int) -> EraseJob:
        """Collect the inputs for erasing *keys* from the closed segments. Raises CorruptFile, OSError."""
        self._aborted(self._segments[0].base, MAX_OFFSET)  # rebuilds any missing transaction index
        return EraseJob(
            directory=self._log.directory,
            sources=self.list_sources(0, keys.stop),
            keys=keys,
            index_interval_bytes=self._log.settings.index_interval_bytes,
            reserve_bytes=reserve_bytes,
        )

    def list_sources(self, start: int, stop: int) -> tuple[SourceSegment, ...]:
        """Return the closed segments that begin in [start, stop)."""
        return tuple(
            SourceSegment(
                base=segment.base, next_base=next_base, size_bytes=segment.size_bytes, append_ms=segment.append_ms
            )
            for segment, next_base in self._segments.ranges()
            if start <= segment.base < stop
        )

    def swap_in(self, group: CleanedGroup) -> bool:
        """Replace the group's segments with the compacted one. Return False if one of them was deleted meanwhile.

        After False, DiskFull or OSError, abandon the remaining groups: a tombstone must not be removed before the
        records that it deletes. After StorageFailed, a restart completes the swap, and the log must not be written to.
        Startup can finish or undo these steps after a crash:

        1. Rename `.cleaned` to `.swap`, the log last. Startup undoes the swap before this point, and finishes it after.
        2. Rename the old files to `.deleted`. Readers keep their descriptors.
        3. Rename `.swap` to the final names, the log last.

        Renames within a directory are assumed to persist in order, so no step needs an fsync. The caller must `flush`
        before it records the range as compacted.
        """
        segments, disk, directory = self._segments, self._log._context.disk, self._segments.first.directory
        first = segments.find(group.base)
        if tuple(segment.base for segment in segments.closed[first : first + len(group.bases)]) != group.bases:
            remove_marked_files(disk, directory, group.base, Mark.CLEANED)
            return False
        try:
            write_inventory(disk, directory, (kept for kept in segments.ranges() if kept[0].base not in group.bases))
            _rename(disk, directory, group, Mark.CLEANED, Mark.SWAP)
        except DiskFull, OSError:
            for mark in (Mark.SWAP, Mark.CLEANED):  # in this order, because startup finishes a swap without `.cleaned`
                remove_marked_files(disk, directory, group.base, mark)
            raise
        try:
            self._replace_segments(group, first)
            _rename(disk, directory, group, Mark.SWAP, Mark.NONE)
        except (DiskFull, OSError) as error:
            self._log.failed = f"cannot finish swapping in a compacted segment in {directory}: {error}"
            raise StorageFailed(self._log.failed) from error
        add_to_inventory(disk, directory, segments[first], segments[first + 1].base)
        return True

    def _replace_segments(self, group: CleanedGroup, first: int) -> None:
        """Delete the old segments, but keep the first one's snapshot, because the new one has the same base offset."""
        context, delay_ms = self._log._context, self._log.settings.file_delete_delay_ms
        fresh = Segment(self._segments.first.directory, group.base, context.fds, group.size_bytes, group.append_ms)
        fresh.has_txn_index = group.has_txn_index
        old = self._segments.replace(first, len(group.bases), fresh)
        for segment in old:
            context.indexes.forget(segment)
        for segment in old[1:]:
            self._log._snapshots.forget(segment.base)
        context.trash.throw(old[1:], delay_ms)
        context.trash.throw_files([old[0].path(suffix) for suffix in LOG_LAST], delay_ms)
        old[0].handle.drop()

    def flush(self) -> None:
        """Make the completed swaps durable. Safe in any thread. Raises OSError."""
        self._log._context.disk.fsync_dir(self._log.directory)

    def finished(self, report: CleanReport) -> None:
        """Record a finished run, after all its swaps are durable."""
        self.cleaned_to = max(self.cleaned_to or 0, report.cleaned_to)
        self.finished_ms, self.problem = self._log._context.clock.now_ms(), None

    def unindexed(self, error: CorruptFile) -> Callable[[], bool] | None:
        """Return a function that checks, in any thread, whether a missing `.txnindex` caused *error*, or None if it
        cannot have. The function raises CorruptFile, OSError."""
        segment = self._segments[self._segments.find(error.position)]
        if error.reason != UNINDEXED_ABORT or segment.has_txn_index:
            return None
        return lambda: bool(find_aborted(segment.directory, segment.base, segment.size_bytes))

    def expect_index(self, error: CorruptFile) -> None:
        """Mark the segment as having a `.txnindex`, so that its next use rebuilds the file."""
        self._segments[self._segments.find(error.position)].has_txn_index = True

    def _aborted(self, start: int, stop: int) -> tuple[AbortedEntry, ...]:
        """Return the aborted transactions that overlap [start, stop), including those whose marker is later."""
        entries: list[AbortedEntry] = []
        for at in range(self._segments.find(start), len(self._segments)):
            segment = self._segments[at]
            if not segment.has_txn_index:
                continue
            for entry in self._log._context.indexes.aborted(segment, self._segments.next_base(at)).since(start):
                if entry.first_offset < stop:
                    entries.append(entry)
                if entry.last_stable >= stop:
                    return tuple(entries)
        return tuple(entries)

    def _last_batches(self) -> tuple[LastBatch, ...]:
        return tuple(
            LastBatch(state.producer_id, state.batches[-1].last_offset if state.batches else None, state.epoch)
            for state in self._log._producers.producers
        )

    def _first_timestamp(self, view: SegmentView) -> int | None:
        segment = self._segments[self._segments.find(view.base)]
        if not segment.size_bytes:
            return None
        fd = segment.handle.acquire()
        try:
            return parse_header(os.pread(fd, HEADER_BYTES, 0), 0, segment.where).max_timestamp_ms
        finally:
            segment.handle.release()


def _rename(disk: Disk, directory: Path, group: CleanedGroup, old: Mark, new: Mark) -> None:
    for suffix in LOG_LAST:
        if suffix is not Suffix.TXN_INDEX or group.has_txn_index:
            source, target = (directory / segment_file(group.base, suffix, mark) for mark in (old, new))
            disk.replace(source, target)
