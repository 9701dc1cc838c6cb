"""The outcomes that a source has reported for a mirrored log's transactions (FORMAT.md, "Mirrored logs")."""

import struct
from collections.abc import Iterable, Mapping
from contextlib import closing
from enum import IntEnum
from pathlib import Path

from crc32c import crc32c

from tierd.base.disk import Disk, write_atomically

OUTCOMES_FILE = "tierd-fetched-outcomes"
_ENTRY = struct.Struct(">qqbI")
_CHECKED = struct.Struct(">qqb")

Transaction = tuple[int, int]
"""The producer id and the first local offset."""


class FetchedOutcome(IntEnum):
    """The values are stored. The first two are the types of the markers."""

    ABORTED = 0
    COMMITTED = 1
    UNKNOWN = 2


def is_mirrored(directory: Path) -> bool:
    return (directory / OUTCOMES_FILE).exists()


def end_mirroring(directory: Path, disk: Disk) -> None:
    """Durably remove the outcomes of a partition directory, if it has any. Raises OSError."""
    if is_mirrored(directory):
        disk.unlink(directory / OUTCOMES_FILE)
        disk.fsync_dir(directory)


class FetchedOutcomes:
    """The transactions of one log that are not committed. Event loop thread only. Raises DiskFull, OSError."""

    def __init__(self, directory: Path, disk: Disk, log_end: int, still_open: Iterable[Transaction]) -> None:
        """Read or create the file. If it is missing or damaged, it cannot show that *still_open* are committed."""
        path, exists = directory / OUTCOMES_FILE, is_mirrored(directory)
        raw = path.read_bytes() if exists else b""
        rows = list(_ENTRY.iter_unpack(raw[: len(raw) - len(raw) % _ENTRY.size]))
        valid = [row for row in rows if crc32c(_CHECKED.pack(*row[:3])) == row[3]]
        # The source may have truncated the offsets that this log has lost, and given them to other transactions.
        self.entries = {
            (producer, first): FetchedOutcome(kind) for producer, first, kind, _ in valid if first < log_end
        }
        if not exists or valid != rows[: len(valid)]:  # the batches of a torn last write never reached the log
            self.entries = dict.fromkeys(still_open, FetchedOutcome.UNKNOWN) | self.entries
        self._size_bytes = len(raw)
        self._is_name_durable = False
        if _encode(self.entries) != raw:
            self.replace(directory, disk, self.entries)
        elif not exists:
            disk.write_new(path, b"")

    def add(self, directory: Path, disk: Disk, entries: Mapping[Transaction, FetchedOutcome]) -> None:
        """Make the file durable with *entries*. Call it before every write to the log."""
        if entries:
            with closing(disk.open(directory / OUTCOMES_FILE)) as file:
                file.pwrite(_encode(entries), self._size_bytes)
                file.fsync()
            self._size_bytes += len(entries) * _ENTRY.size
            self.entries.update(entries)
        self.sync_name(directory, disk)

    def sync_name(self, directory: Path, disk: Disk) -> None:
        """Make the file's directory entry durable. Unlike the other methods, it may run in any thread."""
        if not self._is_name_durable:
            disk.fsync_dir(directory)
            self._is_name_durable = True

    def replace(self, directory: Path, disk: Disk, entries: dict[Transaction, FetchedOutcome]) -> None:
        write_atomically(disk, directory / OUTCOMES_FILE, _encode(entries))
        self.entries, self._size_bytes, self._is_name_durable = entries, len(entries) * _ENTRY.size, True


def _encode(entries: Mapping[Transaction, FetchedOutcome]) -> bytes:
    return b"".join(_ENTRY.pack(*key, kind, crc32c(_CHECKED.pack(*key, kind))) for key, kind in entries.items())
