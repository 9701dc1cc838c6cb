"""Finds the end offsets of a consistent restore, given a time through which all partitions are archived. Blocking.

Each log ends at that time on the broker's clock. A transaction with a marker before that time has all its records in
the bucket, because they were acknowledged before any marker was written. Its other markers may be later or missing;
`commit_boundaries` then moves the ends back. Only segments near the time are read, in parallel.
"""

import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.tiering.restore.commit_boundaries import MAX_SEARCH_MS, Marker, TransactionPart, find_commit_cuts
from tierd.tiering.restore.journal import ConsistentTime
from tierd.tiering.restore.plan import PartitionPlan, RestorePlan
from tierd.tiering.restore.point_in_time import CutPointUnreadable
from tierd.tiering.restore.restorer import RestoreProgress
from tierd.tiering.restore.segment_prefix import SegmentPrefix, producers_after, producers_before
from tierd.tiering.restore.segment_timeline import MAX_DELAY_MS, SegmentTimeline
from tierd.tiering.restore.transaction_boundaries import SPREAD_MS
from tierd.tiering.segments.remote_batches import remote_batches
from tierd.tiering.segments.stoppable_group import stoppable_group

_CONTEXT_MS = MAX_SEARCH_MS + SPREAD_MS


@dataclass(frozen=True, slots=True)
class ConsistentCut:
    plans: Sequence[PartitionPlan]
    is_estimate: bool
    """Whether the logs did not show for certain which markers belong to the same transaction."""
    with_gaps: tuple[str, ...]
    """The partitions that lack offsets which may be from before the time, even if they are after the new end."""
    complete_ms: int
    """The time of the earliest COMMIT marker that was removed, or else the requested time."""


@dataclass(slots=True)
class _Log:
    plan: PartitionPlan
    timelines: dict[int, SegmentTimeline] = field(default_factory=dict)
    """By index in `prefixes`."""
    visited: set[int] = field(default_factory=set)
    unfinished: list[TransactionPart] = field(default_factory=list)
    """The transactions that were open at the time of the cut."""
    unread_from: int | None = None
    """Where the search for markers stopped, if before the end of the log."""

    @property
    def prefixes(self) -> Sequence[SegmentPrefix]:
        return self.plan.prefixes

    @property
    def broker_cut(self) -> int:
        cuts = (timeline.broker_cut for timeline in self.timelines.values())
        return min((cut for cut in cuts if cut is not None), default=self.plan.log_end)

    @property
    def cut(self) -> int:
        """The end offset according to the time alone. A batch before the time overrules earlier client timestamps."""
        stop, timelines = self.broker_cut, self.timelines.values()
        start = max((timeline.last_early for timeline in timelines if timeline.last_early < stop), default=-1)
        cuts = (self.unread_from, *(timeline.client_cut for timeline in timelines))
        return min([stop, *(cut for cut in cuts if cut is not None and cut > start)])

    @property
    def has_gap(self) -> bool:
        """Whether offsets are missing before the first batch that is known to be after the time."""
        cut, archived_end = self.cut, self.prefixes[-1].stop if self.prefixes else self.plan.log_start
        if cut == self.plan.log_end:
            return bool(self.plan.missing) or archived_end < cut
        return any(start <= cut for start, _ in self.plan.missing)

    def index_of(self, offset: int) -> int:
        return bisect_right(self.prefixes, offset, key=lambda prefix: prefix.base) - 1

    def markers(self) -> Iterator[Marker]:
        stop = self.broker_cut
        for timeline in self.timelines.values():
            yield from (
                replace(item, part=self.with_start(item.part)) for item in timeline.markers if item.offset < stop
            )

    def with_start(self, part: TransactionPart) -> TransactionPart:
        """Return *part* with its start times, if it began in an earlier segment that was read."""
        timeline = self.timelines.get(self.index_of(part.first))
        found = None if timeline is None else timeline.open.get(part.producer_id)
        return found if found is not None and found.first == part.first else part

    def truncated_plan(self, end: int) -> PartitionPlan:
        cut, position = end, None
        at = self.index_of(end)
        while at in self.timelines and cut in self.timelines[at].trimmed:
            cut, position = self.timelines[at].trimmed[cut]
            if position:
                break
            at -= 1
        return self.plan if cut >= self.plan.log_end else self.plan.cut_at(cut, position, is_lowered=cut < self.cut)


