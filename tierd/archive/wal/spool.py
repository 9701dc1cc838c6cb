"""Collects the needed batches of one partition in `.log` files, from ranges that may repeat or arrive out of order.

Ranges repeat after a failed upload, and are out of order while a partition is logged again. The spool keeps the first
copy of each offset that the plan wants. A hole among the segments is filled completely or not at all.

No file stays open. Blocking; raises DiskFull and OSError.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tierd.archive.wal.plan import PartitionPlan
from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span, intersect, subtract
from tierd.config.topic_settings import KIB
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.file_names import log_file
from tierd.storage.format.offset_index import MAX_RELATIVE

_UNBUFFERED_BYTES = 128 * KIB


@dataclass
class SpooledFile:
    """The unchecked batches of offsets [base, stop). The file exists only if there are any."""

    directory: Path
    base: int
    stop: int
    size_bytes: int = 0
    append_ms: int = 0

    @cached_property
    def path(self) -> Path:
        return self.directory / log_file(self.base)

    def append(self, disk: Disk, data: bytes | bytearray | memoryview) -> None:
        if not self.size_bytes:
            disk.mkdir(self.directory)
            disk.write_new(self.path, data)
        else:
            with closing(disk.open(self.path)) as file:
                file.pwrite(data, self.size_bytes)
        self.size_bytes += len(data)


class PartitionSpool:
    """Passes each complete file to *on_file*, in offset order. A file after missing offsets waits for `finish`."""

    def __init__(
        self,
        plan: PartitionPlan,
        directory: Path,
        disk: Disk,
        segment_bytes: int,
        on_file: Callable[[SpooledFile], None],
    ) -> None:
        self._plan = plan
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._on_file = on_file
        self._missing: list[Span] = [*plan.holes, *plan.added]
        """The wanted offsets that no closed file has. They include those of the current file."""
        self._closed: list[SpooledFile] = []
        self._limit = 0
        self._file = SpooledFile(directory, -1, -1)
        self._buffer = bytearray()
        self._fast_stop = self._fast_bytes = 0
        """The offset up to which, and the bytes by which, the current file can grow without further checks."""

    def limit_to(self, offset: int) -> None:
        """Ignore the offsets from this one on in the following ranges."""
        self._limit = offset
        self._fast_stop = 0

    def add(self, start: int, stop: int, batches: memoryview, append_ms: int) -> None:
        """A `RangeSink`."""
        file = self._file
        self._fast_bytes = left_bytes = self._fast_bytes - len(batches)
        if start == file.stop and stop <= self._fast_stop and left_bytes > 0:
            self._buffer += batches
            file.stop = stop
            file.append_ms = append_ms
        elif self._missing and stop > self._missing[0][0]:
            self._add_needed(start, stop, batches, append_ms)

    def flush(self) -> None:
        if self._buffer:
            self._file.append(self._disk, self._buffer)
            self._buffer = bytearray()

    @property
    def releasable_bytes(self) -> int:
        """The size of the current file, or 0 if it would have to wait for missing offsets."""
        return 0 if self._must_wait(self._file) else self._file.size_bytes + len(self._buffer)

    def release(self) -> None:
        """Complete the current file before it is full."""
        self._close_file()
        self._file = SpooledFile(self._file.directory, -1, -1)

    def finish(self) -> None:
        self._close_file()
        for file in self._closed:
            hole = next((hole for hole in self._plan.holes if hole[0] < file.stop <= hole[1]), None)
            if hole is None or not intersect(self._missing, *hole):
                self._on_file(file)
            elif file.size_bytes:
                self._disk.unlink(file.path)

    def _add_needed(self, start: int, stop: int, batches: memoryview, append_ms: int) -> None:
        for first, end in subtract(self._missing, [(self._file.base, self._file.stop)]):
            limit = min(end, self._limit)
            if max(start, first) >= min(stop, limit):
                continue
            floor = self._find_floor(first)
            base, next_base, kept = _trim(batches, (start, stop), (first, limit), floor)
            if base < next_base:
                self._append(base, next_base, kept, append_ms)
                self._fast_stop = min(limit, self._file.base + MAX_RELATIVE)

    def _find_floor(self, first: int) -> int:
        """Return the lowest base offset for the batch with offset *first*. One that spans the log start stays whole."""
        if first != self._plan.log_start:
            return first
        ends = (row.remote.next_base for row in self._plan.stored.segments)
        return max((end for end in ends if end <= first), default=0)

    def _append(self, start: int, stop: int, batches: memoryview, append_ms: int) -> None:
        file = self._file
        is_full = file.size_bytes + len(self._buffer) + len(batches) > self._segment_bytes
        if start != file.stop or is_full or stop - file.base > MAX_RELATIVE or start == self._plan.stored.end:
            self._close_file()
            file = self._file = SpooledFile(file.directory, start, start)
        file.stop = stop
        file.append_ms = append_ms
        if len(batches) < _UNBUFFERED_BYTES:
            self._buffer += batches
        else:
            self.flush()
            file.append(self._disk, batches)
        self._fast_bytes = min(_UNBUFFERED_BYTES, self._segment_bytes - file.size_bytes - len(self._buffer))

    def _close_file(self) -> None:
        self.flush()
        if self._file.base < self._file.stop:
            self._missing = subtract(self._missing, [(self._file.base, self._file.stop)])
            self._closed = sorted([*self._closed, self._file], key=lambda file: file.base)
        while self._closed and not self._must_wait(self._closed[0]):
            self._on_file(self._closed.pop(0))

    def _must_wait(self, file: SpooledFile) -> bool:
        return bool(intersect(self._missing, 0, max(file.base, self._plan.stored.end)))


def _trim(batches: memoryview, span: Span, wanted: Span, floor: int) -> tuple[int, int, memoryview]:
    """Return the offsets and the batches of *span* that are *wanted*. The first batch may begin as low as *floor*."""
    start, stop = max(span[0], wanted[0]), min(span[1], wanted[1])
    if (start, stop) == span:
        return start, stop, batches
    begin = at = 0
    while at < len(batches):
        try:
            header = parse_header(batches, at)
        except CorruptFile:
            break  # the check of the file reports it
        if header.next_offset > stop:
            return start, min(stop, header.base_offset), batches[begin:at]
        at += header.size_bytes
        if header.next_offset <= start or header.base_offset < floor:
            begin, start = at, max(start, header.next_offset)
        else:
            start = min(start, header.base_offset)
    return start, stop, batches[begin:]
