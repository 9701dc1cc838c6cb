"""The disk work of creating and deleting partition directories, which runs in threads.

`PartitionManager.plan_creation` and `withdraw` prepare the jobs on the event loop.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_settings import TopicSettings
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.logdir.partition_deletion import PendingDeletion

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LogCreation:
    """A job that creates the log of one partition, starting at offset 0 in leader epoch *epoch*."""

    name: TopicPartition
    topic_id: Uuid
    settings: TopicSettings
    epoch: int | None
    """None to create the log without beginning an epoch."""
    data_dirs: Sequence[DataDir]
    """In order of preference."""

    def run(self) -> Log:
        """Any thread. Raise DiskFull or OSError."""
        _, created = create_log(self.data_dirs, self.name, self.topic_id, self.settings, self.epoch)
        return created


def create_log(
    data_dirs: Iterable[DataDir],
    name: TopicPartition,
    topic_id: Uuid,
    settings: TopicSettings,
    epoch: int | None = None,
) -> tuple[LogDirectory, Log]:
    """Create a log in the first directory that is online and has space. With an *epoch*, begin it at offset 0.

    Any thread; the event loop must then have the directory adopt the log. Raise DiskFull or OSError.
    """
    refusals: list[tuple[LogDirectory, DiskFull | OSError]] = []
    for data_dir in data_dirs:
        directory = data_dir.directory
        if directory is None or not data_dir.online:
            continue
        try:
            created = directory.make(name, topic_id, settings)
            if epoch is not None:
                created.begin(epoch, 0)
        except (DiskFull, OSError) as error:
            log.error("cannot create partition", extra={"directory": str(data_dir.path), "why": str(error)})
            refusals.append((directory, error))
        else:
            return directory, created
    for directory, refusal in refusals:
        if not isinstance(refusal, FileExistsError):
            directory.context.reserve.note_failure(refusal)
    raise refusals[-1][1] if refusals else DiskFull(f"cannot create partition {name}: no data directory is online")


@dataclass(slots=True)
class LogRemoval:
    """A job that removes the directories of deleted partitions, grouped by data directory."""

    parts: dict[LogDirectory, list[tuple[Partition, PendingDeletion]]]
    checkpoints: Sequence[Callable[[], None]]
    """Jobs that rewrite the checkpoints without these partitions."""

    def run(self) -> list[PartitionId]:
        """Durably rename the directories for deletion, and return the partitions that succeeded. Any thread."""
        for write in self.checkpoints:
            try:
                write()
            except (DiskFull, OSError) as full:
                # Harmless: a stale entry is removed before a partition with the same name is created.
                log.error(
                    "cannot update an offset checkpoint; the partition deletion continues", extra={"why": str(full)}
                )
        removed = []
        for directory, rows in self.parts.items():
            failed = directory.doomed.doom_all([pending for _, pending in rows])
            for partition, pending in rows:
                if (error := failed.get(pending.partition)) is None:
                    removed.append(partition.id)
                else:
                    # The deletion is in the registry, so a later startup completes it.
                    log.error("deletion postponed", extra={"partition": str(partition), "why": str(error)})
        return removed


def plan_removal(rows: Iterable[tuple[LogDirectory, Partition]]) -> LogRemoval:
    """Detach the partitions' logs from their data directories. Event loop thread only."""
    parts: dict[LogDirectory, list[tuple[Partition, PendingDeletion]]] = defaultdict(list)
    for directory, partition in rows:
        parts[directory].append((partition, directory.withdraw(partition.name)))
    return LogRemoval(parts, [directory.checkpoint_job() for directory in parts])
