"""Validates a produced batch and its records before it is appended (ENGINE.md, "Append")."""

import struct
from dataclasses import dataclass, replace
from math import inf
from typing import Final, Protocol

from crc32c import crc32c

from tierd.base.errors import CorruptFile, TierdError
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import (
    BatchTooLarge,
    CorruptBatch,
    InvalidRecord,
    InvalidTimestamp,
    RecordError,
    UnsupportedCodec,
)
from tierd.storage.format import records as int64
from tierd.storage.format.batch_header import (
    ATTRIBUTES_AT,
    CONTROL,
    CRC_AT,
    CRC_START,
    HEADER_BYTES,
    LENGTH_END,
    LOG_APPEND_TIME,
    MAGIC,
    MAX_TIMESTAMP_AT,
    BatchHeader,
    check_crc,
    parse_header,
)
from tierd.storage.format.compression import LIMIT_BYTES, Codec, decompress_whole
from tierd.storage.format.record_walk import IS_COMPILED, RecordCursor
from tierd.storage.format.records import iter_records

# --- Record-level validation of a produced batch. It can be slow, so the caller may run these pure functions in another
# thread or process and retry the append with the result.
MAX_INLINE_RECORDS: Final = 200
MAX_INLINE_BYTES: Final = 64 * 1024
"""The limits of inline validation without compiled modules. With them, the second applies to compressed batches."""
_MAX_INLINE_HEADERS: Final = 2000
_MAX_INLINE_PLAIN_BYTES: Final = 1024 * 1024
_MAX_INLINE_RATIO: Final = 16
"""The compiled parser validates any number of records inline, up to this size and compression ratio."""
_MAX_RECHECKED_BYTES: Final = 4096
"""If `_accept` does not accept a batch, `_validate` finds the reason inline only for a small, uncompressed one."""
_MAX_INLINE_RECORD_BYTES: Final = 16 * 1024
"""A larger compressed record is not validated inline, because a few bytes can expand enormously."""
_NO_TIMESTAMP: Final = -1
_MAX_RECORD_ERRORS: Final = 100


@dataclass(slots=True)  # Freezing would slow down every append.
class RecordChecks:
    """What each record of a batch must satisfy, besides being well-formed and at the next offset."""

    where: str
    """The partition name, for error messages."""
    between_ms: tuple[int, ...] = ()
    """The minimum and maximum allowed timestamp; empty if the broker replaces the timestamps."""
    keys: bool = False
    """Whether every record must have a key."""


@dataclass(slots=True)
class ValidationResult:
    """The violations found in a batch. `check` raises the first kind that is present."""

    largest_ms: int | None = None
    """The largest record timestamp, or -1 if no record has one."""
    out_of_range: tuple[RecordError, ...] = ()
    broken: str | None = None
    """The error message if the records cannot be decoded."""
    keyless: int = 0
    """The number of records without a key, which a compacted topic rejects."""
    keyless_errors: tuple[RecordError, ...] = ()

    def check(self) -> None:
        """Raise InvalidTimestamp or InvalidRecord if the batch has any violation."""
        if self.out_of_range:
            raise InvalidTimestamp("One or more records have been rejected due to invalid timestamp", self.out_of_range)
        if self.broken is not None:
            raise InvalidRecord(self.broken)
        if self.keyless:
            raise InvalidRecord(_keyless_text(self.keyless, self.keyless_errors), self.keyless_errors)


class RecordValidator(Protocol):
    """Validates the records of a batch, or raises ValidationDeferred."""

    def __call__(self, batch: memoryview, header: BatchHeader, look: RecordChecks, /) -> ValidationResult: ...


class ValidationDeferred(TierdError):
    """The batch is too large to validate inline. Nothing was written; validate it elsewhere and retry."""

    def __init__(self, look: RecordChecks) -> None:
        super().__init__(f"{look.where}: the batch is too large to validate on the event loop")
        self.look = look
        """The checks to apply to the batch."""


def validate_records(batch: memoryview, header: BatchHeader, look: RecordChecks) -> ValidationResult:
    """Validate all records against the checks in *look*, however long that takes."""
    try:
        return _accept(batch, header, look, LIMIT_BYTES) or _validate(batch, header, look, LIMIT_BYTES)
    except CorruptFile as error:
        return ValidationResult(broken=f"the records of the batch cannot be decoded: {error.reason}")


