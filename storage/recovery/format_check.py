"""Read-only check for unknown message formats, run before a partition directory is modified."""

import os
from bisect import bisect_right
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import is_regular_file
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch_header import HEADER_BYTES, refuse_unknown_format
from tierd.storage.format.file_names import Mark, Suffix, index_file, parse_segment_file
from tierd.storage.format.offset_index import ENTRY_BYTES, OffsetIndex
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.segment.segment import read_index_tail

_NEWEST_SEGMENTS = 16
"""A newer format appears at the end of a log. Older segments are not opened, to keep startup fast."""


def check_formats(directory: Path, recover_from: int | None) -> None:
    """Raise UnknownFormat if the log ends with a batch of an unknown format, or a recent segment starts with one.

    Segments from offset *recover_from* on count as recent. Corruption is ignored here. An unknown batch elsewhere is
    refused when it is first read. Raises OSError.
    """
    with os.scandir(directory) as entries:
        logs = sorted(
            (file.offset, entry.path)
            for entry in entries
            if (file := parse_segment_file(entry.name)) is not None
            and file.suffix is Suffix.LOG
            and file.mark in (Mark.NONE, Mark.SWAP)
            and entry.is_file()
        )
    first = len(logs) - _NEWEST_SEGMENTS
    if recover_from is not None:
        first = min(first, bisect_right(logs, recover_from, key=lambda log: log[0]) - 1)
    for base, path in logs[max(first, 0) :]:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            size_bytes = os.fstat(fd).st_size
            refuse_unknown_format(os.pread(fd, HEADER_BYTES, 0), path, 0, size_bytes, base)
            if path == logs[-1][1]:
                _check_tail(fd, directory / index_file(base), path, base, size_bytes)
        finally:
            os.close(fd)


def _check_tail(fd: int, index: Path, path: str, base: int, size_bytes: int) -> None:
    """Raise UnknownFormat if a batch from the last index entry on has an unknown format. A wrong entry may point at
    bytes that only look like an unknown batch, so a finding is confirmed by a walk from the start of the segment."""
    last = OffsetIndex(read_index_tail(index, ENTRY_BYTES), base).last if is_regular_file(index) else None
    position = 0 if last is None else max(last.position, 0)
    if position and _find_unknown(fd, position, path, base, size_bytes) is None:
        return
    if (found := _find_unknown(fd, 0, path, base, size_bytes)) is not None:
        raise found


def _find_unknown(fd: int, position: int, path: str, base: int, size_bytes: int) -> UnknownFormat | None:
    try:
        for _ in iter_batch_positions(fd, position, size_bytes, path, base):
            pass
    except CorruptFile as error:
        return error if isinstance(error, UnknownFormat) else None
    return None
