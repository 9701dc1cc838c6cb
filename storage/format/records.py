"""Encodes and decodes the records inside a batch (FORMAT.md, "Record"). Decoding and decompression are lazy, so a batch
of any size needs little more memory than its largest record."""

from collections.abc import Buffer, Iterable, Iterator, Sequence
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.compression import LIMIT_BYTES, Codec, decompress_chunks
from tierd.storage.format.legacy_messages import iter_messages
from tierd.storage.format.record_walk import RecordCursor, explain


@dataclass(slots=True)
class Record:
    """A decoded record. Treat it as immutable; it is not frozen because millions are created."""

    offset: int
    timestamp_ms: int
    """-1 if the record has no timestamp."""
    key: bytes | None = None
    value: bytes | None = None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    """Names that are not valid UTF-8 use surrogate escapes, so that they are encoded unchanged."""


def iter_records(
    batch: Buffer, header: BatchHeader, where: str = "", *, limit_bytes: int = LIMIT_BYTES
) -> Iterator[Record]:
    """Yield the records of *batch*, which includes its header.

    Raise CorruptFile, possibly after valid records, if a record does not decode or exceeds *limit_bytes*, or their
    number is not `header.count`. Its position is the record's in an uncompressed batch, and 0 otherwise.
    """
    if header.is_legacy:
        yield from (Record(*message) for message in iter_messages(batch, header, where, limit_bytes))
        return
    payload = memoryview(batch)[HEADER_BYTES : header.size_bytes]
    if header.codec == Codec.NONE:
        yield from _iter_uncompressed(payload, header, where)
    else:
        yield from _iter_compressed(payload, header, where, limit_bytes)


def _iter_uncompressed(payload: memoryview, header: BatchHeader, where: str) -> Iterator[Record]:
    cursor, at = RecordCursor(payload), 0
    for _ in range(header.count):
        try:
            length, start = decode(payload, at, INT_BYTES)
            stop = start + length
            if length < 0 or stop > payload.nbytes:
                raise CorruptFile(where, HEADER_BYTES + at, f"a record of {length} bytes does not fit its batch")
            record = _decode(cursor, start, stop, header)
        except (IndexError, ValueError) as error:
            raise CorruptFile(where, HEADER_BYTES + at, f"invalid record: {explain(error)}") from error
        yield record
        at = stop
    if at != payload.nbytes:
        reason = f"{counted(payload.nbytes - at, 'extra byte')} after {counted(header.count, 'record')}"
        raise CorruptFile(where, HEADER_BYTES + at, reason)


def _iter_compressed(payload: memoryview, header: BatchHeader, where: str, limit_bytes: int) -> Iterator[Record]:
    buffer = bytearray()
    at, left = 0, header.count
    need = 1
    for chunk in decompress_chunks(header.codec, payload, where):
        buffer += chunk
        cursor = RecordCursor(buffer)
        while left and len(buffer) - at >= need:
            try:
                length, start = decode(buffer, at, INT_BYTES)
            except IndexError:
                need = len(buffer) - at + 1
                break
            except ValueError as error:
                raise CorruptFile(where, 0, f"invalid record: {error}") from error
            if not 0 <= length <= limit_bytes:
                raise CorruptFile(where, 0, f"a record of {length} bytes, the limit is {limit_bytes}")
            need = start - at + length
            if len(buffer) - at < need:
                break
            try:
                record = _decode(cursor, start, start + length, header)
            except (IndexError, ValueError) as error:
                raise CorruptFile(where, 0, f"invalid record: {explain(error)}") from error
            yield record
            left -= 1
            at += need
            need = 1
        if not left and at < len(buffer):
            raise CorruptFile(where, 0, f"extra bytes after {counted(header.count, 'record')}")
        del cursor, buffer[:at]  # the cursor would keep the buffer from shrinking
        at = 0
    if left:
        reason = f"found {counted(header.count - left, 'record')}, but the header declares {header.count}"
        raise CorruptFile(where, 0, reason)


def _decode(cursor: RecordCursor, start: int, stop: int, header: BatchHeader) -> Record:
    """Decode the record whose body is [start, stop). Raises IndexError or ValueError."""
    offset_delta, time_delta, key, value, headers = cursor.decode_body(start, stop)
    timestamp_ms = header.max_timestamp_ms if header.log_append_time else header.base_timestamp_ms + time_delta
    return Record(header.base_offset + offset_delta, wrap(timestamp_ms), key, value, headers)


def encode_records(records: Iterable[Record], base_offset: int, base_timestamp_ms: int) -> bytes:
    """Encode *records* as the uncompressed payload of a batch."""
    out = bytearray()
    for record in records:
        body = bytearray(1)
        encode(wrap(record.timestamp_ms - base_timestamp_ms), body)
        encode(record.offset - base_offset, body)
        _write_field(record.key, body)
        _write_field(record.value, body)
        encode(len(record.headers), body)
        for name, value in record.headers:
            _write_field(name.encode("utf-8", "surrogateescape"), body)
            _write_field(value, body)
        encode(len(body), out)
        out += body
    return bytes(out)


def _write_field(field: bytes | None, out: bytearray) -> None:
    if field is None:
        encode(-1, out)
    else:
        encode(len(field), out)
        out += field


# --- Signed 64-bit arithmetic, which Kafka uses for timestamps and their deltas.
MIN = -(2**63)
MAX = 2**63 - 1


def wrap(value: int) -> int:
    """Return *value* as a Java `long`, which wraps around on overflow."""
    return value if MIN <= value <= MAX else (value - MIN) % 2**64 + MIN


# --- Zigzag varints as used in Kafka records: groups of 7 bits, least significant first.
INT_BYTES = 5
LONG_BYTES = 10


class BadVarint(ValueError):
    """A varint has more bytes than its type allows."""


def decode(buf: Sequence[int], position: int, most_bytes: int = LONG_BYTES) -> tuple[int, int]:
    """Return the value at *position* and the position after it. Raise IndexError if *buf* ends first, and BadVarint if
    the value is longer than *most_bytes*."""
    byte = buf[position]
    if byte < 0x80:  # nearly all lengths and deltas
        return (byte >> 1) ^ -(byte & 1), position + 1
    value = byte & 0x7F
    shift = 7
    while True:
        position += 1
        if shift >= 7 * most_bytes:
            raise BadVarint(f"a varint of more than {most_bytes} bytes")
        byte = buf[position]
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return (value >> 1) ^ -(value & 1), position + 1
        shift += 7


def encode(value: int, out: bytearray) -> None:
    """Append *value* (64 bits at most) to *out*."""
    rest = (value << 1) ^ (value >> 63)
    while rest > 0x7F:
        out.append(rest & 0x7F | 0x80)
        rest >>= 7
    out.append(rest)
