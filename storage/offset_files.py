"""Reads and writes the offset checkpoints of a data directory, including the log start offsets.

Contents are captured on the event loop and may be written in a thread, which takes two fsyncs. A file is written only
if it has changed, and older contents never overwrite newer ones.
"""

import logging
import threading
from collections.abc import Mapping
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.storage.checkpoints import encode_checkpoint, parse_checkpoint, read_checkpoint

log = logging.getLogger(__name__)


class OffsetCheckpoints:
    """The `*-offset-checkpoint` files of one data directory."""

    def __init__(self, directory: Path, disk: Disk) -> None:
        self._directory = directory
        self._disk = disk
        self._lock = threading.Lock()
        self._version = 0
        self._written: dict[str, tuple[int, bytes]] = {}

    def read(self, name: str) -> dict[TopicPartition, int]:
        """Return the offsets, or none if the file is missing or corrupt; callers then use conservative defaults."""
        path = self._directory / name
        try:
            offsets = read_checkpoint(path)
        except CorruptFile as error:
            log.warning("ignoring a corrupt checkpoint file", extra={"file": name, "reason": str(error)})
            return {}
        if offsets is None:
            return {}
        self._written[name] = (0, encode_checkpoint(offsets) if offsets else b"")
        return offsets

    def known(self, name: str) -> bool:
        """Return whether the file was successfully read or written."""
        return name in self._written

    def prepare(self, name: str, offsets: Mapping[TopicPartition, int]) -> "PreparedCheckpoint":
        """Capture the file's new contents. The result can be written in any thread."""
        self._version += 1
        return PreparedCheckpoint(self, name, self._version, encode_checkpoint(offsets))

    def write(self, name: str, number: int, raw: bytes) -> None:
        with self._lock:
            last_number, last_raw = self._written.get(name, (0, b""))
            if number < last_number:
                return
            if raw != last_raw:
                write_atomically(self._disk, self._directory / name, raw)
            self._written[name] = (number, raw)

    def strike(self, name: str, partition: TopicPartition) -> None:
        """Durably remove the entry of *partition*, if it has one. Safe in any thread. Raises DiskFull, OSError."""
        with self._lock:
            last_number, last_raw = self._written.get(name, (0, b""))
            if f"\n{partition.topic} {partition.partition} ".encode() not in last_raw:
                return
            rows = parse_checkpoint(last_raw)
            del rows[partition]
            raw = encode_checkpoint(rows)
            write_atomically(self._disk, self._directory / name, raw)
            self._written[name] = (last_number, raw)


class PreparedCheckpoint:
    """The captured contents of one checkpoint file."""

    def __init__(self, files: OffsetCheckpoints, name: str, number: int, raw: bytes) -> None:
        self._files = files
        self._name = name
        self._version = number
        self._raw = raw

    def write(self) -> None:
        """Durably write the file. Raises DiskFull, OSError."""
        self._files.write(self._name, self._version, self._raw)
