"""The files by which a startup recognizes a power failure, or a lost data directory that has returned."""

import json
import logging
import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import DiskFull
from tierd.base.files import Disk, match_paths, path_exists, write_atomically
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.storage.format.file_names import CLEAN_SHUTDOWN
from tierd.storage.logdir.commit_journal import read_journal

log = logging.getLogger(__name__)

# --- Distinguishes a power failure, which loses the page cache, from a crash of the daemon, which does not.
# Any reboot without a clean shutdown of tierd counts: also a kernel panic, or the rollback of a virtual machine.
_BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
_BOOT_ID = "boot.id"
_PENDING = "recovery.power_failure"
_INTACT = "recovery.intact_directories"
"""The data directories that have lost no durable batch in that power failure."""


def read_boot_id() -> str | None:
    """Return the kernel's id of this boot. The systemd unit hides its file, and sets BOOT_ID instead."""
    try:
        text = os.environ.get("BOOT_ID") or _BOOT_ID_FILE.read_text()
    except OSError:
        return None
    return text.strip().replace("-", "")


def record_boot(registry: Registry, data_dirs: Collection[Path]) -> None:
    """Record this boot, and a power failure if there was one. Call it before the logs are loaded.

    That record stays until `clear`, because even a refused startup closes the logs cleanly.
    """
    previous = registry.get(_BOOT_ID)
    current = read_boot_id()
    if current is None or current == previous:
        return
    if previous is not None and any(map(_has_unclosed_logs, data_dirs)):
        intact = {str(path) for path in data_dirs if not _has_unclosed_logs(path) or _has_complete_journal(path)}
        if registry.get(_PENDING):
            intact &= _list_intact(registry)
        registry.put(_INTACT, json.dumps(sorted(intact)))
        registry.put(_PENDING, "1")
    registry.put(_BOOT_ID, current)


def _has_unclosed_logs(data_dir: Path) -> bool:
    return not path_exists(data_dir / CLEAN_SHUTDOWN) and any(match_paths(data_dir, "*/*.log"))


def _has_complete_journal(data_dir: Path) -> bool:
    try:
        return read_journal(data_dir).is_complete
    except OSError:
        return True  # The directory goes offline, and keeps its journal.


def _list_intact(registry: Registry) -> set[str]:
    return set(json.loads(registry.get(_INTACT) or "[]"))


def list_affected_logs(partitions: PartitionManager) -> tuple[PartitionId, ...]:
    """Return the logs that may have lost acknowledged records in a power failure, including offline ones."""
    if not partitions.registry.get(_PENDING):
        return ()
    intact = _list_intact(partitions.registry)
    affected: list[PartitionId] = []
    damaged: set[Path] = set()
    for topic in (topic for topic in partitions.topics() if not topic.internal):
        numbers = [*topic.partitions, *topic.offline]
        if topic.settings.visible_when_durable:
            numbers = [n for n, one in topic.partitions.items() if str(one.log.directory.parent) not in intact]
            damaged.update(topic.partitions[number].log.directory.parent for number in numbers)
        affected += (PartitionId(topic.id, number) for number in numbers)
    for directory in sorted(damaged):
        log.error("the commit journal is missing or damaged after a power failure", extra={"directory": str(directory)})
    return tuple(affected)


def clear(registry: Registry) -> None:
    """Call this once the recovery journal has the resulting repairs."""
    if registry.get(_PENDING):
        registry.put(_PENDING, "")


# --- Each data directory's record of the lost partitions that were created again in it, until the bucket has the
# report.
#
# A new directory hides that the old one was lost. The recovery journal and the catalog know, but the state directory
# may be lost or rolled back next.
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
