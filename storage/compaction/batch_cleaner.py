"""Compacts one batch: it is kept unchanged, rewritten with fewer records, kept empty, or removed."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import heapify, heappop
from typing import Final

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.compaction.offset_map import OffsetMap
from tierd.storage.format import records as int64
from tierd.storage.format import records as varint
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import (
    CODEC_MASK,
    CRC_AT,
    DELETE_HORIZON,
    HEADER_BYTES,
    BatchHeader,
    actual_crc,
    encode_header,
)
from tierd.storage.format.compression import compress, decompress
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.format.record_walk import BatchKeys, RecordCursor, explain
from tierd.storage.format.record_walk import RawRecord as RawRecord
from tierd.storage.format.records import iter_records


@dataclass(frozen=True, slots=True)
class LastBatch:
    """A producer's last batch, which is kept even if it is empty so that recovery can restore the producer's state."""

    producer_id: int
    last_offset: int | None
    """The last offset of its last data batch, or None if a marker has cleared it."""
    epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CleaningRules:
    """The parameters of one compaction run."""

    now_ms: int
    delete_retention_ms: int
    round_stop: int
    """The end offset of the run. The batch before it is kept even if it is empty, to preserve that offset."""
    keep_deletes_from: int
    """Keep the markers and each key's latest tombstone from this offset on, because what they hide may still exist."""
    last_batches: Mapping[int, LastBatch] = field(default_factory=dict)


