"""Distributes the records of a partition to Hive-style folders, one for each UTC date. Blocking.

One file is open at a time. Records of other dates are held in memory, so that dates which interleave do not start a
file at each change. When that memory is full, the dates that use the most of it are written.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import date, timedelta
from itertools import chain

from tierd.archive.records.events import RecordBlock
from tierd.archive.records.packed_records import PackedRecords, take
from tierd.config.topic_settings import DAY_MS, MIB
from tierd.storage.format.record_columns import RecordColumns
from tierd.tools.export.data_file import DataFile
from tierd.tools.export.file_contents import VALID_TIMES_MS
from tierd.tools.export.file_names import DATE_FOLDER
from tierd.tools.export.progress import ExportedFile

_NO_DATE = "__HIVE_DEFAULT_PARTITION__"
"""Hive's spelling of null."""
_MAX_HELD_BYTES = 32 * MIB
_DATE_OVERHEAD_BYTES = 4096
"""Also bounds the number of files in a commit."""
_OBJECT_OVERHEAD_BYTES = 192
"""The memory of a record or a header in lists, apart from its data."""
_BLOCK_RECORDS = 1000
"""Fewer records than this are held as a copy, because a packed block keeps all of its data alive."""


@dataclass(slots=True)
class _HeldRecords:
    blocks: list[RecordColumns] = field(default_factory=list)
    size_bytes: int = 0
    _free_bytes: int = 0
    """What may still be copied to the last block."""

    def add(self, records: RecordColumns) -> int:
        """Return the memory that the records take."""
        overhead_bytes = 0 if self.blocks else _DATE_OVERHEAD_BYTES
        if isinstance(records, PackedRecords) and len(records) >= _BLOCK_RECORDS:
            self.blocks.append(records[:])  # without its lists
            size_bytes, self._free_bytes = records.size_bytes, 0
        else:
            if self._free_bytes <= 0:
                self.blocks.append(RecordColumns())
                self._free_bytes = MIB
            for column, more in zip(self.blocks[-1].columns, records.columns, strict=True):
                column += more
            headers = list(chain.from_iterable(records.headers))
            size_bytes = sum(map(len, filter(None, chain(records.keys, records.values, *headers))))
            size_bytes += (len(records) + len(headers)) * _OBJECT_OVERHEAD_BYTES
            self._free_bytes -= size_bytes
        self.size_bytes += overhead_bytes + size_bytes
        return overhead_bytes + size_bytes


class DatedFiles:
    """The files of one partition in one commit. It has the interface of a DataFile."""

    def __init__(self, new_file: Callable[[int, int, str], DataFile], partition: int) -> None:
        self._new_file, self.partition = new_file, partition
        self._open: DataFile | None = None
        self._held: defaultdict[str, _HeldRecords] = defaultdict(_HeldRecords)
        self._finished: list[ExportedFile] = []
        self._held_bytes = self._finished_bytes = 0

    @property
    def uncompressed_bytes(self) -> int:
        return self._finished_bytes + self._held_bytes + (self._open.uncompressed_bytes if self._open else 0)

    def add(self, block: RecordBlock) -> None:
        for folder, part in _split_by_date(block.records):
            if self._open is not None and self._open.folder == folder:
                self._open.add(self._to_block(part))
            else:
                self._held_bytes += self._held[folder].add(part)
        if self._held_bytes > _MAX_HELD_BYTES:
            self._write_held(keep_bytes=_MAX_HELD_BYTES // 2)

    def finish(self) -> list[ExportedFile]:
        self._write_held(keep_bytes=0)
        self._finish_open()
        return self._finished

    def discard(self) -> None:
        if self._open is not None:
            self._open.discard()

    def _write_held(self, keep_bytes: int) -> None:
        for folder in sorted(self._held, key=lambda folder: -self._held[folder].size_bytes):
            if self._held_bytes <= keep_bytes:
                return
            self._finish_open()
            held = self._held.pop(folder)
            self._held_bytes -= held.size_bytes
            self._open = self._new_file(self.partition, held.blocks[0][:1].offsets[0], folder)
            while held.blocks:
                self._open.add(self._to_block(held.blocks.pop(0)))

    def _to_block(self, records: RecordColumns) -> RecordBlock:
        return RecordBlock(self.partition, records, records[-1:].offsets[0] + 1)

    def _finish_open(self) -> None:
        if self._open is not None:
            self._finished += self._open.finish()
            self._finished_bytes += self._open.uncompressed_bytes
            self._open = None


def _split_by_date(records: RecordColumns) -> Iterator[tuple[str, RecordColumns]]:
    """Yield each folder with its records, which stay in order."""
    times = records.timestamps
    if (first := _day(min(times))) is not None and first == _day(max(times)):
        yield _folder(first), records
        return
    indexes_by_day = defaultdict(list)
    for index, time_ms in enumerate(times):
        indexes_by_day[_day(time_ms)].append(index)
    for day, indexes in indexes_by_day.items():
        yield _folder(day), take(records, indexes)


def _day(time_ms: int) -> int | None:
    return time_ms // DAY_MS if time_ms in VALID_TIMES_MS else None


def _folder(day: int | None) -> str:
    return f"{DATE_FOLDER}{_NO_DATE if day is None else date(1970, 1, 1) + timedelta(day)}/"
