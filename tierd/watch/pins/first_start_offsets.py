"""Remembers which records Kafka had already deleted when this instance first saw a partition. Blocking.

Their files may still exist, and are pinned like any others, but the archive does not start below them.
"""

from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.files import path_exists
from tierd.base.ids import PartitionId
from tierd.watch.log_dirs.kafka_checkpoints import read_epochs
from tierd.watch.model.replicas import EndOffsets, Replica
from tierd.watch.pins.pin_directory import FIRST_START


@dataclass(slots=True)
class FirstStartOffsets:
    """The log start offset of each partition when it was first seen. Thread-safe for different partitions.

    The files show it at once, because Kafka trims the leader epochs when it deletes records. It counts only as far as
    the cluster confirms it, because a lost checkpoint file looks the same.
    """

    _seen: dict[PartitionId, int] = field(default_factory=dict)
    _confirmed: dict[PartitionId, int] = field(default_factory=dict)

    def of(self, part: PartitionId) -> int:
        """Return the confirmed offset. It is 0 if that is unknown, or if no deleted record was left."""
        return self._confirmed.get(part, 0)

    def observe(self, replica: Replica, ends: EndOffsets | None) -> int:
        """Call this before the replica's first pin, and with each response of its leader. Return `of`."""
        part = replica.id
        if part not in self._seen:
            start = max([replica.bases[0], *(entry.start for entry in read_epochs(replica.directory)[:1])])
            self._seen.setdefault(part, start if start > (replica.expired or replica.bases)[0] else 0)
        return self.of(part) if ends is None else self.confirm(part, ends)

    def confirm(self, part: PartitionId, ends: EndOffsets) -> int:
        """Like `observe`, without I/O."""
        if (confirmed := min(self._seen.get(part, 0), ends.log_start)) > self.of(part):
            self._confirmed[part] = confirmed
        return self.of(part)

    def load(self, part: PartitionId, folder: Path) -> None:
        """Load the offset that applies to the pins in *folder*. Without a valid one, all of them count."""
        text = (folder / FIRST_START).read_bytes()[:20].strip() if path_exists(folder / FIRST_START) else b""
        self._seen[part] = int(text) if text.isdigit() else 0

    def save(self, disk: Disk, part: PartitionId, folder: Path) -> None:
        """Keep the offset with the pins in *folder*. Raises DiskFull, OSError."""
        if (start := self._seen.get(part)) and not path_exists(folder / FIRST_START):
            write_atomically(disk, folder / FIRST_START, f"{start}\n".encode())

    def transfer(self, old: PartitionId, new: PartitionId) -> None:
        """Follow the pins to another topic id. The lower offset applies, so that no pinned record is skipped."""
        start = self._seen.get(old, 0)
        self._seen[new] = min(start, self._seen.get(new, start))
        self._confirmed.pop(new, None)
        self.forget(old)

    def forget(self, part: PartitionId) -> None:
        self._seen.pop(part, None)
        self._confirmed.pop(part, None)
