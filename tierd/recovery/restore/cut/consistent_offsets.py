"""Turns the time of a consistent cut into an end offset for each partition. Blocking.

This is step 5 of the rule in `consistent.py`. All partitions are archived through the given time. What must not
happen is that a log keeps a COMMIT marker, or a record, of which another log loses the counterpart or the cause. Two
things threaten that: the markers of one transaction are written at slightly different times, and most records do not
show when the broker appended them. The finder proceeds in four phases.

1. Read each log around the time (`log_scanner.py`), up to the first batch that a broker dated at or after it.
2. Decide which commits stay (`commit_boundaries.py`). A transaction with a marker before the time has all its records
   in the bucket, because they were acknowledged before any marker was written. Its other markers may be later or
   missing, and the commit is then removed everywhere. Removing a commit also moves the time back for other records.
3. Place each end after the partition's last kept commit, and not after its first removed one. The best evidence wins:

   | Evidence                                                        | The logs end                                    |
   |-----------------------------------------------------------------|-------------------------------------------------|
   | Markers, append times and snapshots leave no record in doubt    | at the time                                     |
   | A recent snapshot's high watermarks split no transaction        | at those, which gives up the records since then |
   | Neither                                                         | by the producers' timestamps, but between the   |
   |                                                                 | high watermarks before and after the time       |

   A snapshot with the high watermark of a leader that was already replaced is ignored, if the archive shows that.
   A snapshot from before the last `tierd copy --wait` is not recent, because the command has promised later records.
   The partitions that depend on the last row are reported as `by_timestamps`. They are also `unreliable`, and the cut
   is not guaranteed, if their high watermark before the time is unknown or if a timestamp is impossible.
4. Choose the time of the snapshot whose group offsets skip no input of which the output is removed.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, islice, takewhile
from operator import attrgetter
from typing import NamedTuple

from tierd.base.ids import PartitionId
from tierd.reader.segments.log_stream import stoppable_group
from tierd.recovery.restore.cut.commit_boundaries import MAX_SEARCH_MS, CommitBoundaries, CommitCuts
from tierd.recovery.restore.cut.exact_offsets import OffsetLogs
from tierd.recovery.restore.cut.log_scanner import LogScanner, ScannedLog, Window
from tierd.recovery.restore.cut.recovery_point import ClusterEnds, EndOffsetHistory
from tierd.recovery.restore.cut.transaction_scan import MAX_DELAY_MS, SPREAD_MS, Transaction, read_each
from tierd.recovery.restore.journal import ConsistentTime
from tierd.recovery.restore.plan import PartitionRestorePlan
from tierd.recovery.restore.restorer import RestoreProgress
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.format.wal.sections import SNAPSHOT_INTERVAL_MS
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority, use_priority

_CONTEXT_MS = MAX_SEARCH_MS + SPREAD_MS
"""How far before the first removed commit `CommitBoundaries` needs all markers."""
_STEP_BACK_SHARE = 20
"""To end at a snapshot rather than by plausible timestamps, the cut gives up a twentieth of what is lost anyway, within
the following limits."""
_MIN_STEP_BACK_MS = 10_000
_MAX_STEP_BACK_MS = 120_000
_MIN_WAL_STEP_BACK_MS = SNAPSHOT_INTERVAL_MS + 500
"""With a write-ahead log, only seconds may be lost, and snapshots are frequent."""
_MAX_SNAPSHOTS_TRIED = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class _ChosenEnds:
    offsets: Mapping[PartitionId, int]
    commit_cuts: CommitCuts
    time_ms: int
    """The time at which the records outside transactions end."""
    groups_ms: int
    by_timestamps: Sequence[ScannedLog]


class _SnapshotCut(NamedTuple):
    snapshot: ClusterEnds
    commit_cuts: CommitCuts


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
    _scanner: LogScanner = field(init=False)

    @property
    def until_ms(self) -> int:
        return self.time.time_ms

    def run(self, plans: Iterable[PartitionRestorePlan]) -> tuple[list[PartitionRestorePlan], ConsistentTime]:
        """Return the truncated *plans*, and `time` with the findings.

        Raises CutPointUnreadable, KeyMissing, NewerFormat, RemoteUnavailable.
        """
        plans = list(plans)
        self.history = EndOffsetHistory(ends for ends in self.history if not any(_is_stale(ends, at) for at in plans))
        with use_priority(Priority.BULK), stoppable_group(self.bucket) as (self.bucket, group):
            self._scanner = LogScanner(self.bucket, self.until_ms, self.report)
            logs = [ScannedLog(plan, self.until_ms, self._find_window(plan, self.until_ms)) for plan in plans]
            read_each(group, self._scanner.read_to_cut, logs)
            with_gaps = {log.id for log in logs if log.has_gap}
            self._incomplete = with_gaps | {log.id for log in logs if log.plan.name.topic in self.assumed}

            boundaries, commit_cuts = self._cut_commits(logs)

            placed = self._place_between_commits(logs, boundaries, commit_cuts)
            read_each(group, self._scanner.read_window, placed)
            chosen = self._choose_ends(logs, placed, boundaries, commit_cuts)

            if not self.offsets.reaching(self.until_ms).has_all_partitions:
                chosen = replace(chosen, groups_ms=self._find_time_before_removed(logs, chosen))

            read_each(group, lambda log: self._scanner.read_position(log, chosen.offsets[log.id]), placed)
        has_removed_commit = commit_cuts.earliest_ms < self.until_ms
        truncated = []
        for log, placed_log in zip(logs, placed, strict=True):
            end = chosen.offsets[log.id]
            truncated.append(placed_log.truncate(end, unlowered_end=log.end if has_removed_commit else end))
        lacking = (plan for plan in truncated if plan.source in with_gaps or plan.missing)
        found = self._describe(chosen, lacking, has_transactions=boundaries.has_commits)
        return truncated, self._check_assumptions(logs, found)

    def _check_assumptions(self, logs: Sequence[ScannedLog], found: ConsistentTime) -> ConsistentTime:
        """Add the partitions that disprove the assumed limits of the clock skew and of a transaction's duration."""
        ended = (txn for log in logs for txn in log.list_ended())
        skewed = find_skewed_partitions(ended, since_ms=(found.end_ms or found.time_ms) - _CONTEXT_MS)
        return replace(
            found,
            skewed_clocks=tuple(str(log.plan.name) for log in logs if log.id in skewed),
            long_transactions=tuple(str(log.plan.name) for log in logs if log.has_long_transaction),
        )

    def _describe(
        self, chosen: _ChosenEnds, with_gaps: Iterable[PartitionRestorePlan], *, has_transactions: bool
    ) -> ConsistentTime:
        commit_cuts = chosen.commit_cuts
        offset_logs = self.offsets.select_usable(self.until_ms, has_transactions=has_transactions)
        unreliable = (log for log in chosen.by_timestamps if log.is_misdated or log.window.start_ms is None)
        return replace(
            self.time,
            is_estimate=commit_cuts.is_estimate,
            with_gaps=tuple(str(plan.name) for plan in with_gaps),
            complete_ms=commit_cuts.earliest_ms,
            end_ms=min(chosen.time_ms, commit_cuts.earliest_ms),
            groups_ms=chosen.groups_ms,
            is_ordered=commit_cuts.is_ordered,
            has_transactions=has_transactions,
            commit_ends={number: commit_cuts.ends[log.id] for number, log in offset_logs.logs.items()},
            by_timestamps=tuple(str(log.plan.name) for log in chosen.by_timestamps),
            unreliable=tuple(str(log.plan.name) for log in unreliable),
        )

    # --- phase 2: the commits that stay ------------------------------------------------------------------------------
    def _cut_commits(self, logs: Sequence[ScannedLog]) -> tuple[CommitBoundaries, CommitCuts]:
        """Guess how far the cut moves back, and read further back until the result lies within what was read."""
        starts_ms = [log.with_start(txn).began_ms or 0 for log in logs for txn in log.unfinished]
        starts_ms += (txn.open_ms for txn in self.offsets.list_unfinished(self.until_ms))
        guess_ms = max(min([self.until_ms, *starts_ms]), self.until_ms - MAX_DELAY_MS)
        while True:
            since_ms = guess_ms - 2 * _CONTEXT_MS
            boundaries = self._read_boundaries(logs, since_ms)
            ends = {log.id: log.broker_cut for log in logs}
            commit_cuts = boundaries.cut(ends | self.offsets.find_ends(self.until_ms))
            has_read_enough = commit_cuts.earliest_ms - _CONTEXT_MS >= since_ms
            if has_read_enough:
                return boundaries, commit_cuts
            guess_ms = 2 * commit_cuts.earliest_ms - self.until_ms  # doubling the distance bounds the number of rounds

    def _read_boundaries(self, logs: Sequence[ScannedLog], since_ms: int) -> CommitBoundaries:
        """Collect the transactions from *since_ms* to the time, in the logs and in the commit history."""
        with self.bucket.transfers.group() as group:
            read_each(group, lambda log: self._scanner.read_markers_since(log, since_ms), logs)
        ended = [txn for log in logs for txn in log.list_ended()]
        ended += self.offsets.list_ended(since_ms, self.until_ms)
        unfinished = [log.with_start(txn) for log in logs for txn in log.unfinished]
        unfinished += self.offsets.list_unfinished(self.until_ms)
        return CommitBoundaries(ended, unfinished, self.until_ms, self.skew_ms)

    # --- phase 3: the end offsets ------------------------------------------------------------------------------------
    def _place_between_commits(
        self, logs: Sequence[ScannedLog], boundaries: CommitBoundaries, commit_cuts: CommitCuts
    ) -> list[ScannedLog]:
        """Return *logs* for the time that the commits allow. Any end in their windows keeps the same commits."""
        time_ms = boundaries.find_time(commit_cuts)
        kept = sorted(boundaries.find_kept(commit_cuts), key=lambda txn: txn.marker_offset)
        after_last_kept = {txn.partition: txn.marker_offset + 1 for txn in kept}
        placed = []
        for log in logs:
            window = self._find_window(log.plan, time_ms)
            lowest = after_last_kept.get(log.id, 0)
            highest = min(commit_cuts.ends[log.id], log.markers_known_to)
            start = min(max(window.start, lowest), highest)
            stop = min(max(window.stop, lowest), highest)
            # A timeline is valid for one time only, but the byte positions are valid for any.
            at_time = log if time_ms == log.until_ms else ScannedLog(log.plan, time_ms, end_points=log.end_points)
            placed.append(replace(at_time, window=replace(window, start=start, stop=stop)))
        return placed

    def _find_window(self, plan: PartitionRestorePlan, time_ms: int) -> Window:
        """Return the offsets between the partition's high watermarks in the snapshots before and after *time_ms*.

        A partition that the earlier one does not list was empty then. If tierd only did not see it, its timestamps
        contradict that. The offsets end before any purged range that was written later, which has no records to show
        that.
        """
        before, after = self.history.around(time_ms)
        window = Window()
        if before is not None:
            start = before.of(plan.source) if before.lists(plan.source) else 0
            if start is not None:
                window = replace(window, start=start, start_ms=before.requested_ms)
        if after is not None:
            stop = after.of(plan.source)
            if stop is not None and stop >= window.start:  # a truncation can make it lower
                window = replace(window, stop=stop, stop_ms=after.time_ms)
        later_starts = (gap.start for gap in plan.purged if (gap.not_before_ms or 0) >= time_ms)
        return replace(window, stop=max(window.start, min([window.stop, *later_starts])))

    def _choose_ends(
        self,
        logs: Sequence[ScannedLog],
        placed: Sequence[ScannedLog],
        boundaries: CommitBoundaries,
        commit_cuts: CommitCuts,
    ) -> _ChosenEnds:
        """Keep the ends of the *placed* logs, unless they depend on timestamps and a snapshot can replace them."""
        time_ms = boundaries.find_time(commit_cuts)
        ends = {log.id: log.end for log in placed}
        by_timestamps = [log for log in placed if log.unproven_segments]
        lacks_input = self.offsets.lacks_consumed_input(boundaries.find_kept(commit_cuts), ends)
        if lacks_input or any(log.is_misdated for log in by_timestamps):
            since_ms = time_ms - MAX_DELAY_MS  # these ends are wrong
        else:
            since_ms = self._find_earliest_end_ms(time_ms, commit_cuts)
        found = self._cut_at_snapshot(logs, since_ms) if by_timestamps or lacks_input else None
        if found is not None:
            return _ChosenEnds(
                offsets=found.commit_cuts.ends,
                commit_cuts=found.commit_cuts,
                time_ms=found.snapshot.requested_ms,
                groups_ms=found.snapshot.time_ms,
                by_timestamps=(),
            )
        groups_ms = self._find_groups_time(logs, ends, min(time_ms, commit_cuts.earliest_ms), boundaries, commit_cuts)
        return _ChosenEnds(
            offsets=ends, commit_cuts=commit_cuts, time_ms=time_ms, groups_ms=groups_ms, by_timestamps=by_timestamps
        )

    def _find_earliest_end_ms(self, time_ms: int, commit_cuts: CommitCuts) -> int:
        """Return how early the logs may end so as not to depend on plausible timestamps: not before a `tierd copy`."""
        earliest_ms = time_ms - self._find_step_back_ms(commit_cuts)
        recent = takewhile(lambda snapshot: snapshot.time_ms >= earliest_ms, self.history.until(time_ms))
        return next((snapshot.time_ms for snapshot in recent if snapshot.by_copy), earliest_ms)

    def _find_step_back_ms(self, commit_cuts: CommitCuts) -> int:
        if self.is_requested:
            has_removed_commit = commit_cuts.earliest_ms < self.until_ms
            return _MIN_STEP_BACK_MS if has_removed_commit else 0
        newest = next(iter(self.history), None)
        lost_anyway_ms = 0 if newest is None else newest.time_ms - self.until_ms
        least_ms = _MIN_WAL_STEP_BACK_MS if self.has_wal else _MIN_STEP_BACK_MS
        return min(max(lost_anyway_ms // _STEP_BACK_SHARE, least_ms), _MAX_STEP_BACK_MS)

    def _cut_at_snapshot(self, logs: Sequence[ScannedLog], since_ms: int) -> _SnapshotCut | None:
        """Return the last snapshot from *since_ms* on at whose high watermarks the logs can end, if there is one."""
        recent = takewhile(lambda snapshot: snapshot.time_ms >= since_ms, self.history.until(self.until_ms))
        for snapshot in islice(recent, _MAX_SNAPSHOTS_TRIED):
            ends = self._find_usable_ends(logs, snapshot)
            if ends is None:
                continue
            boundaries = self._read_boundaries(logs, snapshot.time_ms - _CONTEXT_MS)
            commit_cuts = boundaries.cut_exactly(ends | self.offsets.find_ends(snapshot.time_ms), snapshot.time_ms)
            if commit_cuts is None:
                continue
            if not self.offsets.lacks_consumed_input(boundaries.find_kept(commit_cuts), ends):
                return _SnapshotCut(snapshot, commit_cuts)
        return None

    def _find_usable_ends(self, logs: Sequence[ScannedLog], snapshot: ClusterEnds) -> dict[PartitionId, int] | None:
        """Return where the logs ended at the *snapshot*, or None if one end is unknown or after unread markers."""
        ends = {}
        for log in logs:
            end = self._find_end_at(log.plan, snapshot)
            if end is None or end > log.markers_known_to:
                return None
            ends[log.id] = end
        return ends

    def _find_end_at(self, plan: PartitionRestorePlan, snapshot: ClusterEnds) -> int | None:
        """Return where the partition ended at the *snapshot*, or None if that is unknown."""
        end = snapshot.of(plan.source)
        if end is None:  # Kafka reports no offsets for a topic that only the bucket has
            had_ended = not plan.prefixes or plan.prefixes[-1].segment.append_ms < snapshot.time_ms
            return plan.log_end if had_ended else None
        return min(end, plan.log_end) if plan.source in self._incomplete else end

    # --- phase 4: the snapshot of the group offsets ------------------------------------------------------------------
    def _find_groups_time(
        self,
        logs: Sequence[ScannedLog],
        ends: Mapping[PartitionId, int],
        time_ms: int,
        boundaries: CommitBoundaries,
        commit_cuts: CommitCuts,
    ) -> int:
        """Return the time of the last snapshot until *time_ms* of which the cut keeps every record and every commit.

        If there is none, return a time before all snapshots that have high watermarks.
        """
        for snapshot in self.history.until(time_ms):
            keeps_its_records = all((self._find_end_at(log.plan, snapshot) or 0) <= ends[log.id] for log in logs)
            if keeps_its_records and boundaries.precedes(snapshot.time_ms, commit_cuts):
                return snapshot.time_ms
            time_ms = snapshot.time_ms - 1
        return time_ms

    def _find_time_before_removed(self, logs: Sequence[ScannedLog], chosen: _ChosenEnds) -> int:
        """Return the time of the last snapshot until `groups_ms` that precedes the records of all removed transactions.

        A transaction's offsets appear with its marker in `__consumer_offsets`, which may long precede the others.
        Without a complete commit history, that marker is not seen, and a later snapshot could have those offsets.
        """
        removed: list[Transaction] = []
        for log in logs:
            if log.plan.name.topic not in self.assumed:
                removed += log.unfinished
            removed += (txn for txn in log.list_ended() if txn.is_commit and chosen.commit_cuts.removes(txn))
        time_ms = chosen.groups_ms
        for snapshot in self.history.until(time_ms):
            if all((snapshot.of(txn.partition) or 0) <= txn.first for txn in removed):
                return snapshot.time_ms
            time_ms = snapshot.time_ms - 1
        return time_ms


def _is_stale(snapshot: ClusterEnds, plan: PartitionRestorePlan) -> bool:
    """Return whether the next leader had written a segment before the *snapshot*, as when a broker is isolated."""
    end = snapshot.of(plan.source)
    if end is None or (election := next((entry for entry in plan.epochs[1:] if entry.start >= end), None)) is None:
        return False
    following = plan.prefixes.after(election.start)
    return bool(following) and following[0].segment.append_ms < snapshot.requested_ms - MAX_CLOCK_SKEW_MS


# --- Finds COMMIT markers whose timestamps contradict the order in which they were written. No I/O.
# The cut assumes that the brokers' clocks agree. Kafka writes a partition's markers in offset order, and all markers of
# a producer epoch before the next epoch begins. A marker that is dated well before one of its predecessors therefore
# disproves that assumption. Clocks can also differ without leaving such a pair. A marker that a mirror has written
# shows no broker's clock, and is left out. One that is dated well before its own last record may be a mirror's too, so
# its successors are not compared with it.
def find_skewed_partitions(ended: Iterable[Transaction], since_ms: int) -> set[PartitionId]:
    """Return the partitions of the commits that are dated out of order. Pairs from before *since_ms* are ignored."""
    by_partition: dict[PartitionId, list[Transaction]] = defaultdict(list)
    by_producer: dict[int, list[Transaction]] = defaultdict(list)
    for txn in ended:
        if txn.is_commit and txn.has_broker_time:
            by_partition[txn.partition].append(txn)
            by_producer[txn.producer_id].append(txn)
    pairs = [pair for commits in by_partition.values() for pair in _find_reversed(commits, "marker_offset")]
    pairs += (pair for commits in by_producer.values() for pair in _find_reversed(commits, "epoch"))
    return {txn.partition for first, second in pairs if first.marker_ms >= since_ms for txn in (first, second)}


def _find_reversed(commits: Iterable[Transaction], order: str) -> Iterator[tuple[Transaction, Transaction]]:
    """Yield a commit and one that is dated before it, although its field *order* shows that it was written later."""
    position, marker_ms = attrgetter(order), attrgetter("marker_ms")
    latest: Transaction | None = None
    for _, group in groupby(sorted(commits, key=position), position):
        unordered = list(group)
        if latest is not None:
            yield from ((latest, txn) for txn in unordered if txn.marker_ms < latest.marker_ms - MAX_CLOCK_SKEW_MS)
        candidates = [txn for txn in (*unordered, latest) if txn is not None and not txn.may_be_dated_late]
        latest = max(candidates, key=marker_ms, default=None)
