"""Downloads the indexes of a remote segment, and finds where in the segment a read starts. Blocking."""

import logging
from dataclasses import dataclass
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.remote.crc import crc32c
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.segment.chunk_decoder import ChunkDecoder
from tierd.remote.segment.index_bundle import split_indexes
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.txn_index import AbortedEntry, parse_txn_index
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.records.plan import SegmentRead
from tierd.tiering.segments.segment_cache import open_segment

log = logging.getLogger(__name__)

_UNINDEXED_BYTES = 1024 * 1024
"""A segment up to this size is read from its start, which is faster than a request for its indexes."""


@dataclass(frozen=True, slots=True)
class Seek:
    """The byte position of a batch at or before *offset*, according to the indexes. The data must confirm it."""

    position: int
    offset: int
    timestamp_ms: int | None = None
    """If set, the batch at *offset* has this max timestamp, and no record up to that batch is later."""

    def is_confirmed_by(self, header: BatchHeader) -> bool:
        """Return whether the first batch that ends after `offset` agrees with the indexes."""
        return header.base_offset <= self.offset and self.timestamp_ms in (None, header.max_timestamp_ms)


def find_start(bucket: Bucket, read: SegmentRead, decoder: ChunkDecoder | None) -> Seek | None:
    """Return where to start, or None for the first byte. Raises the store's errors."""
    segment = read.row.remote
    is_in_range = read.seek_ms is None or (segment.smallest_timestamp_ms or 0) >= read.seek_ms
    if segment.size_bytes <= _UNINDEXED_BYTES or (read.start == segment.base and is_in_range):
        return None
    offsets, times = load_sparse_indexes(bucket, segment, decoder)
    entry = None if read.seek_ms is None else times.entry_at(read.seek_ms - 1)
    if entry is not None and entry[1] >= read.start:
        at = offsets.floor_at(entry[1])
        return None if at < 0 else Seek(offsets.positions[at], entry[1], entry[0])
    at = offsets.floor_at(read.start)
    return None if at < 0 else Seek(offsets.positions[at], segment.base + offsets.relatives[at])


def load_sparse_indexes(
    bucket: Bucket, segment: RemoteSegment, decoder: ChunkDecoder | None
) -> tuple[OffsetEntries, TimeEntries]:
    """Return the offset and time index. Corrupt ones are returned empty, which only makes the read slower."""
    key, layout = segment.indexes_key, segment.layout
    try:
        files = split_indexes(_get_checked(bucket, segment), layout, key)
        offsets, times = files.offset, files.timestamp
        if decoder is not None:
            offsets = decoder.transform.restore_index(offsets, key, layout.offset.start)
            times = decoder.transform.restore_index(times, key, layout.timestamp.start)
        return (
            OffsetEntries.from_bytes(offsets, segment.base, key, segment.size_bytes),
            TimeEntries.from_bytes(times, segment.base, key, segment.next_base),
        )
    except CorruptFile as error:
        log.warning("ignoring a corrupt remote index: %s", error)
        return OffsetEntries(segment.base), TimeEntries(segment.base)


def load_aborted(bucket: Bucket, segment: RemoteSegment) -> list[AbortedEntry]:
    """Return the transaction index. Raises CorruptFile, KeyMissing and the store's errors."""
    return retry_if_corrupt(partial(_load_aborted_once, bucket, segment))


def _load_aborted_once(bucket: Bucket, segment: RemoteSegment) -> list[AbortedEntry]:
    key, where = segment.indexes_key, segment.layout.transaction
    if where is None or not where.length:
        return []
    if segment.key_id is None and segment.indexes_crc is not None:  # nothing else detects a flipped bit
        return parse_txn_index(_get_checked(bucket, segment)[where.start : where.stop], key)
    raw = bucket.store.get(key, where.start, where.stop)
    if len(raw) != where.length:
        raise CorruptFile(key, where.start + len(raw), f"the object is shorter than {where.stop} bytes")
    if segment.key_id is not None:
        raw = open_segment(bucket, segment).decoder.transform.restore_index(raw, key, where.start)
    return parse_txn_index(raw, key)


def _get_checked(bucket: Bucket, segment: RemoteSegment) -> bytes:
    raw = bucket.store.get(segment.indexes_key)
    if segment.indexes_crc is not None and crc32c(raw) != segment.indexes_crc:
        raise CorruptFile(segment.indexes_key, 0, "the object does not match its CRC-32C")
    return raw
