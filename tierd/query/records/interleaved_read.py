"""Reads all partitions of several topics side by side, roughly level in time, through one download window. Blocking.

Large segments are split into pieces, and the piece that starts earliest is read next. Unlike a merge by time, this
never holds back records, so a partition that waits has no buffer.
"""

import heapq
import struct
from collections import Counter, deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import chain, islice, tee
from operator import itemgetter

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.config.topic_settings import MIB
from tierd.query.records.batch_builder import BatchRules
from tierd.query.records.batch_decoder import to_int64
from tierd.query.records.downloads import ReadAhead
from tierd.query.records.events import UNREADABLE, Event, end_with_error
from tierd.query.records.pieces import BEFORE_ALL_MS, split_read
from tierd.query.records.plan import ReadPlan, SegmentRead, Step, latest_record_ms
from tierd.query.records.reader import RecordReader
from tierd.query.records.transactions import TransactionOutcomes
from tierd.reader.segments.append_time import latest_plausible_ms
from tierd.remote.store import ByteRange
from tierd.remote.transfer.task_group import TaskGroup

_ALL_PIECES_BYTES = 16 * MIB
"""One piece of each partition adds up to this, unless the limits below apply. A sender can then fill its requests,
which carry one batch of each partition, from a window of a few such rounds."""
_MIN_PIECE_BYTES = MIB // 2
_MIN_ALL_PIECES, _MIN_PARTITION_PIECES = 64, 25
_MIN_SMALL_PIECE_BYTES = 16 << 10
"""A small partition may span as much time as a large one. It gets smaller pieces, so that it has its share of the first
number or the second, whichever is less."""
_MAX_WHOLE_PIECES = 4
"""With many partitions, requests cost more than bytes, so a segment of up to this many pieces is read whole."""
_ALL_PIECES = 262_144
"""How many pieces one segment of each partition may have in all, which bounds their memory."""
_PIECE = struct.Struct("5q")
"""A piece that waits for its turn: its offsets, its byte range, and the bound for its timestamps."""
_MIN_PIECE_ENTRIES = 8
"""Adjacent pieces share the batches of one index entry, which are downloaded twice."""
_ALL_PLANNED_STEPS = 64
"""A partition is planned ahead by its share of this, but at least by two steps."""

TopicEvent = tuple[int, Event | TierdError | None]
"""The index of a topic, and one of its events, the error that has ended it, or None if it is complete."""


@dataclass(slots=True, eq=False)
class _Partition:
    index: int
    """Of its topic."""
    plan: ReadPlan
    transactions: TransactionOutcomes
    events: Iterator[Event | None] | None = None
    step: Step | TierdError | None = None
    """What its first or latest turn reads. None after the last step."""
    is_done: bool = False

    def load_outcomes(self) -> None:
        """Make the first requests about transactions, which would otherwise delay the turn of every partition."""
        if isinstance(self.step, SegmentRead):
            with suppress(*UNREADABLE):
                self.transactions.in_segment(self.step.row.remote)

    def feed_steps(self) -> Iterator[Step | None]:
        while self.step is not None:
            if isinstance(self.step, TierdError):
                raise self.step
            yield self.step
            yield None


_Pieces = Iterable[tuple[SegmentRead, int]]
"""Each with a bound for its timestamps."""
_Turn = tuple[int, _Partition, Step | TierdError | None]
"""The time at which a step starts, its partition, and the step."""


