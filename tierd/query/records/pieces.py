"""Reads many partitions side by side, from either end, in pieces that share one download window. Blocking.

A partition starts as one piece. When its turn comes, a large piece is split: a range of offsets into the next steps
of its plan, and a large segment at entries of its offset index. A partition that waits holds no buffer.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, islice, pairwise, repeat, takewhile
from operator import attrgetter

from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import UsageError
from tierd.base.offset_ranges import uncovered
from tierd.config.topic_settings import MIB
from tierd.query.records.downloads import ReadAhead, load_sparse_indexes
from tierd.query.records.events import UNREADABLE, Event, MissingCause, MissingRecords, RecordBlock
from tierd.query.records.packed_records import take
from tierd.query.records.plan import (
    GapStep,
    PartitionLog,
    ReadPlan,
    SegmentRead,
    Step,
    find_time_bounds,
    latest_record_ms,
    plan_partition,
)
from tierd.query.records.segment_reader import SegmentReader
from tierd.query.records.selection import Selection
from tierd.query.records.transactions import TransactionOutcomes
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.remote.store import ByteRange
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries

BEFORE_ALL_MS = -(2**63)

_LARGE_BYTES = MIB
"""A larger read is split."""
_FIRST_PIECE_BYTES = MIB // 8
_ALL_PIECES_BYTES = 4 * MIB
"""Pieces double in size until one piece of each partition adds up to this, or until they reach the share below."""
_SEGMENT_SHARE = 256
_MAX_ROUND_PIECES = 512
_MAX_ROUND_BYTES = 128 * MIB
_WINDOW_BYTES = 24 * MIB
"""Less than in a plain read, because the merge by time is slower than the downloads, and has buffers of its own."""
_ALL_PLANNED_SEGMENTS = 4096
_MIN_PLANNED_SEGMENTS = 32
"""A partition is planned ahead by its share of the first number, but at least by the second."""
_PARALLEL_SPLITS = 16


@dataclass(frozen=True, slots=True)
class Unplanned:
    """Offsets [start, stop), of which the nearest *segments* are planned next."""

    start: int
    stop: int
    segments: int = 2


@dataclass(frozen=True, slots=True, eq=False)
class Piece:
    number: int
    """The position of its plan in the list of plans."""
    step: Step | Unplanned
    is_large: bool
    """Whether it has yet to be split."""
    latest_ms: int
    """No record of this piece is later."""
    before_ms: int
    """No record of the earlier segments is later. It is valid only in a backward read."""
    earliest_ms: int
    """No record of this piece or of a later one is earlier. It is valid only in a forward read."""

    @property
    def size_bytes(self) -> int:
        return self.step.size_bytes if isinstance(self.step, SegmentRead) else 0


class PieceReader:
    """Chooses and reads pieces in rounds that double in size, so a caller that stops early has downloaded little."""

    def __init__(
        self,
        bucket: Bucket,
        group: TaskGroup,
        plans: Sequence[ReadPlan],
        selection: Selection,
        *,
        backward: bool = False,
        open_segment: Callable[..., SegmentReader] = SegmentReader,
    ) -> None:
        """With *backward*, it reads from the end and ignores gaps. It then plans the ranges of *plans* itself."""
        self._bucket, self._group, self._plans, self._selection = bucket, group, plans, selection
        self._open_segment = open_segment
        self._direction, self._round_pieces = -1 if backward else 1, 1
        self._steps = [] if backward else [plan.steps for plan in plans]
        self.queues = [deque(self._rest(n, Unplanned(plan.start, plan.stop))) for n, plan in enumerate(plans)]
        """The unread pieces of each plan, in the order of reading. The caller may clear a queue."""
        self.transactions = [TransactionOutcomes(bucket, group, plan.log) for plan in plans]

    def take_round(self, ranks: Callable[[int], Iterable[int]]) -> list[Piece]:
        """Remove and return the pieces with the lowest ranks. *ranks* has one for each wanted piece of a queue."""

        def ranked(number: int) -> Iterator[tuple[int, int, Piece]]:
            for rank, piece in zip(ranks(number), self.queues[number], strict=False):
                yield rank, number, piece
                if piece.is_large:
                    return

        self._round_pieces = min(2 * self._round_pieces, _MAX_ROUND_PIECES)
        while True:
            merged = heapq.merge(*map(ranked, range(len(self.queues))))
            pieces = [piece for _, _, piece in islice(merged, self._round_pieces)]
            sizes = accumulate(0 if piece.is_large else piece.size_bytes for piece in pieces)
            pieces = pieces[: bisect_left(list(sizes), _MAX_ROUND_BYTES) + 1]
            if not (large := [piece for piece in pieces if piece.is_large]):
                return [self.queues[piece.number].popleft() for piece in pieces]
            for piece, parts in zip(large, self._group.imap(self._split, large, _PARALLEL_SPLITS), strict=True):
                queue = self.queues[piece.number]
                queue.rotate(-(at := queue.index(piece)))
                queue.popleft()
                queue.extendleft(parts[:: -self._direction])
                queue.rotate(at)

    def start_downloads(self, pieces: Iterable[Piece]) -> ReadAhead:
        reads = [piece.step for piece in pieces if isinstance(piece.step, SegmentRead) and piece.size_bytes]
        return ReadAhead(self._bucket, self._group, reads, lambda _: None, _WINDOW_BYTES)

    def open(self, number: int, read: SegmentRead) -> SegmentReader:
        log = self._plans[number].log
        return self._open_segment(self._bucket, log, read, self._selection, self.transactions[number])

    def _split(self, piece: Piece) -> list[Piece]:
        """Return those parts of a large piece that may have selected records, ascending. Runs in a task."""
        number, span = piece.number, piece.step
        if not isinstance(span, Unplanned):
            return self._split_segment(piece)
        more = min(8 * span.segments, max(_ALL_PLANNED_SEGMENTS // len(self._plans), _MIN_PLANNED_SEGMENTS))
        if self._direction > 0:
            steps = list(islice(self._steps[number], span.segments))
            start = steps[-1].stop if len(steps) == span.segments else span.stop
            rest = self._rest(number, Unplanned(start, span.stop, more))
            return _list_pieces(number, steps, rest) + rest
        log = self._plans[number].log
        start = max(span.start, log.offset_before(span.stop, span.segments))
        rest = self._rest(number, Unplanned(span.start, start, more))
        return rest + _list_pieces(number, list(ReadPlan(log, self._selection, start, span.stop).reads), rest)

    def _rest(self, number: int, span: Unplanned) -> list[Piece]:
        """Return the piece that stands for *span*, if that has any offset."""
        if span.start >= span.stop:
            return []
        smallest_ms, latest_ms = find_time_bounds(self._plans[number].log, span.start, span.stop)
        return [Piece(number, span, True, latest_ms, BEFORE_ALL_MS, smallest_ms or BEFORE_ALL_MS)]

    def _split_segment(self, piece: Piece) -> list[Piece]:
        read = piece.step
        assert isinstance(read, SegmentRead)
        max_bytes = max(_ALL_PIECES_BYTES // len(self._plans), read.row.remote.size_bytes // _SEGMENT_SHARE)
        parts = split_read(self._bucket, read, _FIRST_PIECE_BYTES, max_bytes, 0, self._direction)
        return [replace(piece, step=step, is_large=False, latest_ms=latest_ms) for step, latest_ms in parts]


def split_read(
    bucket: Bucket, read: SegmentRead, first_bytes: int, max_bytes: int, min_entries: int, direction: int
) -> list[tuple[SegmentRead, int]]:
    """Return the parts of *read* that may have selected records, ascending, each with a bound for its timestamps.

    In *direction*, their size doubles from *first_bytes* to *max_bytes*, or to two chunks of a transformed segment. It
    is at least the average size of *min_entries* index entries or half chunks, which adjacent parts both download.
    """
    segment, objects = read.row.remote, SegmentObjects(bucket, read.row.remote)
    try:
        decoder = objects.retry(objects.decoder)
        offsets, times = load_sparse_indexes(bucket, segment, decoder)
    except UNREADABLE:  # reading it reports the error
        return [(read, latest_record_ms(segment))]
    chunk_bytes = 0 if segment.stored_bytes is None else decoder.chunks.original_chunk_bytes
    first_bytes = max(first_bytes, min_entries * max(segment.size_bytes // (len(offsets) + 1), chunk_bytes // 2))
    positions = [0, *offsets.positions, segment.size_bytes, segment.size_bytes]
    parts = []
    for first, last in pairwise(_choose_cuts(offsets, read, first_bytes, max(max_bytes, 2 * chunk_bytes), direction)):
        start = read.start if first < 0 else max(read.start, segment.base + offsets.relatives[first] + 1)
        stop = read.stop if last == len(offsets) else min(read.stop, segment.base + offsets.relatives[last] + 1)
        latest_ms = _latest_below(times, stop, segment)
        if start < stop and (read.seek_ms is None or latest_ms >= read.seek_ms):
            part = ByteRange(positions[first + 1], positions[last + 2])  # an entry points at or before its offset
            parts.append((replace(read, start=start, stop=stop, byte_range=part), latest_ms))
    return parts


def report_gap(log: PartitionLog, start: int, stop: int) -> Iterator[MissingRecords]:
    detail = "the bucket has no intact segment there; `tierd verify` has details"
    return log.report_missing(start, stop, MissingCause.GAP, detail)


def _list_pieces(number: int, steps: Sequence[Step], rest: list[Piece]) -> list[Piece]:
    """Return a piece for each step, with the bounds of its record times.

    *rest* stands for the offsets that are read after *steps*. A gap may hide records of any age.
    """
    segments = [step.row.remote if isinstance(step, SegmentRead) else None for step in steps]
    latest = [latest_record_ms(segment) if segment and segment.size_bytes else BEFORE_ALL_MS for segment in segments]
    before = accumulate(latest, max, initial=rest[0].latest_ms if rest else BEFORE_ALL_MS)
    smallest = [segment.smallest_timestamp_ms or -1 if segment else -1 for segment in reversed(segments)]
    known = (time_ms if time_ms >= 0 else BEFORE_ALL_MS for time_ms in smallest)
    earliest = list(accumulate(known, min, initial=rest[0].earliest_ms if rest else END_OF_TIME_MS))[::-1]
    return list(map(Piece, repeat(number), steps, map(_is_large, steps), latest, before, earliest))


def _is_large(step: Step) -> bool:
    """Splitting downloads the segment's indexes, which does not pay for a short range from the key index."""
    return isinstance(step, SegmentRead) and step.size_bytes > max(_LARGE_BYTES, 2 * step.row.remote.indexes_bytes)


