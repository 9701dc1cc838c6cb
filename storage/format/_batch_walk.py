"""Checks runs of v2 batches with the C module. A run ends before a batch that is incomplete or invalid, and is empty
without the module. The caller checks the next batch in Python, which also reports every error."""

from array import array
from collections.abc import Iterator
from itertools import starmap
from struct import Struct

from tierd import native
from tierd.storage.format.batch_header import BatchHeader

_COLUMNS = 15
"""The fields of BatchHeader, the next offset, and the position after the batch."""
_HEADER = Struct("13q16x")


def walk_headers(buffer: memoryview, floor: int, ceiling: int) -> Iterator[BatchHeader]:
    """Return the headers of the leading batches of *buffer* whose offsets ascend within [floor, ceiling)."""
    return starmap(BatchHeader, _HEADER.iter_unpack(_walk(buffer, 0, floor, ceiling)))


def walk_bounds(
    buffer: memoryview, position: int, floor: int, ceiling: int
) -> tuple["array[int]", "array[int]", "array[int]"]:
    """Return the base offsets, next offsets and end positions of those batches. *buffer* starts at *position*."""
    rows = array("q", _walk(buffer, position, floor, ceiling))
    return rows[::_COLUMNS], rows[_COLUMNS - 2 :: _COLUMNS], rows[_COLUMNS - 1 :: _COLUMNS]


def _walk(buffer: memoryview, position: int, floor: int, ceiling: int) -> bytes:
    return b"" if native.compiled is None else native.compiled.walk_batches(buffer, position, floor, ceiling)
