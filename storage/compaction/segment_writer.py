"""Writes a compacted segment and its indexes as `.cleaned` files."""

import os
from collections.abc import Buffer
from pathlib import Path

from tierd.base.disk import Disk
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import Mark, Suffix, parse_segment_file, segment_file
from tierd.storage.format.txn_index import AbortedEntry, encode_txn_index
from tierd.storage.segment.sparse_index import IndexBuilder

_BUFFER_BYTES = 1024 * 1024


class CleanedSegmentWriter:
    """Writes one compacted segment as `.cleaned` files. Append the batches in order, then call `finish`."""

    def __init__(self, disk: Disk, directory: Path, base: int, interval_bytes: int) -> None:
        self._disk = disk
        self._directory = directory
        self._base = base
        self._interval_bytes = interval_bytes
        self._builder = IndexBuilder(base)
        self._aborted: list[AbortedEntry] = []
        self._buffer = bytearray()
        self.size_bytes = 0
        disk.write_new(self._path(Suffix.LOG), b"")
        self._file = disk.open(self._path(Suffix.LOG))

    def append(self, batch: Buffer, header: BatchHeader) -> None:
        """Append *batch* to the compacted segment and index it. Raises DiskFull, OSError."""
        self._builder.note(
            self.size_bytes, header.size_bytes, header.last_offset, header.max_timestamp_ms, self._interval_bytes
        )
        self.size_bytes += header.size_bytes
        self._buffer += memoryview(batch)
        if len(self._buffer) >= _BUFFER_BYTES:
            self._write()

    def note_aborted(self, entry: AbortedEntry) -> None:
        """Add the `.txnindex` entry for the abort marker appended last."""
        self._aborted.append(entry)

    @property
    def has_txn_index(self) -> bool:
        return bool(self._aborted)

    def finish(self, append_ms: int) -> None:
        """Make the segment and its indexes durable, with *append_ms* as its mtime. Raises DiskFull, OSError."""
        self._write()
        self._disk.set_mtime(self._path(Suffix.LOG), append_ms)
        self._file.fsync()
        self.close()
        self._builder.note_time()
        contents = {
            Suffix.INDEX: self._builder.offsets.to_bytes(),
            Suffix.TIME_INDEX: self._builder.times.to_bytes(),
        }
        if self._aborted:
            contents[Suffix.TXN_INDEX] = encode_txn_index(self._aborted)
        for suffix, raw in contents.items():
            self._disk.write_new(self._path(suffix), raw)
            self._disk.fsync_file(self._path(suffix))

    def close(self) -> None:
        self._file.close()

    def _write(self) -> None:
        self._file.pwrite(self._buffer, self.size_bytes - len(self._buffer))
        self._buffer.clear()

    def _path(self, suffix: Suffix) -> Path:
        return self._directory / segment_file(self._base, suffix, Mark.CLEANED)


def remove_marked_files(disk: Disk, directory: Path, base: int, mark: Mark) -> None:
    """Delete the files with *mark* of an abandoned compacted segment. Raises OSError."""
    for suffix in (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX):
        try:
            disk.unlink(directory / segment_file(base, suffix, mark))
        except FileNotFoundError:
            continue


def remove_cleaned_files(disk: Disk, directory: Path) -> None:
    """Delete the `.cleaned` files of earlier runs, which would make startup undo a later swap. Raises OSError."""
    for name in sorted(os.listdir(directory)):
        file = parse_segment_file(name)
        if file is not None and file.mark is Mark.CLEANED:
            disk.unlink(directory / name)
