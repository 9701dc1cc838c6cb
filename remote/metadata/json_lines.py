"""JSON lines in one zstd frame, for metadata that is too large for a single JSON document."""

import io
import json
from collections.abc import Iterable, Iterator
from typing import Any

import zstandard

from tierd.base.errors import CorruptFile

MAX_ROWS_PER_LINE = 200
"""Lines are kept short because encoding one holds the interpreter lock."""
_LEVEL = 3
_MAX_LINE = 64 * 1024 * 1024


def write_lines(values: Iterable[object]) -> bytes:
    """Encode and compress *values*, consuming them lazily. Thread-safe."""
    out = io.BytesIO()
    compressor = zstandard.ZstdCompressor(level=_LEVEL, write_checksum=True)
    with compressor.stream_writer(out, closefd=False) as lines:
        for value in values:
            lines.write(json.dumps(value, separators=(",", ":")).encode() + b"\n")
    return out.getvalue()


def read_lines(raw: bytes, where: str) -> Iterator[dict[str, Any]]:
    """Decompress *raw* and yield each line's JSON object. Raise CorruptFile, ValueError or ZstdError for invalid
    input."""
    with zstandard.ZstdDecompressor().stream_reader(raw) as plain:
        text = io.BufferedReader(plain)
        while line := text.readline(_MAX_LINE):
            try:
                value = json.loads(line)
            except RecursionError:
                raise CorruptFile(where, 0, "a line is nested too deeply") from None
            if not isinstance(value, dict):
                raise CorruptFile(where, 0, "a line is not a JSON object")
            yield value
