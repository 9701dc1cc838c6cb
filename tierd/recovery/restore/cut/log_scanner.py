"""Chooses and downloads the segments that `consistent_offsets.py` needs, and adds them to a `ScannedLog`. Blocking.

An archive may have millions of segments, so only those near the time are read. Each has two times in its metadata: its
*append time*, which is that of its last append on the broker's clock, and its largest timestamp, which may be a
producer's. A segment whose metadata and producer snapshot show no transactions is skipped, unless its timestamps are
needed. A needed segment that is missing or corrupt raises CutPointUnreadable, because it could hide a marker.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.log_stream import Batches
from tierd.reader.segments.prefix import SegmentPrefix, producers_after
from tierd.reader.segments.replacements import require_current
from tierd.recovery.restore.cut.transaction_scan import (
    MAX_DELAY_MS,
    CutPointUnreadable,
    CutSegmentReader,
    Transaction,
    TransactionScan,
    has_transactional_producer,
    read_each,
)
from tierd.recovery.restore.plan import PartitionRestorePlan, PrefixList
from tierd.recovery.restore.restorer import RestoreProgress
from tierd.remote.errors import NotFound
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.format.rewrites import is_rewritten
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.snapshot_file import ProducerEntry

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
            raise _explain_unreadable(self._bucket, log.plan, index, error) from error
        log.end_points.setdefault(index, {}).update(timeline.end_points)  # no two threads scan the same segment at once
        return timeline

    def _may_have_transactions(self, log: ScannedLog, index: int) -> bool:
        segment = log.prefixes[index].segment
        has_aborts = segment.layout.transaction is not None
        if has_aborts or not segment.has_snapshot:
            return True
        return has_transactional_producer(read_producers_after(self._bucket, log.plan, index))


def read_producers_after(bucket: Bucket, plan: PartitionRestorePlan, index: int) -> list[ProducerEntry]:
    """Return the producer state at the end of the segment at *index*. Raises CutPointUnreadable."""
    try:
        return producers_after(bucket, plan.prefixes, index).entries()
    except (NotFound, CorruptFile) as error:
        raise _explain_unreadable(bucket, plan, index, error) from error


def _largest_timestamp_ms(prefix: SegmentPrefix) -> int:
    return prefix.segment.largest_timestamp_ms or 0


def _ends_after(prefix: SegmentPrefix, time_ms: int) -> bool:
    """Return whether the segment ends at or after *time_ms* according to both the broker and the clients."""
    return min(prefix.segment.append_ms, _largest_timestamp_ms(prefix)) >= time_ms


def _explain_unreadable(bucket: Bucket, plan: PartitionRestorePlan, index: int, error: Exception) -> CutPointUnreadable:
    """Raises SegmentReplaced if the segment at *index*, or the previous one, was only rewritten."""
    for prefix in plan.prefixes[max(index - 1, 0) : index + 1]:
        require_current(bucket, prefix.segment)
    return CutPointUnreadable(
        f"cannot find a consistent end of {plan.name}: a segment is missing or corrupt: {error}; choose an earlier "
        "time with --until, select other topics, or use --no-consistent"
    )


# --- Scans one segment for its transactions, and for where the log ended at the time of a cut. No I/O of its own.
# `ScannedLog` combines the results of a partition's segments. A wrong timestamp must not keep a late record or
# drop an early one where better evidence exists, so each kind of time counts differently:
#
# - Markers and LogAppendTime batches have the broker's clock, and *prove* when they were appended.
# - Other timestamps come from clients and may be anything, so they count only within a `Window` of offsets. If nothing
#   is known of its start, they end the log only if no earlier timestamp follows.
# - A segment's append time is only an upper bound. If watch mode uploaded only a part of Kafka's file, it is the time
#   of the whole file, which kept growing while a transaction held back the rest.
@dataclass(frozen=True, slots=True)
class Window:
    """The offsets [start, stop) of a partition, among which the first one that was appended after a time must be."""

    start: int = 0
    stop: int = 2**63
    start_ms: int | None = None
    """A time at which none of them was committed yet, if one is known."""
    stop_ms: int | None = None
    """A time at which all of them were."""


EndPoint = tuple[int, int]
"""An end offset, and its byte position in the segment. A scan creates one for each batch, so it is a plain tuple."""


@dataclass(slots=True)
class SegmentTimeline:
    segment: RemoteSegment
    transactions: TransactionScan
    until_ms: int
    previous_append_ms: int
    """The append time of the previous segment, or -1."""
    window: Window = field(default_factory=Window)
    broker_cut: int | None = None
    """The offset of the first batch that a broker dated `until_ms` or later. The scan ignores all from there on."""
    client_cut: int | None = None
    """The offset from which clients dated all batches `until_ms` or later."""
    last_early: int = -1
    """The offset of the last batch that is dated before `until_ms`, and may have been appended before it."""
    last_proven: int = -1
    """The offset of the last batch that a broker dated before `until_ms`."""
    last_unproven: int = -1
    """The offset of the last batch in the window that is neither dated by a broker nor decided by a marker."""
    is_misdated: bool = False
    """Whether such a batch has a timestamp at which it cannot have been appended."""
    end_points: dict[int, EndPoint] = field(default_factory=dict)
    """For each offset at which the log may be cut, the point before the transactional batches that directly precede
    it. Without their markers, there is no reason to restore those."""

    def run(self, batches: Batches) -> SegmentTimeline:
        """Raises whatever *batches* raises."""
        end = (self.segment.base, 0)
        bounds_ahead = [offset for offset in (self.window.stop, self.window.start) if offset >= self.segment.base]
        for position, header, batch in batches:
            while bounds_ahead and bounds_ahead[-1] < header.next_offset:
                self.end_points[bounds_ahead.pop()] = end
            is_dated_by_broker = header.control or header.log_append_time
            if is_dated_by_broker:
                self.end_points[header.base_offset] = end
                if header.max_timestamp_ms >= self.until_ms:
                    self.broker_cut = header.base_offset
                    return self
                self.last_proven = header.base_offset
            elif not header.transactional and self.window.start <= header.base_offset < self.window.stop:
                self._check_unproven(header)
            self._update_client_cut(header, end)
            self.transactions.add(header, batch)
            if header.control or not header.transactional:
                end = (header.next_offset, position + header.size_bytes)
        self.end_points[self.segment.next_base] = end
        for offset in bounds_ahead:
            if offset < self.segment.next_base:  # compaction has removed the last batches
                self.end_points[offset] = end
        return self

    def _check_unproven(self, header: BatchHeader) -> None:
        """Compare a client's timestamp with the times between which its batch must have been appended."""
        earliest_ms = self.window.start_ms or 0
        latest_ms = min(self.window.stop_ms or self.segment.append_ms, self.segment.append_ms)
        self.last_unproven = header.base_offset
        if not earliest_ms - MAX_CLOCK_SKEW_MS <= header.max_timestamp_ms <= latest_ms + MAX_CLOCK_SKEW_MS:
            self.is_misdated = True

    def _update_client_cut(self, header: BatchHeader, end: EndPoint) -> None:
        is_segment_early = self.segment.append_ms < self.until_ms
        is_segment_much_later = self.previous_append_ms - MAX_DELAY_MS >= self.until_ms
        is_proven_early = header.base_offset == self.last_proven or header.base_offset < self.window.start
        is_dated_early = header.max_timestamp_ms < self.until_ms
        overrules_late_timestamps = is_dated_early and self.window.start_ms is None
        if is_proven_early or is_segment_early or overrules_late_timestamps:
            self.client_cut = None
            if is_proven_early or not is_segment_much_later:
                self.last_early = header.base_offset
            return
        if self.client_cut is not None or is_dated_early:
            return
        # A timestamp after the segment's last append says nothing about the time at which the batch was appended.
        is_plausible = header.max_timestamp_ms <= self.segment.append_ms
        if is_plausible or is_segment_much_later:
            self.client_cut = header.base_offset
            self.end_points[header.base_offset] = end


