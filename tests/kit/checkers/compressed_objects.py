"""Reads the segments and WAL objects of a bucket, which are compressed in chunks, without tierd's code."""

import re
from contextlib import suppress

import zstandard


def decompress_log(raw):
    """Return the batches in a `.log` object, which may consist of compressed chunks."""
    if not raw.startswith(zstandard.FRAME_HEADER):
        return raw
    return zstandard.ZstdDecompressor().stream_reader(raw, read_across_frames=True).read()


def expand(raw):
    """Return *raw* and the content of the zstd frames anywhere in it, for a search."""
    parts = [raw]
    for frame in re.finditer(re.escape(zstandard.FRAME_HEADER), raw):
        with suppress(zstandard.ZstdError):
            parts.append(zstandard.ZstdDecompressor().decompressobj().decompress(memoryview(raw)[frame.start() :]))
    return b"".join(parts)
