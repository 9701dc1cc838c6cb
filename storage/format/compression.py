"""Kafka's compression codecs (FORMAT.md, "Compression").

Data is decompressed in bounded chunks, so that a small malicious batch cannot exhaust memory. As in Kafka, every codec
accepts concatenated frames. Truncated or corrupt input raises CorruptFile.
"""

import threading
import zlib
from collections.abc import Buffer, Callable, Iterator
from enum import IntEnum
from io import BytesIO

import cramjam
import lz4.frame
import zstandard

from tierd.base.errors import CorruptFile

_ZSTD_MAGIC = 0xFD2FB528
_ZSTD_SKIPPABLE = 0x184D2A50
_ZSTD_SKIPPABLE_MASK = 0xFFFFFFF0
_DICTIONARY_ID_BYTES = (0, 1, 2, 4)
_CONTENT_SIZE_BYTES = (0, 2, 4, 8)
_BLOCK_HEADER_BYTES = 3
_RLE_BLOCK = 1


def zstd_frame_end(data: memoryview, start: int) -> int | None:
    """Return the position after the frame at *start*, or None if it is truncated or invalid (RFC 8878, section 3)."""
    magic = int.from_bytes(data[start : start + 4], "little")
    if magic & _ZSTD_SKIPPABLE_MASK == _ZSTD_SKIPPABLE:
        return _within(data, start + 8 + int.from_bytes(data[start + 4 : start + 8], "little"))
    if magic != _ZSTD_MAGIC or start + 5 > data.nbytes:
        return None
    descriptor = data[start + 4]
    at: int | None = start + 5 + _zstd_header_bytes(descriptor)
    last = False
    while not last:
        if at is None or at + _BLOCK_HEADER_BYTES > data.nbytes:
            return None
        block = int.from_bytes(data[at : at + _BLOCK_HEADER_BYTES], "little")
        last = bool(block & 1)
        size = 1 if (block >> 1) & 3 == _RLE_BLOCK else block >> 3
        at = _within(data, at + _BLOCK_HEADER_BYTES + size)
    checksum = 4 if descriptor & 0x04 else 0
    return None if at is None else _within(data, at + checksum)


def _zstd_header_bytes(descriptor: int) -> int:
    """Return the size of the frame header after its descriptor: window, dictionary id and content size."""
    single_segment = bool(descriptor & 0x20)
    content_size = _CONTENT_SIZE_BYTES[descriptor >> 6]
    if descriptor >> 6 == 0 and single_segment:
        content_size = 1
    return (not single_segment) + _DICTIONARY_ID_BYTES[descriptor & 3] + content_size


def _within(data: memoryview, position: int) -> int | None:
    return position if position <= data.nbytes else None


CHUNK_BYTES = 256 * 1024
"""The maximum size of a decompressed chunk. A snappy block can be larger, because it cannot be split."""
LIMIT_BYTES = 256 * 1024 * 1024
"""The default limit of `decompress`. Kafka's default request limit is 100 MiB."""
MAX_WHOLE_BYTES = 8 * 1024 * 1024 - 4096
"""The limit of `decompress_whole`: just below the size from which malloc maps new pages for every buffer
(tierd/cli/common/bucket_scan.py)."""

_ZSTD_WINDOW_BYTES = 128 * 1024 * 1024  # the largest window that the zstd tools and Kafka accept
_GZIP_WBITS = 31
_XERIAL_MAGIC = b"\x82SNAPPY\x00"
_XERIAL_HEADER = _XERIAL_MAGIC + b"\x00\x00\x00\x01\x00\x00\x00\x01"
_XERIAL_BLOCK_BYTES = 32 * 1024
_LZ4_MAGIC = b"\x04\x22\x4d\x18"
_XXH32_PRIMES = (2654435761, 2246822519, 3266489917, 668265263, 374761393)
_U32_MASK = 0xFFFFFFFF
_LZ4_MAX_RATIO = 255
_SNAPPY_MAX_RATIO = 64
"""A 3-byte snappy copy yields at most 64 bytes, so a block that declares a higher ratio is corrupt."""


