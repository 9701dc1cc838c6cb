"""Serves topics in watch mode: joins the bucket's segments and the Kafka broker's local files into one log.

Topics are identified by id, so a topic that Kafka deleted and recreated is a different one. The name belongs to the
topic that Kafka has now. Event loop thread only.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.archived import ArchivedTopics
from tierd.broker.partition import Partition
from tierd.broker.partitions import PartitionManager
from tierd.broker.tails import TailReaders
from tierd.config.topic import TopicSettings
from tierd.remote.view import ArchivedPartition, ArchivedTopic, RemotePartition
from tierd.storage.directory import LogDirectory
from tierd.storage.epochs import EpochEntry
from tierd.storage.followed import FollowedLog, FollowedLogPool, RemoteLogState
from tierd.storage.log import Log
from tierd.storage.view import FollowedPartition


class WatchedTopics:
    """Receives the remote state through `show`, as in archive mode, and Kafka's local files through `follow`."""

    def __init__(self, partitions: PartitionManager, data_dir: LogDirectory) -> None:
        """*data_dir* is the data directory of tierd's own internal topics."""
        self._partitions = partitions
        self._logs = FollowedLogPool(data_dir.context, data_dir.path, self._read_at_end)
        self._archived = ArchivedTopics(partitions, self._log)
        self._bucket: dict[Uuid, ArchivedTopic] = {}
        self._local: defaultdict[Uuid, dict[int, FollowedPartition]] = defaultdict(dict)
        """The partitions that have a replica on this broker."""
        self._served: dict[Uuid, ArchivedTopic] = {}
        self.tails = TailReaders()

    def show(self, topics: Iterable[ArchivedTopic], gone: Iterable[Uuid]) -> None:
        """Add or update the remote state of *topics*, and remove that of the ids in *gone*."""
        changed = set(gone)
        for topic_id in changed:
            self._bucket.pop(topic_id, None)
        for topic in topics:
            self._bucket[topic.topic_id] = topic
            changed.add(topic.topic_id)
        self._join(changed)

    def follow(self, partitions: Iterable[FollowedPartition], gone: Iterable[PartitionId]) -> None:
        """Add or update the local replicas *partitions*, and remove those in *gone*."""
        changed: set[Uuid] = set()
        for part in gone:
            if self._local[part.topic_id].pop(part.partition, None) is not None:
                self._update_log(part, None)
            if not self._local[part.topic_id]:
                del self._local[part.topic_id]
            changed.add(part.topic_id)
        for replica in partitions:
            replicas = self._local[replica.id.topic_id]
            before = replicas.get(replica.id.partition)
            replicas[replica.id.partition] = replica
            if before is None or before.topic_partitions != replica.topic_partitions:
                changed.add(replica.id.topic_id)
            self._update_log(replica.id, replica)
        if changed:
            self._join(changed)

    def _update_log(self, part: PartitionId, files: FollowedPartition | None) -> None:
        partition = self._partition(part)
        if partition is not None and isinstance(partition.log, FollowedLog):
            partition.log.follow(files)
            partition.wake()

    def _partition(self, part: PartitionId) -> Partition | None:
        topic = self._partitions.topic_by_id(part.topic_id)
        return None if topic is None else topic.partitions.get(part.partition)

    def _join(self, changed: set[Uuid]) -> None:
        names = self._names()
        changed |= {topic_id for topic_id, topic in self._served.items() if names.get(topic_id) != topic.name}
        gone = [topic_id for topic_id in changed if topic_id not in names]
        topics = [self._joined(topic_id, names[topic_id]) for topic_id in changed if topic_id in names]
        self._archived.show(topics, gone)
        for topic_id in gone:
            self._served.pop(topic_id, None)
        self._served.update((topic.topic_id, topic) for topic in topics)

    def _names(self) -> dict[Uuid, str]:
        """Return the name under which each topic is served. A superseded topic is served as `name.id`."""
        local_names = {topic_id: next(iter(parts.values())).name.topic for topic_id, parts in self._local.items()}
        holders = {
            name: topic_id for topic_id, name in local_names.items()
        }  # The newer wins while Kafka deletes the older.
        names = {topic_id: topic.name for topic_id, topic in self._bucket.items()} | local_names
        return {
            topic_id: name if holders.get(name, topic_id) == topic_id else f"{name}.{topic_id}"
            for topic_id, name in names.items()
        }

    def _joined(self, topic_id: Uuid, name: str) -> ArchivedTopic:
        topic, replicas = self._bucket.get(topic_id), self._local.get(topic_id, {})
        archived, served = (
            () if source is None else source.partitions for source in (topic, self._served.get(topic_id))
        )
        counts = [max(replica.topic_partitions, number + 1) for number, replica in replicas.items()]
        count = max(len(archived), len(served), *counts, 0)  # The partition count never decreases.
        partitions = (
            *archived,
            *(_empty_partition(PartitionId(topic_id, number)) for number in range(len(archived), count)),
        )
        if topic is None:
            return ArchivedTopic(name=name, topic_id=topic_id, created_ms=0, config={}, partitions=partitions)
        return replace(topic, name=name, partitions=partitions)

    def _log(self, topic: ArchivedTopic, number: int, settings: TopicSettings) -> Log:
        """Reuse the log that is being served, if any, because consumers may be reading its files."""
        part, name = PartitionId(topic.topic_id, number), TopicPartition(topic.name, number)
        served = self._partition(part)
        local_log = served.log if served is not None else None
        if not isinstance(local_log, FollowedLog):
            local_log = FollowedLog(self._logs, name, topic.topic_id, settings)
        local_log.archived(_in_bucket(topic.partitions[number]))
        local_log.follow(self._local.get(topic.topic_id, {}).get(number))
        return local_log

    def _read_at_end(self, log: FollowedLog) -> None:
        partition = self._partition(PartitionId(log.topic_id, log.name.partition))
        if partition is not None:
            self.tails.record_read(partition)


def _empty_partition(part: PartitionId) -> ArchivedPartition:
    """Return the state of a partition that has nothing in the bucket yet."""
    remote = RemotePartition(id=part, start=None, copied_to=None, log_start=None, size_bytes=0, leader_epoch=None)
    return ArchivedPartition(remote=remote, log_start=0, readable_to=0, log_end=0, epochs=())


def _in_bucket(state: ArchivedPartition) -> RemoteLogState:
    epochs = tuple(EpochEntry(epoch.epoch, epoch.start) for epoch in state.epochs)
    return RemoteLogState(state.log_start, state.log_end, state.last_stable, epochs, state.awaited)
