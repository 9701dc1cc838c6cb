"""Finds the end offset ("cut") of each partition for `--until` and `--offsets`. Blocking.

A cut starts at the requested time or offset and moves back until it splits no transaction. The segment that contains
the cut is always read. Other segments are read only if they may hold part of a split transaction: later ones may have
the marker of a transaction that another partition keeps, and earlier ones may have records of the same producer.
"""

import logging
from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import compress, islice, takewhile

from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.query.records.not_covered import NotCovered, describe_early_cut
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.append_time import latest_plausible_ms
from tierd.reader.segments.log_stream import Batches, stoppable_group
from tierd.reader.segments.prefix import SegmentPrefix
from tierd.reader.segments.replacements import require_current
from tierd.reader.segments.transactions import read_producers
from tierd.recovery.restore.cut.transaction_scan import (
    MAX_DELAY_MS,
    SIMULTANEOUS_MS,
    SPREAD_MS,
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
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.records import iter_records
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.format.timestamps import NEARBY_SEGMENTS, decode_max_timestamp
from tierd.tiering.fetch.timestamp_lookup import remote_checks

log = logging.getLogger(__name__)


# --- Finds the batch of a segment at which a requested time or offset is reached. No I/O.
@dataclass(frozen=True, slots=True, kw_only=True)
class CutTarget:
    """The requested end of a restored log, before open transactions are considered. At most one field is set."""

    until_ms: int | None = None
    """End before the first batch whose largest plausible timestamp is at least this."""
    offset: int | None = None
    """End at this offset, or at the start of the batch that contains it."""


@dataclass(slots=True)
class TargetScan:
    """Scans one segment for its transactions, and for the cut: the offset at which the restored log ends."""

    transactions: TransactionScan
    bound: CutTarget
    latest_ms: int = END_OF_TIME_MS
    """A later timestamp is impossible in this segment, so its record is dated by those that follow it."""
    cut: int | None = None
    positions: dict[int, int] = field(default_factory=dict)
    """The byte position of each offset at which the log may have to end."""
    has_hidden_timestamps: bool = False
    """Whether a batch header lacked the max timestamp of its records."""
    has_misdated: bool = False
    """Whether a record before the cut has such a timestamp."""
    decider: tuple[int, int] | None = None
    """The offset and the timestamp of the record that has placed a time cut."""
    older_stop: int | None = None
    """The offset after the last record beyond that cut which `is_left_behind`."""
    _undated: tuple[int, BatchHeader, list[tuple[int, int]]] | None = None
    """The arguments of `_cut_before` for the first of the latest batches that have only impossible timestamps."""

    def run(self, batches: Batches) -> TargetScan:
        """Raises whatever *batches* raises."""
        for position, stored, batch in batches:
            header = self._with_max_timestamp(stored, batch)
            if self.bound.until_ms is not None:
                self._apply_time(self.bound.until_ms, position, header, batch)
            elif self.cut is None and self.bound.offset is not None and header.next_offset > self.bound.offset:
                self.cut = min(self.bound.offset, header.base_offset)
                self.positions[self.cut] = position
            # A batch that compaction has emptied has no records that a cut could split off.
            if (header.control or header.count) and self.transactions.add(header, batch):
                self.positions[header.base_offset] = position
        if self.cut is None and self._undated is not None:  # nothing shows that it was appended before the time
            self._cut_before(*self._undated)
        return self

    def is_left_behind(self, timestamp_ms: int) -> bool:
        """Return whether a record beyond the cut is older than the time, and clearly older than the `decider`."""
        if self.decider is None or self.bound.until_ms is None:
            return False
        return 0 <= timestamp_ms < min(self.bound.until_ms, self.decider[1] - MAX_CLOCK_SKEW_MS)

    def _apply_time(self, until_ms: int, position: int, header: BatchHeader, batch: bytes | memoryview) -> None:
        if self.cut is not None:
            if not header.control and self.is_left_behind(header.max_timestamp_ms):
                self.older_stop = header.next_offset
            return
        if header.max_timestamp_ms >= until_ms:
            times = _list_times(header, batch)
            plausible = [time_ms for _, time_ms in times if time_ms <= self.latest_ms]
            if not plausible and self.latest_ms >= until_ms:
                self._undated = self._undated or (position, header, times)
                return
            if max(plausible, default=-1) >= until_ms:
                self._cut_before(*(self._undated or (position, header, times)))
                return
            self.has_misdated = True
        if header.max_timestamp_ms >= 0:
            self.has_misdated |= self._undated is not None
            self._undated = None

    def _cut_before(self, position: int, header: BatchHeader, times: Sequence[tuple[int, int]]) -> None:
        self.cut, self.positions[header.base_offset] = header.base_offset, position
        self.decider = max(times, key=lambda item: item[1])
        self.older_stop = max((offset + 1 for offset, time_ms in times if self.is_left_behind(time_ms)), default=None)

    def _with_max_timestamp(self, header: BatchHeader, batch: bytes | memoryview) -> BatchHeader:
        """Take the timestamp from the records if the header lacks it, or if the header alone would decide the cut."""
        decides = (
            self.cut is None and self.bound.until_ms is not None and header.max_timestamp_ms >= self.bound.until_ms
        )
        if not header.lacks_max_timestamp and not (decides and header.count and len(batch)):
            return header
        corrected = replace(header, max_timestamp_ms=decode_max_timestamp(header, batch))
        self.has_hidden_timestamps |= corrected.max_timestamp_ms > header.max_timestamp_ms
        return corrected


def _list_times(header: BatchHeader, batch: bytes | memoryview) -> list[tuple[int, int]]:
    """Return the offset and timestamp of each record, or those of the header if no record can be decoded."""
    times = []
    if header.count and len(batch):
        with suppress(CorruptFile):
            times = [(record.offset, record.timestamp_ms) for record in iter_records(batch, header)]
    return times or [(header.base_offset, header.max_timestamp_ms)]


# --- The search for each partition's cut.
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
            for prefix in state.prefixes[max(at - 1, 0) : at + 1]:
                require_current(self.bucket, prefix.segment)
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
                require_current(self.bucket, state.prefixes[at].segment)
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


# --- Chooses end offsets at which every transaction is either complete or absent in all partitions. No I/O.
# The log has no transaction id that is shared between partitions. It has the producer id and epoch, and all markers of
# a transaction are written before the producer can start the next one. If every transaction bumps the epoch, as with
# current brokers and clients, that pair identifies it. Otherwise the markers that are closest in time belong together,
# unless one transaction began after the other ended. Markers that are far apart, as after the outage of a partition,
# belong together only if the records show that the two overlapped. In case of doubt, more is cut off rather than less.
def lower_to_boundaries(
    cuts: Mapping[PartitionId, int], logs: Mapping[PartitionId, Sequence[Transaction]]
) -> dict[PartitionId, int]:
    """Return the highest offsets at or below *cuts* at which no transaction is open, or complete in only some
    partitions. *logs* lists each transaction of a partition once."""
    result = dict(cuts)
    open_ranges = {part: _OpenRanges(txns) for part, txns in logs.items()}
    shared = _group_by_producer_epoch(logs)
    while True:
        before = dict(result)
        for part in logs:
            result[part] = open_ranges[part].below(result[part])
        for by_partition in shared:
            _cut_everywhere(result, by_partition)
        if result == before:
            return result


class _OpenRanges:
    """The offset ranges of a partition in which at least one transaction is open."""

    def __init__(self, txns: Iterable[Transaction]) -> None:
        self._starts: list[int] = []
        self._stops: list[int] = []
        for txn in sorted(txns, key=lambda txn: txn.first):
            stop = txn.marker_offset + 1
            if self._stops and txn.first < self._stops[-1]:
                self._stops[-1] = max(self._stops[-1], stop)
            else:
                self._starts.append(txn.first)
                self._stops.append(stop)

    def below(self, cut: int) -> int:
        """Return the start of the range that contains *cut*, or else *cut* itself."""
        at = bisect_left(self._starts, cut) - 1
        return self._starts[at] if at >= 0 and cut < self._stops[at] else cut


class _EpochTransactions:
    """The transactions of one producer epoch in one partition."""

    def __init__(self, rows: Sequence[Transaction]) -> None:
        ended = sorted((txn for txn in rows if not txn.is_open), key=lambda txn: (txn.marker_ms, txn.first))
        self.by_end: dict[int, list[Transaction]] = defaultdict(list)
        """The ended transactions by marker epoch, sorted by marker time."""
        for txn in ended:
            self.by_end[txn.marker_epoch].append(txn)
        self.times = {epoch: [txn.marker_ms for txn in ended] for epoch, ended in self.by_end.items()}
        self.last = ended[-1] if ended else None
        self._from_end = sorted(rows, key=lambda txn: txn.marker_offset, reverse=True)
        self._yielded = 0

    def newly_cut(self, cut: int) -> Iterator[Transaction]:
        """Yield the transactions cut off by *cut* that no earlier call yielded. Cuts only decrease."""
        while self._yielded < len(self._from_end) and self._from_end[self._yielded].is_cut_at(cut):
            self._yielded += 1
            yield self._from_end[self._yielded - 1]

    def nearest(self, txn: Transaction) -> Transaction | None:
        """Return the transaction that may be the same as *txn* and has the closest marker time."""
        alike = self.by_end.get(txn.marker_epoch, [])
        if txn.bumps_epoch:  # there is at most one match
            return alike[0] if alike else None
        at = bisect_left(self.times.get(txn.marker_epoch, []), txn.marker_ms)
        close = [other for other in alike[max(0, at - 1) : at + 1] if _may_be_same(txn, other)]
        return min(close, key=lambda other: abs(other.marker_ms - txn.marker_ms), default=None)


def _group_by_producer_epoch(
    logs: Mapping[PartitionId, Sequence[Transaction]],
) -> list[dict[PartitionId, _EpochTransactions]]:
    """Group the transactions by producer epoch, for the epochs that appear in more than one partition."""
    found: dict[tuple[int, int], dict[PartitionId, list[Transaction]]] = defaultdict(lambda: defaultdict(list))
    for part, txns in logs.items():
        for txn in txns:
            found[txn.producer_id, txn.epoch][part].append(txn)
    return [
        {part: _EpochTransactions(rows) for part, rows in _without_skewed_times(by_part).items()}
        for by_part in found.values()
        if len(by_part) > 1
    ]


def _without_skewed_times(logs: dict[PartitionId, list[Transaction]]) -> dict[PartitionId, list[Transaction]]:
    """Discard the start times if any is later than its marker, which shows that the client's clock is ahead."""
    rows = [txn for txns in logs.values() for txn in txns if not txn.is_open and txn.began_ms is not None]
    if all(txn.began_ms is None or txn.began_ms <= txn.marker_ms for txn in rows):
        return logs
    return {part: [replace(txn, began_ms=None) for txn in txns] for part, txns in logs.items()}


def _cut_everywhere(cuts: dict[PartitionId, int], logs: Mapping[PartitionId, _EpochTransactions]) -> None:
    """Lower *cuts* so that a transaction cut off in one partition is cut off in all, for one producer epoch."""
    for part, own in logs.items():
        for txn in own.newly_cut(cuts[part]):
            for other, theirs in logs.items():
                counterpart = None if other == part else theirs.last if txn.is_open else theirs.nearest(txn)
                if (
                    counterpart is not None
                    and not counterpart.is_cut_at(cuts[other])
                    and _is_same_transaction(txn, own, counterpart)
                ):
                    cuts[other] = min(cuts[other], counterpart.first)


def _is_same_transaction(txn: Transaction, own: _EpochTransactions, counterpart: Transaction) -> bool:
    """Return whether *counterpart*, the best match in another partition, is the same transaction as *txn* in *own*."""
    if txn.is_open:  # an open transaction follows all that have a marker
        return counterpart.marker_ms + SPREAD_MS >= txn.open_ms and own.nearest(counterpart) is None
    return own.nearest(counterpart) is txn


def _may_be_same(txn: Transaction, other: Transaction) -> bool:
    earlier, later = (txn, other) if txn.marker_ms <= other.marker_ms else (other, txn)
    apart_ms = later.marker_ms - earlier.marker_ms
    if apart_ms > SPREAD_MS:
        return 0 <= earlier.marker_ms - find_earliest_end_ms(later) <= MAX_DELAY_MS
    return apart_ms <= SIMULTANEOUS_MS or later.began_ms is None or later.began_ms <= earlier.marker_ms


def find_earliest_end_ms(txn: Transaction) -> int:
    """Return the earliest time at which other partitions may have the marker of *txn*, apart from `SPREAD_MS`.

    A start time that is well before the partition's previous marker is an event time, and proves nothing.
    """
    if txn.is_open:
        return txn.open_ms
    if txn.began_ms is None or txn.began_ms < txn.not_before_ms - SPREAD_MS:
        return txn.marker_ms
    return min(txn.began_ms, txn.marker_ms)
