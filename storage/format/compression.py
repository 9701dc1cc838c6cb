"""Kafka's compression codecs (FORMAT.md, "Compression").

Data is decompressed in bounded chunks, so that a small malicious batch cannot exhaust memory. As in Kafka, every codec
accepts concatenated frames. Truncated or corrupt input raises CorruptFile.

Cython compiles this module (see `tierd.native`).
"""

import os
import threading
import zlib
from array import array
from collections.abc import Buffer, Callable, Iterator
from enum import IntEnum
from io import BytesIO
from typing import Any

import cramjam
import cython
import lz4.frame
import zstandard

from tierd.base.errors import CorruptFile

if cython.compiled:
    from cython.cimports.tierd.native.libc import memchr, memcmp, memcpy  # type: ignore[import-untyped]

CHUNK_BYTES = 256 * 1024
"""The maximum size of a decompressed chunk. A snappy block can be larger, because it cannot be split."""
LIMIT_BYTES = 256 * 1024 * 1024
"""The default limit of `decompress`. Kafka's default request limit is 100 MiB."""
MAX_WHOLE_BYTES = 8 * 1024 * 1024 - 4096
"""The limit of `decompress_whole`: just below the size from which malloc maps new pages for every buffer
(tierd/cli/common/bucket_scan.py)."""

_ZSTD_WINDOW_BYTES = 128 * 1024 * 1024  # the largest window that the zstd tools and Kafka accept
_ZSTD_MAGIC = cython.declare(cython.longlong, 0xFD2FB528)
_ZSTD_SKIPPABLE = cython.declare(cython.longlong, 0x184D2A50)
_ZSTD_SINGLE_SEGMENT = cython.declare(cython.int, 0x20)
_GZIP_WBITS = 31
_XERIAL_MAGIC = b"\x82SNAPPY\x00"
_XERIAL_HEADER = _XERIAL_MAGIC + b"\x00\x00\x00\x01\x00\x00\x00\x01"
_XERIAL_BLOCK_BYTES = 32 * 1024
_LZ4_MAGIC = b"\x04\x22\x4d\x18"
_LZ4_HEADER = _LZ4_MAGIC + b"\x60\x40\x82"
"""That of Java's client and librdkafka: independent blocks of up to 64 KiB, without a content size or checksums."""
_XXH32_PRIMES = (2654435761, 2246822519, 3266489917, 668265263, 374761393)
_U32_MASK = 0xFFFFFFFF
_LZ4_MAX_RATIO = 255
_SNAPPY_MAX_RATIO = 64
"""A 3-byte snappy copy yields at most 64 bytes, so a block that declares a higher ratio is corrupt."""

_GROUP_BYTES = cython.declare(cython.Py_ssize_t, 192 * 1024)
"""The decompressed size at which `decompress_group` aims."""
_MAX_JOINED_LZ4_BYTES = cython.declare(cython.Py_ssize_t, 4 * 1024)
_MAX_JOINED_ZSTD_BYTES = cython.declare(cython.Py_ssize_t, 32 * 1024)
"""A larger payload takes longer to copy than a call of its own, which for zstd also allocates and copies the output."""
_JOINED_LIMIT_BYTES = 512 * 1024
_SEPARATOR = b"\xf7" + os.urandom(15)
"""Marks the end of each payload that is decompressed with others. It is random, so that no producer can send it, and
starts with a byte that UTF-8 does not use."""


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
    joined: bytearray | None = None
    plain: bytearray | None = None
    """The reused input and output of a group."""
    ratio = 16.0
    """The compression ratio of the last group."""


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


def decompress_group(data: memoryview, spans: Buffer, first: cython.Py_ssize_t) -> tuple[Any, array[int]]:
    """Like `decompress_whole` for a group of payloads. *spans* has the codec, start and end of each in *data* as int64.

    The group starts at number *first*, and ends before an uncompressed payload or one that fails, so it may be empty.
    Return a buffer, which is valid until the thread's next call, and the start and end of each payload in it.
    """
    group: _Group = _Group(data, spans, first)
    codec = group.spans[3 * first]
    plain = group.decompress_snappy() if codec == Codec.SNAPPY else group.decompress_joined(codec)
    plain = plain or group.decompress_each()
    if group.bounds:
        _contexts.ratio = max(1.0, group.bounds[len(group.bounds) - 1] / max(1, group.stored_bytes))
    return plain, array("q", group.bounds)