@dataclass(slots=True)
class ConsistentCutFinder:
    """Cuts partitions at *until_ms*, so that each transaction is committed in all of them or none. Call `run` once."""

    bucket: Bucket
    until_ms: int
    report: Callable[[RestoreProgress], None] = lambda _: None
    """Receives the number and size of the segments read so far."""
    skew_ms: int = MAX_CLOCK_SKEW_MS
    """Commits that are dated this close to the time are removed, because the records of their transaction may be after
    it on another broker's clock."""
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _read: int = 0
    _bytes: int = 0

    def run(self, plans: Iterable[PartitionPlan]) -> ConsistentCut:
        """Raises CutPointUnreadable, KeyMissing, RemoteUnavailable."""
        logs = [_Log(plan) for plan in plans]
        with use_priority(Priority.BULK), stoppable_group(self.bucket) as (self.bucket, group):
            list(group.imap(self._read_forward, logs))
            unfinished = [log.with_start(part) for log in logs for part in log.unfinished]
            opened_ms = min([self.until_ms, *(part.began_ms or 0 for part in unfinished)])
            earliest_ms = max(opened_ms, self.until_ms - MAX_DELAY_MS)
            while True:
                since_ms = earliest_ms - 2 * _CONTEXT_MS
                for future in [group.submit(self._read_since, log, since_ms) for log in logs]:
                    future.result()
                markers = (marker for log in logs for marker in log.markers())
                ends = {log.plan.source: log.cut for log in logs}
                cuts = find_commit_cuts(ends, markers, unfinished, self.until_ms, self.skew_ms)
                if cuts.earliest_ms - _CONTEXT_MS >= since_ms:
                    break
                earliest_ms = 2 * cuts.earliest_ms - self.until_ms  # doubling the distance bounds the number of rounds
        truncated = [log.truncated_plan(cuts.ends[log.plan.source]) for log in logs]
        with_gaps = tuple(str(log.plan.name) for log in logs if log.has_gap)
        return ConsistentCut(truncated, cuts.is_estimate, with_gaps, cuts.earliest_ms)

    def _read_forward(self, log: _Log) -> None:
        """Find the cut, and the transactions that are open at its time. Each round reads twice as many segments."""
        prefixes, until_ms = log.prefixes, self.until_ms
        if not prefixes:
            return
        later = [at for at, item in enumerate(prefixes) if (item.segment.largest_timestamp_ms or 0) >= until_ms]
        # Timestamps in the future do not make a segment later, but its markers must be checked.
        self._visit(log, [at for at in later if until_ms - MAX_DELAY_MS <= prefixes[at].segment.append_ms < until_ms])
        later = [at for at in later if prefixes[at].segment.append_ms >= until_ms]
        start, count = 0, 1
        while start < len(later) and prefixes[later[start]].base < log.broker_cut:
            has_cut = log.cut < log.plan.log_end
            if has_cut and _is_after(prefixes[later[start] - 1], until_ms + MAX_DELAY_MS):
                log.unread_from = prefixes[later[start]].base
                break
            self._visit(log, later[start : start + count], is_required=not has_cut)
            start, count = start + count, 2 * count
        stop = log.broker_cut
        if stop < log.plan.log_end:
            log.unfinished = list(log.timelines[log.index_of(stop)].open.values())
        elif start < len(later) or log.plan.open_from is not None:
            at = later[start] - 1 if start < len(later) else len(prefixes) - 1
            timeline = SegmentTimeline(prefixes[at].segment, until_ms, -1).run(self._producers_after(log, at), ())
            log.unfinished = list(timeline.open.values())
        self._visit(log, {max(0, log.index_of(part.first)) for part in log.unfinished})

    def _read_since(self, log: _Log, since_ms: int) -> None:
        """Read the segments that may have markers between *since_ms* and the cut."""
        before = enumerate(log.prefixes[: log.index_of(log.broker_cut) + 1])
        self._visit(log, [at for at, item in before if since_ms <= self._last_batch_ms(item) < self.until_ms])

    def _last_batch_ms(self, prefix: SegmentPrefix) -> int:
        """Return the segment's largest timestamp, or its append time if that timestamp is not before the cut."""
        largest_ms = prefix.segment.largest_timestamp_ms or 0
        return largest_ms if largest_ms < self.until_ms else prefix.segment.append_ms

    def _visit(self, log: _Log, indexes: Iterable[int], *, is_required: bool = False) -> None:
        """Read those of the segments that may have transactions, or all if *is_required*."""
        unread = [at for at in indexes if at not in log.visited]
        log.visited.update(unread)
        with self.bucket.transfers.group() as group:
            for at, timeline in zip(
                unread, group.imap(lambda at: self._scan(log, at, is_required), unread), strict=True
            ):
                if timeline is not None:
                    log.timelines[at] = timeline

    def _scan(self, log: _Log, at: int, is_required: bool) -> SegmentTimeline | None:
        prefix, name = log.prefixes[at], log.plan.name
        previous_ms = log.prefixes[at - 1].segment.append_ms if at else -1
        try:
            if not prefix.size_bytes or not (is_required or self._may_have_transactions(log, at)):
                return None
            producers = producers_before(self.bucket, log.prefixes, at).entries()
            with remote_batches(self.bucket, prefix.segment, prefix.size_bytes) as batches:
                timeline = SegmentTimeline(prefix.segment, self.until_ms, previous_ms).run(producers, batches)
        except (NotFound, CorruptFile) as error:
            raise _unreadable(log, error) from error
        with self._lock:
            self._read += 1
            self._bytes += prefix.size_bytes
            detail = f"finding the restore point of {name}"
            self.report(RestoreProgress(self._read, self._read, self._bytes, self._bytes, detail))
        return timeline

    def _may_have_transactions(self, log: _Log, at: int) -> bool:
        layout = log.prefixes[at].segment.layout
        if layout.transaction is not None or not layout.producer_snapshot.length:
            return True
        entries = self._producers_after(log, at)
        return any(entry.coordinator_epoch is not None or entry.txn_first_offset is not None for entry in entries)

    def _producers_after(self, log: _Log, at: int) -> list[ProducerEntry]:
        try:
            return producers_after(self.bucket, log.prefixes, at).entries()
        except (NotFound, CorruptFile) as error:
            raise _unreadable(log, error) from error


