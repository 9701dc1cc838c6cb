"""A partition's leader epochs and their start offsets, in memory and in `leader-epoch-checkpoint`."""

import threading
from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import attrgetter
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, write_atomically
from tierd.storage.errors import EpochRefused
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs, parse_epochs


class LeaderEpochCache:
    """A partition's leader epochs and their start offsets, both ascending.

    Event loop thread only, except for the function that `saving` returns.
    """

    def __init__(self, directory: Path, disk: Disk, entries: list[EpochEntry]) -> None:
        self._path = directory / LEADER_EPOCH_CHECKPOINT
        self._disk = disk
        self._entries = entries
        self._lock = threading.Lock()
        self._version = self._saved_version = 0

    @classmethod
    def load(cls, directory: Path, disk: Disk) -> LeaderEpochCache | None:
        """Read the checkpoint, or return None if it is missing or corrupt and must be rebuilt from the batches."""
        path = directory / LEADER_EPOCH_CHECKPOINT
        try:
            return cls(directory, disk, list(parse_epochs(path.read_bytes(), str(path))))
        except FileNotFoundError, CorruptFile:
            return None

    def rehome(self, directory: Path, disk: Disk) -> None:
        """Switch to the copy of the checkpoint in *directory*."""
        self._path, self._disk = directory / LEADER_EPOCH_CHECKPOINT, disk

    @property
    def entries(self) -> tuple[EpochEntry, ...]:
        return tuple(self._entries)

    @property
    def latest(self) -> int | None:
        return self._entries[-1].epoch if self._entries else None

    def enter(self, epoch: int, start: int) -> None:
        """Durably start *epoch* at offset *start*, replacing any epochs without records. Entering the latest epoch
        again does nothing, and an older one raises EpochRefused."""
        latest = self.latest
        if latest is not None and epoch < latest:
            raise EpochRefused(f"{self._path}: leader epoch {epoch} is older than the log's latest epoch {latest}")
        if epoch == latest:
            return
        self.note(epoch, start)
        self.save()

    def note(self, epoch: int, start: int) -> None:
        """Like `enter`, but only in memory. Older epochs and the -1 of message formats v0 and v1 are ignored."""
        if epoch < 0 or (self._entries and epoch <= self._entries[-1].epoch):
            return
        while self._entries and self._entries[-1].start_offset >= start:
            self._entries.pop()
        self._entries.append(EpochEntry(epoch, start))

    def cut_end(self, end: int) -> bool:
        """Remove the epochs that start after the log end offset *end*. Return whether anything changed."""
        kept = [entry for entry in self._entries if entry.start_offset <= end]
        return self._set_entries(kept)

    def cut_start(self, start: int) -> bool:
        """Remove the epochs before offset *start*, and start the current one there. Return whether anything changed."""
        at = bisect_right([entry.start_offset for entry in self._entries], start) - 1
        if at < 0:
            return False
        kept = [EpochEntry(self._entries[at].epoch, start), *self._entries[at + 1 :]]
        return self._set_entries(kept)

    def precede(self, older: Sequence[EpochEntry]) -> bool:
        """Prepend the entries of *older* that start before the first known one. Return whether anything changed."""
        if not self._entries:
            return self._set_entries(list(older))
        first, *others = self._entries
        front = [entry for entry in older if entry.start_offset < first.start_offset]
        if not front or front[-1].epoch > first.epoch:
            return False  # nothing is older, or the histories have diverged
        return self._set_entries([*front, *(others if front[-1].epoch == first.epoch else self._entries)])

    def replace(self, entries: list[EpochEntry]) -> None:
        self._entries = entries

    def _set_entries(self, entries: list[EpochEntry]) -> bool:
        changed = entries != self._entries
        self._entries = entries
        return changed

    def save(self) -> None:
        """Durably write the checkpoint. Raises DiskFull, OSError."""
        self.saving()()

    def saving(self) -> Callable[[], None]:
        """Return a function that saves the current entries in any thread, unless newer ones were saved first."""
        self._version += 1
        number, disk, path, raw = self._version, self._disk, self._path, encode_epochs(self._entries)

        def write() -> None:
            with self._lock:
                if number > self._saved_version:
                    write_atomically(disk, path, raw)
                    self._saved_version = number

        return write

    def epoch_at(self, offset: int) -> int | None:
        """Return the epoch that contains *offset*, or None if it precedes the first one."""
        at = bisect_right(self._entries, offset, key=attrgetter("start_offset"))
        return self._entries[at - 1].epoch if at else None

    def end_of(self, epoch: int, log_end: int) -> tuple[int, int] | None:
        """Return the largest epoch <= *epoch* and its end offset, or None if there is none."""
        at = bisect_right(self._entries, epoch, key=attrgetter("epoch"))
        if not at:
            return None
        end = self._entries[at].start_offset if at < len(self._entries) else log_end
        return self._entries[at - 1].epoch, end
