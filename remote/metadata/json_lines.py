"""JSON lines in one zstd frame, for metadata that is too large for a single JSON document."""

import io
import json
from collections.abc import Iterable, Iterator
from typing import Any

import zstandard

from tierd.base.bounded_input import LimitExceeded, check_json_limits, describe_excess
from tierd.base.errors import CorruptFile
from tierd.remote.object_limits import MAX_COMPRESSED_BYTES, MAX_DECOMPRESSED_BYTES, MAX_DOCUMENT_BYTES

MAX_ROWS_PER_LINE = 200
"""Lines are kept short because encoding one holds the interpreter lock."""
_LEVEL = 3
_READ_BYTES = 256 * 1024
_NEW_FILE = "cannot write a metadata backup"


def write_lines(values: Iterable[object]) -> bytes:
    """Encode and compress *values*, consuming them lazily. Raise LimitExceeded if the result would be unreadable.

    Thread-safe.
    """
    out, plain_bytes = io.BytesIO(), 0
    compressor = zstandard.ZstdCompressor(level=_LEVEL, write_checksum=True)
    with compressor.stream_writer(out, closefd=False) as lines:
        for value in values:
            line = json.dumps(value, separators=(",", ":")).encode() + b"\n"
            check_json_limits(line, _NEW_FILE, MAX_DOCUMENT_BYTES)
            plain_bytes += len(line)
            _check_plain_size(plain_bytes, MAX_DECOMPRESSED_BYTES, _NEW_FILE)
            lines.write(line)
    if out.tell() > MAX_COMPRESSED_BYTES:
        raise LimitExceeded(_NEW_FILE, describe_excess(MAX_COMPRESSED_BYTES, out.tell()))
    return out.getvalue()


def read_lines(raw: bytes, where: str) -> Iterator[dict[str, Any]]:
    """Decompress *raw* and yield each line's JSON object. Raise CorruptFile, ValueError or ZstdError for invalid
    input."""
    check_decompressed_size(raw, where, MAX_DECOMPRESSED_BYTES)
    with zstandard.ZstdDecompressor().stream_reader(raw) as plain:
        text = io.BufferedReader(plain)
        while line := text.readline(MAX_DOCUMENT_BYTES + 1):
            check_json_limits(line, f"{where}: a line", MAX_DOCUMENT_BYTES)
            try:
                value = json.loads(line.decode())
            except UnicodeDecodeError as error:  # its repr, which the callers print, has the whole line
                raise CorruptFile(where, 0, f"a line is not UTF-8: {error.reason}") from error
            if not isinstance(value, dict):
                raise CorruptFile(where, 0, "a line is not a JSON object")
            yield value


def check_decompressed_size(raw: bytes, where: str, max_bytes: int) -> None:
    """Decompress *raw* without keeping the result. Raise LimitExceeded beyond *max_bytes*, or ZstdError."""
    plain_bytes = 0
    with zstandard.ZstdDecompressor().stream_reader(raw) as plain:
        while piece := plain.read(_READ_BYTES):
            plain_bytes += len(piece)
            _check_plain_size(plain_bytes, max_bytes, where)


def _check_plain_size(plain_bytes: int, max_bytes: int, where: str) -> None:
    if plain_bytes > max_bytes:
        raise LimitExceeded(where, f"{describe_excess(max_bytes)} without compression")


def describe_parse_error(error: Exception) -> str:
    """Describe an error from `read_lines`, or from reading the fields of its objects."""
    if isinstance(error, StopIteration):
        return "it is empty"
    return "it is not valid zstd data" if isinstance(error, zstandard.ZstdError) else repr(error)