class InterleavedRead:
    """The readers must be of one bucket. Those with a limit are read first, one partition after another."""

    def __init__(self, topics: Sequence[tuple[RecordReader, BatchRules]], *, skip_missing: bool) -> None:
        self._topics, self._skip_missing = topics, skip_missing
        self._dropped: set[int] = set()
        self._current = 0

    def drop(self, index: int) -> None:
        """Read no more of a topic, and yield nothing more for it."""
        self._dropped.add(index)

    def events(self) -> Generator[TopicEvent]:
        """Yield the events of each partition as `RecordReader.events` does. Raises RemoteUnavailable."""
        interleaved = []
        for index, (reader, rules) in enumerate(self._topics):
            if reader.selection.limit is None and reader.plans:
                interleaved.append(index)
                continue
            with closing(reader.events(skip_missing=self._skip_missing, rules=rules)) as events:
                yield from self._guard(index, chain(events, [None]))
        if interleaved:
            with self._topics[0][0].task_group() as group:
                yield from self._interleave(interleaved, group)

    def _guard(self, index: int, events: Iterator[Event | None]) -> Iterator[TopicEvent]:
        """Yield *events* until the topic is dropped, which an error of its own does too."""
        try:
            for event in events if index not in self._dropped else ():
                yield index, event
                if index in self._dropped:
                    return
        except RemoteUnavailable:
            raise
        except TierdError as error:
            self.drop(index)
            yield index, error

    def _interleave(self, indexes: Sequence[int], group: TaskGroup) -> Iterator[TopicEvent]:
        bucket = self._topics[0][0].bucket
        partitions = [
            _Partition(index, plan, TransactionOutcomes(bucket, group, plan.log))
            for index in indexes
            for plan in self._topics[index][0].plans
        ]
        unfinished, has_transactions = Counter(partition.index for partition in partitions), False

        def start(partition: _Partition) -> Iterator[tuple[int, _Turn]]:
            turns = self._plan_turns(partition, group, len(partitions))
            first = next(turns)
            partition.step = first[2]
            return enumerate(chain([first], turns))

        merged = map(itemgetter(1), heapq.merge(*group.imap(start, partitions), key=_rank_turn))
        # Only the turns raise an outage. The read-ahead runs within the turn of a partition, which may end early.
        turns, ahead = tee(end_with_error(merged))
        downloads = ReadAhead(
            bucket, group, self._select_reads(ahead), lambda size: self._topics[self._current][0].count_bytes(size)
        )
        for turn in turns:
            if isinstance(turn, TierdError):
                raise turn
            _, partition, step = turn
            if self._is_wanted(partition):
                self._current, partition.step = partition.index, step
                yield from self._guard(partition.index, self._take_turn(partition, downloads, unfinished))
                if not self._is_wanted(partition):
                    partition.events = None  # a dropped topic may have stopped with full buffers
                if partition.transactions.is_used and not has_transactions:
                    has_transactions = True
                    list(group.imap(_Partition.load_outcomes, filter(self._is_wanted, partitions)))

    def _is_wanted(self, partition: _Partition) -> bool:
        return not partition.is_done and partition.index not in self._dropped

    def _select_reads(self, turns: Iterator[_Turn | TierdError]) -> Iterator[SegmentRead]:
        for _, partition, step in (turn for turn in turns if not isinstance(turn, TierdError)):
            if isinstance(step, SegmentRead) and step.row.remote.size_bytes and self._is_wanted(partition):
                yield step

    def _take_turn(
        self, partition: _Partition, downloads: ReadAhead, unfinished: Counter[int]
    ) -> Iterator[Event | None]:
        """Yield the events of the partition's step, and None if that completes its topic."""
        reader, rules = self._topics[partition.index]
        if partition.events is None:
            steps, transactions = partition.feed_steps(), partition.transactions
            partition.events = reader.read_partition(
                partition.plan, steps, transactions, downloads, skip_missing=self._skip_missing, rules=rules
            )
        for event in partition.events:
            if event is None:
                return
            yield event
        partition.is_done = True
        unfinished[partition.index] -= 1
        if not unfinished[partition.index]:
            yield None

    def _plan_turns(self, partition: _Partition, group: TaskGroup, partitions: int) -> Iterator[_Turn]:
        """Yield the partition's turns. The indexes of its next large segments are downloaded in advance."""
        steps, time_ms = partition.plan.steps, BEFORE_ALL_MS
        planned: deque[tuple[Step, Future[_Pieces] | None]] = deque()
        try:
            while self._is_wanted(partition):
                more = islice(steps, max(_ALL_PLANNED_STEPS // partitions, 2) - len(planned))
                planned.extend((step, self._start_split(step, partition.plan, group, partitions)) for step in more)
                if not planned:
                    break
                step, pieces = planned.popleft()
                if not isinstance(step, SegmentRead):
                    yield time_ms, partition, step
                    continue
                segment = step.row.remote
                time_ms = max(segment.smallest_timestamp_ms or 0, 0) or time_ms
                for read, latest_ms in pieces.result() if pieces else [(step, latest_record_ms(segment))]:
                    yield time_ms, partition, read
                    # One timestamp in the far future must not hold back the rest of the partition.
                    time_ms = (
                        time_ms if 0 < time_ms <= latest_plausible_ms(segment.append_ms) < latest_ms else latest_ms
                    )
        except RemoteUnavailable:
            raise
        except TierdError as error:
            yield BEFORE_ALL_MS, partition, error
        yield BEFORE_ALL_MS, partition, None

    def _start_split(self, step: Step, plan: ReadPlan, group: TaskGroup, partitions: int) -> Future[_Pieces] | None:
        """Return None for a step that is too small to pay for the download of its segment's indexes."""
        if not isinstance(step, SegmentRead):
            return None
        piece_bytes = max(_ALL_PIECES_BYTES // partitions, _MIN_PIECE_BYTES)
        if 1 < partitions < _MIN_ALL_PIECES:
            partition_bytes = step.size_bytes * (plan.stop - plan.start) // max(1, step.stop - step.start)  # estimated
            pieces = min(_MIN_ALL_PIECES // partitions, _MIN_PARTITION_PIECES)
            piece_bytes = min(piece_bytes, max(partition_bytes // pieces, _MIN_SMALL_PIECE_BYTES))
        whole_bytes = piece_bytes * (2 if partitions < _MIN_ALL_PIECES else _MAX_WHOLE_PIECES)
        if step.size_bytes <= max(whole_bytes, 2 * step.row.remote.indexes_bytes):
            return None
        return group.submit(self._split, step, max(piece_bytes, step.size_bytes * partitions // _ALL_PIECES))

    def _split(self, read: SegmentRead, size_bytes: int) -> _Pieces:
        """Return the pieces of *read*, which share its progress. Runs in a task."""
        pieces = split_read(self._topics[0][0].bucket, read, size_bytes, size_bytes, _MIN_PIECE_ENTRIES, 1)
        rows = [
            _PIECE.pack(piece.start, piece.stop, part.start, part.stop, to_int64(latest_ms, 0))
            for piece, latest_ms in pieces
            if (part := piece.byte_range) is not None
        ]
        return _unpack_pieces(read, b"".join(rows)) if rows else [(read, latest_record_ms(read.row.remote))]


def _rank_turn(numbered: tuple[int, _Turn]) -> tuple[int, int]:
    """Partitions with equal timestamps alternate, so that a sender has batches for all its connections."""
    number, (time_ms, _, _) = numbered
    return time_ms, number


def _unpack_pieces(read: SegmentRead, rows: bytes) -> _Pieces:
    for number, (start, stop, *part, latest_ms) in enumerate(_PIECE.iter_unpack(rows)):
        share = (read.size_bytes + number) // (len(rows) // _PIECE.size)
        yield replace(read, start=start, stop=stop, byte_range=ByteRange(*part), progress_bytes=share), latest_ms
