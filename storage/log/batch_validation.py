"""Validates a produced batch in place before it is appended (ENGINE.md, "Append"). There is no I/O here."""

import struct

from crc32c import crc32c

from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import (
    BatchTooLarge,
    CorruptBatch,
    InvalidRecord,
    UnsupportedCodec,
)
from tierd.storage.format import int64
from tierd.storage.format.batch_header import (
    ATTRIBUTES_AT,
    CONTROL,
    CRC_AT,
    CRC_START,
    HEADER_BYTES,
    LENGTH_END,
    MAGIC,
    MAX_TIMESTAMP_AT,
    BatchHeader,
    check_crc,
    parse_header,
)
from tierd.storage.format.compression import Codec
from tierd.storage.log.record_validation import RecordChecks, RecordValidator, validate_records

_LENGTH = struct.Struct(">8xi4xb")  # length, magic
_I64 = struct.Struct(">q")
_U32 = struct.Struct(">I")
_MAX_CODEC = max(Codec)
_MIN_RECORD_BYTES = 7
"""One byte each for the length, attributes, timestamp delta, offset delta, key, value and header count."""


def check_batch(
    records: memoryview,
    settings: TopicSettings,
    now_ms: int,
    *,
    internal: bool,
    where: str,
    looking: RecordValidator = validate_records,
) -> BatchHeader:
    """Validate the single batch in *records* and return its header. Trailing bytes shorter than a batch are ignored.

    *internal* batches come from tierd itself, and may be control batches or of any size. Of all others, every record is
    decoded, and a wrong max timestamp is corrected in place, so that nothing that goes by time relies on a client's
    header. Raises AppendRefused and the errors of *looking*.
    """
    header = _check_framing(records)
    if internal:
        if not check_crc(records, 0, header.size_bytes):
            raise CorruptBatch(f"{where}: the CRC of the batch does not match")
        return header
    _check_client_batch(records, header, settings)
    has_create_time = settings.message_timestamp_type == "CreateTime"
    between_ms = _find_timestamp_limits(settings, now_ms) if has_create_time else ()
    result = looking(records, header, RecordChecks(where, between_ms, settings.compacted))
    result.check()
    if has_create_time and result.largest_ms is not None and result.largest_ms != header.max_timestamp_ms:
        _set_max_timestamp(records, header, result.largest_ms)
    return header


def _find_timestamp_limits(settings: TopicSettings, now_ms: int) -> tuple[int, int]:
    before_ms = settings.message_timestamp_before_max_ms
    return now_ms - (int64.MAX if before_ms is None else before_ms), now_ms + settings.message_timestamp_after_max_ms


def _check_framing(records: memoryview) -> BatchHeader:
    """Check that *records* contains exactly one v2 batch, and return its header."""
    size = records.nbytes
    if size < HEADER_BYTES:
        raise InvalidRecord(f"a record batch has at least {HEADER_BYTES} bytes, got {size}")
    length, magic = _LENGTH.unpack_from(records)
    if magic != MAGIC:
        if 0 <= magic < MAGIC:
            raise InvalidRecord(f"message format v{magic} is not accepted for writes; use v{MAGIC}")
        raise CorruptBatch(f"Invalid magic found in record: {magic}")
    batch_bytes = length + LENGTH_END
    if batch_bytes > size:
        raise InvalidRecord(f"truncated batch: {size} of {batch_bytes} bytes")
    if batch_bytes < HEADER_BYTES:
        raise CorruptBatch(f"batch size {batch_bytes} is below the header size {HEADER_BYTES}")
    if size - batch_bytes >= HEADER_BYTES:
        second, _ = _LENGTH.unpack_from(records, batch_bytes)
        if 0 < second + LENGTH_END <= size - batch_bytes:
            raise InvalidRecord("a produce request may contain only one batch per partition")
    return parse_header(records)


def _check_client_batch(records: memoryview, header: BatchHeader, settings: TopicSettings) -> None:
    if header.size_bytes > settings.max_message_bytes:
        raise BatchTooLarge(f"batch size {header.size_bytes} exceeds max.message.bytes ({settings.max_message_bytes})")
    if not check_crc(records, 0, header.size_bytes):
        raise CorruptBatch("the CRC of the batch does not match")
    if header.attributes & CONTROL:
        raise InvalidRecord("a client may not write control batches")
    if header.base_offset:
        raise InvalidRecord(f"the base offset of a produced batch must be 0, got {header.base_offset}")
    if header.count <= 0 or header.last_offset_delta != header.count - 1:
        raise InvalidRecord(f"record count {header.count} does not match last offset delta {header.last_offset_delta}")
    if not header.codec and header.count * _MIN_RECORD_BYTES > header.size_bytes - HEADER_BYTES:
        raise InvalidRecord(f"{header.count} records do not fit into {header.size_bytes - HEADER_BYTES} bytes")
    if header.producer_id >= 0 and header.base_sequence < 0:
        raise InvalidRecord(f"producer {header.producer_id} sent the invalid sequence {header.base_sequence}")
    if header.codec > _MAX_CODEC:
        raise UnsupportedCodec(f"unknown compression codec {header.codec}: expected 0 to {int(_MAX_CODEC)}")


def _set_max_timestamp(records: memoryview, header: BatchHeader, timestamp_ms: int) -> None:
    _I64.pack_into(records, MAX_TIMESTAMP_AT, timestamp_ms)
    _U32.pack_into(records, CRC_AT, crc32c(records[CRC_START : header.size_bytes]))
    header.max_timestamp_ms = timestamp_ms
    assert ATTRIBUTES_AT == CRC_START
