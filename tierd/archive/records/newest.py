"""Finds the newest records of a selection by reading each partition from its end. Blocking.

The newest N records are, of the last N records of each partition, the N with the latest timestamps. The search keeps
only their positions, and returns plans that read them again.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import takewhile
from operator import attrgetter

from tierd.archive.records.downloads import ReadAhead
from tierd.archive.records.events import Event, RecordBlock
from tierd.archive.records.packed_records import take
from tierd.archive.records.pieces import BEFORE_ALL_MS, Piece, PieceReader
from tierd.archive.records.plan import GapStep, ReadPlan, SegmentRead, Step, plan_partition
from tierd.archive.records.segment_reader import SegmentReader
from tierd.archive.records.selection import Selection
from tierd.archive.records.transactions import TransactionOutcomes
from tierd.base.errors import UsageError
from tierd.base.offset_ranges import uncovered
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

MAX_NEWEST_RECORDS = 1_000_000

_TIME_SHIFT, _PARTITION_SHIFT = 96, 64
_MAX_OFFSET = 2**63


def _rank(time_ms: int, partition: int, offset: int) -> int:
    """Return a number that sorts like these three, and needs a third of the memory of a tuple."""
    return (time_ms << _TIME_SHIFT) + (partition << _PARTITION_SHIFT) + offset


def _ranks(block: RecordBlock) -> list[int]:
    records, partition = block.records, block.partition
    return [_rank(time, partition, offset) for time, offset in zip(records.timestamps, records.offsets, strict=True)]


class NewestRecords:
    """One search for the newest *count* records, which must be at least 1."""

    def __init__(
        self,
        bucket: Bucket,
        group: TaskGroup,
        plans: Sequence[ReadPlan],
        selection: Selection,
        count: int,
        open_segment: Callable[..., SegmentReader],
    ) -> None:
        """Of *plans*, only the offset ranges are used. Raises RemoteUnavailable."""
        self._plans, self._count = plans, count
        self._starts = [plan.start for plan in plans]
        self._stops = [_find_stop(bucket, group, plan, selection, open_segment) for plan in plans]
        self._selection = replace(selection, max_lateness_ms=None)
        bounded = [replace(plan, stop=stop) for plan, stop in zip(plans, self._stops, strict=True)]
        self._pieces = PieceReader(bucket, group, bounded, self._selection, backward=True, open_segment=open_segment)
        self._newest: list[int] = []
        """A heap of the highest ranks so far."""
        self._wanted = [count] * len(plans)
        """How many more records of each partition are among its last *count*."""
        self._found: list[list[tuple[SegmentRead, int]]] = [[] for _ in plans]
        """The reads with records or missing offsets, descending, and the highest rank that each may have."""

    def search(self) -> list[ReadPlan]:
        """Return plans whose blocks, after `filter`, have the newest records. Raises UsageError, RemoteUnavailable."""
        while pieces := self._pieces.take_round(self._ranks_of_queue):
            downloads = self._pieces.start_downloads(pieces)
            for piece in filter(self._is_needed, pieces):
                self._read(piece, downloads)
        return self._replan()

    def filter(self, block: Event) -> Event:
        if not isinstance(block, RecordBlock):
            return block
        cutoff = self._cutoff
        kept = [at for at, rank in enumerate(_ranks(block)) if rank >= cutoff]
        is_complete = len(kept) == len(block.records)
        return block if is_complete else RecordBlock(block.partition, take(block.records, kept), block.next_offset)

    @property
    def _cutoff(self) -> int:
        """The lowest rank that a record can have and still be among the newest."""
        return self._newest[0] if len(self._newest) == self._count else _rank(BEFORE_ALL_MS, 0, 0)

    def _highest_rank(self, number: int, time_ms: int, stop: int) -> int:
        return _rank(time_ms, self._plans[number].log.partition, stop - 1)

    def _bound(self, piece: Piece) -> int:
        """Return the highest rank that *piece* and the earlier ones may have."""
        return self._highest_rank(piece.number, max(piece.latest_ms, piece.before_ms), piece.step.stop)

    def _is_needed(self, piece: Piece) -> bool:
        return self._wanted[piece.number] > 0 and self._bound(piece) >= self._cutoff

    def _ranks_of_queue(self, number: int) -> Iterator[int]:
        return (-self._bound(piece) for piece in takewhile(self._is_needed, self._pieces.queues[number]))

    def _read(self, piece: Piece, downloads: ReadAhead) -> None:
        number, read, highest = piece.number, piece.step, []
        assert isinstance(read, SegmentRead)
        ranks: deque[int] = deque(maxlen=min(self._wanted[number], MAX_NEWEST_RECORDS + 1))
        missing_to = 0
        for event in self._pieces.open(number, read).events(downloads):
            if isinstance(event, RecordBlock):
                ranks += _ranks(event)
            else:
                missing_to = event.stop or read.stop
        self._wanted[number] -= len(ranks)
        if not self._wanted[number]:
            self._starts[number] = ranks[0] % _MAX_OFFSET
        if missing_to > self._starts[number]:
            highest.append(self._highest_rank(number, piece.latest_ms, missing_to))
        if ranks or highest:
            self._found[number].append((replace(read, window=None), max([*ranks, *highest])))
        for rank in ranks:
            (heapq.heappush if len(self._newest) < self._count else heapq.heappushpop)(self._newest, rank)
        if len(self._newest) > MAX_NEWEST_RECORDS:
            raise UsageError(
                f"--last can return at most {MAX_NEWEST_RECORDS} records; select more with --since or --from-offset"
            )

    def _replan(self) -> list[ReadPlan]:
        """Return plans with the reads that had results, and the gaps that a read since the cutoff would report."""
        cutoff, selection = self._cutoff, self._selection
        if len(self._newest) == self._count:
            selection = replace(selection, since_ms=cutoff >> _TIME_SHIFT)
        plans = []
        for plan, start, stop, found in zip(self._plans, self._starts, self._stops, self._found, strict=True):
            recent = ReadPlan(plan.log, selection, start, stop)
            reads = [replace(read, start=max(read.start, start)) for read, rank in found if rank >= cutoff]
            spans = [(read.start, read.stop) for read in reads]
            gaps = [
                replace(step, start=first, stop=end)
                for step in filter(_may_report_loss, recent.steps)
                for first, end in uncovered(spans, step.start, step.stop)
            ]
            plans.append(replace(plan, fixed_steps=sorted([*reads, *gaps], key=attrgetter("start"))))
        return plans


def _may_report_loss(step: Step) -> bool:
    """The search passes over such steps, because no timestamp shows how new their lost records were."""
    return isinstance(step, GapStep) or step.is_lost or not step.row.remote.size_bytes


def _find_stop(
    bucket: Bucket, group: TaskGroup, plan: ReadPlan, selection: Selection, open_segment: Callable[..., SegmentReader]
) -> int:
    """Return the offset at which the maximum lateness ends a read from the start, or the end of *plan*."""
    if selection.horizon_ms is not None:
        selection = replace(selection, since_ms=selection.until_ms)
        steps, ahead = plan_partition(plan.log, selection).steps_with_lookahead()
        downloads = ReadAhead(bucket, group, ahead, lambda _: None)
        transactions = TransactionOutcomes(bucket, group, plan.log)
        for read in (step for step in steps if isinstance(step, SegmentRead)):
            reader = open_segment(bucket, plan.log, read, selection, transactions)
            stops = [event.next_offset for event in reader.events(downloads) if isinstance(event, RecordBlock)]
            if reader.is_past_horizon:
                return stops[-1]
    return plan.stop
