"""Compares a batch of the source with a stored one by their records. No I/O.

This is a part of the rule in continuity.py. Different headers do not prove a truncation, because only Apache Kafka
keeps a batch's header. Redpanda's compaction clears the transactional flag, leaves empty placeholders and shifts
timestamps. WarpStream builds new batches for each response, so their boundaries change. None of them changes a record's
offset, key, value or headers.
"""

from enum import Enum, auto
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import BatchHeader, check_crc, parse_header
from tierd.storage.format.records import Record, iter_records


class Match(Enum):
    SAME = auto()
    """The batches have records at common offsets, and all of those are the same."""
    DIFFERENT = auto()
    """Neither compaction nor rebuilding explains the difference."""
    UNKNOWN = auto()
    """The batches have no record at a common offset."""


class DecodedBatch(NamedTuple):
    header: BatchHeader
    records: list[Record]


class _RecordPair(NamedTuple):
    """The records of both logs at one offset."""

    source: Record
    stored: Record


def decode_batch(raw: bytes | memoryview, where: str) -> DecodedBatch:
    """Decode the first batch of *raw*. Raise CorruptFile."""
    header = parse_header(raw, 0, where)
    if not check_crc(raw, 0, header.size_bytes):
        raise CorruptFile(where, 0, f"the batch at offset {header.base_offset} is incomplete or has a wrong CRC")
    return DecodedBatch(header, list(iter_records(raw, header, where)))


def match_records(source: DecodedBatch, stored: DecodedBatch) -> Match:
    """Compare the records at the offsets that both batches cover.

    A stored record that the source lacks is no difference, because compaction may have removed it since.
    """
    stored_by_offset = {record.offset: record for record in stored.records}
    source_records = _list_covered_records(source, stored.header)
    pairs = [
        _RecordPair(record, stored_by_offset[record.offset])
        for record in source_records
        if record.offset in stored_by_offset
    ]

    # Only another replica's copy of the same batch can have records that compaction had removed before the fetch.
    has_unfetched_records = len(pairs) < len(source_records)
    if has_unfetched_records and not _has_same_offsets(source.header, stored.header):
        return Match.DIFFERENT
    if not pairs:
        return Match.UNKNOWN
    if _is_other_transaction(source.header, stored.header):
        return Match.DIFFERENT
    if source.header.control != stored.header.control:
        return Match.DIFFERENT
    if not all(map(_has_same_content, pairs)):
        return Match.DIFFERENT
    if not _are_timestamps_explained(pairs, source.header, stored):
        return Match.DIFFERENT
    return Match.SAME


def contradicts_header(source: DecodedBatch, stored: BatchHeader) -> bool:
    """Return whether *source* cannot have the records of the *stored* batch, of which only the header is left."""
    header = source.header
    offset_count = stored.last_offset_delta + 1
    have_all_records = _has_same_offsets(header, stored) and header.count == stored.count >= offset_count
    if have_all_records and header.attributes == stored.attributes:  # Nothing was rewritten, so the bytes must agree.
        return header.crc != stored.crc

    # Otherwise only a record that is too late for the stored batch proves anything.
    if stored.lacks_max_timestamp:
        return False
    max_delta_ms = abs(stored.max_timestamp_ms - stored.base_timestamp_ms)
    latest_ms = stored.max_timestamp_ms + _count_possible_shifts(header, stored) * max_delta_ms
    return any(record.timestamp_ms > latest_ms for record in _list_covered_records(source, stored))


def is_from_other_leader(source: BatchHeader, tail: BatchHeader | None) -> bool:
    """Return whether *source* has offsets of the last fetched batch, *tail*, but another leader epoch."""
    if tail is None:
        return False
    have_epochs = source.leader_epoch >= 0 and tail.leader_epoch >= 0
    overlaps = source.base_offset < tail.next_offset and tail.base_offset < source.next_offset
    return have_epochs and overlaps and source.leader_epoch != tail.leader_epoch


def _list_covered_records(source: DecodedBatch, stored: BatchHeader) -> list[Record]:
    """Return the records of *source* that are in the offset range of *stored*."""
    return [record for record in source.records if stored.base_offset <= record.offset < stored.next_offset]


def _has_same_offsets(first: BatchHeader, second: BatchHeader) -> bool:
    return first.base_offset == second.base_offset and first.last_offset == second.last_offset


def _is_other_transaction(source: BatchHeader, stored: BatchHeader) -> bool:
    return source.transactional and stored.transactional and source.producer_id != stored.producer_id


def _has_same_content(pair: _RecordPair) -> bool:
    source, stored = pair
    return source.key == stored.key and source.value == stored.value and source.headers == stored.headers


def _are_timestamps_explained(pairs: list[_RecordPair], source: BatchHeader, stored: DecodedBatch) -> bool:
    """Return whether the timestamps are equal, or all shifted by one amount that Redpanda's compaction can cause."""
    shifts_ms = {pair.source.timestamp_ms - pair.stored.timestamp_ms for pair in pairs}
    if len(shifts_ms) > 1:
        return False
    shift_ms = shifts_ms.pop()
    max_delta_ms = max(abs(record.timestamp_ms - stored.header.base_timestamp_ms) for record in stored.records)
    return abs(shift_ms) <= _count_possible_shifts(source, stored.header) * max_delta_ms


def _count_possible_shifts(first: BatchHeader, second: BatchHeader) -> int:
    """Return how often compaction can have shifted the timestamps of a batch: at most once for each removed record.

    Whenever Redpanda removes records from a batch, it adds the first remaining timestamp delta to all timestamps.
    """
    if not _has_same_offsets(first, second):
        return 0
    offset_count = first.last_offset_delta + 1
    return offset_count - min(first.count, second.count)
