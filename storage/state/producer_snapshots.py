"""Loads, writes and deletes the producer snapshot files of one partition."""

from collections.abc import Iterable
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.storage.format.file_names import snapshot_file
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.state.quarantine import Quarantine


class ProducerSnapshots:
    """The producer snapshot files of one partition.

    `<offset>.snapshot` holds the producer state of all batches below that offset. Event loop thread only.
    """

    def __init__(self, directory: Path, disk: Disk, offsets: Iterable[int]) -> None:
        self._directory = directory
        self._disk = disk
        self._offsets = set(offsets)
        self.has_written = False
        """Whether any snapshot was written since the log was opened."""

    def rehome(self, directory: Path, disk: Disk) -> None:
        """Switch to the copy of the files in *directory*."""
        self._directory, self._disk = directory, disk

    def __contains__(self, offset: int) -> bool:
        return offset in self._offsets

    def path(self, offset: int) -> Path:
        return self._directory / snapshot_file(offset)

    def newest(
        self, limit: int, seen_ms: int, name: TopicPartition, set_aside: Quarantine
    ) -> tuple[int, ProducerStateManager] | None:
        """Return the offset and state of the newest valid snapshot at or below *limit*. Quarantine corrupt ones."""
        for offset in sorted((o for o in self._offsets if o <= limit), reverse=True):
            if (producers := self.at(offset, seen_ms)) is not None:
                return offset, producers
            set_aside.move(name, self.path(offset))
            self._offsets.discard(offset)
        return None

    def at(self, offset: int, seen_ms: int) -> ProducerStateManager | None:
        """Return the state in the snapshot at exactly *offset*, or None if it is missing or corrupt."""
        if offset not in self._offsets:
            return None
        path = self.path(offset)
        try:
            return ProducerStateManager.from_entries(parse_snapshot(path.read_bytes(), str(path)), seen_ms)
        except CorruptFile:
            return None

    def write(self, offset: int, producers: ProducerStateManager) -> None:
        """Write a snapshot without fsync. A torn one fails its CRC, and the segment's flush makes it durable."""
        self._disk.write_new(self.path(offset), encode_snapshot(producers.entries()))
        self._offsets.add(offset)
        self.has_written = True

    def write_durably(self, offset: int, producers: ProducerStateManager) -> None:
        """Write a snapshot that may be below the flushed offset. No flush covers it, and eviction relies on it."""
        write_atomically(self._disk, self.path(offset), encode_snapshot(producers.entries()))
        self._offsets.add(offset)
        self.has_written = True

    def forget(self, offset: int) -> None:
        """Forget a snapshot whose file has been renamed."""
        self._offsets.discard(offset)

    def sweep(self, keep: set[int]) -> None:
        """Delete all snapshots except those at the offsets in *keep*."""
        for offset in [o for o in self._offsets if o not in keep]:
            self._disk.unlink(self.path(offset))
            self._offsets.discard(offset)