@cython.final
@cython.cclass
class _Group:
    """Each call of a library releases the GIL. If another thread takes it, that costs more than a small batch."""

    buffer: memoryview
    data: cython.const_uchar[::1]
    spans: cython.const_longlong[::1]
    first: cython.Py_ssize_t
    bounds: list[int]
    stored_bytes: cython.Py_ssize_t

    def __init__(self, data: memoryview, spans: Buffer, first: cython.Py_ssize_t) -> None:
        self.data = self.buffer = data
        self.spans, self.first, self.bounds, self.stored_bytes = spans, first, [], 0

    @cython.cfunc
    def decompress_each(self) -> Any:
        pieces = []
        size_bytes: cython.Py_ssize_t = 0
        self.bounds, self.stored_bytes = [], 0
        row: cython.Py_ssize_t
        for row in range(3 * self.first, len(self.spans), 3):
            if not self.spans[row] or size_bytes >= _GROUP_BYTES:
                break
            payload = self.buffer[self.spans[row + 1] : self.spans[row + 2]]
            if (plain := decompress_whole(self.spans[row], payload, MAX_WHOLE_BYTES)) is None:
                break
            pieces.append(plain)
            self.bounds.append(size_bytes)
            size_bytes += len(plain)
            self.bounds.append(size_bytes)
            self.stored_bytes += len(payload)
        return b"".join(pieces)

    @cython.cfunc
    def decompress_snappy(self) -> Any:
        """Decompress payloads of one block in place. Joined, a block could refer to the data of the one before."""
        plain = _contexts.plain = _contexts.plain or bytearray(_JOINED_LIMIT_BYTES)
        view, codec = memoryview(plain), self.spans[3 * self.first]
        size_bytes: cython.Py_ssize_t = 0
        row: cython.Py_ssize_t
        for row in range(3 * self.first, len(self.spans), 3):
            start, stop = self.spans[row + 1], self.spans[row + 2]
            if self.spans[row] != codec or size_bytes >= _GROUP_BYTES or not 0 <= start < stop <= len(self.data):
                break
            if stop - start > 20 and self._copy(start, start + 16) == _XERIAL_HEADER:
                start += 20
                if self._copy(start - 4, start) != int.to_bytes(stop - start, 4):
                    break
            try:
                more_bytes: cython.Py_ssize_t = _decompress_snappy_into(self._copy(start, stop), view[size_bytes:])
            except _LIBRARY_ERRORS:
                break
            self.bounds.append(size_bytes)
            self.bounds.append(size_bytes + more_bytes)
            size_bytes, self.stored_bytes = size_bytes + more_bytes, self.stored_bytes + stop - start
        return plain if self.bounds else None

    @cython.cfunc
    def decompress_joined(self, codec: cython.longlong) -> Any:
        """Decompress two or more zstd frames, or the blocks of LZ4 frames, in one call. Otherwise return None."""
        max_bytes: cython.Py_ssize_t = int(_GROUP_BYTES / _contexts.ratio)
        is_lz4: cython.bint = codec == Codec.LZ4
        if not is_lz4 and codec != Codec.ZSTD:
            return None
        joined = _contexts.joined = _contexts.joined or bytearray(_JOINED_LIMIT_BYTES)
        out: cython.uchar[::1] = joined
        separator: cython.const_uchar[::1] = _LZ4_SEPARATOR if is_lz4 else _ZSTD_SEPARATOR
        header_bytes: cython.Py_ssize_t = 7 if is_lz4 else 0
        end_bytes: cython.Py_ssize_t = 4 if is_lz4 else 0
        max_payload_bytes: cython.Py_ssize_t = _MAX_JOINED_LZ4_BYTES if is_lz4 else _MAX_JOINED_ZSTD_BYTES
        to: cython.Py_ssize_t = header_bytes
        count: cython.Py_ssize_t = 0
        row: cython.Py_ssize_t
        for row in range(3 * self.first, len(self.spans), 3):
            start, stop = self.spans[row + 1], self.spans[row + 2]
            if self.spans[row] != codec or not 0 <= start < stop <= len(self.data):
                break
            if not header_bytes + end_bytes < stop - start <= min(max_bytes - to, max_payload_bytes):
                break
            # Copying first brings the payload into the CPU cache much faster than the jumps of the check would.
            after: cython.Py_ssize_t = _copy_into(out, to, self.data, start + header_bytes, stop - end_bytes)
            if not (self._is_usual_lz4(start, stop) if is_lz4 else self._is_usual_zstd(start, stop)):
                break
            to = _copy_into(out, after, separator, 0, len(separator))
            count, self.stored_bytes = count + 1, self.stored_bytes + stop - start
        if count < 2:
            return None
        if is_lz4:
            joined[:header_bytes], joined[to : to + end_bytes] = _LZ4_HEADER, bytes(end_bytes)
        library = cramjam.lz4 if is_lz4 else cramjam.zstd
        plain = _contexts.plain = _contexts.plain or bytearray(_JOINED_LIMIT_BYTES)
        try:
            size_bytes = library.decompress_into(memoryview(joined)[: to + end_bytes], plain)
        except _LIBRARY_ERRORS:
            return None
        self.bounds = _split_at_separators(plain, size_bytes)
        return plain if len(self.bounds) == 2 * count else None

    @cython.cfunc
    @cython.inline
    def _copy(self, start: cython.Py_ssize_t, stop: cython.Py_ssize_t) -> Any:
        return cython.address(self.data[start])[: stop - start] if cython.compiled else self.buffer[start:stop]

    @cython.cfunc
    @cython.exceptval(-1)
    def _is_usual_lz4(self, start: cython.Py_ssize_t, stop: cython.Py_ssize_t) -> cython.bint:
        """Whether the range is exactly one frame with the usual header, whose blocks cannot refer to other data."""
        if self._copy(start, start + 7) != _LZ4_HEADER:
            return False
        at: cython.Py_ssize_t = start + 7
        while at < stop - 4 and (block_bytes := _read_little_endian(self.data, at, 4) & 0x7FFF_FFFF):
            at += 4 + block_bytes
        return at == stop - 4 and not _read_little_endian(self.data, at, 4)

    @cython.cfunc
    @cython.exceptval(-1)
    def _is_usual_zstd(self, start: cython.Py_ssize_t, stop: cython.Py_ssize_t) -> cython.bint:
        """Whether the range is exactly one frame, with a window from _JOINED_LIMIT_BYTES to _ZSTD_WINDOW_BYTES."""
        if _find_zstd_frame_end(self.data, start, stop) != stop or self.data[start] != _ZSTD_MAGIC & 0xFF:
            return False
        return self.data[start + 4] & _ZSTD_SINGLE_SEGMENT != 0 or 9 << 3 <= self.data[start + 5] <= 17 << 3


