"""Each data directory's record of the lost partitions that were created again in it, until the bucket has the report.

A new directory hides that the old one was lost. The recovery journal and the catalog know, but the state directory may
be lost or rolled back next.
"""

import json
import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.partitions.manager import PartitionManager
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason

log = logging.getLogger(__name__)

_FILE = "tierd-lost-directories.json"


class LostEnd(NamedTuple):
    """The offset and the leader epoch with which a lost log has continued."""

    offset: int
    epoch: int


_Rows = dict[PartitionId, LostEnd | None]


class LostDirectoryFiles:
    """Event loop thread only. The files are second copies, so their errors are only logged."""

    def __init__(self, disk: Disk, partitions: PartitionManager) -> None:
        self._disk = disk
        self._partitions = partitions
        self._stored = {directory.path: _read(directory.path / _FILE) for directory in partitions.directories}
        self._rows: _Rows = {part: end for rows in self._stored.values() for part, end in rows.items()}

    @property
    def missing(self) -> list[PartitionId]:
        """The partitions whose log has not continued yet."""
        return [part for part, end in self._rows.items() if end is None]

    def add_missing(self, parts: Iterable[PartitionId]) -> None:
        self._save(self._rows | dict.fromkeys(parts))

    def record_ends(self, parts: Iterable[PartitionId]) -> None:
        """Call this once the logs have begun, with those whose old end is unknown. The others need no report."""
        rows: _Rows = {part: end for part, end in self._rows.items() if end is not None}
        for partition in filter(None, map(self._partitions.by_id, parts)):
            if not partition.internal:
                offset = max(partition.log.log_end, partition.copied_to or 0)
                rows[partition.id] = LostEnd(offset, self._partitions.epoch)
        self._save(rows)

    def list_unverified(self) -> list[UnverifiedOffsets]:
        """A range has only the next offset, so that it expires with the first record after the lost ones."""
        reason = UnverifiedReason.LOST_DIRECTORY
        return [
            UnverifiedOffsets(partition.name.topic, part, end.offset, end.offset + 1, reason, epoch=end.epoch)
            for part, end in self._rows.items()
            if end is not None and (partition := self._partitions.by_id(part)) is not None
        ]

    def clear(self) -> None:
        self._save({})

    def _save(self, rows: _Rows) -> None:
        self._rows = rows
        online = list(filter(None, map(self._partitions.by_id, rows)))
        for directory in self._partitions.directories:
            own = {partition.id: rows[partition.id] for partition in online if partition.name in directory.logs}
            if own == self._stored[directory.path]:
                continue
            try:
                self._write(directory.path / _FILE, own)
            except (DiskFull, OSError) as error:
                log.warning("cannot update %s: %s", directory.path / _FILE, error)
            else:
                self._stored[directory.path] = own

    def _write(self, path: Path, rows: _Rows) -> None:
        if rows:
            write_atomically(self._disk, path, encode_rows(rows))
        else:
            self._disk.unlink(path)
            self._disk.fsync_dir(path.parent)


def encode_rows(rows: Mapping[PartitionId, LostEnd | None]) -> bytes:
    return json.dumps([(str(part.topic_id), part.partition, end) for part, end in rows.items()]).encode()


def parse_rows(raw: bytes) -> _Rows:
    """Raises ValueError or TypeError."""
    return {
        PartitionId(Uuid.parse(str(topic_id)), int(number)): None if end is None else LostEnd(*map(int, end))
        for topic_id, number, end in json.loads(raw)
    }


def _read(path: Path) -> _Rows:
    try:
        return parse_rows(path.read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError) as error:
        log.warning("ignoring %s, which cannot be read: %s", path, error)
        return {}
