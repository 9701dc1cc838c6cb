"""Finds the end offsets for `--consistent`, given a time through which all partitions are archived. Blocking.

A transaction with a marker before that time has all its records in the bucket, because they were acknowledged before
any marker was written. Its other markers may be later or missing; `commit_boundaries` then moves the time back.

Most records have no broker's timestamp, so the logs may not show where they ended at that time. They are then cut at
the end offsets that watch mode archived shortly before. Failing that, the producers' timestamps decide, but only
between two such archived offsets. Only segments near the time are read, in parallel.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, takewhile

from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import NotFound
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.remote.wal.mirror_sections import SNAPSHOT_INTERVAL_MS
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.tiering.download.segment_prefix import SegmentPrefix, producers_after
from tierd.tools.restore.cut.consistent.commit_boundaries import (
    MAX_SEARCH_MS,
    CommitBoundaries,
    CommitCuts,
)
from tierd.tools.restore.cut.consistent.end_offset_history import ClusterEnds, EndOffsetHistory
from tierd.tools.restore.cut.consistent.offset_logs import OffsetLogs
from tierd.tools.restore.cut.consistent.segment_timeline import MAX_DELAY_MS, SegmentTimeline, Window
from tierd.tools.restore.cut.transaction_scan import (
    SPREAD_MS,
    CutPointUnreadable,
    CutSegmentReader,
    Transaction,
    TransactionScan,
    has_transactional_producer,
    read_each,
)
from tierd.tools.restore.journal import ConsistentTime
from tierd.tools.restore.plan import PartitionRestorePlan
from tierd.tools.restore.restorer import RestoreProgress

_CONTEXT_MS = MAX_SEARCH_MS + SPREAD_MS
_MIN_STEP_BACK_MS, _MAX_STEP_BACK_MS, _STEP_BACK_SHARE = 10_000, 120_000, 20
"""How much data is given up to cut at archived end offsets rather than by plausible timestamps: a twentieth of what is
lost anyway, within these limits."""
_MIN_WAL_STEP_BACK_MS = SNAPSHOT_INTERVAL_MS + 500
"""With a write-ahead log, only seconds may be lost, and end offsets are frequent."""
_MAX_CANDIDATES = 20
_NEVER_MS = 2**63


@dataclass(slots=True)
class _Log:
    plan: PartitionRestorePlan
    until_ms: int
    window: Window = field(default_factory=Window)
    timelines: dict[int, SegmentTimeline] = field(default_factory=dict)
    """By index in `prefixes`."""
    trimmed: dict[int, dict[int, tuple[int, int]]] = field(default_factory=dict)
    """By index in `prefixes`, the `SegmentTimeline.trimmed` of all scans, whatever their time."""
    visited: set[int] = field(default_factory=set)
    unfinished: list[Transaction] = field(default_factory=list)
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
    def marker_end(self) -> int:
        """The offset below which the markers are known."""
        return self.broker_cut if self.unread_from is None else min(self.broker_cut, self.unread_from)

    @property
    def cut(self) -> int:
        """The end offset according to the time alone. A batch before the time overrules earlier client timestamps."""
        stop, timelines = self.broker_cut, self.timelines.values()
        start = max((timeline.last_early for timeline in timelines if timeline.last_early < stop), default=-1)
        cuts = (self.unread_from, *(timeline.client_cut for timeline in timelines))
        return min([stop, *(cut for cut in cuts if cut is not None and cut > start)])

    @property
    def end(self) -> int:
        return min(max(self.cut, self.window.start), self.window.stop, self.plan.log_end)

    @property
    def unproven(self) -> list[int]:
        """The indexes of the segments that may have records of which only the producer's timestamp shows the time."""
        start = max([self.window.start, *(timeline.last_proven + 1 for timeline in self.timelines.values())])
        stop = min(self.window.stop, self.broker_cut)
        return [
            at
            for at, item in enumerate(self.prefixes)
            if item.size_bytes and max(start, item.base) < min(stop, item.stop)
            if item.segment.append_ms >= self.until_ms
            if at not in self.timelines or self.timelines[at].last_unproven >= start
        ]

    @property
    def is_misdated(self) -> bool:
        return any(timeline.is_misdated for timeline in self.timelines.values())

    @property
    def has_gap(self) -> bool:
        """Whether offsets are missing before the first batch that is known to be after the time."""
        cut, archived_end = self.cut, self.prefixes[-1].stop if self.prefixes else self.plan.log_start
        if cut == self.plan.log_end:
            is_purged = any(gap.start <= archived_end < gap.stop for gap in self.plan.purged)
            return bool(self.plan.missing) or (archived_end < cut and not is_purged)
        return any(start <= cut for start, _ in self.plan.missing)

    def index_of(self, offset: int) -> int:
        return bisect_right(self.prefixes, offset, key=lambda prefix: prefix.base) - 1

    def ended(self) -> Iterator[Transaction]:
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

    def truncated_plan(self, end: int, unlowered_end: int) -> PartitionRestorePlan:
        cut, position = end, None
        at = self.index_of(end)
        while cut in self.trimmed.get(at, ()):
            cut, position = self.trimmed[at][cut]
            if position:
                break
            at -= 1
        if cut >= self.plan.log_end:
            return self.plan
        return self.plan.cut_at(cut, position, is_lowered=cut < unlowered_end)


