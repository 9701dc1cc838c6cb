"""Chooses and downloads the segments that `cut_finder.py` needs, and adds them to a `ScannedLog`. Blocking.

An archive may have millions of segments, so only those near the time are read. Each has two times in its metadata: its
*append time*, which is that of its last append on the broker's clock, and its largest timestamp, which may be a
producer's. A segment whose metadata and producer snapshot show no transactions is skipped, unless its timestamps are
needed. A needed segment that is missing or corrupt raises CutPointUnreadable, because it could hide a marker.
"""

from collections.abc import Callable, Iterable

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.tiering.download.segment_prefix import SegmentPrefix, producers_after
from tierd.tools.restore.cut.consistent.scanned_log import ScannedLog
from tierd.tools.restore.cut.consistent.segment_timeline import SegmentTimeline, Window
from tierd.tools.restore.cut.transaction_scan import (
    MAX_DELAY_MS,
    CutPointUnreadable,
    CutSegmentReader,
    Transaction,
    TransactionScan,
    has_transactional_producer,
    read_each,
)
from tierd.tools.restore.plan import PartitionRestorePlan
from tierd.tools.restore.restorer import RestoreProgress

_NEVER_MS = 2**63


class LogScanner:
    """Threads may use it at once for different logs. *until_ms* is the time before any commit has moved it."""

    def __init__(self, bucket: Bucket, until_ms: int, report: Callable[[RestoreProgress], None]) -> None:
        self._bucket = bucket
        self._until_ms = until_ms
        self._reader = CutSegmentReader(bucket, report)

    def read_to_cut(self, log: ScannedLog) -> None:
        """Find where the log ended at its time, and the transactions that were open there, with their first batches."""
        prefixes = log.prefixes
        if not prefixes:
            return
        dated_later = {
            index: prefix.segment.append_ms
            for index, prefix in prefixes.select_since(log.until_ms)
            if _largest_timestamp_ms(prefix) >= log.until_ms
        }
        # Timestamps in the future do not make a segment later, but its markers must be checked.
        recent_ms = log.until_ms - MAX_DELAY_MS
        self._visit(log, [index for index, append_ms in dated_later.items() if recent_ms <= append_ms < log.until_ms])
        later = [index for index, append_ms in dated_later.items() if append_ms >= log.until_ms]
        first_unread = self._read_until_late_marker(log, later)
        log.unfinished = self._find_unfinished(log, first_unread)
        self._visit(log, {max(0, log.index_of(txn.first)) for txn in log.unfinished})

    def _read_until_late_marker(self, log: ScannedLog, later: list[int]) -> int | None:
        """Visit the *later* segments in order, twice as many in each round. Return the first one left out, if any.

        The search ends at `broker_cut`. A log without one is read only until `MAX_DELAY_MS` after the time.
        """
        prefixes = log.prefixes
        done = 0
        round_size = 1
        while done < len(later) and prefixes[later[done]].base < log.broker_cut:
            has_cut = log.timestamp_cut < log.plan.log_end
            if has_cut and _ends_after(prefixes[later[done] - 1], log.until_ms + MAX_DELAY_MS):
                log.unread_from = prefixes[later[done]].base
                break
            self._visit(log, later[done : done + round_size], needs_timestamps=not has_cut)
            done += round_size
            round_size *= 2
        return later[done] if done < len(later) else None

    def _find_unfinished(self, log: ScannedLog, first_unread: int | None) -> list[Transaction]:
        """Return the transactions that are open where the search ended."""
        stop = log.broker_cut
        if stop < log.plan.log_end:
            return list(log.timelines[log.index_of(stop)].transactions.open.values())
        if first_unread is not None:
            last_index = first_unread - 1
        elif log.plan.open_from is not None:
            last_index = len(log.prefixes) - 1
        else:
            return []
        producers = read_producers_after(self._bucket, log.plan, last_index)
        return list(TransactionScan(log.id).load(producers).open.values())

    def read_markers_since(self, log: ScannedLog, since_ms: int) -> None:
        """Read the segments that may have markers between *since_ms* and the cut."""
        before = log.prefixes[: log.index_of(log.broker_cut) + 1].select_since(since_ms)
        self._visit(
            log, [index for index, prefix in before if since_ms <= self._last_batch_ms(prefix) < self._until_ms]
        )

    def _last_batch_ms(self, prefix: SegmentPrefix) -> int:
        """Return the segment's largest timestamp, or its append time if that timestamp is not before the cut."""
        largest_ms = _largest_timestamp_ms(prefix)
        return largest_ms if largest_ms < self._until_ms else prefix.segment.append_ms

    def read_window(self, log: ScannedLog) -> None:
        """Read the segments at both ends of the window, if timestamps must place the end.

        Wrong timestamps show there.
        """
        if log.window.start >= log.window.stop or not log.unproven_segments:
            return
        has_moved_back = log.until_ms != self._until_ms
        if has_moved_back:
            self.read_to_cut(log)
        unproven = log.unproven_segments
        outermost = set(unproven[:1])
        if log.window.stop_ms:
            outermost.update(unproven[-1:])
        for index in outermost - log.timelines.keys():
            log.timelines[index] = self._scan(log, index, log.until_ms, log.window)

    def read_position(self, log: ScannedLog, end: int) -> None:
        """Read the segment that has offset *end*, unless the byte position of that offset is known."""
        index = log.index_of(end)
        if index < 0:
            return
        prefix = log.prefixes[index]
        splits_segment = prefix.size_bytes > 0 and prefix.base < end < prefix.stop
        if splits_segment and end not in log.end_points.get(index, ()):
            self._scan(log, index, _NEVER_MS, Window(end, end))

    def _visit(self, log: ScannedLog, indexes: Iterable[int], *, needs_timestamps: bool = False) -> None:
        """Read those of the segments that may have transactions, or all with *needs_timestamps*, in parallel."""
        found: dict[int, SegmentTimeline] = {}

        def scan(index: int) -> None:
            if not log.prefixes[index].size_bytes:
                return
            if needs_timestamps or self._may_have_transactions(log, index):
                found[index] = self._scan(log, index, log.until_ms, log.window)

        unread = [index for index in indexes if index not in log.visited]
        log.visited.update(unread)
        with self._bucket.transfers.group() as group:
            read_each(group, scan, unread)
        log.timelines |= {index: found[index] for index in unread if index in found}

    def _scan(self, log: ScannedLog, index: int, until_ms: int, window: Window) -> SegmentTimeline:
        segment = log.prefixes[index].segment
        transactions = TransactionScan(log.id)
        previous_append_ms = log.prefixes[index - 1].segment.append_ms if index else -1
        try:
            with self._reader.open(log.plan, index, transactions) as batches:
                timeline = SegmentTimeline(segment, transactions, until_ms, previous_append_ms, window).run(batches)
        except (NotFound, CorruptFile) as error:
            raise _explain_unreadable(log.plan, error) from error
        log.end_points.setdefault(index, {}).update(timeline.end_points)  # no two threads scan the same segment at once
        return timeline

    def _may_have_transactions(self, log: ScannedLog, index: int) -> bool:
        layout = log.prefixes[index].segment.layout
        has_aborts = layout.transaction is not None
        if has_aborts or not layout.producer_snapshot.length:
            return True
        return has_transactional_producer(read_producers_after(self._bucket, log.plan, index))


def read_producers_after(bucket: Bucket, plan: PartitionRestorePlan, index: int) -> list[ProducerEntry]:
    """Return the producer state at the end of the segment at *index*. Raises CutPointUnreadable."""
    try:
        return producers_after(bucket, plan.prefixes, index).entries()
    except (NotFound, CorruptFile) as error:
        raise _explain_unreadable(plan, error) from error


def _largest_timestamp_ms(prefix: SegmentPrefix) -> int:
    return prefix.segment.largest_timestamp_ms or 0


def _ends_after(prefix: SegmentPrefix, time_ms: int) -> bool:
    """Return whether the segment ends at or after *time_ms* according to both the broker and the clients."""
    return min(prefix.segment.append_ms, _largest_timestamp_ms(prefix)) >= time_ms


def _explain_unreadable(plan: PartitionRestorePlan, error: Exception) -> CutPointUnreadable:
    return CutPointUnreadable(
        f"cannot find a consistent end of {plan.name}: a segment is missing or corrupt: {error}; choose an earlier "
        "time with --until, select other topics, or use --no-consistent"
    )
