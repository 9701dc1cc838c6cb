"""Ascending lists of offsets, which move from memory to one temporary file when they grow large. Blocking."""

import threading
import weakref
from array import array
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from tempfile import SpooledTemporaryFile

from tierd.config.topic_settings import MIB
from tierd.query.records.packed_records import take, view_offsets
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.fs.temporary_directories import choose_scratch_parent

_MEMORY_BYTES = 8 * MIB
_OFFSET_BYTES = 8


class OffsetFile:
    """Add all lists before any is used. Lookups are thread-safe. Its methods raise OSError."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(_MEMORY_BYTES, dir=str(choose_scratch_parent()))  # noqa: SIM115
        self._lock = threading.Lock()
        self._count = 0
        weakref.finalize(self, self._file.close)

    def add(self, chunks: Iterable[array[int]]) -> OffsetList:
        first = self._count
        for chunk in chunks:
            self._file.write(chunk)
            self._count += len(chunk)
        self._file.flush()
        return OffsetList(self, range(first, self._count))

    def read(self, indexes: range) -> array[int]:
        with self._lock:
            self._file.seek(indexes.start * _OFFSET_BYTES)
            return array("q", self._file.read(len(indexes) * _OFFSET_BYTES))


@dataclass(frozen=True, slots=True)
class OffsetList:
    file: OffsetFile
    indexes: range

    def has_any(self, start: int, stop: int) -> bool:
        return bool(self._find(start, stop))

    def select(self, records: RecordColumns) -> RecordColumns:
        """Return the records whose offsets are in the list."""
        if not records:
            return records
        offsets = view_offsets(records)
        listed = self.file.read(self._find(offsets[0], offsets[-1] + 1))
        if listed.tobytes() == (offsets if isinstance(offsets, memoryview) else array("q", offsets)).tobytes():
            return records
        wanted = set(listed)
        return take(records, [at for at, offset in enumerate(offsets) if offset in wanted])

    def _find(self, start: int, stop: int) -> range:
        """Return the indexes of the offsets in [start, stop)."""
        first = bisect_left(self.indexes, start, key=self._read_offset)
        rest = self.indexes[first : first + stop - start]
        return rest[: bisect_left(rest, stop, key=self._read_offset)]

    def _read_offset(self, index: int) -> int:
        return self.file.read(range(index, index + 1))[0]