# --- What the segments that were read so far show about one partition at the time of a cut. No I/O.
# `LogScanner` fills it, and `consistent_offsets.py` decides from it. A *segment index* is a position in
# `plan.prefixes`. Three offsets answer where the log ended at the time:
#
# | Offset          | Evidence                                                                                         |
# |-----------------|--------------------------------------------------------------------------------------------------|
# | `broker_cut`    | The first batch that a broker dated at or after the time. It is certain, but only an upper bound |
# | `timestamp_cut` | Lower if the producers dated the batches before it at or after the time too                      |
# | `end`           | That offset, moved into the `window` that snapshots and commits allow                            |
@dataclass(slots=True)
class ScannedLog:
    plan: PartitionRestorePlan
    until_ms: int
    window: Window = field(default_factory=Window)
    timelines: dict[int, SegmentTimeline] = field(default_factory=dict)
    """By segment index, the segments that were read."""
    end_points: dict[int, dict[int, EndPoint]] = field(default_factory=dict)
    """By segment index, the `SegmentTimeline.end_points` of all scans, whatever their time."""
    visited: set[int] = field(default_factory=set)
    """The indexes of the segments that were read, or that need not be because they have no transactions."""
    unfinished: list[Transaction] = field(default_factory=list)
    """The transactions that were open at the time."""
    unread_from: int | None = None
    """Where the search for markers stopped, if before the end of the log."""

    @property
    def id(self) -> PartitionId:
        return self.plan.source

    @property
    def prefixes(self) -> PrefixList:
        return self.plan.prefixes

    @property
    def broker_cut(self) -> int:
        """The log end offset if no batch that a broker dated at or after the time was found."""
        cuts = (timeline.broker_cut for timeline in self.timelines.values())
        return min((cut for cut in cuts if cut is not None), default=self.plan.log_end)

    @property
    def markers_known_to(self) -> int:
        """The log must not end after this offset, because it could then keep a commit that was never examined."""
        return self.broker_cut if self.unread_from is None else min(self.broker_cut, self.unread_from)

    @property
    def timestamp_cut(self) -> int:
        """A batch from before the time overrules the late timestamps of the batches that precede it."""
        stop = self.broker_cut
        timelines = self.timelines.values()
        last_early = max((timeline.last_early for timeline in timelines if timeline.last_early < stop), default=-1)
        candidates = (self.unread_from, *(timeline.client_cut for timeline in timelines))
        return min([stop, *(cut for cut in candidates if cut is not None and cut > last_early)])

    @property
    def end(self) -> int:
        return min(max(self.timestamp_cut, self.window.start), self.window.stop, self.plan.log_end)

    @property
    def unproven_segments(self) -> list[int]:
        """The indexes of the segments that may have records of which only the producer's timestamp shows the time."""
        start = max([self.window.start, *(timeline.last_proven + 1 for timeline in self.timelines.values())])
        stop = min(self.window.stop, self.broker_cut)
        indexes = []
        for index, prefix in self.prefixes.select_since(self.until_ms):
            if not prefix.size_bytes or prefix.segment.append_ms < self.until_ms:
                continue  # it has no record from after the time
            if max(start, prefix.base) >= min(stop, prefix.stop):
                continue  # none of its offsets is in doubt
            if index not in self.timelines or self.timelines[index].last_unproven >= start:
                indexes.append(index)
        return indexes

    @property
    def is_misdated(self) -> bool:
        return any(timeline.is_misdated for timeline in self.timelines.values())

    @property
    def has_long_transaction(self) -> bool:
        """Whether an unfinished transaction began over `MAX_DELAY_MS` before the time, by its segment's append time."""
        return any(self._find_began_by_ms(txn) < self.until_ms - MAX_DELAY_MS for txn in self.unfinished)

    def _find_began_by_ms(self, txn: Transaction) -> int:
        """A merged segment has the append time of its last source, so the transaction's own time counts there."""
        segment, began_ms = self.prefixes[max(0, self.index_of(txn.first))].segment, self.with_start(txn).began_ms
        is_merged = began_ms is not None and is_rewritten(segment.segment_id)
        return min(segment.append_ms, began_ms or 0) if is_merged else segment.append_ms

    @property
    def has_gap(self) -> bool:
        """Whether offsets are missing before the first batch that is known to be after the time."""
        cut = self.timestamp_cut
        if cut != self.plan.log_end:
            return any(start <= cut for start, _ in self.plan.missing)
        archived_end = self.prefixes[-1].stop if self.prefixes else self.plan.log_start
        is_rest_purged = any(gap.start <= archived_end < gap.stop for gap in self.plan.purged)
        lacks_last_offsets = archived_end < cut and not is_rest_purged
        return bool(self.plan.missing) or lacks_last_offsets

    def index_of(self, offset: int) -> int:
        """Return the index of the last segment that begins at or before *offset*, or -1."""
        return bisect_right(self.prefixes, offset, key=lambda prefix: prefix.base) - 1

    def list_ended(self) -> Iterator[Transaction]:
        """Yield the transactions whose marker was read and precedes `broker_cut`."""
        stop = self.broker_cut
        for timeline in self.timelines.values():
            yield from (self.with_start(txn) for txn in timeline.transactions.ended if not txn.is_cut_at(stop))

    def with_start(self, txn: Transaction) -> Transaction:
        """Return *txn* with the epoch and times of its first batch, if that is in an earlier segment that was read."""
        timeline = self.timelines.get(self.index_of(txn.first))
        start = None if timeline is None else timeline.transactions.open.get(txn.producer_id)
        if start is None or start.first != txn.first:
            return txn
        return replace(txn, epoch=start.epoch, began_ms=start.began_ms, not_before_ms=start.not_before_ms)

    def truncate(self, end: int, *, unlowered_end: int) -> PartitionRestorePlan:
        """Return the plan up to *end*, without the transactional batches that directly precede it.

        An end before *unlowered_end* is reported as lowered for a transaction.
        """
        position = None
        index = self.index_of(end)
        while end in self.end_points.get(index, ()):
            end, position = self.end_points[index][end]
            if position:
                break
            index -= 1  # nothing of this segment remains, and the previous one may end with such batches too
        if end >= self.plan.log_end:
            return self.plan
        return self.plan.cut_at(end, position, is_lowered=end < unlowered_end)
