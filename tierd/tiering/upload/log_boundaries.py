"""Finds batch boundaries in a log file that Kafka may be appending to or truncating. Blocking.

Only a few index entries and batch headers are read. The offset index is a hint, because it may be preallocated, half
written, or belong to an earlier state of the log.
"""

import os
import struct
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.format.file_names import Mark
from tierd.storage.segment.first_append import find_earliest_ms
from tierd.tiering.upload.segment_slice import LogBoundary

_INDEX_ENTRY = struct.Struct(">ii")
_INDEX_PAGE_BYTES = 4096
_CHUNK_BYTES = 8192
"""Small batches and index entries are read together, because each system call passes the GIL to another thread."""


class LogFile:
    """An open `.log` file. Its methods raise OSError."""

    def __init__(self, fd: int, path: Path, base: int, index_path: Path) -> None:
        self.fd = fd
        self.where = str(path)
        self._base = base
        self._index_path = index_path

    def find_boundary(self, offset: int = file_names.MAX_OFFSET, hint: LogBoundary | None = None) -> LogBoundary | None:
        """Return the end of the last complete batch below *offset*, or None. *hint* is an earlier result."""
        known = hint if hint is not None and hint.offset <= offset and hint.is_in(self.fd) else None
        size_bytes = os.fstat(self.fd).st_size
        indexed = self._search_index(size_bytes, offset)
        if known is None or (indexed is not None and indexed.position > known.position):
            known = indexed
        for position, header in self._iter_headers(0 if known is None else known.position):
            start = self._base if known is None else known.offset
            is_in_range = start <= header.base_offset <= header.last_offset < offset
            if not is_in_range or position + header.size_bytes > size_bytes:
                break
            known = LogBoundary.after(position, header)
        return known

    def find_position(self, offset: int) -> int:
        """Return the position of the first batch that has offsets from *offset* on."""
        boundary = self.find_boundary(offset) if offset > self._base else None
        return 0 if boundary is None else boundary.position

    def iter_epoch_starts(self, stop: int = file_names.MAX_OFFSET) -> Iterator[BatchHeader]:
        """Yield the first batch of each leader epoch, up to the epoch of the last batch below offset *stop*."""
        last = self.find_boundary(stop)
        position, epoch = 0, -1
        while last is not None and epoch < last.leader_epoch:
            if epoch >= 0 and (indexed := self._search_index(last.position, stop, epoch)) is not None:
                position = max(position, indexed.position)
            if (found := self._find_epoch_after(epoch, position)) is None:
                return
            position, header = found
            epoch = header.leader_epoch
            yield header

    def read_timestamp_ms(self, position: int, modified_ms: int) -> int:
        """Estimate when the batch at *position* was appended. Without a plausible timestamp, that is *modified_ms*."""
        return find_earliest_ms(self.fd, position, 0, modified_ms) or modified_ms

    def read_header(self, position: int) -> BatchHeader | None:
        try:
            return parse_header(os.pread(self.fd, HEADER_BYTES, position))
        except CorruptFile:
            return None

    def _find_epoch_after(self, epoch: int, position: int) -> tuple[int, BatchHeader] | None:
        return next(((at, header) for at, header in self._iter_headers(position) if header.leader_epoch > epoch), None)

    def _iter_headers(self, position: int) -> Iterator[tuple[int, BatchHeader]]:
        """Yield the batches from *position* on, up to an invalid header."""
        chunk, chunk_position = b"", position
        while True:
            if position + HEADER_BYTES > chunk_position + len(chunk):
                chunk, chunk_position = os.pread(self.fd, _CHUNK_BYTES, position), position
            try:
                header = parse_header(chunk, position - chunk_position)
            except CorruptFile:
                return
            yield position, header
            position += header.size_bytes

    def _search_index(self, size_bytes: int, offset: int, epoch: int | None = None) -> LogBoundary | None:
        """Return the end of the last batch below *offset* that the index points to, or the last one of that *epoch*.

        Only as many entries are searched as there can be batches in *size_bytes* of the log.
        """
        try:
            index = os.open(self._index_path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None

        pages: dict[int, bytes] = {}

        def read_entry(number: int) -> tuple[int, int]:
            page, at = divmod(number * _INDEX_ENTRY.size, _INDEX_PAGE_BYTES)
            if page not in pages:
                pages[page] = os.pread(index, _INDEX_PAGE_BYTES, page * _INDEX_PAGE_BYTES)
            raw = pages[page][at : at + _INDEX_ENTRY.size]
            return _INDEX_ENTRY.unpack(raw) if len(raw) == _INDEX_ENTRY.size else (0, 0)

        def is_beyond(number: int) -> bool:
            relative, position = read_entry(number)
            if position <= 0 or self._base + relative >= offset:
                return True
            return epoch is not None and ((header := self.read_header(position)) is None or header.leader_epoch > epoch)

        try:
            count = bisect_left(range(size_bytes // HEADER_BYTES), True, key=is_beyond)
            entries = [read_entry(number) for number in reversed(range(max(0, count - 2), count))]
        finally:
            os.close(index)
        for relative, position in entries:  # the newest entry may be half written
            header = self.read_header(position) if position > 0 else None
            if header is not None and self._base <= header.base_offset <= header.last_offset <= self._base + relative:
                boundary = LogBoundary.after(position, header)
                if boundary.offset <= offset and epoch in (None, header.leader_epoch) and boundary.is_in(self.fd):
                    return boundary
        return None


@contextmanager
def open_log(
    directory: Path, base: int, index_directory: Path | None = None, *, mark: Mark = Mark.NONE
) -> Iterator[LogFile]:
    """Open a segment's log. Its index is in *index_directory*, or else in the same directory. Raises OSError."""
    path = directory / f"{file_names.log_file(base)}{mark}"
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield LogFile(fd, path, base, (index_directory or directory) / file_names.index_file(base))
    finally:
        os.close(fd)


def read_log_end(directory: Path, base: int) -> int:
    """Return the offset after the last complete batch of a segment, or *base* if it has none. Raises OSError."""
    with open_log(directory, base) as file:
        boundary = file.find_boundary()
    return base if boundary is None else boundary.offset
