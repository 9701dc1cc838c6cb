"""The compaction state of one log: plans a run, builds its job and swaps in the results. Event loop thread only."""

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile
from tierd.storage.compaction.batch_cleaner import LastBatch
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport, SourceSegment
from tierd.storage.compaction.planner import CleanPlan, find_cleanable_range, plan_clean
from tierd.storage.compaction.segment_swap import swap_in
from tierd.storage.compaction.transaction_tracker import UNINDEXED_ABORT
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.recovery.txn_index_rebuild import find_aborted
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.log_context import LogContext
from tierd.storage.state.producer_snapshots import ProducerSnapshots
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.view import SegmentView

if TYPE_CHECKING:
    from tierd.storage.log.log import Log


class LogCompaction:
    """The compaction state of one log.

    For each run, call `plan`, `job`, `swap_in` for each group, `flush` and `finished`.
    """

    def __init__(
        self,
        log: Log,
        segments: SegmentList,
        snapshots: ProducerSnapshots,
        context: LogContext,
        producers: Callable[[], ProducerStateManager],
    ) -> None:
        self._log = log
        self._segments = segments
        self._snapshots = snapshots
        self._context = context
        self._producers = producers
        self.cleaned_to: int | None = None
        """The offset below which the log is compacted, as in `cleaner-offset-checkpoint`; None before any run."""
        self.running = False
        """Whether closed segments may be replaced. No upload may start while this is set."""
        self.finished_ms: int | None = None
        """The wall clock time of the last successful run since startup."""
        self.problem: str | None = None
        """Why the last run failed, or None if it succeeded."""

    def rehomed(self, context: LogContext) -> LogCompaction:
        """Return a copy for the log's new data directory. No run may be in progress."""
        moved = LogCompaction(self._log, self._segments, self._snapshots, context, self._producers)
        moved.cleaned_to, moved.finished_ms, moved.problem = self.cleaned_to, self.finished_ms, self.problem
        return moved

    def know(self, cleaned_to: int | None) -> None:
        """Restore the offset below which the log is compacted from the checkpoint. It is capped at the log end offset,
        because recovery may have truncated the log."""
        self.cleaned_to = None if cleaned_to is None else min(cleaned_to, self._log.log_end)

    def plan(self, copied_to: int | None, now_ms: int) -> CleanPlan | None:
        """Return the range to compact now, or None. Raises CorruptFile, OSError."""
        return plan_clean(self._log.view(), copied_to, self._first_timestamp, now_ms)

    def dirty(self, copied_to: int | None) -> CleanPlan | None:
        """Return the cleanable range regardless of its dirty ratio, or None. Raises CorruptFile, OSError."""
        return find_cleanable_range(self._log.view(), copied_to, self._context.clock.now_ms())

    def job(
        self, plan: CleanPlan, *, now_ms: int, keep_deletes: bool, memory_bytes: int, reserve_bytes: int
    ) -> CleanJob:
        """Collect the cleaner's inputs for *plan*. Raises CorruptFile, OSError.

        They depend on transaction markers up to the log end offset, so flush the log to its end before `swap_in`.
        """
        settings = self._log.settings
        sources = tuple(
            SourceSegment(
                base=segment.base, next_base=next_base, size_bytes=segment.size_bytes, append_ms=segment.append_ms
            )
            for segment, next_base in self._segments.ranges()
            if plan.start <= segment.base < plan.stop
        )
        skips_segments = plan.start > self._segments[0].base
        return CleanJob(
            directory=self._log.directory,
            sources=sources,
            first_dirty=plan.first_dirty,
            stop=plan.stop,
            now_ms=now_ms,
            delete_retention_ms=settings.delete_retention_ms,
            segment_bytes=settings.roll_bytes,
            index_bytes=settings.segment_index_bytes,
            index_interval_bytes=settings.index_interval_bytes,
            keep_deletes=keep_deletes or skips_segments,
            aborted=self._aborted(plan.start, plan.stop),
            last_batches=self._last_batches(),
            memory_bytes=memory_bytes,
            reserve_bytes=reserve_bytes,
        )

    def swap_in(self, group: CleanedGroup) -> bool:
        """Replace the group's segments with the compacted one. Return False if one of them was deleted meanwhile.

        After False, DiskFull or OSError, abandon the remaining groups: a tombstone must not be removed before the
        records that it deletes. After StorageFailed, a restart completes the swap.
        """
        log = self._log
        try:
            return swap_in(self._context, self._segments, self._snapshots, group, log.settings.file_delete_delay_ms)
        except StorageFailed as error:
            log.failed = str(error)
            raise

    def flush(self) -> None:
        """Make the completed swaps durable. Safe in any thread. Raises OSError."""
        self._context.disk.fsync_dir(self._log.directory)

    def finished(self, report: CleanReport) -> None:
        """Record a finished run, after all its swaps are durable."""
        self.cleaned_to = max(self.cleaned_to or 0, report.cleaned_to)
        self.finished_ms, self.problem = self._context.clock.now_ms(), None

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
            for entry in self._context.indexes.aborted(segment, self._segments.next_base(at)).since(start):
                if entry.first_offset < stop:
                    entries.append(entry)
                if entry.last_stable >= stop:
                    return tuple(entries)
        return tuple(entries)

    def _last_batches(self) -> tuple[LastBatch, ...]:
        return tuple(
            LastBatch(state.producer_id, state.batches[-1].last_offset if state.batches else None, state.epoch)
            for state in self._producers().producers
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
