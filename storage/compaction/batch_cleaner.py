"""Compacts one batch: it is kept unchanged, rewritten with fewer records, kept empty, or removed."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from tierd.storage.compaction.offset_map import OffsetMap
from tierd.storage.compaction.raw_records import (
    RawRecord,
    decompress_payload,
    extract_keys,
    parse_raw_records,
    records_at,
)
from tierd.storage.compaction.retained_records import RetainedRecords, locate_retained_records
from tierd.storage.compaction.transaction_tracker import TransactionTracker
from tierd.storage.format import int64
from tierd.storage.format.batch_header import (
    CODEC_MASK,
    CRC_AT,
    DELETE_HORIZON,
    HEADER_BYTES,
    BatchHeader,
    actual_crc,
    encode_header,
)
from tierd.storage.format.compression import compress
from tierd.storage.format.txn_index import AbortedEntry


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
    keep_deletes: bool
    """Keep all markers and each key's latest tombstone, because older data exists that compaction cannot reach."""
    last_batches: Mapping[int, LastBatch] = field(default_factory=dict)


class BatchCleaner:
    """Decides which records of each batch survive compaction, and rewrites the batch.

    Must be given every batch of the run, in order.
    """

    def __init__(self, offsets: OffsetMap, transactions: TransactionTracker, rules: CleaningRules) -> None:
        self._offsets = offsets
        self._transactions = transactions
        self._rules = rules
        self.aborted: AbortedEntry | None = None
        """The `.txnindex` entry for the last batch cleaned, if that is an abort marker."""

    def clean(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes | None:
        """Compact one batch. Return *batch* itself if it is unchanged, its replacement, or None to remove it. Raises
        CorruptFile."""
        self.aborted = None
        if header.control:
            return self._clean_control(batch, header, where)
        if self._transactions.on_data(header):
            return self._empty_or_remove(header)
        return self._clean_data(batch, header, where)

    def _clean_control(self, batch: memoryview, header: BatchHeader, where: str) -> memoryview | bytes | None:
        idle = self._transactions.on_control(header, batch, where)
        if self._rules.keep_deletes or not idle:
            self.aborted = self._transactions.entry_of(header.last_offset)
            return batch
        if not header.count or (header.delete_horizon and header.base_timestamp_ms <= self._rules.now_ms):
            return self._empty_or_remove(header)
        if header.delete_horizon:
            return batch
        payload = decompress_payload(batch, header, where)
        markers = RetainedRecords.of(parse_raw_records(payload, header.count, where))
        return self._rewrite(header, payload, markers, self._horizon_ms)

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
        if not valued:
            return self._clean_records(batch, header, payload, records_at(payload, numbers, where))
        horizon_ms = header.base_timestamp_ms if header.delete_horizon else None
        return self._rewrite(header, payload, locate_retained_records(payload, count, numbers, where), horizon_ms)

    def _clean_records(
        self, batch: memoryview, header: BatchHeader, payload: bytes, kept: list[RawRecord]
    ) -> memoryview | bytes | None:
        """Return the batch with only the records in *kept*, applying the delete horizon to tombstones."""
        if header.delete_horizon and self._rules.now_ms >= header.base_timestamp_ms and not self._rules.keep_deletes:
            kept = [record for record in kept if record[3] or header.base_offset + record[0] >= self._offsets.stop]
        if not kept:
            return self._empty_or_remove(header)
        horizon_ms = header.base_timestamp_ms if header.delete_horizon else None
        if horizon_ms is None and not all([record[3] for record in kept]):
            return self._rewrite(header, payload, RetainedRecords.of(kept), self._horizon_ms)
        return (
            batch if len(kept) == header.count else self._rewrite(header, payload, RetainedRecords.of(kept), horizon_ms)
        )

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
        if not (self._is_last_of_producer(header) or header.next_offset == self._rules.round_stop):
            return None
        return _encode(
            replace(
                header,
                size_bytes=HEADER_BYTES,
                attributes=header.attributes & ~(CODEC_MASK | DELETE_HORIZON),
                base_timestamp_ms=-1,
                count=0,
            ),
            b"",
        )

    def _is_last_of_producer(self, header: BatchHeader) -> bool:
        last = self._rules.last_batches.get(header.producer_id) if header.has_producer else None
        if last is None:
            return False
        if last.last_offset is not None:
            return header.last_offset == last.last_offset
        return header.control and header.producer_epoch == last.epoch

    def _rewrite(self, header: BatchHeader, payload: bytes, kept: RetainedRecords, horizon_ms: int | None) -> bytes:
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