class BatchCleaner:
    """Decides which records of each batch survive compaction, and rewrites the batch.

    Must be given every batch of the run, in order.
    """

    def __init__(self, offsets: OffsetMap, transactions: TransactionTracker, rules: CleaningRules) -> None:
        self._offsets = offsets
        self._transactions = transactions
        self._rules = rules
        self._is_obsolete = False
        """Whether none of the last batch's records is needed, whatever their keys."""
        self.aborted: AbortedEntry | None = None
        """The `.txnindex` entry for the last batch cleaned, if that is an abort marker."""

    def clean(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes | None:
        """Compact one batch. Return *batch* itself if it is unchanged, its replacement, or None to remove it. Raises
        CorruptFile."""
        self.aborted = None
        if header.control:
            return self._clean_control(batch, header, where)
        self._is_obsolete = self._transactions.on_data(header)
        return self._empty_or_remove(header) if self._is_obsolete else self._clean_data(batch, header, where)

    def select_needed(self, header: BatchHeader, records: list[RawRecord]) -> list[RawRecord]:
        """Return the *records* of the last batch cleaned that must remain, by looking up each key."""
        if self._is_obsolete:
            return []
        if header.control:
            return records
        return self._without_expired(header, self._select_latest(records, header.base_offset))

    def _has_expired_deletes(self, header: BatchHeader) -> bool:
        has_passed_horizon = header.delete_horizon and header.base_timestamp_ms <= self._rules.now_ms
        return has_passed_horizon and header.next_offset <= self._rules.keep_deletes_from

    def _without_expired(self, header: BatchHeader, records: list[RawRecord]) -> list[RawRecord]:
        if not self._has_expired_deletes(header):
            return records
        return [record for record in records if record[3] or header.base_offset + record[0] >= self._offsets.stop]

    def _clean_control(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes | None:
        idle = self._transactions.on_control(header, batch, where)
        self._is_obsolete = idle and self._has_expired_deletes(header)
        if header.next_offset > self._rules.keep_deletes_from or not idle:
            self.aborted = self._transactions.entry_of(header.last_offset)
            return batch
        if not header.count or self._is_obsolete:
            return self._empty_or_remove(header)
        if header.delete_horizon:
            return batch
        payload = decompress_payload(batch, header, where)
        markers = RetainedRecords.of(parse_raw_records(payload, header.count, where))
        return _rewrite(header, payload, markers, self._horizon_ms)

    def _clean_data(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes | None:
        offsets, base, count = self._offsets, header.base_offset, header.count
        payload = None
        if base in offsets.dense:  # the offset map identifies the retained records without parsing keys
            numbers, valued = offsets.latest_within(base, header.next_offset), base in offsets.valued
        else:
            payload = decompress_payload(batch, header, where)
            keys = extract_keys(payload, count) if header.next_offset <= offsets.start else None
            if keys is None:
                return self._clean_records(
                    batch, header, payload, self._select_latest(parse_raw_records(payload, count, where), base)
                )
            numbers = [number for number, latest in enumerate(offsets.latest(keys.found)) if latest < 0]
            valued = not keys.tombstones
        if valued and len(numbers) == count > 0:
            return batch
        if not numbers:
            return self._empty_or_remove(header)
        payload = decompress_payload(batch, header, where) if payload is None else payload
        kept = records_at(payload, numbers, where)
        if not valued:
            return self._clean_records(batch, header, payload, kept)
        horizon_ms = header.base_timestamp_ms if header.delete_horizon else None
        return _rewrite(header, payload, RetainedRecords.of(kept), horizon_ms)

    def _clean_records(
        self, batch: memoryview, header: BatchHeader, payload: bytes, kept: list[RawRecord]
    ) -> memoryview | bytes | None:
        """Return the batch with only the records in *kept*, applying the delete horizon to tombstones."""
        kept = self._without_expired(header, kept)
        if not kept:
            return self._empty_or_remove(header)
        horizon_ms = header.base_timestamp_ms if header.delete_horizon else None
        if horizon_ms is None and not all([record[3] for record in kept]):
            return _rewrite(header, payload, RetainedRecords.of(kept), self._horizon_ms)
        return batch if len(kept) == header.count else _rewrite(header, payload, RetainedRecords.of(kept), horizon_ms)

    def _select_latest(self, records: list[RawRecord], base: int) -> list[RawRecord]:
        stop, latest = self._offsets.stop, self._offsets.latest([record[2] or b"" for record in records])
        return [
            record
            for record, last in zip(records, latest, strict=True)
            if base + record[0] >= stop or (last <= base + record[0] and record[2] is not None)
        ]

    @property
    def _horizon_ms(self) -> int:
        return min(self._rules.now_ms + self._rules.delete_retention_ms, int64.MAX)

    def _empty_or_remove(self, header: BatchHeader) -> bytes | None:
        is_needed = (
            _is_last_of_producer(header, self._rules.last_batches) or header.next_offset == self._rules.round_stop
        )
        return empty_batch(header) if is_needed else None


class BatchEraser:
    """Like `BatchCleaner`, but removes the records of the erased keys, including aborted ones, and no others.

    An emptied batch stays. Otherwise recovery and verification would take its offsets for lost, and a mirror would find
    that its source has a batch which it lacks.
    """

    aborted: AbortedEntry | None = None
    """Always None, because the transaction index stays as it is."""

    def __init__(self, keys: ErasedKeys) -> None:
        self._keys = keys
        self.erased_records = 0

    def clean(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes:
        if header.control or header.base_offset >= self._keys.stop:
            return batch
        payload = decompress_payload(batch, header, where)
        kept = self.select_needed(header, parse_raw_records(payload, header.count, where))
        if len(kept) == header.count:
            return batch
        self.erased_records += header.count - len(kept)
        horizon_ms = header.base_timestamp_ms if header.delete_horizon else None
        return _rewrite(header, payload, RetainedRecords.of(kept), horizon_ms) if kept else empty_batch(header)

    def select_needed(self, header: BatchHeader, records: list[RawRecord]) -> list[RawRecord]:
        return [record for record in records if not self._keys.selects(header.base_offset + record[0], record[2])]


def empty_batch(header: BatchHeader) -> bytes:
    """Return a batch without records that has the offsets and the producer of *header*."""
    attributes = header.attributes & ~(CODEC_MASK | DELETE_HORIZON)
    return _encode(replace(header, size_bytes=HEADER_BYTES, attributes=attributes, base_timestamp_ms=-1, count=0), b"")


def _is_last_of_producer(header: BatchHeader, last_batches: Mapping[int, LastBatch]) -> bool:
    last = last_batches.get(header.producer_id) if header.has_producer else None
    if last is None:
        return False
    if last.last_offset is not None:
        return header.last_offset == last.last_offset
    return header.control and header.producer_epoch == last.epoch


def _rewrite(header: BatchHeader, payload: bytes, kept: RetainedRecords, horizon_ms: int | None) -> bytes:
    """Rewrite the batch with only *kept*, preserving its offsets, sequence, producer and codec. The base timestamp
    becomes *horizon_ms* if that is given, and otherwise the first retained record's timestamp."""
    if header.log_append_time:
        latest_ms = header.max_timestamp_ms
        base_ms = latest_ms if horizon_ms is None else horizon_ms
        records = kept.copy(payload, delta_ms=latest_ms - base_ms)
    else:
        times = [int64.wrap(header.base_timestamp_ms + delta_ms) for delta_ms in kept.times]
        latest_ms, base_ms = max(times), times[0] if horizon_ms is None else horizon_ms
        records = kept.copy(payload, shift_ms=header.base_timestamp_ms - base_ms)
    packed = compress(header.codec, records)
    return _encode(
        replace(
            header,
            size_bytes=HEADER_BYTES + len(packed),
            attributes=header.attributes & ~DELETE_HORIZON | (0 if horizon_ms is None else DELETE_HORIZON),
            base_timestamp_ms=base_ms,
            max_timestamp_ms=latest_ms,
            count=len(kept.times),
        ),
        packed,
    )


def _encode(header: BatchHeader, payload: bytes) -> bytes:
    """Encode a batch and compute its CRC."""
    batch = bytearray(encode_header(header) + payload)
    batch[CRC_AT : CRC_AT + 4] = actual_crc(batch, 0, len(batch)).to_bytes(4, "big")
    return bytes(batch)


# --- Locates and copies the records that compaction keeps from a batch.
_MAX_CACHED: Final = 10_000


@dataclass(slots=True)
class RetainedRecords:
    """The positions and timestamp deltas of the records that compaction keeps from a batch, as parallel lists."""

    times: list[int] = field(default_factory=list)
    """Timestamp deltas."""
    begins: list[int] = field(default_factory=list)
    """The position of the record in the payload."""
    deltas: list[int] = field(default_factory=list)
    """The position of its offset delta, which follows the timestamp delta."""
    ends: list[int] = field(default_factory=list)
    """The position after the record."""

    @classmethod
    def of(cls, records: Sequence[RawRecord]) -> RetainedRecords:
        """Build the columns from parsed records."""
        return cls(
            [record[1] for record in records],
            [record[4] for record in records],
            [record[5] for record in records],
            [record[6] for record in records],
        )

    def copy(self, payload: bytes, *, shift_ms: int = 0, delta_ms: int | None = None) -> bytes:
        """Encode the records, adding *shift_ms* to each timestamp delta or replacing it with *delta_ms*. Offset deltas
        are unchanged, because the batch keeps its base offset."""
        if shift_ms == 0 and delta_ms is None:
            return b"".join([payload[begin:end] for begin, end in zip(self.begins, self.ends, strict=True)])
        out: list[bytes] = []
        for time, at, end in zip(self.times, self.deltas, self.ends, strict=True):
            head = _HEADS[time + shift_ms if delta_ms is None else delta_ms]
            out += (_LENGTHS[len(head) + end - at], head, payload[at:end])
        return b"".join(out)


class _VarintCache(dict[int, bytes]):
    """A bounded cache of encoded varints, each with a fixed prefix."""

    def __init__(self, before: bytes) -> None:
        super().__init__()
        self._prefix = before

    def __missing__(self, number: int) -> bytes:
        out = bytearray(self._prefix)
        varint.encode(int64.wrap(number), out)
        encoded = bytes(out)
        if len(self) < _MAX_CACHED:
            self[number] = encoded
        return encoded


_LENGTHS: Final = _VarintCache(b"")
_HEADS: Final = _VarintCache(b"\0")
"""The unused attributes byte followed by a timestamp delta."""


# --- Tracks which batches of a compaction pass are aborted, and which transaction markers can be removed.
# A marker can be removed once a full pass finds no batch of its transaction. Its `.txnindex` entry is removed with the
# last data batch, before the marker, so an index never lists a transaction without a marker.
UNINDEXED_ABORT = "an abort marker has no entry in the .txnindex"
"""The reason of a CorruptFile whose position is the marker's offset."""


@dataclass(slots=True)
class _AbortedTransaction:
    """An aborted transaction whose first offset the compaction pass has reached."""

    marker_offset: int
    has_data: bool = False


class TransactionTracker:
    """Tracks transactions during a compaction pass, to find aborted batches and removable markers.

    Must be given every batch in offset order. *aborted* lists all aborted transactions that overlap the pass.
    """

    def __init__(self, aborted: Iterable[AbortedEntry]) -> None:
        entries = list(aborted)
        self._by_marker = {entry.marker_offset: entry for entry in entries}
        self._upcoming = [(entry.first_offset, entry.producer_id, entry.marker_offset) for entry in entries]
        heapify(self._upcoming)
        self._aborted: dict[int, _AbortedTransaction] = {}
        """Keyed by producer id."""
        self._committed: set[int] = set()
        """The producers with data batches in a transaction that is not aborted."""

    def on_data(self, header: BatchHeader) -> bool:
        """Return whether the data batch belongs to an aborted transaction."""
        if not header.transactional:
            return False
        self._advance(header.last_offset)
        aborted = self._aborted.get(header.producer_id)
        if aborted is not None and header.base_offset < aborted.marker_offset:
            aborted.has_data = True
            return True
        self._committed.add(header.producer_id)
        return False

    def on_control(self, header: BatchHeader, batch: memoryview, where: str) -> bool:
        """Return whether the marker's transaction has no batches left. Raise CorruptFile if it aborts records that were
        treated as committed, because they would supersede committed ones."""
        self._advance(header.last_offset)
        if not header.count:
            return True  # an earlier run emptied it because its transaction had no batches
        kind, _ = parse_control(next(iter_records(batch, header, where)))
        if kind == ControlType.ABORT:
            aborted = self._aborted.pop(header.producer_id, None)
            if aborted is None and header.producer_id in self._committed:
                raise CorruptFile(where, header.base_offset, UNINDEXED_ABORT)
            return aborted is None or not aborted.has_data
        if kind == ControlType.COMMIT:
            if header.producer_id not in self._committed:
                return True
            self._committed.discard(header.producer_id)
        return False

    def entry_of(self, marker_offset: int) -> AbortedEntry | None:
        """Return the `.txnindex` entry of the abort marker at this offset."""
        return self._by_marker.get(marker_offset)

    def _advance(self, offset: int) -> None:
        """Activate the transactions that start by *offset*. A producer's later one replaces its earlier one."""
        while self._upcoming and self._upcoming[0][0] <= offset:
            _, producer_id, marker_offset = heappop(self._upcoming)
            self._aborted[producer_id] = _AbortedTransaction(marker_offset)


# --- Parses just enough of each record to compact and copy it. Tuples are used because there are millions of them.
def decompress_payload(batch: memoryview, header: BatchHeader, where: str) -> bytes:
    """Return the decompressed records of a batch. Raises CorruptFile."""
    return decompress(header.codec, batch[HEADER_BYTES : header.size_bytes], where=where)


def extract_keys(payload: bytes, count: int) -> BatchKeys | None:
    """Return the keys of the *count* records that make up *payload*, or None if a key is null or a record corrupt."""
    return RecordCursor(payload).extract_keys(count)


def parse_raw_records(payload: bytes, count: int, where: str) -> list[RawRecord]:
    """Parse the *count* records that make up *payload*. Raises CorruptFile."""
    records, end = _parse_checked(payload, range(count), where)
    if end != len(payload):
        raise CorruptFile(where, 0, f"{counted(len(payload) - end, 'extra byte')} after {counted(count, 'record')}")
    return records


def records_at(payload: bytes, numbers: Iterable[int], where: str) -> list[RawRecord]:
    """Parse the records with the ascending indexes *numbers*, and skip the others. Raises CorruptFile."""
    return _parse_checked(payload, numbers, where)[0]


def _parse_checked(payload: bytes, numbers: Iterable[int], where: str) -> tuple[list[RawRecord], int]:
    """Return the selected records, and the position after the last one."""
    found: list[RawRecord] = []
    try:
        return found, RecordCursor(payload).read_raw_records(numbers, found)
    except (IndexError, ValueError) as error:
        reason = f"invalid record after {counted(len(found), 'valid one')}: {explain(error)}"
        raise CorruptFile(where, 0, reason) from error
