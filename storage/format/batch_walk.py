"""Checks runs of v2 batches, and the records of one batch, with the C module.

A run ends before a batch that is incomplete or invalid, and is empty without the module. The caller checks the next
batch in Python, which also reports every error.
"""

from array import array
from collections.abc import Iterator
from itertools import starmap
from struct import Struct
from typing import NamedTuple

from tierd import native
from tierd.storage.format.batch_header import HEADER_BYTES, LENGTH_END, MIN_BATCH_BYTES, BatchHeader

_COLUMNS = 15
"""The fields of BatchHeader, the next offset, and the position after the batch."""
_HEADER = Struct("13q16x")
_LENGTH = Struct(">8xi")


class BatchSummary(NamedTuple):
    size_bytes: int
    next_offset: int
    batches: int
    records: int
    attributes: int
    """The bits that are set in any batch."""
    largest_ms: int
    largest_at: int
    """The position in the run of the first batch with `largest_ms`."""
    smallest_ms: int
    """-1 if no record was scanned."""
    work: int
    """The cost of the timestamp scan, in the units of its limit."""


class RecordSummary(NamedTuple):
    smallest_ms: int
    largest_ms: int
    has_keys: bool
    """Whether every record has a key."""
    is_dense: bool
    """Whether record i has offset delta i."""
    work: int


def summarize_batches(
    buffer: memoryview, floor: int, ceiling: int, epoch: int, max_work: int | None
) -> BatchSummary | None:
    """Summarize a run of data batches up to leader epoch *epoch*, or return None if it is empty.

    With *max_work*, the run also ends before a batch whose smallest timestamp is missing or too costly to find.
    """
    if native.compiled is None:
        return None
    native.load_codecs()
    fields = native.compiled.summarize_batches(buffer, floor, ceiling, epoch, -1 if max_work is None else max_work)
    return BatchSummary(*fields) if fields[0] else None


def summarize_records(batch: memoryview, header: BatchHeader, limit_bytes: int) -> RecordSummary | None:
    """Summarize the records with their own timestamps, also under LogAppendTime. Return None if they are unusual or
    larger than *limit_bytes*; that limit and the stored size bound the work."""
    if native.compiled is None or header.is_legacy:
        return None
    native.load_codecs()
    fields = native.compiled.summarize_records(
        batch[HEADER_BYTES : header.size_bytes], header.codec, header.count, header.base_timestamp_ms, limit_bytes
    )
    return None if fields is None else RecordSummary(*fields)


def find_last_whole_batch(buffer: memoryview) -> tuple[int, int]:
    """Return the start and end positions of the last batch before a cut or an invalid length, or (0, 0).

    It reads only the lengths, in any message format, and also works without the C module.
    """
    start = stop = 0
    if native.compiled is not None:
        start, stop = native.compiled.frame_batches(buffer)
        return start, stop
    while (left_bytes := len(buffer) - stop) >= MIN_BATCH_BYTES:
        size_bytes = _LENGTH.unpack_from(buffer, stop)[0] + LENGTH_END
        if not MIN_BATCH_BYTES <= size_bytes <= left_bytes:
            break
        start, stop = stop, stop + size_bytes
    return start, stop


def walk_headers(buffer: memoryview, floor: int, ceiling: int) -> Iterator[BatchHeader]:
    """Return the headers of the leading batches of *buffer* whose offsets ascend within [floor, ceiling)."""
    return starmap(BatchHeader, _HEADER.iter_unpack(_walk(buffer, 0, floor, ceiling)))


def walk_bounds(
    buffer: memoryview, position: int, floor: int, ceiling: int
) -> tuple[array[int], array[int], array[int]]:
    """Return the base offsets, next offsets and end positions of those batches. *buffer* starts at *position*."""
    rows = array("q", _walk(buffer, position, floor, ceiling))
    return rows[::_COLUMNS], rows[_COLUMNS - 2 :: _COLUMNS], rows[_COLUMNS - 1 :: _COLUMNS]


def _walk(buffer: memoryview, position: int, floor: int, ceiling: int) -> bytes:
    return b"" if native.compiled is None else native.compiled.walk_batches(buffer, position, floor, ceiling)
