"""Finds the end offset ("cut") of each partition for `--until` and `--offsets`. Blocking.

A cut starts at the requested time or offset and moves back until it splits no transaction. The segment that contains
the cut is always read. Other segments are read only if they may hold part of a split transaction: later ones may have
the marker of a transaction that another partition keeps, and earlier ones may have records of the same producer.
"""

import logging
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import compress, islice, takewhile

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.records.not_covered import NotCovered, describe_early_cut
from tierd.archive.segments.append_time import latest_plausible_ms
from tierd.archive.segments.open_transactions import read_producers
from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import NotFound
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.log.hidden_timestamps import NEARBY_SEGMENTS
from tierd.tiering.download.segment_prefix import SegmentPrefix
from tierd.tiering.remote_reads.timestamp_lookup import remote_checks
from tierd.tools.restore.cut.transaction_scan import (
    SPREAD_MS,
    CutPointUnreadable,
    CutSegmentReader,
    Transaction,
    TransactionScan,
    has_transactional_producer,
    read_each,
)
from tierd.tools.restore.cut.until.target_scan import CutTarget, TargetScan
from tierd.tools.restore.cut.until.transaction_boundaries import find_earliest_end_ms, lower_to_boundaries
from tierd.tools.restore.plan import PartitionRestorePlan
from tierd.tools.restore.prefix_list import PrefixList
from tierd.tools.restore.restorer import RestoreProgress

log = logging.getLogger(__name__)

_NO_TARGET = CutTarget()


@dataclass(slots=True)
class _PartitionState:
    plan: PartitionRestorePlan
    bound: CutTarget
    cut: int
    requested: int
    """The cut according to the target alone, before transactions are considered."""
    scans: dict[int, TargetScan] = field(default_factory=dict)
    """By index in `prefixes`."""
    snapshots: dict[int, list[ProducerEntry]] = field(default_factory=dict)
    """The producer state at the end of each segment, by index."""
    hanging: Iterable[Transaction] = ()
    """The transactions that are open at the remote end offset, if the cut is after the last segment."""

    @property
    def prefixes(self) -> PrefixList:
        return self.plan.prefixes

    @property
    def cut_index(self) -> int:
        """The index of the first segment with offsets at or after the cut."""
        return bisect_right(self.prefixes, self.cut, key=lambda prefix: prefix.stop)

    @property
    def is_lowered_into_unread(self) -> bool:
        return self.cut < self.requested and self.cut_index not in self.scans

    @property
    def pending(self) -> list[int]:
        """The unread segments that follow a scan which ended with open transactions.

        If such scans follow each other, as many further segments are included, so that a long run takes few rounds.
        """
        found: list[int] = []
        for at in (at for at, scan in self.scans.items() if scan.transactions.open and self._next_is_unknown(at)):
            first = at
            while first - 1 in self.scans and self.scans[first - 1].transactions.open:
                first -= 1
            found += range(at + 1, at + 2 + at - first)
        return found

    def _next_is_unknown(self, at: int) -> bool:
        return at + 1 < len(self.prefixes) and at + 1 not in self.scans

    def transactions(self) -> list[Transaction]:
        """Return all known transactions. Those whose end is in a `pending` segment appear as open."""
        found, before = _by_start(self.hanging), dict[tuple[int, int], Transaction]()
        for at, scan in sorted(self.scans.items()):
            own = _by_start((*scan.transactions.open.values(), *scan.transactions.ended))
            for key, txn in before.items() if at - 1 in self.scans else ():
                if txn.is_open and key not in own:  # its marker is in the gap between the segments
                    found[key] = txn.with_marker(self.prefixes[at].base - 1, txn.open_ms, epoch=-1)
            for key, txn in own.items():
                start = found.get(key, txn) if txn.began_ms is None else txn  # a producer snapshot lacks the times
                found[key] = replace(txn, began_ms=start.began_ms, not_before_ms=start.not_before_ms)
            before = own
        return list(found.values())


