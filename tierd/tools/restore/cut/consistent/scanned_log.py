"""What the segments that were read so far show about one partition at the time of a cut. No I/O.

`log_scanner.py` fills it, and `cut_finder.py` decides from it. A *segment index* is a position in `plan.prefixes`.
Three offsets answer where the log ended at the time:

| Offset          | Evidence                                                                                          |
|-----------------|---------------------------------------------------------------------------------------------------|
| `broker_cut`    | The first batch that a broker dated at or after the time. It is certain, but only an upper bound  |
| `timestamp_cut` | Lower if the producers dated the batches before it at or after the time too                       |
| `end`           | That offset, moved into the `window` that snapshots and commits allow                             |
"""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from tierd.base.ids import PartitionId
from tierd.tools.restore.cut.consistent.segment_timeline import EndPoint, SegmentTimeline, Window
from tierd.tools.restore.cut.transaction_scan import MAX_DELAY_MS, Transaction
from tierd.tools.restore.plan import PartitionRestorePlan
from tierd.tools.restore.prefix_list import PrefixList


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
        first_segments = (self.prefixes[max(0, self.index_of(txn.first))].segment for txn in self.unfinished)
        return any(segment.append_ms < self.until_ms - MAX_DELAY_MS for segment in first_segments)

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
