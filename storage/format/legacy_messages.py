"""The contents of messages in formats v0 and v1 (FORMAT.md, "Message formats v0 and v1"). Read-only.

A compressed message is a wrapper whose value holds further messages. Its header has only the last offset, so the first
offset and the record count require decompression. Wrappers are decompressed in bounded chunks.
"""

import struct
from collections.abc import Buffer, Iterator
from dataclasses import replace

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import (
    CODEC_MASK,
    LEGACY_KEY_AT,
    LENGTH_END,
    MIN_BATCH_BYTES,
    NO_TIMESTAMP,
    BatchHeader,
)
from tierd.storage.format.compression import LIMIT_BYTES, Codec, decompress_chunks, fix_lz4_header_checksum
from tierd.storage.format.indexes import MAX_RELATIVE

_PREFIX = struct.Struct(">qi4xbBq")  # offset, length, magic, attributes, timestamp (v1 only)
_LENGTH = struct.Struct(">i")
_CODECS = (Codec.GZIP, Codec.SNAPPY, Codec.LZ4)

Message = tuple[int, int, bytes | None, bytes | None]
"""Offset, timestamp, key, value."""


def resolve_wrapper(batch: Buffer, header: BatchHeader, floor: int = 0) -> BatchHeader:
    """Return *header* with the first offset, first timestamp and record count of the complete wrapper *batch*.

    The first offset is not reported below *floor*, the end of the preceding batch. A wrapper that does not decode keeps
    its header: as in format v2, a batch with a valid CRC stays in the log whatever its payload is.
    """
    try:
        first, first_ms, last, count = _summarize(batch, header, "")
    except CorruptFile:
        return header
    last_offset = header.last_offset
    base = min(max(first + _offset_shift(header, last), floor, last_offset - MAX_RELATIVE), last_offset)
    return replace(
        header,
        base_offset=base,
        last_offset_delta=last_offset - base,
        base_timestamp_ms=header.max_timestamp_ms if header.log_append_time else first_ms,
        count=count,
    )


def iter_messages(batch: Buffer, header: BatchHeader, where: str, limit_bytes: int) -> Iterator[Message]:
    """Yield the one message of an uncompressed *batch*, or the messages in a wrapper, with absolute offsets. Raise
    CorruptFile if they do not decode or a compressed one is larger than *limit_bytes*."""
    if not header.is_wrapper:
        key, value = _key_and_value(memoryview(batch)[: header.size_bytes], header.magic, where)
        yield header.last_offset, header.max_timestamp_ms, _copy(key), _copy(value)
        return
    _, _, last, _ = _summarize(batch, header, where)
    shift = _offset_shift(header, last)
    for offset, timestamp_ms, magic, message in _inner_messages(batch, header, where, limit_bytes):
        key, value = _key_and_value(memoryview(message), magic, where)
        if magic and header.log_append_time:
            yield offset + shift, header.max_timestamp_ms, _copy(key), _copy(value)
        else:
            yield offset + shift, timestamp_ms, _copy(key), _copy(value)


def _offset_shift(header: BatchHeader, last_inner_offset: int) -> int:
    """Return what to add to the offsets inside a compressed wrapper message to make them absolute. Inner offsets are
    absolute in v0. In v1 they are relative, and the wrapper has the offset of the last one."""
    return header.last_offset - last_inner_offset if header.magic else 0


def _summarize(batch: Buffer, header: BatchHeader, where: str) -> tuple[int, int, int, int]:
    """Return the first stored offset, the first timestamp, the last stored offset and the count. Raises CorruptFile."""
    first = first_ms = last = count = 0
    for offset, timestamp_ms, _, _ in _inner_messages(batch, header, where, None):
        if not count:
            first, first_ms = offset, timestamp_ms
        elif offset <= last:
            raise CorruptFile(where, 0, f"inner offset {offset} follows {last} in a compressed message")
        last = offset
        count += 1
    if not count:
        raise CorruptFile(where, 0, "a compressed message contains no messages")
    shift = _offset_shift(header, last)
    if first + shift < 0 or last + shift != header.last_offset:
        offsets = f"{first + shift} to {last + shift}"
        raise CorruptFile(where, 0, f"the compressed message at offset {header.last_offset} contains offsets {offsets}")
    return first, first_ms, last, count


