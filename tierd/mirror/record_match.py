"""Compares a batch of the source with a stored one by their records. No I/O.

Only Apache Kafka keeps a batch's header. Redpanda's compaction clears the transactional flag, leaves empty placeholders
and shifts timestamps. WarpStream builds new batches for each response.
"""

from enum import Enum, auto
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import BatchHeader, check_crc, parse_header
from tierd.storage.format.records import Record, iter_records


class Match(Enum):
    SAME = auto()
    DIFFERENT = auto()
    UNKNOWN = auto()
    """The batches have no record in common."""


class DecodedBatch(NamedTuple):
    header: BatchHeader
    records: list[Record]


def decode_batch(raw: bytes | memoryview, where: str) -> DecodedBatch:
    """Decode the first batch of *raw*. Raise CorruptFile."""
    header = parse_header(raw, 0, where)
    if not check_crc(raw, 0, header.size_bytes):
        raise CorruptFile(where, 0, f"the batch at offset {header.base_offset} is incomplete or has a wrong CRC")
    return DecodedBatch(header, list(iter_records(raw, header, where)))


def match_records(source: DecodedBatch, stored: DecodedBatch) -> Match:
    """Compare the records at the offsets that both batches cover."""
    theirs, ours = source.header, stored.header
    stored_records = {record.offset: record for record in stored.records}
    covered = [record for record in source.records if ours.base_offset <= record.offset < ours.next_offset]
    pairs = [(record, stored_records[record.offset]) for record in covered if record.offset in stored_records]
    # Only another replica's copy of the same batch can have records that compaction had removed.
    if len(pairs) < len(covered) and not _has_same_offsets(theirs, ours):
        return Match.DIFFERENT
    if not pairs:
        return Match.UNKNOWN
    is_other_transaction = theirs.transactional and ours.transactional and theirs.producer_id != ours.producer_id
    if is_other_transaction or theirs.control != ours.control:
        return Match.DIFFERENT
    if any((new.key, new.value, new.headers) != (old.key, old.value, old.headers) for new, old in pairs):
        return Match.DIFFERENT
    shift_ms, *other_shifts = {new.timestamp_ms - old.timestamp_ms for new, old in pairs}
    max_delta_ms = max(abs(record.timestamp_ms - ours.base_timestamp_ms) for record in stored.records)
    is_explained = not other_shifts and abs(shift_ms) <= _count_possible_shifts(theirs, ours) * max_delta_ms
    return Match.SAME if is_explained else Match.DIFFERENT


def contradicts_header(source: DecodedBatch, stored: BatchHeader) -> bool:
    """Return whether no rewrite explains *source*, judged without the stored records."""
    theirs = source.header
    are_complete = _has_same_offsets(theirs, stored) and theirs.count == stored.count > stored.last_offset_delta
    if are_complete and theirs.attributes == stored.attributes:
        return theirs.crc != stored.crc
    max_delta_ms = abs(stored.max_timestamp_ms - stored.base_timestamp_ms)
    latest_ms = stored.max_timestamp_ms + _count_possible_shifts(theirs, stored) * max_delta_ms
    covered = (record for record in source.records if stored.base_offset <= record.offset < stored.next_offset)
    return not stored.lacks_max_timestamp and any(record.timestamp_ms > latest_ms for record in covered)


def is_from_other_leader(source: BatchHeader, tail: BatchHeader | None) -> bool:
    """Return whether *source* has offsets of the last fetched batch, but another leader epoch."""
    if tail is None or min(source.leader_epoch, tail.leader_epoch) < 0:
        return False
    overlaps = source.base_offset < tail.next_offset and tail.base_offset < source.next_offset
    return overlaps and source.leader_epoch != tail.leader_epoch


def _has_same_offsets(first: BatchHeader, second: BatchHeader) -> bool:
    return (first.base_offset, first.last_offset) == (second.base_offset, second.last_offset)


def _count_possible_shifts(first: BatchHeader, second: BatchHeader) -> int:
    """Whenever Redpanda removes records from a batch, it adds the first remaining timestamp delta to all timestamps."""
    if not _has_same_offsets(first, second):
        return 0
    return first.last_offset_delta + 1 - min(first.count, second.count)
