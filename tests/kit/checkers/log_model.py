"""A reference model of a log's content, in plain lists and numbers, to compare the storage engine with."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import pairwise

from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import TRANSACTIONAL, parse_header
from tierd.storage.format.records import Record, iter_records
from tierd.storage.log.log import Log


@dataclass(frozen=True, slots=True)
class Sent:
    """A batch as a client sends it, and the offsets that it gets."""

    raw: bytes
    producer: int | None
    sequence: int
    first: int
    next_offset: int
    commit: bool | None = None
    """For a transaction marker: True for commit, False for abort."""
    transactional: bool = False

    def buffer(self) -> memoryview:
        return memoryview(bytearray(self.raw))

    def records(self) -> list[Record]:
        """Return the records with their assigned offsets."""
        found = iter_records(self.raw, parse_header(self.raw))
        return [replace(record, offset=self.first + i) for i, record in enumerate(found)]


def client_batch(
    keys: Iterable[int],
    *,
    size: int,
    at_ms: int,
    codec: int,
    producer: int | None,
    sequence: int,
    epoch: int = 0,
    transactional: bool = False,
) -> bytes:
    """Records of the given keys, a millisecond apart."""
    records = [Record(i, at_ms + i, b"k%d" % key, b"v" * size) for i, key in enumerate(keys)]
    if producer is None:
        return encode_batch(records, codec=codec)
    return encode_batch(
        records,
        codec=codec,
        producer_id=producer,
        producer_epoch=epoch,
        base_sequence=sequence,
        attributes=TRANSACTIONAL if transactional else 0,
    )


@dataclass(slots=True)
class Transactions:
    """The transaction state that follows from the batches sent."""

    open: dict[int, int] = field(default_factory=dict)
    """Producer -> offset of the first batch."""
    epochs: dict[int, int] = field(default_factory=dict)
    sequences: dict[int, int] = field(default_factory=dict)
    """Producer -> next sequence number."""
    ended: list[tuple[int, int, int, bool]] = field(default_factory=list)
    """Marker, first offset, producer, whether it was aborted."""
    data: dict[int, list[range]] = field(default_factory=dict)
    """Marker -> offsets of its transaction; those of open ones under the negated producer."""

    def apply(self, sent: Sent) -> None:
        producer = sent.producer
        assert producer is not None
        if sent.commit is None:
            self.open.setdefault(producer, sent.first)
            self.sequences[producer] = sent.sequence + sent.next_offset - sent.first
            self.data.setdefault(-producer, []).append(range(sent.first, sent.next_offset))
        else:
            self.ended.append((sent.first, self.open.pop(producer), producer, not sent.commit))
            self.epochs[producer], self.sequences[producer] = self.epochs.get(producer, 0) + 1, 0
            self.data[sent.first] = self.data.pop(-producer)

    @property
    def aborted(self) -> list[tuple[int, int, int]]:
        return [(marker, first, producer) for marker, first, producer, aborted in self.ended if aborted]

    def aborted_offsets(self) -> set[int]:
        return {offset for marker, _, _ in self.aborted for span in self.data[marker] for offset in span}


@dataclass
class Model:
    """Records are removed only by compaction and crashes. Those below the log start or local start offset remain."""

    records: dict[int, Record] = field(default_factory=dict)
    all_written: dict[int, Record] = field(default_factory=dict)
    """Also the superseded records, which may reappear until a compaction is durable."""
    sent: list[Sent] = field(default_factory=list)
    end: int = 0
    log_start: int = 0
    durable_to: int = 0
    """Offsets below this must survive any power cut."""
    in_flight: Sent | None = None
    uncertain_producers: set[int] = field(default_factory=set)
    """Producers whose state is undefined after a power cut: the log may or may not know them."""
    pending_log_start: int | None = None
    """The target of a log start offset change that is in progress."""
    maybe_compacted: frozenset[int] = frozenset()
    """Records that a compaction in progress may have removed."""
    surely_compacted: frozenset[int] = frozenset()
    """Those of them that it must remove."""
    _known: tuple[object, Transactions] | None = None
    """Caches the result of `transactions`, with the inputs that it was computed from."""

    # -- operations: each is recorded before it starts and after it completes --

    def begin_append(
        self,
        raw: bytes,
        producer: int | None,
        sequence: int,
        *,
        commit: bool | None = None,
        transactional: bool = False,
    ) -> Sent:
        stop = self.end + parse_header(raw).count
        self.in_flight = Sent(raw, producer, sequence, self.end, stop, commit, transactional)
        return self.in_flight

    def appended(self) -> None:
        assert self.in_flight is not None
        sent, self.in_flight = self.in_flight, None
        self.sent.append(sent)
        found = {record.offset: record for record in sent.records()}
        self.records |= found
        self.all_written |= found
        self.end = sent.next_offset

    def cleaning(self, start: int, first_dirty: int, stop: int) -> None:
        """Keys are taken from [first_dirty, stop), records out of [start, stop)."""
        markers, aborted = self.markers(), self.transactions().aborted_offsets()
        data = {offset: record for offset, record in self.records.items() if offset not in markers}
        uncertain = {
            offset
            for sent in self.sent
            if sent.transactional and sent.producer in self.uncertain_producers
            for offset in range(max(sent.first, start), sent.next_offset)
        }

        def removed(not_committed: set[int]) -> frozenset[int]:
            committed = ((offset, record) for offset, record in data.items() if offset not in not_committed)
            latest = {record.key: offset for offset, record in committed if first_dirty <= offset < stop}
            return frozenset(
                offset
                for offset, record in data.items()
                if start <= offset < (stop if offset in aborted else latest.get(record.key, -1))
            )

        # The model does not know the outcome of an uncertain producer's transactions, but the log may.
        self.surely_compacted = removed(aborted | uncertain)
        self.maybe_compacted = removed(aborted) | uncertain

    def cleaned(self, log: Log) -> None:
        removed = self.surely_compacted | (self.maybe_compacted - {record.offset for record in stored(log)})
        self.records = {offset: record for offset, record in self.records.items() if offset not in removed}
        self.maybe_compacted = frozenset()

    def moved(self, log_start: int) -> None:
        self.log_start, self.pending_log_start = log_start, None

    def skip_to(self, log_start: int) -> None:
        """A log that has lost records below its log start offset continues after them."""
        self.end = max(self.end, log_start)

    # -- transactions --

    def transactions(self) -> Transactions:
        seen = len(self.sent), self.sent[-1] if self.sent else None, frozenset(self.uncertain_producers)
        if self._known is None or self._known[0] != seen:
            found = Transactions()
            for sent in self.sent:
                if (sent.transactional or sent.commit is not None) and sent.producer not in self.uncertain_producers:
                    found.apply(sent)
            self._known = seen, found
        return self._known[1]

    def markers(self) -> set[int]:
        return {sent.first for sent in self.sent if sent.commit is not None}

    @property
    def stable(self) -> int:
        return min(max(min(self.transactions().open.values(), default=self.end), self.log_start), self.end)

    # -- producer state --

    def last_of(self, producer: int) -> Sent | None:
        assert producer not in self.uncertain_producers
        return next((sent for sent in reversed(self.sent) if sent.producer == producer), None)

    def next_sequence(self, producer: int) -> int:
        last = self.last_of(producer)
        return 0 if last is None else last.sequence + last.next_offset - last.first

    # -- expected content --

    def within(self, start: int, stop: int) -> list[Record]:
        return [record for offset, record in self.records.items() if start <= offset < stop]

    def times(self, start: int) -> list[tuple[int, int]]:
        """(offset, timestamp) of every record from *start* on."""
        return [(record.offset, record.timestamp_ms) for record in self.within(start, self.end)]

    def check_recovered(self, log: Log, *, lost: bool) -> None:
        """Check the log after a crash, then adopt its content as the new state.

        Nothing durable may be missing, and nothing may appear that was never written. *lost* means that unsynced data
        may have been lost.
        """
        promised = self.durable_to if lost else self.end
        if self.in_flight is not None and log.log_end == self.in_flight.next_offset:
            self.appended()
        self.in_flight = None
        assert promised <= log.log_end <= self.end
        assert log.log_start in (self.log_start, self.pending_log_start)
        found = {record.offset: record for record in stored(log)}
        for record in self.within(log.local_start, promised):
            assert found.get(record.offset) == record or record.offset in self.maybe_compacted, record
        for offset, record in found.items():
            assert self.all_written[offset] == record
        if not log.settings.compacted:
            assert set(holes(log)) <= set(log.gaps)
        self._adopt(log, found, promised, lost=lost)

    def _adopt(self, log: Log, found: dict[int, Record], promised: int, *, lost: bool) -> None:
        gone = {record.offset: record for record in self.within(0, log.local_start)}
        self.records = gone | found
        bases = {header.base_offset for header, _ in log.batches()}
        lasting = [sent for sent in self.sent if sent.first < promised or sent.first in bases]
        unseen = {sent.producer for sent in self.sent if promised <= sent.first < log.local_start}
        self.uncertain_producers |= unseen - {
            None,
            *(sent.producer for sent in lasting if sent.first >= log.local_start),
        }
        lasting_offsets = {
            sent.first for sent in lasting
        }  # a later snapshot may still know the producer of a lost batch
        inside = {sent.producer for sent in self.sent if sent.first < log.log_end and sent.first not in lasting_offsets}
        self.uncertain_producers |= inside - {None}
        if lost and log.log_end <= log.log_start:  # as in Kafka, a log that restarts there may forget deleted batches
            self.uncertain_producers |= {sent.producer for sent in self.sent} - {None}
        self.sent = lasting
        self.end, self.maybe_compacted = log.log_end, frozenset()
        if lost:
            self.all_written, self.durable_to = dict(self.records), self.end
        self.moved(log.log_start)


def stored(log: Log) -> list[Record]:
    """Every local record."""
    return [record for header, raw in log.batches() for record in iter_records(raw, header)]


def holes(log: Log) -> list[tuple[int, int]]:
    """Offsets between one local batch and the next."""
    found = [(header.base_offset, header.next_offset) for header, _ in log.batches()]
    return [(before[1], after[0]) for before, after in pairwise(found) if before[1] < after[0]]
