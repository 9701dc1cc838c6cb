"""A writable log that stands in for a Kafka broker's, and a FollowedLog that reads its files."""

import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from kit.builders.logs import TOPIC_ID, TP
from kit.checkers.kafka_responses import LATEST, KafkaConnection
from tierd.base.ids import PartitionId, TopicPartition
from tierd.storage.external.followed_log import FollowedLog, FollowedLogPool, RemoteLogState
from tierd.storage.format.file_names import PARTITION_METADATA
from tierd.storage.format.metadata_files import parse_partition_metadata
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.view import FollowedPartition


@dataclass
class FollowedLogPair:
    """*reader* is the data directory of the following side."""

    writer: Log
    reader: LogDirectory
    pins: tuple[Path, ...] = ()
    tails: list[FollowedLog] = field(default_factory=list)
    log: FollowedLog = field(init=False)
    logs: FollowedLogPool = field(init=False)

    def __post_init__(self) -> None:
        self.logs = FollowedLogPool(self.reader.context, self.reader.path, self.tails.append)
        self.log = FollowedLog(self.logs, TP, TOPIC_ID, self.writer.settings)

    def partition(self, *, end: int | None = None, stable: int | None = None) -> FollowedPartition:
        """Describe the writer's current state, optionally with a different high watermark or last stable offset."""
        writer = self.writer
        high = writer.log_end if end is None else end
        return FollowedPartition(
            name=TP,
            id=PartitionId(TOPIC_ID, TP.partition),
            topic_partitions=1,
            directories=(writer.directory, *self.pins),
            start=writer.local_start,
            active_base=writer.view().active_base,
            high_watermark=high,
            last_stable=min(writer.last_stable if stable is None else stable, high),
            leader_epoch=writer.leader_epoch,
        )

    def catch_up(self, *, end: int | None = None, stable: int | None = None) -> None:
        self.log.follow(self.partition(end=end, stable=stable))

    def set_remote_range(self, end: int, start: int = 0) -> None:
        self.log.archived(RemoteLogState(start, end, end))


@dataclass
class Replica:
    """A partition of a real Kafka, described from its directory and from queries to its broker."""

    data: Path
    topic: str
    connection: KafkaConnection
    pins: Path
    """Closed segments are hard-linked here, so that Kafka's retention does not remove them."""
    pinned_from: int = 0
    """Segments below this offset are not pinned, as if they were already uploaded."""

    def describe(self) -> FollowedPartition:
        directory = self.data / f"{self.topic}-0"
        names = sorted(path.name for path in directory.glob("*.log"))
        for name in (candidate for candidate in names[:-1] if int(candidate[:20]) >= self.pinned_from):
            for suffix in (".log", ".index", ".timeindex", ".txnindex"):
                self._pin(directory / name.replace(".log", suffix))
        ends = [self.connection.list_offsets(self.topic, LATEST, isolation) for isolation in (0, 1)]
        available = sorted({*names, *(path.name for path in self.pins.glob("*.log"))})
        metadata = parse_partition_metadata((directory / PARTITION_METADATA).read_bytes())
        return FollowedPartition(
            name=TopicPartition(self.topic, 0),
            id=PartitionId(metadata, 0),
            topic_partitions=1,
            directories=(directory, self.pins),
            start=int(available[0][:20]),
            active_base=int(names[-1][:20]),
            high_watermark=ends[0].offset,
            last_stable=ends[1].offset,
            leader_epoch=ends[0].leader_epoch,
        )

    def _pin(self, path: Path) -> None:
        with suppress(FileExistsError, FileNotFoundError):
            os.link(path, self.pins / path.name)
