"""The outcomes that a source has reported for a mirrored log's transactions (FORMAT.md, "Mirrored logs")."""

import struct
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing
from enum import IntEnum
from pathlib import Path

from crc32c import crc32c

from tierd.base.files import Disk, path_exists, write_atomically

OUTCOMES_FILE = "tierd-fetched-outcomes"
_ENTRY = struct.Struct(">qqbI")
_CHECKED = struct.Struct(">qqb")
_PRUNED = -1
"""The producer id of the entry that has the last flushed offset at the time when entries were removed."""

Transaction = tuple[int, int]
"""The producer id and the first local offset."""


class FetchedOutcome(IntEnum):
    """The values are stored. The first two are the types of the markers."""

    ABORTED = 0
    COMMITTED = 1
    UNKNOWN = 2


def is_mirrored(directory: Path) -> bool:
    return path_exists(directory / OUTCOMES_FILE)


def end_mirroring(directory: Path, disk: Disk) -> None:
    """Durably remove the outcomes of a partition directory, if it has any. Raises OSError."""
    if is_mirrored(directory):
        disk.unlink(directory / OUTCOMES_FILE)
        disk.fsync_dir(directory)


class FetchedOutcomes:
    """The transactions of one log that are not committed. Event loop thread only. Raises DiskFull, OSError."""

    def __init__(self, directory: Path, disk: Disk, log_end: int, still_open: Iterable[Transaction]) -> None:
        """Read or create the file. If it may lack entries, it cannot show that *still_open* are committed."""
        path = directory / OUTCOMES_FILE
        exists = is_mirrored(directory)
        raw = path.read_bytes() if exists else b""
        rows = list(_ENTRY.iter_unpack(raw[: len(raw) - len(raw) % _ENTRY.size]))
        valid = [row for row in rows if crc32c(_CHECKED.pack(*row[:3])) == row[3]]
        stored = {(producer, first): FetchedOutcome(kind) for producer, first, kind, _ in valid}
        pruned_below = max((offset + 1 for producer, offset in stored if producer == _PRUNED), default=0)
        self._pruned_below = min(pruned_below, log_end)
        """The entries of transactions with a marker below this offset may have been removed."""
        # The source may have truncated the offsets that this log has lost, and given them to other transactions.
        self.entries = {key: outcome for key, outcome in stored.items() if key[0] != _PRUNED and key[1] < log_end}

        is_damaged = valid != rows[: len(valid)]  # the batches of a torn last write never reached the log
        has_lost_flushed_markers = log_end < pruned_below  # as with a lost segment, which reopens their transactions
        if not exists or is_damaged or has_lost_flushed_markers:
            self.entries = dict.fromkeys(still_open, FetchedOutcome.UNKNOWN) | self.entries
        self._size_bytes = len(raw)
        self._is_name_durable = False
        if _encode_file(self.entries, self._pruned_below) != raw:
            self._replace(directory, disk, self.entries, self._pruned_below)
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

    def prune(self, directory: Path, disk: Disk, needed: Collection[Transaction], flushed_offset: int) -> None:
        """Keep only the *needed* entries. The markers of all others must be below *flushed_offset*."""
        kept = {key: outcome for key, outcome in self.entries.items() if key in needed}
        self._replace(directory, disk, kept, max(self._pruned_below, flushed_offset))

    def _replace(
        self, directory: Path, disk: Disk, entries: dict[Transaction, FetchedOutcome], pruned_below: int
    ) -> None:
        raw = _encode_file(entries, pruned_below)
        write_atomically(disk, directory / OUTCOMES_FILE, raw)
        self.entries = entries
        self._pruned_below = pruned_below
        self._size_bytes = len(raw)
        self._is_name_durable = True


def _encode_file(entries: Mapping[Transaction, FetchedOutcome], pruned_below: int) -> bytes:
    pruned = {(_PRUNED, pruned_below - 1): FetchedOutcome.UNKNOWN} if pruned_below else {}
    return _encode(pruned) + _encode(entries)


def _encode(entries: Mapping[Transaction, FetchedOutcome]) -> bytes:
    return b"".join(_ENTRY.pack(*key, kind, crc32c(_CHECKED.pack(*key, kind))) for key, kind in entries.items())