@cython.cfunc
@cython.inline
@cython.exceptval(-1)
def _copy_into(
    out: cython.uchar[::1],
    to: cython.Py_ssize_t,
    data: cython.const_uchar[::1],
    start: cython.Py_ssize_t,
    stop: cython.Py_ssize_t,
) -> cython.Py_ssize_t:
    """Copy a range that is not empty, and return the position after the copy."""
    if not start < stop <= len(data) or to + stop - start > len(out):
        raise IndexError("the range is outside a buffer")
    if cython.compiled:
        memcpy(cython.address(out[to]), cython.address(data[start]), stop - start)
    else:
        out[to : to + stop - start] = data[start:stop]
    return to + stop - start


@cython.cfunc
def _split_at_separators(plain: bytearray, size_bytes: cython.Py_ssize_t) -> list[int]:
    """Return the start and end of the data before each separator in the first *size_bytes*."""
    bounds: list[int] = []
    separator: bytes = _SEPARATOR
    start: cython.Py_ssize_t = 0
    at: cython.Py_ssize_t = 0
    last: cython.Py_ssize_t = min(size_bytes, len(plain)) - 16
    while at <= last:
        if cython.compiled:  # `find` takes longer than decompressing LZ4
            text: cython.p_char = plain
            found: cython.p_char = cython.cast(cython.p_char, memchr(text + at, separator[0], last + 1 - at))
            at = found - text if found else last + 1
            if found and memcmp(found, cython.cast(cython.p_char, separator), 16):
                at += 1
                continue
        else:
            at = plain.find(separator, at, last + 16)
        if not 0 <= at <= last:
            break
        bounds.append(start)
        bounds.append(at)
        start = at = at + 16
    return bounds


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


def _decode_whole_gzip(data: memoryview, limit_bytes: int) -> bytes | None:
    member = zlib.decompressobj(_GZIP_WBITS)
    plain = member.decompress(data, limit_bytes)
    return plain if member.eof and not member.unused_data else None


def _decode_snappy(data: memoryview) -> Iterator[Buffer]:
    return map(_snappy_block, _split_snappy(data))