class Codec(IntEnum):
    """The codec bits of a batch's attributes. The values are stored in the log."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


class _DecodeError(Exception):
    """A decoding error, to which `decompress_chunks` adds the file and position."""


_LIBRARY_ERRORS = (_DecodeError, zlib.error, zstandard.ZstdError, cramjam.DecompressionError, RuntimeError)
"""lz4 raises a plain RuntimeError for broken frames."""


class _ThreadContexts(threading.local):
    """Creating a context takes longer than decompressing a small batch."""

    zstd: zstandard.ZstdDecompressor | None = None
    lz4: object = None


_contexts = _ThreadContexts()


def decompress_whole(codec: int, data: memoryview, limit_bytes: int) -> bytes | memoryview | None:
    """Decompress the usual payload, a single frame, in one step. This is much faster than chunks for a small batch.

    Return None if *data* is anything else or corrupt, or exceeds *limit_bytes* before or after decompression. Then
    `decompress_chunks` decodes or reports it. *limit_bytes* must be positive, and is reduced to MAX_WHOLE_BYTES.
    """
    if limit_bytes > MAX_WHOLE_BYTES:
        limit_bytes = MAX_WHOLE_BYTES
    if len(data) > limit_bytes or codec > len(_WHOLE_DECODERS):
        return None
    try:
        return _WHOLE_DECODERS[codec - 1](data, limit_bytes) if codec else data
    except _LIBRARY_ERRORS:
        return None


def decompress_chunks(codec: int, data: Buffer, where: str = "", position: int = 0) -> Iterator[Buffer]:
    """Yield the decompressed chunks of *data*. Raises CorruptFile, which reports *where* and *position*."""
    if codec == Codec.NONE:
        yield data
        return
    decode = _DECODERS.get(codec)
    if decode is None:
        raise CorruptFile(where, position, f"unknown compression codec {codec}")
    try:
        yield from decode(memoryview(data))
    except _LIBRARY_ERRORS as error:
        raise CorruptFile(where, position, f"corrupt {Codec(codec).name.lower()} data: {error}") from error


def decompress(
    codec: int, data: Buffer, *, limit_bytes: int = LIMIT_BYTES, where: str = "", position: int = 0
) -> bytes:
    """Decompress *data*. Raise CorruptFile if it is corrupt or the result exceeds *limit_bytes*."""
    if codec == Codec.NONE and memoryview(data).nbytes <= limit_bytes:
        return bytes(data)
    if codec > 0 and limit_bytes > 0 and (plain := decompress_whole(codec, memoryview(data), limit_bytes)) is not None:
        return bytes(plain)
    out = bytearray()
    for chunk in decompress_chunks(codec, data, where, position):
        out += chunk
        if len(out) > limit_bytes:
            raise CorruptFile(where, position, f"more than {limit_bytes} bytes when decompressed")
    return bytes(out)


def compress(codec: int, data: Buffer, *, level: int | None = None) -> bytes:
    """Compress *data* with the framing of Kafka's Java producer. *level* applies to gzip, lz4 and zstd."""
    match Codec(codec):
        case Codec.NONE:
            return bytes(data)
        case Codec.GZIP:
            packer = zlib.compressobj(zlib.Z_DEFAULT_COMPRESSION if level is None else level, wbits=_GZIP_WBITS)
            return packer.compress(data) + packer.flush()
        case Codec.SNAPPY:
            return _encode_xerial(memoryview(data))
        case Codec.LZ4:
            packed: bytes = lz4.frame.compress(
                data,
                compression_level=level or 0,
                block_size=lz4.frame.BLOCKSIZE_MAX64KB,
                block_linked=False,
                store_size=False,
            )
            return packed
        case Codec.ZSTD:
            return zstandard.ZstdCompressor(level=3 if level is None else level).compress(memoryview(data))