def _inner_messages(
    batch: Buffer, header: BatchHeader, where: str, limit_bytes: int | None
) -> Iterator[tuple[int, int, int, bytearray]]:
    """Yield the stored offset, timestamp, magic and bytes of each message in a wrapper. If *limit_bytes* is None, the
    bytes are skipped and yielded empty. Raises CorruptFile."""
    buffer, nothing = bytearray(), bytearray()
    skip_bytes = 0
    for chunk in _decompressed(batch, header, where):
        buffer += chunk[skip_bytes:]
        skip_bytes = max(skip_bytes - chunk.nbytes, 0)
        at = 0
        while len(buffer) - at >= MIN_BATCH_BYTES:
            offset, length, magic, attributes, timestamp_ms = _PREFIX.unpack_from(buffer, at)
            size_bytes = length + LENGTH_END
            if magic not in LEGACY_KEY_AT or attributes & CODEC_MASK or size_bytes < LEGACY_KEY_AT[magic] + 8:
                found = f"magic {magic}, attributes {attributes}, {size_bytes} bytes"
                raise CorruptFile(where, 0, f"invalid message inside a compressed message ({found})")
            message = nothing
            if limit_bytes is not None:
                if size_bytes > limit_bytes:
                    raise CorruptFile(where, 0, f"a record of {size_bytes} bytes, the limit is {limit_bytes}")
                if at + size_bytes > len(buffer):
                    break
                message = buffer[at : at + size_bytes]
            yield offset, timestamp_ms if magic else NO_TIMESTAMP, magic, message
            at += size_bytes
        skip_bytes += max(at - len(buffer), 0)
        del buffer[:at]
    if buffer or skip_bytes:
        raise CorruptFile(where, 0, "the last message inside a compressed message is truncated")


def _decompressed(batch: Buffer, header: BatchHeader, where: str) -> Iterator[memoryview]:
    """Yield the decompressed value of a wrapper, at most LIMIT_BYTES in total. Raises CorruptFile."""
    if header.codec not in _CODECS:
        raise CorruptFile(where, 0, f"compression codec {header.codec} is not valid in format v{header.magic}")
    _, value = _key_and_value(memoryview(batch)[: header.size_bytes], header.magic, where)
    if value is None:
        raise CorruptFile(where, 0, "a compressed message has no value")
    data = fix_lz4_header_checksum(value) if (header.magic, header.codec) == (0, Codec.LZ4) else value
    total_bytes = 0
    for plain in decompress_chunks(header.codec, data, where):
        chunk = memoryview(plain)
        total_bytes += chunk.nbytes
        if total_bytes > LIMIT_BYTES:
            raise CorruptFile(where, 0, f"more than {LIMIT_BYTES} bytes when decompressed")
        yield chunk


def _key_and_value(message: memoryview, magic: int, where: str) -> tuple[memoryview | None, memoryview | None]:
    key, at = _field(message, LEGACY_KEY_AT[magic], where)
    value, at = _field(message, at, where)
    if at != message.nbytes:
        raise CorruptFile(where, at, f"{message.nbytes - at} bytes follow the value of a message")
    return key, value


def _field(message: memoryview, at: int, where: str) -> tuple[memoryview | None, int]:
    """Return the length-prefixed field at *at* and the position after it."""
    start = at + _LENGTH.size
    if start > message.nbytes:
        raise CorruptFile(where, at, "a message ends before its key and value")
    length: int = _LENGTH.unpack_from(message, at)[0]
    if length < 0:
        return None, start
    if start + length > message.nbytes:
        raise CorruptFile(where, at, f"a field of {length} bytes does not fit its message")
    return message[start : start + length], start + length


def _copy(field: memoryview | None) -> bytes | None:
    return None if field is None else bytes(field)