def validate_records_inline(batch: memoryview, header: BatchHeader, look: RecordChecks) -> ValidationResult:
    """Validate the records within the limits of ENGINE.md, "Append". Otherwise raise ValidationDeferred."""
    is_compressed, size_bytes = header.codec != Codec.NONE, header.size_bytes
    if IS_COMPILED and not (is_compressed and size_bytes > MAX_INLINE_BYTES):
        limit_bytes = min(max(MAX_INLINE_BYTES, _MAX_INLINE_RATIO * size_bytes), _MAX_INLINE_PLAIN_BYTES)
        if (result := _accept(batch, header, look, limit_bytes)) is not None:
            return result
        if is_compressed or size_bytes > _MAX_RECHECKED_BYTES:
            raise ValidationDeferred(look)
    if header.count > MAX_INLINE_RECORDS or size_bytes > MAX_INLINE_BYTES:
        raise ValidationDeferred(look)
    if not is_compressed:
        return validate_records(batch, header, look)
    try:
        return _validate(batch, header, look, _MAX_INLINE_RECORD_BYTES, _MAX_INLINE_HEADERS)
    except CorruptFile as error:
        raise ValidationDeferred(look) from error  # the cause may be just a large record


def validate_batch_bytes(batch: memoryview, look: RecordChecks) -> ValidationResult:
    """Like `validate_records`, for a batch whose header has already been validated."""
    return validate_records(batch, parse_header(batch), look)


def _accept(batch: memoryview, header: BatchHeader, checks: RecordChecks, limit_bytes: int) -> ValidationResult | None:
    """Return the result if all records pass within *limit_bytes*. Otherwise `_validate` must decide."""
    payload = batch[HEADER_BYTES : header.size_bytes]
    if header.is_legacy or (plain := decompress_whole(header.codec, payload, limit_bytes)) is None:
        return None
    records = RecordCursor(plain).summarize(header.count, header.base_timestamp_ms)
    if records is None or not records.is_dense or (checks.keys and not records.has_keys):
        return None
    min_ms, max_ms = checks.between_ms or (-inf, inf)
    if records.smallest_ms < min_ms or records.largest_ms > max_ms:
        return None
    return ValidationResult(max(records.largest_ms, _NO_TIMESTAMP))


def _validate(
    batch: memoryview, header: BatchHeader, checks: RecordChecks, limit_bytes: int, headers_left: float = inf
) -> ValidationResult:
    min_ms, max_ms = checks.between_ms or (0, 0)
    out_of_range: list[RecordError] = []
    keyless: list[int] = []
    largest = _NO_TIMESTAMP
    if header.log_append_time:  # only the broker may set this bit, which would hide the record timestamps
        header = replace(header, attributes=header.attributes & ~LOG_APPEND_TIME)
    for i, record in enumerate(iter_records(batch, header, checks.where, limit_bytes=limit_bytes)):
        if (headers_left := headers_left - len(record.headers)) < 0:
            raise ValidationDeferred(checks)
        time_ms = record.timestamp_ms
        if time_ms > largest:
            largest = time_ms
        if checks.between_ms and time_ms != _NO_TIMESTAMP and not min_ms <= time_ms <= max_ms:
            out_of_range.append(_out_of_range(i, time_ms, min_ms, max_ms))
            if len(out_of_range) == _MAX_RECORD_ERRORS:
                break
        if (delta := record.offset - header.base_offset) != i:
            broken = f"record {i} of the batch has offset delta {delta}"
            return ValidationResult(out_of_range=tuple(out_of_range), broken=broken)
        if record.key is None and checks.keys:
            keyless.append(i)
    text = f"Compacted topic cannot accept message without key in topic partition {checks.where}"
    keyless_errors = tuple([RecordError(i, text) for i in keyless[:_MAX_RECORD_ERRORS]])
    return ValidationResult(largest, tuple(out_of_range), None, len(keyless), keyless_errors)


def _out_of_range(i: int, timestamp_ms: int, min_ms: int, max_ms: int) -> RecordError:
    return RecordError(
        i,
        f"Timestamp {timestamp_ms} of message with offset {i} is out of range. "
        f"The timestamp should be within [{min_ms}, {max_ms}]",
    )


def _keyless_text(count: int, errors: tuple[RecordError, ...]) -> str:
    shown = ", ".join(f"RecordError(batchIndex={e.batch_index}, message={e.message!r})" for e in errors[:3])
    return (
        f"One or more records have been rejected due to {count} record errors in total, "
        f"and only showing the first three errors at most: [{shown}]"
    )


# --- Validates a produced batch in place before it is appended (ENGINE.md, "Append"). There is no I/O here.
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