def cut_plan(
    bucket: Bucket, plan: RestorePlan, time: ConsistentTime, report: Callable[[RestoreProgress], None]
) -> tuple[RestorePlan, ConsistentTime]:
    """Return *plan* cut at *time*, and *time* with the findings. Raises as `ConsistentCutFinder.run` does.

    Deleted topics are cut separately, so that the markers which they never got do not move the other topics back.
    """
    names = set(time.deleted_topics)
    live = (part for part in plan.partitions if part.name.topic not in names)
    deleted = (part for part in plan.partitions if part.name.topic in names)
    cut, other = (ConsistentCutFinder(bucket, time.time_ms, report).run(parts) for parts in (live, deleted))
    found = replace(time, is_estimate=cut.is_estimate, with_gaps=cut.with_gaps, complete_ms=cut.complete_ms)
    return plan.with_partitions([*cut.plans, *other.plans]), found


def _is_after(prefix: SegmentPrefix, time_ms: int) -> bool:
    """Return whether the segment ends after *time_ms* according to both the broker and the clients."""
    return min(prefix.segment.append_ms, prefix.segment.largest_timestamp_ms or 0) >= time_ms


def _unreadable(log: _Log, error: Exception) -> CutPointUnreadable:
    return CutPointUnreadable(
        f"cannot find a consistent end of {log.plan.name}: a segment is missing or corrupt: {error}; choose an earlier "
        "time with --until, select other topics, or restore without --consistent"
    )