@dataclass(slots=True)
class UntilCutFinder:
    """Computes the end offsets ("cuts") of a restore's partitions, so that no transaction is split. Call `run` once."""

    bucket: Bucket
    threads: int | None
    """The most segments to read at once. None: the scheduler decides."""
    report: Callable[[RestoreProgress], None] = lambda _: None
    """Receives the number and size of the segments read so far."""
    _partitions: dict[PartitionId, _PartitionState] = field(default_factory=dict)
    _reader: CutSegmentReader = field(init=False)

    def run(
        self, plans: Iterable[PartitionRestorePlan], bounds: Mapping[PartitionId, CutTarget], *, settled: bool = False
    ) -> list[PartitionRestorePlan]:
        """Return *plans* truncated according to *bounds*. A partition without a target keeps its end.

        With *settled*, the targets are the results of an earlier run and are not moved back. Raises CutPointUnreadable,
        KeyMissing, RemoteUnavailable.
        """
        self._partitions = {
            plan.source: _PartitionState(plan, bounds.get(plan.source, _NO_TARGET), plan.log_end, plan.log_end)
            for plan in plans
        }
        with use_priority(Priority.BULK), stoppable_group(self.bucket, self.threads) as (self.bucket, group):
            self._reader = CutSegmentReader(self.bucket, self.report)
            read_each(group, self._find_initial_cut, self._partitions.values())
            if not settled:
                read_each(group, self._find_hanging, self._partitions.values())
            while not settled:
                while needed := self._needed(group):
                    read_each(group, lambda arguments: self._scan(*arguments), needed)
                settled = self._lower()
            return list(group.imap(self._truncate, self._partitions.values()))

    def _truncate(self, state: _PartitionState) -> PartitionRestorePlan:
        plan, cut = replace(state.plan, early_cut=_find_early_cut(state), has_misdated=_has_misdated(state)), state.cut
        if cut >= plan.log_end:
            return plan
        at, position = state.cut_index, None
        if at < len(plan.prefixes) and cut > max(plan.prefixes[at].base, plan.log_start):
            # The position is unknown if only a producer snapshot shows that a transaction begins there.
            if at not in state.scans or cut not in state.scans[at].positions:
                self._scan(replace(state, bound=CutTarget(offset=cut)), at, True)
            position = state.scans[at].positions.get(cut, plan.prefixes[at].size_bytes)
        return plan.cut_at(cut, position, is_lowered=cut < state.requested)

    def _lower(self) -> bool:
        """Move the cuts back to transaction boundaries. Return True if none moved."""
        before = {part: state.cut for part, state in self._partitions.items()}
        cuts = lower_to_boundaries(before, {part: state.transactions() for part, state in self._partitions.items()})
        for part, cut in cuts.items():
            self._partitions[part].cut = cut
        return cuts == before

    def _find_initial_cut(self, state: _PartitionState) -> None:
        if state.bound == _NO_TARGET:
            return
        found = self._find_cut(state, _suspects(state))
        if state.bound.until_ms is not None and any(scan.has_hidden_timestamps for scan in state.scans.values()):
            # the manifests' timestamps are unreliable
            found = self._find_cut(state, {prefix.base for prefix in state.prefixes})
        if found is not None:
            state.cut = state.requested = found
            return
        if state.bound.offset is not None:
            state.cut = state.requested = min(state.bound.offset, state.plan.log_end)

    def _find_hanging(self, state: _PartitionState) -> None:
        if state.cut_index == len(state.prefixes) and state.prefixes:
            producers = self._snapshot(state, len(state.prefixes) - 1)
            state.hanging = TransactionScan(state.plan.source).load(producers).open.values()

    def _find_cut(self, state: _PartitionState, suspects: Container[int]) -> int | None:
        """Scan the segments that may reach the target, and those whose base offset is in *suspects*, until one does."""
        earlier = takewhile(lambda item: not _may_reach(item[1], state.bound), enumerate(state.prefixes))
        unread = [at for at, prefix in earlier if prefix.base in suspects and at not in state.scans]
        with self.bucket.transfers.group(max_running=self.threads) as group:
            for at, _ in zip(unread, group.imap(lambda at: self._scan(state, at, False), unread), strict=True):
                if state.scans[at].cut is not None:
                    break
        for at, prefix in enumerate(state.prefixes):
            may_reach = _may_reach(prefix, state.bound)
            if not may_reach and prefix.base not in suspects:
                continue
            if state.bound.offset is not None and prefix.base >= state.bound.offset:
                break
            if at not in state.scans:
                self._scan(state, at, may_reach)
            if state.scans[at].cut is not None or state.bound.offset is not None:
                return state.scans[at].cut
        return None

    def _scan(self, state: _PartitionState, at: int, required: bool) -> None:
        """Scan one segment. An unreadable one is an error if it is *required*, that is, if it may contain the cut.
        Other unreadable segments will not be restored, so they do not affect the cut."""
        plan, latest_ms = state.plan, latest_plausible_ms(state.prefixes[at].segment.append_ms)
        at_start = TransactionScan(plan.source)
        try:
            with self._reader.open(plan, at, at_start) as batches:
                transactions = TransactionScan(plan.source, dict(at_start.open))
                state.scans[at] = TargetScan(transactions, state.bound, latest_ms).run(batches)
        except (NotFound, CorruptFile) as error:
            if required:
                message = f"cannot find the restore point of {plan.name}: the segment is missing or corrupt: {error}"
                raise CutPointUnreadable(f"{message}; restore the whole partition, or choose another point") from error
            state.scans[at] = TargetScan(at_start, _NO_TARGET)

    def _snapshot(self, state: _PartitionState, at: int) -> list[ProducerEntry]:
        """Return the producer state at the end of a segment, or an empty list if it is unreadable."""
        if at not in state.snapshots:
            try:
                state.snapshots[at] = read_producers(self.bucket, state.prefixes[at].segment)
            except (NotFound, CorruptFile) as error:
                log.warning("cannot read a segment's producer snapshot: %s", error)
                state.snapshots[at] = []
        return state.snapshots[at]

    def _needed(self, group: TaskGroup) -> list[tuple[_PartitionState, int, bool]]:
        """Return the `_scan` arguments for the segments that must still be read to know all relevant transactions."""
        split = self._split_transactions()
        alone = len(self._partitions) == 1

        def needed_indexes(state: _PartitionState) -> set[int]:
            found = {state.cut_index, *state.pending} if state.cut < state.plan.log_end else set(state.pending)
            if state.is_lowered_into_unread:  # the cut may move further, through as many segments again
                moved = bisect_right(state.prefixes, state.requested, key=lambda prefix: prefix.stop) - state.cut_index
                found.update(range(max(0, state.cut_index - moved + 1), state.cut_index))
            if not alone:
                found |= {*self._needed_after_cut(state), *self._needed_before_cut(state, split)}
            return {at for at in found if at < len(state.prefixes) and at not in state.scans}

        logs = list(self._partitions.values())
        return [
            (state, at, state.prefixes[at].base < state.cut < state.prefixes[at].stop)
            for state, found in zip(logs, group.imap(needed_indexes, logs), strict=True)
            for at in sorted(found)
        ]

    def _needed_after_cut(self, state: _PartitionState) -> list[int]:
        """Return the next segments after the cut that may end a transaction which another partition keeps.

        It returns as many as were already read, so that the number of rounds is logarithmic. After a marker that is
        clearly later than the target, only segments with earlier times count: the clock may have been ahead.
        """
        if state.cut >= state.plan.log_end:
            return []
        horizon_ms = END_OF_TIME_MS if state.bound.until_ms is None else state.bound.until_ms + SPREAD_MS
        unread, read = list[int](), 0
        is_past_horizon = False
        for at in range(state.cut_index, len(state.prefixes)):
            if (scan := state.scans.get(at)) is None:
                if not is_past_horizon or _has_time_before(state.prefixes[at], horizon_ms):
                    unread.append(at)
                continue
            read += 1
            if scan.transactions.ended:
                is_past_horizon = scan.transactions.ended[-1].marker_ms >= horizon_ms
        with self.bucket.transfers.group(max_running=self.threads) as group:
            checks = group.imap(lambda at: self._has_transactions(state, at), unread)
            return list(islice(compress(unread, checks), max(1, read)))

    def _has_transactions(self, state: _PartitionState, at: int) -> bool:
        if state.prefixes[at].segment.layout.transaction is not None:
            return True
        return has_transactional_producer([*self._snapshot(state, at), *(self._snapshot(state, at - 1) if at else ())])

    def _split_transactions(self) -> dict[int, int]:
        """Return, by producer id, the earliest end time of a transaction that is cut off in any partition."""
        found: dict[int, int] = {}
        for state in self._partitions.values():
            for txn in state.transactions():
                if txn.is_cut_at(state.cut):
                    time_ms = find_earliest_end_ms(txn)
                    found[txn.producer_id] = min(time_ms, found.get(txn.producer_id, time_ms))
        return found

    def _needed_before_cut(self, state: _PartitionState, split: Mapping[int, int]) -> list[int]:
        """Return the segments before the cut that may hold part of a transaction that is cut off elsewhere."""
        if not split:
            return []
        since_ms = min(split.values()) - SPREAD_MS
        times = {
            at: item.segment.largest_timestamp_ms
            for at, item in state.prefixes[: state.cut_index + 1].select_since(since_ms)
        }
        unread = {at: ms for at, ms in times.items() if ms is not None and ms >= since_ms and at not in state.scans}

        def is_needed(at: int) -> bool:
            ended = (split.get(entry.producer_id) for entry in self._snapshot(state, at))
            return any(ended_ms is not None and unread[at] >= ended_ms - SPREAD_MS for ended_ms in ended)

        with self.bucket.transfers.group(max_running=self.threads) as group:
            return list(compress(unread, group.imap(is_needed, unread)))


