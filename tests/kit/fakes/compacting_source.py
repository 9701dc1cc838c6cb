"""One partition of a Kafka broker with transactions, a cleaner and retention, as a read_committed Fetch sees it."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from random import Random

from kit.builders.logs import T0
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch, iter_batches, parse_control
from tierd.storage.format.batch_header import (
    CODEC_MASK,
    DELETE_HORIZON,
    HEADER_BYTES,
    TRANSACTIONAL,
    actual_crc,
    encode_header,
    parse_header,
)
from tierd.storage.format.records import Record, iter_records

SOURCE_EPOCH = 77


def data(offset, count=1, producer=-1, *, at_ms=T0):
    """Return a batch whose values are their offsets. It is transactional if it has a *producer*."""
    records = [Record(at, at_ms, b"k", b"%d" % at) for at in range(offset, offset + count)]
    fields = {
        "producer_id": producer,
        "producer_epoch": 0,
        "base_sequence": offset % 2**31,
        "attributes": TRANSACTIONAL,
    }
    return encode_batch(records, leader_epoch=SOURCE_EPOCH, **(fields if producer >= 0 else {}))


def marker(offset, producer, *, commit):
    kind = ControlType.COMMIT if commit else ControlType.ABORT
    return encode_control_batch(
        offset, kind, producer_id=producer, producer_epoch=0, timestamp_ms=T0, coordinator_epoch=5
    )


def _with_header(header, body):
    header = replace(header, size_bytes=HEADER_BYTES + len(body))
    crc = actual_crc(encode_header(header) + body, 0, header.size_bytes)
    return encode_header(replace(header, crc=crc)) + body


def emptied(raw):
    header = parse_header(raw)
    return _with_header(replace(header, count=0, attributes=header.attributes & ~CODEC_MASK), b"")


def read_committed(raw, aborted):
    """Return the offsets that a consumer delivers from one response with this list of (producer id, first offset)."""
    waiting, aborting, offsets = sorted(aborted, key=lambda entry: entry[1]), set(), []
    for at, header in iter_batches(raw):
        while waiting and waiting[0][1] <= header.last_offset:
            aborting.add(waiting.pop(0)[0])
        records = list(iter_records(raw[at : at + header.size_bytes], header))
        if header.control:
            if records and parse_control(records[0])[0] == ControlType.ABORT:
                aborting.discard(header.producer_id)
        elif not (header.transactional and header.producer_id in aborting):
            assert all(record.value == b"%d" % record.offset for record in records)
            offsets += [record.offset for record in records]
    return offsets


@dataclass(eq=False)
class _Transaction:
    producer: int
    first: int
    marker: int | None = None
    is_aborted: bool = False
    is_indexed: bool = True


@dataclass
class _Batch:
    base: int
    stop: int
    raw: bytes
    transaction: _Transaction | None

    @property
    def is_marker(self):
        return self.transaction is not None and self.transaction.marker == self.base


@dataclass
class CompactingSource:
    rng: Random
    producers: int = 3
    log_start: int = 0
    log_end: int = 0
    batches: list[_Batch] = field(default_factory=list)
    open: dict[int, _Transaction] = field(default_factory=dict)
    aborted: list[_Transaction] = field(default_factory=list)
    committed: set[int] = field(default_factory=set)
    """The offsets of all records that were ever committed."""

    @property
    def last_stable(self):
        return min((transaction.first for transaction in self.open.values()), default=self.log_end)

    def produce(self):
        producer, count = self.rng.randrange(-1, self.producers), self.rng.randint(1, 3)
        if producer >= 0 and self.rng.random() < (0.4 if producer in self.open else 0.05):
            self.end(producer)
            return
        transaction = self.open.setdefault(producer, _Transaction(producer, self.log_end)) if producer >= 0 else None
        if transaction is None:
            self.committed.update(range(self.log_end, self.log_end + count))
        self._add(data(self.log_end, count, producer), count, transaction)

    def end(self, producer):
        transaction = self.open.pop(producer, None) or _Transaction(producer, self.log_end, is_indexed=False)
        transaction.marker, transaction.is_aborted = self.log_end, self.rng.random() < 0.4
        if transaction.is_aborted:
            self.aborted.append(transaction)
        else:
            self.committed.update(self._offsets(batch for batch in self.batches if batch.transaction is transaction))
        self._add(marker(self.log_end, producer, commit=not transaction.is_aborted), 1, transaction)

    def _add(self, raw, count, transaction):
        self.batches.append(_Batch(self.log_end, self.log_end + count, raw, transaction))
        self.log_end += count

    @staticmethod
    def _offsets(batches: Iterable[_Batch]):
        return {
            offset for batch in batches if len(batch.raw) > HEADER_BYTES for offset in range(batch.base, batch.stop)
        }

    def held(self):
        """Return the offsets of the committed records that it still has."""
        return {offset for offset in self._offsets(self.batches) & self.committed if offset >= self.log_start}

    def clean(self):
        """Remove aborted and some other records. A marker without records goes one pass after its index entry."""
        cleanable = [batch for batch in self.batches if batch.stop <= self.last_stable]
        kept, observed = [], set()
        for batch in cleanable:
            transaction, header = batch.transaction, parse_header(batch.raw)
            if not batch.is_marker:
                is_removed = not header.count or self.rng.random() < 0.5 or (transaction and transaction.is_aborted)
            elif is_removed := transaction not in observed:
                is_removed, transaction.is_indexed = header.delete_horizon, False
                flagged = replace(header, attributes=header.attributes | DELETE_HORIZON)
                batch.raw = _with_header(flagged, batch.raw[HEADER_BYTES:])
            if is_removed and batch is not cleanable[-1] and self.rng.random() < 0.9:
                continue
            batch.raw = emptied(batch.raw) if is_removed else batch.raw
            kept.append(batch)
            observed.add(transaction)
        self.batches[: len(cleanable)] = kept

    def expire(self):
        """Advance the log start offset, possibly into a batch."""
        self.log_start = self.rng.randint(self.log_start, max(self.log_start, self.last_stable))
        self.batches = [batch for batch in self.batches if batch.stop > self.log_start]

    def fetch(self, offset, max_bytes):
        """Return the records, which may end with a partial batch, and the aborted list."""
        stable = [batch.raw for batch in self.batches if offset < batch.stop <= self.last_stable]
        listed = [(item.producer, item.first) for item in self.aborted if item.is_indexed and item.marker >= offset]
        self.rng.shuffle(listed)
        return b"".join(stable)[: max(max_bytes, len(stable[0]) if stable else 0)], listed
