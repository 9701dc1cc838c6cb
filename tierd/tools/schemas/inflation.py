"""Decompresses the data inside a key or value, up to a limit. The functions raise ValueError. No I/O."""

import zlib
from typing import Any

from tierd.base.bounded_input import describe_excess
from tierd.base.errors import CorruptFile
from tierd.storage.format.compression import Codec, decompress

MAX_INFLATED_BYTES = 32 * 1024 * 1024
_XZ_MEMORY_BYTES = 128 * 1024 * 1024
_CRC_BYTES = 4


def inflate_zlib(data: bytes) -> bytes:
    return _inflate_stream(zlib.decompressobj(), data, zlib.error)


def inflate_avro_block(codec: str, data: bytes) -> bytes:
    """Decompress a block of an Avro container file.

    `bz2` and `lzma` are imported on demand, because some builds of Python lack them.
    """
    if codec == "null":
        return data
    if codec == "deflate":
        return _inflate_stream(zlib.decompressobj(-zlib.MAX_WBITS), data, zlib.error)
    if codec == "snappy":
        return _inflate_as_batch(Codec.SNAPPY, data[:-_CRC_BYTES])
    if codec == "zstandard":
        return _inflate_as_batch(Codec.ZSTD, data)
    if codec == "bzip2":
        import bz2

        return _inflate_stream(bz2.BZ2Decompressor(), data, OSError)
    if codec == "xz":
        import lzma

        return _inflate_stream(lzma.LZMADecompressor(memlimit=_XZ_MEMORY_BYTES), data, lzma.LZMAError)
    raise ValueError(f"the codec {codec[:40]} is not in Avro's specification")


def check_inflated_size(size_bytes: int) -> None:
    if size_bytes > MAX_INFLATED_BYTES:
        raise ValueError(f"the decompressed data is {describe_excess(MAX_INFLATED_BYTES)}")


def _inflate_stream(decompressor: Any, data: bytes, error_type: type[Exception]) -> bytes:
    try:
        plain: bytes = decompressor.decompress(data, MAX_INFLATED_BYTES + 1)
    except error_type as error:
        raise ValueError(f"the compressed data is corrupt: {error}") from None
    check_inflated_size(len(plain))
    if not decompressor.eof:
        raise ValueError("the compressed data ends early")
    return plain


def _inflate_as_batch(codec: Codec, data: bytes) -> bytes:
    try:
        return decompress(codec, data, limit_bytes=MAX_INFLATED_BYTES)
    except CorruptFile as error:
        raise ValueError(error.reason) from None