def _choose_cuts(
    offsets: OffsetEntries, read: SegmentRead, first_bytes: int, max_bytes: int, direction: int
) -> list[int]:
    """Return ascending numbers of index entries around *read*. -1 is the segment's start, and len(offsets) its end."""
    first, last = offsets.floor_at(read.start - 1), offsets.floor_at(read.stop - 2) + 1
    at, size_bytes, cuts = first if direction > 0 else last, first_bytes, {first, last}
    while first <= at <= last:
        cuts.add(at)
        position = 0 if at < 0 else offsets.positions[at] if at < len(offsets) else read.row.remote.size_bytes
        target = bisect_left(offsets.positions, position + direction * size_bytes)
        at = max(at + 1, target) if direction > 0 else min(at, target) - 1
        size_bytes = max(min(2 * size_bytes, max_bytes), first_bytes)
    return sorted(cuts)


def _latest_below(times: TimeEntries, stop: int, segment: RemoteSegment) -> int:
    """Return a bound for the timestamps below offset *stop* in *segment*.

    The next entry would do. The one after it stays a bound if one entry of an index without a checksum is corrupt.
    """
    at = bisect_right(times.offsets, stop - 1) + 1
    is_dated = latest_record_ms(segment) == segment.largest_timestamp_ms
    return times.timestamps[at] if is_dated and at < len(times) else latest_record_ms(segment)


# --- Finds the newest records of a selection by reading each partition from its end. Blocking.
# The newest N records are, of the last N records of each partition, the N with the latest timestamps. The search keeps
# only their positions, and returns plans that read them again.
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