def list_up_to_target(plan: PartitionRestorePlan, bound: CutTarget) -> Iterator[SegmentPrefix]:
    """Yield the segments that are restored or searched for the cut, as far as that is known without reading one."""
    for prefix in plan.prefixes:
        if prefix.stop > plan.evidence.purged_to:
            yield prefix
        if _may_reach(prefix, bound):
            return


def _by_start(transactions: Iterable[Transaction]) -> dict[tuple[int, int], Transaction]:
    return {(txn.producer_id, txn.first): txn for txn in transactions}


def _suspects(state: _PartitionState) -> set[int]:
    """Return the base offsets of the segments that may have timestamps which their manifests lack."""
    until_ms = state.bound.until_ms
    if until_ms is None:
        return set()
    # Of the segments that have a largest timestamp, only those near the first that reaches the time can be suspects.
    undated, nearest = list[RemoteSegment](), deque[RemoteSegment](maxlen=NEARBY_SEGMENTS + 1)
    for segment in (segment for segment in state.plan.segments if segment.size_bytes):
        (nearest if segment.largest_timestamp_ms else undated).append(segment)
        if segment.largest_timestamp_ms is not None and segment.largest_timestamp_ms >= until_ms:
            break
    segments = sorted([*undated, *nearest], key=lambda segment: segment.base)
    # A restore has no deadline, so it does not rule out segments by their append time.
    return set(remote_checks((replace(segment, append_ms=until_ms) for segment in segments), until_ms))