def fix_lz4_header_checksum(data: memoryview) -> Buffer:
    """Return a copy of the LZ4 frame *data* with a correct header checksum, or *data* if it is no frame. In message
    format v0, Kafka wrongly included the frame's magic number in this checksum (KAFKA-3160)."""
    start = len(_LZ4_MAGIC)
    if data[:start] != _LZ4_MAGIC or data.nbytes <= start:
        return data
    flags = data[start]
    stop = start + 2 + (8 if flags & 0x08 else 0) + (4 if flags & 0x01 else 0)  # content size, dictionary id
    if data.nbytes <= stop:
        return data
    fixed = bytearray(data)
    fixed[stop] = _short_xxh32(data[start:stop]) >> 8 & 0xFF
    return fixed


def _short_xxh32(data: memoryview) -> int:
    """Compute XXH32 with seed 0 for an input shorter than 16 bytes."""
    p1, p2, p3, p4, p5 = _XXH32_PRIMES
    state, words_end = p5 + data.nbytes, data.nbytes & ~3
    for at in range(0, words_end, 4):
        state = (state + int.from_bytes(data[at : at + 4], "little") * p3) & _U32_MASK
        state = (state << 17 | state >> 15) * p4 & _U32_MASK
    for byte in data[words_end:]:
        state = (state + byte * p5) & _U32_MASK
        state = (state << 11 | state >> 21) * p1 & _U32_MASK
    state = (state ^ state >> 15) * p2 & _U32_MASK
    state = (state ^ state >> 13) * p3 & _U32_MASK
    return state ^ state >> 16


def _decode_gzip(data: memoryview) -> Iterator[Buffer]:
    rest: Buffer = data
    while memoryview(rest).nbytes:
        member = zlib.decompressobj(_GZIP_WBITS)
        yield member.decompress(rest, CHUNK_BYTES)
        while not member.eof:
            chunk = member.decompress(member.unconsumed_tail, CHUNK_BYTES)
            if not chunk and not member.unconsumed_tail and not member.eof:
                raise _DecodeError("the stream is truncated")
            yield chunk
        rest = member.unused_data


def _decode_whole_gzip(data: memoryview, limit_bytes: int) -> bytes | memoryview | None:
    member = zlib.decompressobj(_GZIP_WBITS)
    plain = member.decompress(data, limit_bytes)
    return plain if member.eof and not member.unused_data else None


def _decode_snappy(data: memoryview) -> Iterator[Buffer]:
    return map(_snappy_block, _split_snappy(data))


def _decode_whole_snappy(data: memoryview, limit_bytes: int) -> bytes | memoryview | None:
    plain = []
    has_one_block = data[:20] == _XERIAL_HEADER + max(len(data) - 20, 1).to_bytes(4)
    for block in (data[20:],) if has_one_block else _split_snappy(data):
        if (limit_bytes := limit_bytes - cramjam.snappy.decompress_raw_len(block)) < 0:
            return None
        plain.append(cramjam.snappy.decompress_raw(block))
    return memoryview(plain[0]) if len(plain) == 1 else b"".join(plain)


def _split_snappy(data: memoryview) -> Iterator[memoryview]:
    """Yield the blocks. Java clients wrap them in xerial's framing."""
    if data[: len(_XERIAL_MAGIC)] != _XERIAL_MAGIC:
        yield data
        return
    at = len(_XERIAL_HEADER)
    while at < data.nbytes:
        if data[at : at + len(_XERIAL_MAGIC)] == _XERIAL_MAGIC:  # streams may be concatenated
            at += len(_XERIAL_HEADER)
            continue
        size = int.from_bytes(data[at : at + 4], "big")
        at += 4
        if at + size > data.nbytes or not size:
            raise _DecodeError("the stream is truncated")
        yield data[at : at + size]
        at += size
    if at != data.nbytes:
        raise _DecodeError("the stream header is truncated")


