"""Downloads the indexes of a remote segment, and finds where in the segment a read starts. Blocking."""

import logging
from dataclasses import dataclass

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.records.plan import SegmentRead
from tierd.archive.segments.segment_cache import CachedSegment
from tierd.archive.segments.segment_objects import IndexKind, SegmentObjects
from tierd.base.errors import CorruptFile
from tierd.remote.segment.chunk_decoder import ChunkDecoder
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries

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


def needs_indexes(read: SegmentRead) -> bool:
    """Return whether `find_start` downloads the segment's indexes."""
    segment = read.row.remote
    is_in_range = read.seek_ms is None or (segment.smallest_timestamp_ms or 0) >= read.seek_ms
    starts_inside = read.start != segment.base or not is_in_range
    return starts_inside and read.byte_range is None and segment.size_bytes > _UNINDEXED_BYTES


def find_start(bucket: Bucket, read: SegmentRead, decoder: ChunkDecoder) -> Seek | None:
    """Return where to start, or None for the first byte. Raises the store's errors."""
    if not needs_indexes(read):
        return Seek(read.byte_range.start, read.start) if read.byte_range and read.byte_range.start else None
    segment = read.row.remote
    offsets, times = load_sparse_indexes(bucket, segment, decoder)
    entry = None if read.seek_ms is None else times.entry_at(read.seek_ms - 1)
    if entry is not None and entry[1] >= read.start:
        at = offsets.floor_at(entry[1])
        return None if at < 0 else Seek(offsets.positions[at], entry[1], entry[0])
    at = offsets.floor_at(read.start)
    return None if at < 0 else Seek(offsets.positions[at], segment.base + offsets.relatives[at])


def load_sparse_indexes(
    bucket: Bucket, segment: RemoteSegment, decoder: ChunkDecoder
) -> tuple[OffsetEntries, TimeEntries]:
    """Return the offset and time index. Corrupt ones are returned empty, which only makes the read slower."""

    def parse(files: list[bytes]) -> tuple[OffsetEntries, TimeEntries]:
        return (
            OffsetEntries.from_bytes(files[0], segment.base, segment.indexes_key, segment.size_bytes),
            TimeEntries.from_bytes(files[1], segment.base, segment.indexes_key, segment.next_base),
        )

    objects = SegmentObjects(bucket, segment, CachedSegment(decoder=decoder))
    try:
        return objects.indexes([IndexKind.OFFSET, IndexKind.TIMESTAMP], parse)
    except CorruptFile as error:
        log.warning("ignoring a corrupt remote index: %s", error)
        return OffsetEntries(segment.base), TimeEntries(segment.base)
