"""Reads files and parses JSON within size and nesting limits (docs/reference/limits.md)."""

import json
from itertools import accumulate
from pathlib import Path
from typing import Any

from tierd.base.errors import CorruptFile

MAX_NESTING = 32
"""The deepest nesting of arrays and objects in any input."""

_BYTES_PER_VALUE = 16
"""A parsed value takes up to 100 bytes of memory, but only three of text, so the size limit alone is not enough."""
_READ_BYTES = 1024 * 1024
"""A read allocates its full size, whatever the size of the file."""
_SPLIT_BYTES = 64 * 1024
"""Splitting a text and joining the pieces takes up to 50 times its size."""
_NOT_STRUCTURAL = bytes(set(range(256)) - set(b'"[]{}'))
_DEPTH_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")


class LimitExceeded(CorruptFile):
    """A file or object is too large or too deeply nested. The message is `<where>: <reason>`."""

    def __init__(self, where: str, reason: str) -> None:
        super().__init__(where, 0, reason)

    def __str__(self) -> str:
        return f"{self.where}: {self.reason}"


def describe_excess(max_bytes: int, size_bytes: int | None = None) -> str:
    """Return the reason for refusing input that is larger than *max_bytes*."""
    limit = f"{max_bytes >> 20} MiB" if max_bytes and max_bytes % (1 << 20) == 0 else f"{max_bytes} bytes"
    return f"larger than the limit of {limit}" + ("" if size_bytes is None else f" ({size_bytes} bytes)")


def read_file(path: Path, max_bytes: int) -> bytes:
    """Return the content of a file, pipe or device. Raise OSError, or LimitExceeded beyond *max_bytes*."""
    with path.open("rb", buffering=0) as file:
        if (size_bytes := path.stat().st_size) > max_bytes:
            raise LimitExceeded(str(path), describe_excess(max_bytes, size_bytes))
        pieces, remaining = [], max_bytes + 1
        while remaining and (piece := file.read(min(remaining, _READ_BYTES))):
            pieces.append(piece)
            remaining -= len(piece)
    if not remaining:
        raise LimitExceeded(str(path), describe_excess(max_bytes))
    return b"".join(pieces)


def check_json_nesting(raw: bytes, where: str) -> None:
    """Raise LimitExceeded if the UTF-8 JSON text *raw* is nested deeper than MAX_NESTING. Takes linear time."""
    if raw.count(b"[") + raw.count(b"{") <= MAX_NESTING:
        return
    unescaped = raw.replace(b"\\\\", b"").replace(b'\\"', b"") if b"\\" in raw else raw
    # Dropping two adjacent quotes leaves every bracket on its side, and leaves only the strings that have brackets.
    structure = unescaped.translate(_DEPTH_STEPS, _NOT_STRUCTURAL).replace(b'""', b"")
    depth = quotes = 0
    for start in range(0, len(structure), _SPLIT_BYTES):
        pieces = structure[start : start + _SPLIT_BYTES].split(b'"')
        steps = b"".join(pieces[quotes % 2 :: 2])
        if MAX_NESTING + 1 in accumulate(memoryview(steps).cast("b"), initial=depth):
            raise LimitExceeded(where, f"nested deeper than the limit of {MAX_NESTING} levels")
        depth += steps.count(b"\x01") - steps.count(b"\xff")
        quotes += len(pieces) - 1


def check_json_limits(raw: bytes, where: str, max_bytes: int) -> None:
    """Raise LimitExceeded unless the JSON text *raw* is within the limits of size, nesting and number of values."""
    if len(raw) > max_bytes:
        raise LimitExceeded(where, describe_excess(max_bytes))
    check_json_nesting(raw, where)
    max_values = max_bytes // _BYTES_PER_VALUE
    if len(raw) > max_values and raw.count(b",") + raw.count(b"[") + raw.count(b"{") > max_values:
        raise LimitExceeded(where, f"has more than the limit of {max_values} values")


def parse_json(raw: bytes, where: str) -> Any:
    """Parse UTF-8 JSON, with or without a byte order mark. Raise LimitExceeded, or CorruptFile if it is invalid."""
    check_json_nesting(raw, where)
    try:
        return json.loads(raw.decode("utf-8-sig"))
    except ValueError as error:  # includes UnicodeDecodeError and JSONDecodeError
        raise CorruptFile(where, 0, f"not JSON: {error}") from error
