"""Reads all partitions of a selection for a merge by time, always where the merge will need records next. Blocking."""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence

from tierd.archive.records.downloads import ReadAhead
from tierd.archive.records.events import Event, RecordBlock
from tierd.archive.records.pieces import Piece, PieceReader, report_gap
from tierd.archive.records.plan import ReadPlan, SegmentRead
from tierd.archive.records.time_merge import Merged, TimeMerge
from tierd.archive.records.transactions import TransactionOutcomes


class TimeOrderedRead:
    """A read of all partitions of a selection, in the order in which a merge by time needs their records."""

    def __init__(
        self,
        plans: Sequence[ReadPlan],
        pieces: PieceReader,
        merge: TimeMerge,
        check_end: Callable[[ReadPlan, TransactionOutcomes], Iterable[Event]],
        filter_event: Callable[[Event], Event],
    ) -> None:
        """*check_end* yields what is missing after the last step of a plan."""
        self._plans, self._pieces, self._merge, self._check_end = plans, pieces, merge, check_end
        self._filter_event = filter_event
        self._round: dict[int, deque[Piece]] = defaultdict(deque)
        """The pieces of the current round that are still to be read, by plan."""
        self._empty_pieces: Counter[int] = Counter()
        """How many pieces of each plan were read since its last record."""

    def __iter__(self) -> Iterator[Merged]:
        """Raises RemoteUnavailable."""
        merge = self._merge
        while merge.floors_ms:
            pieces = self._pieces.take_round(self._forecast)
            for piece in pieces:
                self._round[piece.number].append(piece)
            for number in list(merge.floors_ms):
                self._advance(number)
            yield from merge.release()
            downloads = self._pieces.start_downloads(pieces)
            for piece in pieces:
                if self._round[piece.number]:
                    yield from self._read(self._round[piece.number].popleft(), downloads)
                    self._advance(piece.number)
            yield from merge.release()

    def _forecast(self, number: int) -> Iterator[int]:
        """Yield the time at which the merge is expected to need each piece.

        A partition without selected records holds up all others, so it gets as many pieces as have been empty.
        """
        time_ms = self._merge.floors_ms.get(number, 0)
        for at, piece in enumerate(self._pieces.queues[number]):
            yield (time_ms := max(time_ms, piece.earliest_ms))
            if at >= self._empty_pieces[number]:
                time_ms = max(time_ms, piece.latest_ms)

    def _read(self, piece: Piece, downloads: ReadAhead) -> Iterator[Merged]:
        number, step, merge = piece.number, piece.step, self._merge
        if not isinstance(step, SegmentRead):
            for missing in report_gap(self._plans[number].log, step.start, step.stop):
                merge.add(number, missing)
            return
        self._empty_pieces[number] += 1
        reader = self._pieces.open(number, step)
        for event in map(self._filter_event, reader.events(downloads)):
            if isinstance(event, RecordBlock) and event.records:
                self._empty_pieces[number] = 0
            merge.add(number, event)
            if merge.is_due:
                yield from merge.release()
        if reader.is_past_horizon:
            self._round[number].clear()
            self._pieces.queues[number].clear()

    def _advance(self, number: int) -> None:
        """Tell the merge how early the partition's next record can be, or that it has none."""
        merge = self._merge
        if unread := self._round[number] or self._pieces.queues[number]:
            merge.floors_ms[number] = max(merge.floors_ms[number], unread[0].earliest_ms)
            return
        for event in self._check_end(self._plans[number], self._pieces.transactions[number]):
            merge.add(number, event)
        merge.finish(number)