def _may_reach(prefix: SegmentPrefix, bound: CutTarget) -> bool:
    if bound.offset is not None:
        return prefix.stop > bound.offset
    largest_ms, latest_ms = prefix.segment.largest_timestamp_ms, latest_plausible_ms(prefix.segment.append_ms)
    return bound.until_ms is not None and largest_ms is not None and min(largest_ms, latest_ms) >= bound.until_ms


def _has_time_before(prefix: SegmentPrefix, time_ms: int) -> bool:
    """Return whether the segment is known to have a timestamp before *time_ms*.

    Only tierd records the smallest timestamp of a segment.
    """
    bounds_ms = prefix.segment.smallest_timestamp_ms, prefix.segment.largest_timestamp_ms
    return any(bound_ms is not None and 0 < bound_ms < time_ms for bound_ms in bounds_ms)


def _find_early_cut(state: _PartitionState) -> NotCovered | None:
    scan = next((scan for scan in state.scans.values() if scan.cut == state.requested), None)
    if scan is None or scan.decider is None:
        return None
    later = (prefix.segment for prefix in state.prefixes.after(state.requested) if prefix.base > state.requested)
    stops = (segment.next_base for segment in later if scan.is_left_behind(segment.smallest_timestamp_ms or -1))
    if (stop := max(stops, default=scan.older_stop)) is None:
        return None
    return describe_early_cut(state.plan.name.topic, state.plan.name.partition, *scan.decider, stop)


def _has_misdated(state: _PartitionState) -> bool:
    if (until_ms := state.bound.until_ms) is not None:
        whole = state.prefixes[: state.cut_index].select_since(until_ms)
        if any((prefix.segment.largest_timestamp_ms or -1) >= until_ms for _, prefix in whole):
            return True
    return any(scan.has_misdated for at, scan in state.scans.items() if state.prefixes[at].base < state.cut)
