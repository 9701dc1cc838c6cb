"""Splits a segment into ranges of whole batches, and hashes the keys of each. Blocking."""

from collections.abc import Iterator

from tierd.archive.key_index.format import IndexedRange
from tierd.archive.key_index.hashes import HASH_BYTES, hash_keys, hash_spans, sort_distinct
from tierd.archive.records.batch_splitter import BatchSplitter
from tierd.archive.records.downloads import ReadAhead
from tierd.archive.records.plan import SegmentRead
from tierd.base.errors import CorruptFile
from tierd.remote.metadata.segment_tag import segment_tag
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.compression import decompress_whole
from tierd.storage.format.record_columns import iter_large_batch
from tierd.storage.format.record_walk import RecordCursor

_RANGE_BYTES = 512 * 1024
_RANGE_RECORDS = 32_768
"""The hashes of a range with more keys would be less precise."""
_MAX_PLAIN_BYTES = 8 * 1024 * 1024
"""A batch that is larger after decompression is decoded in parts."""


def hash_ranges(read: SegmentRead, downloads: ReadAhead, secret: bytes) -> Iterator[tuple[IndexedRange, bytes]]:
    """Yield each range from the start of *read* to the end of its segment, with its ascending distinct hashes.

    Aborted records are included. Raises CorruptFile, KeyMissing and the store's errors.
    """
    segment, tag = read.row.remote, segment_tag(read.row.remote)
    start, position = read.start, read.byte_range.start if read.byte_range else 0
    downloads.advance_to(read).wait_until_open()
    batches = BatchSplitter(segment, downloads.ranges(), position, start)
    hashes, batch_offsets = bytearray(), 0

    def finish(stop: int, end: int) -> tuple[IndexedRange, bytes]:
        has_holes = batch_offsets < stop - start
        if has_holes and read.row.has_all_records:
            raise batches.corruption(f"some of the offsets {start} to {stop - 1} are in no batch")
        return IndexedRange(tag, start, stop, position, end, has_holes), sort_distinct(bytes(hashes))

    for data, at, header in batches:
        if batches.position - position >= _RANGE_BYTES or len(hashes) >= _RANGE_RECORDS * HASH_BYTES:
            yield finish(header.base_offset, batches.position)
            start, position, hashes, batch_offsets = header.base_offset, batches.position, bytearray(), 0
        batch_offsets += header.next_offset - header.base_offset
        try:
            if header.count and not header.control:
                hashes += _hash_batch(memoryview(data)[at : at + header.size_bytes], header, secret)
        except CorruptFile as error:
            raise batches.corruption(error.reason) from error
    yield finish(segment.next_base, 0)


def _hash_batch(batch: memoryview, header: BatchHeader, secret: bytes) -> bytes:
    plain = None if header.is_legacy else decompress_whole(header.codec, batch[HEADER_BYTES:], _MAX_PLAIN_BYTES)
    if plain is not None and (spans := RecordCursor(plain).locate_keys(header.count)) is not None:
        return hash_spans(plain, spans, secret)
    return b"".join(hash_keys(part.keys, secret) for part in iter_large_batch(batch, header, _MAX_PLAIN_BYTES))
