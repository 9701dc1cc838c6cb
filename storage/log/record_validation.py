"""Record-level validation of a produced batch. It can be slow, so the caller may run these pure functions in another
thread or process and retry the append with the result."""

from dataclasses import dataclass, replace
from math import inf
from typing import Final, Protocol

from tierd.base.errors import CorruptFile, TierdError
from tierd.storage.errors import InvalidRecord, InvalidTimestamp, RecordError
from tierd.storage.format.batch_header import HEADER_BYTES, LOG_APPEND_TIME, BatchHeader, parse_header
from tierd.storage.format.compression import LIMIT_BYTES, Codec, decompress_whole
from tierd.storage.format.record_walk import IS_COMPILED, RecordCursor
from tierd.storage.format.records import iter_records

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
