"""Rebuilds a v2 batch with fewer records or offsets. No I/O."""

from collections.abc import Sequence
from dataclasses import replace

from tierd.storage.format.batch_header import CODEC_MASK, HEADER_BYTES, BatchHeader, actual_crc, encode_header
from tierd.storage.format.compression import compress
from tierd.storage.format.records import Record, encode_records

_SEQUENCES = 2**31


def rebuild_batch(header: BatchHeader, records: Sequence[Record]) -> bytes:
    """Encode *records*, which may be none, with the offset range, producer and flags of *header*."""
    if records:
        base_ms = header.base_timestamp_ms if header.delete_horizon else records[0].timestamp_ms
        max_ms = max(record.timestamp_ms for record in records)
        header = replace(header, base_timestamp_ms=base_ms, max_timestamp_ms=max_ms)
        payload = compress(header.codec, encode_records(records, header.base_offset, base_ms))
    else:
        header = replace(header, attributes=header.attributes & ~CODEC_MASK)
        payload = b""
    header = replace(header, size_bytes=HEADER_BYTES + len(payload), count=len(records))
    crc = actual_crc(encode_header(header) + payload, 0, header.size_bytes)
    return encode_header(replace(header, crc=crc)) + payload


def rebuild_from_offset(header: BatchHeader, records: Sequence[Record], offset: int) -> bytes:
    """Encode the part of a batch from *offset* on. Its records keep their sequence numbers."""
    sequence = header.base_sequence
    if sequence >= 0:
        sequence = (sequence + offset - header.base_offset) % _SEQUENCES
    rest = replace(header, base_offset=offset, last_offset_delta=header.last_offset - offset, base_sequence=sequence)
    return rebuild_batch(rest, [record for record in records if record.offset >= offset])