@dataclass(slots=True)
class ConsistentCutFinder:
    """Cuts partitions at *time*, so that each transaction is committed in all of them or none. Call `run` once."""

    bucket: Bucket
    time: ConsistentTime
    report: Callable[[RestoreProgress], None] = lambda _: None
    """Receives the number and size of the segments read so far."""
    skew_ms: int = MAX_CLOCK_SKEW_MS
    """Commits that are dated this close to the time are removed, because the records of their transaction may be after
    it on another broker's clock."""
    history: EndOffsetHistory = field(default_factory=EndOffsetHistory)
    is_requested: bool = False
    """Whether the operator chose the time. It then moves only for a transaction, or for timestamps that are wrong."""
    assumed: Collection[str] = ()
    """The topics whose archive counts as complete, wherever Kafka's logs ended."""
    offsets: OffsetLogs = field(default_factory=OffsetLogs)
    has_wal: bool = False
    _incomplete: set[PartitionId] = field(default_factory=set)
    """The partitions whose archive is known to lack offsets. That is reported, and does not move the cut."""
    _reader: CutSegmentReader = field(init=False)

    @property
    def until_ms(self) -> int:
        return self.time.time_ms

    def run(self, plans: Iterable[PartitionRestorePlan]) -> tuple[list[PartitionRestorePlan], ConsistentTime]:
        """Return the truncated *plans*, and `time` with the findings.

        Raises CutPointUnreadable, KeyMissing, NewerFormat, RemoteUnavailable.
        """
        with use_priority(Priority.BULK), stoppable_group(self.bucket) as (self.bucket, group):
            self._reader = CutSegmentReader(self.bucket, self.report)
            logs = [_Log(plan, self.until_ms, self._find_window(plan, self.until_ms)) for plan in plans]
            read_each(group, self._read_forward, logs)
            with_gaps = {log.plan.source for log in logs if log.has_gap}
            self._incomplete = with_gaps | {log.plan.source for log in logs if log.plan.name.topic in self.assumed}
            boundaries, cuts = self._cut_commits(logs)
            time_ms, is_lowered = boundaries.find_time(cuts), cuts.earliest_ms < self.until_ms
            placed = self._at_time(logs, time_ms, cuts, boundaries.find_kept(cuts))
            read_each(group, self._read_window, placed)
            unproven = [log for log in placed if log.unproven]
            ends = {log.plan.source: log.end for log in placed}
            lacks_input = self.offsets.lacks_consumed_input(boundaries.find_kept(cuts), ends)
            step_back_ms = MAX_DELAY_MS if lacks_input else self._step_back_ms(unproven, cuts)
            if unproven and (exact := self._find_exact_ends(logs, time_ms - step_back_ms)):
                archived, cuts = exact
                time_ms, groups_ms = archived.requested_ms, archived.time_ms
                ends, unproven = dict(cuts.ends), []
            else:
                groups_ms = self._find_groups_time(logs, ends, min(time_ms, cuts.earliest_ms), boundaries, cuts)
            if not self.offsets.reaching(self.until_ms).has_all_partitions:
                groups_ms = self._find_time_before_removed(logs, groups_ms, cuts)
            read_each(group, lambda log: self._read_position(log, ends[log.plan.source]), placed)
        truncated = [
            log.truncated_plan(ends[log.plan.source], first.end if is_lowered else ends[log.plan.source])
            for first, log in zip(logs, placed, strict=True)
        ]
        usable = self.offsets.select_usable(self.until_ms, has_transactions=boundaries.has_commits)
        return truncated, replace(
            self.time,
            is_estimate=cuts.is_estimate,
            with_gaps=tuple(str(plan.name) for plan in truncated if plan.source in with_gaps or plan.missing),
            complete_ms=cuts.earliest_ms,
            end_ms=min(time_ms, cuts.earliest_ms),
            groups_ms=groups_ms,
            is_ordered=cuts.is_ordered,
            has_transactions=boundaries.has_commits,
            commit_ends={number: cuts.ends[log.id] for number, log in usable.logs.items()},
            by_timestamps=tuple(str(log.plan.name) for log in unproven),
            unreliable=tuple(str(log.plan.name) for log in unproven if log.is_misdated or log.window.start_ms is None),
        )

    # --- transactions ------------------------------------------------------------------------------------------------
    def _cut_commits(self, logs: Sequence[_Log]) -> tuple[CommitBoundaries, CommitCuts]:
        began = [log.with_start(part).began_ms or 0 for log in logs for part in log.unfinished]
        began += (part.open_ms for part in self.offsets.list_unfinished(self.until_ms))
        earliest_ms = max(min([self.until_ms, *began]), self.until_ms - MAX_DELAY_MS)
        while True:
            since_ms = earliest_ms - 2 * _CONTEXT_MS
            boundaries = self._read_boundaries(logs, since_ms)
            ends = {log.plan.source: log.broker_cut for log in logs}
            cuts = boundaries.cut(ends | self.offsets.find_ends(self.until_ms))
            if cuts.earliest_ms - _CONTEXT_MS >= since_ms:
                return boundaries, cuts
            earliest_ms = 2 * cuts.earliest_ms - self.until_ms  # doubling the distance bounds the number of rounds

    def _read_boundaries(self, logs: Sequence[_Log], since_ms: int) -> CommitBoundaries:
        with self.bucket.transfers.group() as group:
            read_each(group, lambda log: self._read_since(log, since_ms), logs)
        ended = [txn for log in logs for txn in log.ended()]
        ended += self.offsets.list_ended(since_ms, self.until_ms)
        unfinished = [log.with_start(part) for log in logs for part in log.unfinished]
        unfinished += self.offsets.list_unfinished(self.until_ms)
        return CommitBoundaries(ended, unfinished, self.until_ms, self.skew_ms)

    def _at_time(self, logs: Sequence[_Log], time_ms: int, cuts: CommitCuts, kept: Iterable[Transaction]) -> list[_Log]:
        """Return *logs* for a cut at *time_ms*, with windows that keep exactly the commits that *cuts* keeps."""
        kept_to = {txn.partition: txn.marker_offset + 1 for txn in sorted(kept, key=lambda txn: txn.marker_offset)}
        placed = []
        for log in logs:
            window, last = self._find_window(log.plan, time_ms), min(cuts.ends[log.plan.source], log.marker_end)
            first = kept_to.get(log.plan.source, 0)
            start, stop = (min(max(offset, first), last) for offset in (window.start, window.stop))
            base = log if time_ms == log.until_ms else _Log(log.plan, time_ms, trimmed=log.trimmed)
            placed.append(replace(base, window=replace(window, start=start, stop=stop)))
        return placed

    # --- archived end offsets ----------------------------------------------------------------------------------------
    def _find_end(self, plan: PartitionRestorePlan, ends: ClusterEnds) -> int | None:
        """Return where the partition ended. Kafka reports no offsets for a topic that only the bucket has."""
        if (end := ends.of(plan.source)) is None:
            return plan.log_end if all(item.segment.append_ms < ends.time_ms for item in plan.prefixes[-1:]) else None
        return min(end, plan.log_end) if plan.source in self._incomplete else end

    def _find_window(self, plan: PartitionRestorePlan, time_ms: int) -> Window:
        window, (before, after) = Window(), self.history.around(time_ms)
        if before is not None and (start := before.of(plan.source)) is not None:
            window = replace(window, start=start, start_ms=before.requested_ms)
        if after is not None and (stop := after.of(plan.source)) is not None and stop >= window.start:
            window = replace(window, stop=stop, stop_ms=after.time_ms)
        return window

    def _step_back_ms(self, unproven: Iterable[_Log], cuts: CommitCuts) -> int:
        """Return how much earlier the logs may end in order not to depend on the timestamps in *unproven*."""
        if any(log.is_misdated for log in unproven):
            return MAX_DELAY_MS
        if self.is_requested:
            return _MIN_STEP_BACK_MS if cuts.earliest_ms < self.until_ms else 0
        lost_ms = max((ends.time_ms - self.until_ms for ends in islice(self.history, 1)), default=0)
        least_ms = _MIN_WAL_STEP_BACK_MS if self.has_wal else _MIN_STEP_BACK_MS
        return min(max(lost_ms // _STEP_BACK_SHARE, least_ms), _MAX_STEP_BACK_MS)

    def _find_exact_ends(self, logs: Sequence[_Log], since_ms: int) -> tuple[ClusterEnds, CommitCuts] | None:
        """Return the last archived ends from *since_ms* on at which the logs can be cut, and that cut."""
        recent = takewhile(lambda ends: ends.time_ms >= since_ms, self.history.until(self.until_ms))
        for archived in islice(recent, _MAX_CANDIDATES):
            found = ((log, self._find_end(log.plan, archived)) for log in logs)
            ends = {log.plan.source: end for log, end in found if end is not None and end <= log.marker_end}
            if len(ends) == len(logs):
                boundaries = self._read_boundaries(logs, archived.time_ms - _CONTEXT_MS)
                cuts = boundaries.cut_exactly(ends | self.offsets.find_ends(archived.time_ms), archived.time_ms)
                if cuts is not None and not self.offsets.lacks_consumed_input(boundaries.find_kept(cuts), ends):
                    return archived, cuts
        return None

    def _find_groups_time(
        self,
        logs: Sequence[_Log],
        ends: Mapping[PartitionId, int],
        time_ms: int,
        boundaries: CommitBoundaries,
        cuts: CommitCuts,
    ) -> int:
        """Return the time of the last snapshot until *time_ms* after which nothing that it had seen was removed."""
        for archived in self.history.until(time_ms):
            is_restored = all((self._find_end(log.plan, archived) or 0) <= ends[log.plan.source] for log in logs)
            if is_restored and boundaries.precedes(archived.time_ms, cuts):
                return archived.time_ms
            time_ms = archived.time_ms - 1
        return time_ms

    def _find_time_before_removed(self, logs: Sequence[_Log], time_ms: int, cuts: CommitCuts) -> int:
        """Return the time of the last snapshot until *time_ms* before the records of all removed transactions.

        A transaction's offsets appear with its marker in `__consumer_offsets`, which may long precede the others.
        """
        removed = [txn for log in logs if log.plan.name.topic not in self.assumed for txn in log.unfinished]
        removed += (txn for log in logs for txn in log.ended() if txn.is_commit and cuts.removes(txn))
        for archived in self.history.until(time_ms):
            if all((archived.of(txn.partition) or 0) <= txn.first for txn in removed):
                return archived.time_ms
            time_ms = archived.time_ms - 1
        return time_ms

    # --- reading segments --------------------------------------------------------------------------------------------
    def _read_window(self, log: _Log) -> None:
        """Find the cut, and read the segments at both ends of the window, where wrong timestamps show."""
        if log.window.start < log.window.stop and log.unproven:
            if log.until_ms != self.until_ms:
                self._read_forward(log)
            for at in {*log.unproven[:1], *(log.unproven[-1:] if log.window.stop_ms else ())} - log.timelines.keys():
                log.timelines[at] = self._scan(log, at, log.until_ms, log.window)

    def _read_position(self, log: _Log, end: int) -> None:
        """Read the segment that has offset *end*, unless the position of that offset is known."""
        at = log.index_of(end)
        is_inside = at >= 0 and log.prefixes[at].size_bytes and log.prefixes[at].base < end < log.prefixes[at].stop
        if is_inside and end not in log.trimmed.get(at, ()):
            self._scan(log, at, _NEVER_MS, Window(end, end))

    def _read_forward(self, log: _Log) -> None:
        """Find the cut, and the transactions that are open at its time. Each round reads twice as many segments."""
        prefixes, until_ms = log.prefixes, log.until_ms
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
            log.unfinished = list(log.timelines[log.index_of(stop)].transactions.open.values())
        elif start < len(later) or log.plan.open_from is not None:
            at = later[start] - 1 if start < len(later) else len(prefixes) - 1
            log.unfinished = list(TransactionScan(log.plan.source).load(self._producers_after(log, at)).open.values())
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
        found: dict[int, SegmentTimeline] = {}

        def scan(at: int) -> None:
            if log.prefixes[at].size_bytes and (is_required or self._may_have_transactions(log, at)):
                found[at] = self._scan(log, at, log.until_ms, log.window)

        unread = [at for at in indexes if at not in log.visited]
        log.visited.update(unread)
        with self.bucket.transfers.group() as group:
            read_each(group, scan, unread)
        log.timelines |= {at: found[at] for at in unread if at in found}

    def _scan(self, log: _Log, at: int, until_ms: int, window: Window) -> SegmentTimeline:
        segment, transactions = log.prefixes[at].segment, TransactionScan(log.plan.source)
        previous_ms = log.prefixes[at - 1].segment.append_ms if at else -1
        try:
            with self._reader.open(log.plan, at, transactions) as batches:
                timeline = SegmentTimeline(segment, transactions, until_ms, previous_ms, window).run(batches)
        except (NotFound, CorruptFile) as error:
            raise explain_unreadable(log.plan, error) from error
        log.trimmed.setdefault(at, {}).update(timeline.trimmed)  # no two threads scan the same segment at once
        return timeline

    def _may_have_transactions(self, log: _Log, at: int) -> bool:
        layout = log.prefixes[at].segment.layout
        if layout.transaction is not None or not layout.producer_snapshot.length:
            return True
        return has_transactional_producer(self._producers_after(log, at))

    def _producers_after(self, log: _Log, at: int) -> list[ProducerEntry]:
        try:
            return producers_after(self.bucket, log.prefixes, at).entries()
        except (NotFound, CorruptFile) as error:
            raise explain_unreadable(log.plan, error) from error


def _is_after(prefix: SegmentPrefix, time_ms: int) -> bool:
    """Return whether the segment ends after *time_ms* according to both the broker and the clients."""
    return min(prefix.segment.append_ms, prefix.segment.largest_timestamp_ms or 0) >= time_ms


def explain_unreadable(plan: PartitionRestorePlan, error: Exception) -> CutPointUnreadable:
    return CutPointUnreadable(
        f"cannot find a consistent end of {plan.name}: a segment is missing or corrupt: {error}; choose an earlier "
        "time with --until, select other topics, or omit --consistent"
    )