def _snappy_block(block: memoryview) -> Buffer:
    claimed = shift = 0
    for byte in block[:5]:
        claimed |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            break
    if claimed > min(_SNAPPY_MAX_RATIO * block.nbytes, LIMIT_BYTES):
        raise _DecodeError(f"a block of {block.nbytes} bytes declares an impossible size of {claimed} bytes")
    plain: Buffer = cramjam.snappy.decompress_raw(block)
    return plain


def _decode_lz4(data: memoryview) -> Iterator[Buffer]:
    rest: Buffer | None = data
    while rest is not None and memoryview(rest).nbytes:
        frame = lz4.frame.LZ4FrameDecompressor()
        yield frame.decompress(rest, max_length=CHUNK_BYTES)
        while not frame.eof:
            if frame.needs_input:
                raise _DecodeError("the stream is truncated")
            yield frame.decompress(b"", max_length=CHUNK_BYTES)
        rest = frame.unused_data


def _decode_whole_lz4(data: memoryview, limit_bytes: int) -> bytes | memoryview | None:
    context, _contexts.lz4 = _contexts.lz4 or lz4.frame.create_decompression_context(), None
    plain: bytes
    plain, read_bytes, is_complete = lz4.frame.decompress_chunk(
        context, data, min(limit_bytes, _LZ4_MAX_RATIO * len(data))
    )
    if not is_complete:
        return None
    _contexts.lz4 = context  # only the end of a frame resets it
    return plain if read_bytes == len(data) else None


def _decode_zstd(data: memoryview) -> Iterator[Buffer]:
    unpacker = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES)
    at = 0
    while at < data.nbytes:
        # The library silently accepts a truncated frame, so find the end of the frame first.
        stop = zstd_frame_end(data, at)
        if stop is None:
            raise _DecodeError("the frame is truncated or invalid")
        with unpacker.stream_reader(data[at:stop], read_across_frames=False) as reader:
            while piece := reader.read(CHUNK_BYTES):
                yield piece
        at = stop


def _decode_whole_zstd(data: memoryview, limit_bytes: int) -> bytes | memoryview | None:
    frame = zstandard.get_frame_parameters(data)
    if frame.content_size == zstandard.CONTENTSIZE_UNKNOWN:
        if zstd_frame_end(data, 0) != len(data):  # the library would ignore further bytes
            return None
    elif not 0 < frame.content_size <= limit_bytes:
        return None
    if (unpacker := _contexts.zstd) is None:
        unpacker = _contexts.zstd = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES)
    # One step may overlook a match that reaches beyond the window, so it is used only for data that fits into that.
    max_bytes = min(limit_bytes, frame.window_size)
    if frame.window_size <= _ZSTD_WINDOW_BYTES and not max_bytes < frame.content_size <= limit_bytes:
        try:
            return unpacker.decompress(data, max_bytes, False, False)
        except zstandard.ZstdError:
            if max_bytes == limit_bytes:
                return None
    chunks = []
    for chunk in _decode_zstd(data):
        if (limit_bytes := limit_bytes - memoryview(chunk).nbytes) < 0:
            return None
        chunks.append(chunk)
    return b"".join(chunks)


def _encode_xerial(data: memoryview) -> bytes:
    out = BytesIO()
    out.write(_XERIAL_HEADER)
    for start in range(0, data.nbytes, _XERIAL_BLOCK_BYTES):
        block = bytes(cramjam.snappy.compress_raw(data[start : start + _XERIAL_BLOCK_BYTES]))
        out.write(len(block).to_bytes(4, "big"))
        out.write(block)
    return out.getvalue()


_DECODERS: dict[int, Callable[[memoryview], Iterator[Buffer]]] = {
    Codec.GZIP: _decode_gzip,
    Codec.SNAPPY: _decode_snappy,
    Codec.LZ4: _decode_lz4,
    Codec.ZSTD: _decode_zstd,
}
_WHOLE_DECODERS = (_decode_whole_gzip, _decode_whole_snappy, _decode_whole_lz4, _decode_whole_zstd)