def _decode_whole_snappy(data: memoryview, limit_bytes: int) -> bytes | None:
    plain = []
    has_one_block = data[:20].tobytes() == _XERIAL_HEADER + max(len(data) - 20, 1).to_bytes(4)
    for block in (data[20:],) if has_one_block else _split_snappy(data):
        if (limit_bytes := limit_bytes - _measure_snappy(block)) < 0:
            return None
        plain.append(_decompress_snappy(block))
    return b"".join(plain)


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
    plain: Buffer = _decompress_snappy(block)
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


def _decode_whole_lz4(data: memoryview, limit_bytes: int) -> bytes | None:
    context, _contexts.lz4 = _contexts.lz4 or lz4.frame.create_decompression_context(), None
    plain: bytes
    plain, read_bytes, is_complete = lz4.frame.decompress_chunk(
        context, data, min(limit_bytes, _LZ4_MAX_RATIO * len(data))
    )
    if not is_complete:
        return None
    _contexts.lz4 = context  # only the end of a frame resets it
    return plain if read_bytes == len(data) else None


@cython.cfunc
@cython.inline
@cython.exceptval(-1)
def _read_little_endian(data: cython.const_uchar[::1], at: cython.Py_ssize_t, size: cython.int) -> cython.longlong:
    value: cython.longlong = 0
    for place in range(size):
        value = value << 8 | data[at + size - 1 - place]
    return value


@cython.cfunc
@cython.exceptval(-1)
def _find_zstd_frame_end(
    data: cython.const_uchar[::1], start: cython.Py_ssize_t, stop: cython.Py_ssize_t
) -> cython.Py_ssize_t:
    """Return the position after the frame at *start*, or 0 if it is invalid or passes *stop* (RFC 8878, section 3)."""
    if stop - start < 8:
        return 0
    magic: cython.longlong = _read_little_endian(data, start, 4)
    at: cython.Py_ssize_t = start + 8 + _read_little_endian(data, start + 4, 4)
    if magic != _ZSTD_MAGIC:
        return at if magic >> 4 == _ZSTD_SKIPPABLE >> 4 and at <= stop else 0
    descriptor: cython.int = data[start + 4]
    # A window and a content size take one byte at least. The dictionary id takes 0, 1, 2 or 4.
    content_size_bytes: cython.int = 1 << (descriptor >> 6)
    has_both: cython.bint = descriptor >> 6 != 0 and not descriptor & _ZSTD_SINGLE_SEGMENT
    at = start + 5 + content_size_bytes + has_both + (1 << (descriptor & 3) >> 1)
    block: cython.longlong = 0
    while not block & 1:  # the last block
        if at + 3 > stop:
            return 0
        block = _read_little_endian(data, at, 3)
        at += 3 + (1 if block >> 1 & 3 == 1 else block >> 3)  # type 1 repeats a byte
    at += descriptor & 4  # the checksum
    return at if at <= stop else 0


def _decode_zstd(data: memoryview) -> Iterator[Buffer]:
    unpacker = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES)
    at: cython.Py_ssize_t = 0
    while at < data.nbytes:
        # The library silently accepts a truncated frame, so find the end of the frame first.
        stop = _find_zstd_frame_end(data, at, len(data))
        if not stop:
            raise _DecodeError("the frame is truncated or invalid")
        with unpacker.stream_reader(data[at:stop], read_across_frames=False) as reader:
            while piece := reader.read(CHUNK_BYTES):
                yield piece
        at = stop


def _decode_whole_zstd(data: memoryview, limit_bytes: int) -> bytes | None:
    frame = zstandard.get_frame_parameters(data)
    if frame.content_size == zstandard.CONTENTSIZE_UNKNOWN:
        if _find_zstd_frame_end(data, 0, len(data)) != len(data):  # the library would ignore further bytes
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


_measure_snappy, _decompress_snappy = cramjam.snappy.decompress_raw_len, cramjam.snappy.decompress_raw
_decompress_snappy_into = cramjam.snappy.decompress_raw_into
_LZ4_SEPARATOR = b"\x10\0\0\x80" + _SEPARATOR  # an uncompressed block
_ZSTD_SEPARATOR = b"\x28\xb5\x2f\xfd\x20\x10\x81\0\0" + _SEPARATOR  # a frame with an uncompressed block
_DECODERS: dict[int, Callable[[memoryview], Iterator[Buffer]]] = {
    Codec.GZIP: _decode_gzip,
    Codec.SNAPPY: _decode_snappy,
    Codec.LZ4: _decode_lz4,
    Codec.ZSTD: _decode_zstd,
}
_WHOLE_DECODERS = (_decode_whole_gzip, _decode_whole_snappy, _decode_whole_lz4, _decode_whole_zstd)
