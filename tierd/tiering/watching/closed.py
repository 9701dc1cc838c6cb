"""What a closed segment's files say of it: where it ends, its size, its times. Blocking."""

import os
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage import names
from tierd.storage.header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.index import ENTRY_BYTES as OFFSET_ENTRY_BYTES
from tierd.storage.index import OffsetIndex
from tierd.storage.log_read import heads
from tierd.storage.segment import tail_of
from tierd.storage.timeindex import ENTRY_BYTES as TIME_ENTRY_BYTES
from tierd.storage.timeindex import TimeIndex
from tierd.storage.view import SegmentView


def look_at(directory: Path, base: int, next_base: int | None) -> SegmentView:
    """The segment at *base*. *next_base* is where the next one seems to begin, None when nobody knows.

    A directory is not listed at one moment: a file that retention renames meanwhile may be missed, and the one before
    it would then seem to hold its offsets, too. So the batches say where a segment ends. Raises OSError.
    """
    path = directory / names.log_file(base)
    facts = os.stat(path)
    last = _last_batch(directory, base, facts.st_size)
    return SegmentView(
        base=base,
        next_base=next_base or base if last is None else last.next_offset,
        size_bytes=facts.st_size,
        largest_timestamp_ms=_largest_ms(directory, base),
        append_ms=facts.st_mtime_ns // 1_000_000,
    )


def last_record(directory: Path, segment: SegmentView) -> tuple[int, int] | None:
    """Its offset and leader epoch; None as `_last_batch`. Raises OSError."""
    last = _last_batch(directory, segment.base, segment.size_bytes)
    return None if last is None else (last.last_offset, last.leader_epoch)


def _last_batch(directory: Path, base: int, size_bytes: int) -> BatchHeader | None:
    """None when there is none, or when the log is damaged: the copier will say so."""
    path = directory / names.log_file(base)
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        for position in dict.fromkeys((_last_indexed(directory, base, size_bytes), 0)):
            try:
                at = max((head[0] for head in heads(fd, position, size_bytes, str(path))), default=None)
                return None if at is None else parse_header(os.pread(fd, HEADER_BYTES, at), 0, str(path))
            except CorruptFile:
                continue  # the index leads astray, or the log is damaged
        return None
    finally:
        os.close(fd)


def _last_indexed(directory: Path, base: int, size_bytes: int) -> int:
    """Where one of the last batches begins."""
    try:
        last = OffsetIndex(tail_of(directory / names.index_file(base), OFFSET_ENTRY_BYTES), base).last
    except FileNotFoundError:
        return 0
    return last.position if last is not None and 0 < last.position < size_bytes else 0


def _largest_ms(directory: Path, base: int) -> int | None:
    try:
        last = TimeIndex(tail_of(directory / names.time_index_file(base), TIME_ENTRY_BYTES), base).last
    except FileNotFoundError:
        return None
    return last.timestamp_ms if last is not None and last.timestamp_ms >= 0 and last.offset >= base else None
