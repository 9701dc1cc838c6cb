"""Reads all partitions of a selection for a merge by time, always where the merge will need records next. Blocking."""

import heapq
import marshal
import tempfile
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, count
from pathlib import Path

from tierd.base.errors import DiskFull
from tierd.config.topic_settings import MIB
from tierd.query.records.downloads import ReadAhead
from tierd.query.records.events import Event, MissingCause, MissingRecords, RecordBlock
from tierd.query.records.pieces import BEFORE_ALL_MS, Piece, PieceReader, report_gap
from tierd.query.records.plan import ReadPlan, SegmentRead
from tierd.query.records.transactions import TransactionOutcomes
from tierd.reader.inventory.head_summary import SpillFile
from tierd.storage.format.record_columns import RecordColumns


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


# --- Merges the output of several partitions by timestamp in bounded memory, and keeps the offset order of each.
# A record is sorted by the latest timestamp of the selected records of its partition up to it, and then by partition.
# That is the order in which a merge takes the earliest of the partitions' next records, but it can be computed in bulk.
Renderer = Callable[[int, RecordColumns], list[bytes]]
"""Returns the output for each of some records of a partition."""
Run = tuple[list[int], list[bytes]]
"""The ascending sort keys and the output of some records."""

_POOL_BYTES = 8 * MIB
"""About this much output is sorted at once."""
_MEMORY_BYTES = 64 * MIB
"""Output that has to wait beyond this goes to a temporary file."""
_RECORD_OVERHEAD_BYTES = 100


@dataclass(frozen=True, slots=True)
class PartitionEnd:
    """All records of the partition have been yielded."""

    partition: int


Merged = list[bytes] | MissingRecords | PartitionEnd


@dataclass(slots=True, order=True)
class _Waiting:
    key: int
    sequence: int
    item: Callable[[], Run] | MissingRecords | PartitionEnd = field(compare=False)
    memory_bytes: int = field(compare=False)


class TimeMerge:
    """Receives the events of all partitions, and releases their output once no earlier record can follow.

    Partitions are identified by their position in *partitions*. *select_missing* returns what to report of a range.
    """

    def __init__(
        self,
        partitions: Sequence[int],
        render: Renderer,
        select_missing: Callable[[MissingRecords], Iterable[MissingRecords]],
    ) -> None:
        self._partitions, self._render, self._select_missing = partitions, render, select_missing
        self.floors_ms = dict.fromkeys(range(len(partitions)), BEFORE_ALL_MS)
        """The earliest time by which each unfinished partition can sort its next record. The caller may raise it."""
        self._waiting: list[_Waiting] = []
        self._last_missing: dict[int, _Waiting] = {}
        """By partition, the missing range that is still waiting and has no record after it."""
        self._sequence, self._memory_bytes, self._added_bytes = count(), 0, 0
        self._spill = SpillFile(Path(tempfile.gettempdir()))
        self._pool: Run = ([], [])

    @property
    def is_due(self) -> bool:
        """Whether enough was added to call `release`."""
        return self._added_bytes >= _POOL_BYTES

    def add(self, number: int, event: Event) -> None:
        """Raises DiskFull."""
        if isinstance(event, MissingRecords):
            for missing in self._select_missing(event):
                last = self._last_missing.get(number)
                if last and isinstance(last.item, MissingRecords) and continues(last.item, missing):
                    last.item = replace(last.item, stop=missing.stop)
                else:
                    self._last_missing[number] = self._push(self._floor_key(number), missing)
        elif event.records:
            self._last_missing.pop(number, None)
            self._add_records(number, event)

    def finish(self, number: int) -> None:
        self._push(self._floor_key(number), PartitionEnd(self._partitions[number]))
        del self.floors_ms[number]

    def release(self) -> Iterator[Merged]:
        """Yield everything that precedes the floors. It yields at least one list, which may be empty."""
        limit = min(map(self._floor_key, self.floors_ms), default=None)
        self._added_bytes = loaded_bytes = 0
        while self._waiting and (limit is None or self._waiting[0].key <= limit):
            entry = heapq.heappop(self._waiting)
            self._memory_bytes -= entry.memory_bytes
            if not callable(entry.item) or loaded_bytes >= _POOL_BYTES:
                yield self._take_sorted(entry.key)
                loaded_bytes = 0
            if callable(entry.item):
                keys, lines = entry.item()
                self._pool[0].extend(keys)
                self._pool[1].extend(lines)
                loaded_bytes += entry.memory_bytes or _memory_bytes(lines)
            else:
                self._last_missing = {at: other for at, other in self._last_missing.items() if other is not entry}
                yield entry.item
        yield self._take_sorted(limit)

    def _floor_key(self, number: int) -> int:
        return self.floors_ms[number] * len(self._partitions) + number

    def _add_records(self, number: int, block: RecordBlock) -> None:
        """Queue runs so small that the pool holds one of each partition."""
        times, width = block.records.timestamps, len(self._partitions)
        lines = self._render(block.partition, block.records)
        if times[0] < self.floors_ms[number] or times != sorted(times):
            times = list(accumulate(times, max, initial=self.floors_ms[number]))[1:]
        self.floors_ms[number] = times[-1]
        keys = [time_ms * width + number for time_ms in times]
        length = max(1, len(lines) * _POOL_BYTES // (_memory_bytes(lines) * width))
        for at in range(0, len(lines), length):
            self._push_run((keys[at : at + length], lines[at : at + length]))

    def _push_run(self, run: Run) -> None:
        size_bytes = _memory_bytes(run[1])
        self._added_bytes += size_bytes
        if self._memory_bytes < _MEMORY_BYTES:
            self._push(run[0][0], lambda: run, size_bytes)
            return
        try:
            stored = self._spill.write(marshal.dumps(run))
        except OSError as error:
            raise DiskFull(
                f"cannot write the records that wait for --order time to {self._spill.directory}: {error.strerror}; "
                "free space there, set TMPDIR to another directory, or select fewer records"
            ) from None
        self._push(run[0][0], lambda: marshal.loads(stored.read()))  # noqa: S302

    def _push(self, key: int, item: Callable[[], Run] | MissingRecords | PartitionEnd, size_bytes: int = 0) -> _Waiting:
        heapq.heappush(self._waiting, entry := _Waiting(key, next(self._sequence), item, size_bytes))
        self._memory_bytes += size_bytes
        return entry

    def _take_sorted(self, limit: int | None) -> list[bytes]:
        """Remove the output with keys up to *limit* from the pool. The sort is stable, which keeps the offset order."""
        keys, lines = self._pool
        lines = [lines[at] for at in sorted(range(len(keys)), key=keys.__getitem__)]
        keys.sort()
        stop = len(keys) if limit is None else bisect_right(keys, limit)
        self._pool = keys[stop:], lines[stop:]
        return lines[:stop]


def continues(first: MissingRecords, second: MissingRecords) -> bool:
    """Return whether two ranges, with no selected record between them, are adjacent or come from the same error."""
    is_same_error = first.detail == second.detail and first.cause is not MissingCause.GAP
    is_alike = first.cause is second.cause and first.is_accepted == second.is_accepted
    return is_alike and (second.start == first.stop or (is_same_error and not first.is_accepted))


def _memory_bytes(lines: list[bytes]) -> int:
    return sum(map(len, lines)) + len(lines) * _RECORD_OVERHEAD_BYTES
