"""Topics beside a Kafka broker: what the bucket has of them and what lies on this disk, served as one log each.

The bucket's side comes as in an archive (`show`), Kafka's own files with `follow`. Topics are told apart by their ids:
one that Kafka deleted and made again is another. The name belongs to the one that Kafka has now. Loop thread only.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.archived import Archived
from tierd.broker.partition import Partition
from tierd.broker.partitions import Partitions
from tierd.broker.tails import Tails
from tierd.config.topic import TopicSettings
from tierd.remote.view import ArchivedPartition, ArchivedTopic, RemotePartition
from tierd.storage.directory import LogDirectory
from tierd.storage.epochs import EpochEntry
from tierd.storage.followed import FollowedLog, FollowedLogs, InBucket
from tierd.storage.log import Log
from tierd.storage.view import FollowedPartition


class Watched:
    """See the module."""

    def __init__(self, partitions: Partitions, home: LogDirectory) -> None:
        """*home* is the data directory of the broker's own topics."""
        self._partitions = partitions
        self._logs = FollowedLogs(home.context, home.path, self._read_at_end)
        self._archived = Archived(partitions, self._log)
        self._bucket: dict[Uuid, ArchivedTopic] = {}
        self._here: defaultdict[Uuid, dict[int, FollowedPartition]] = defaultdict(dict)
        """Those of which a replica lies on this disk."""
        self._shown: dict[Uuid, ArchivedTopic] = {}
        self.tails = Tails()

    # -- what it is told --

    def show(self, topics: Iterable[ArchivedTopic], gone: Iterable[Uuid]) -> None:
        """What the bucket has: *topics* are new or others than before; those with the ids *gone* are no more."""
        changed = set(gone)
        for topic_id in changed:
            self._bucket.pop(topic_id, None)
        for topic in topics:
            self._bucket[topic.topic_id] = topic
            changed.add(topic.topic_id)
        self._join(changed)

    def follow(self, partitions: Iterable[FollowedPartition], gone: Iterable[PartitionId]) -> None:
        """What lies on this disk: *partitions* are new or have changed, if only their ends; *gone* are no more."""
        changed: set[Uuid] = set()
        for part in gone:
            if self._here[part.topic_id].pop(part.partition, None) is not None:
                self._tell_log(part, None)
            if not self._here[part.topic_id]:
                del self._here[part.topic_id]
            changed.add(part.topic_id)
        for one in partitions:
            others = self._here[one.id.topic_id]
            before = others.get(one.id.partition)
            others[one.id.partition] = one
            if before is None or before.topic_partitions != one.topic_partitions:
                changed.add(one.id.topic_id)
            self._tell_log(one.id, one)
        if changed:
            self._join(changed)

    def _tell_log(self, part: PartitionId, files: FollowedPartition | None) -> None:
        partition = self._partition(part)
        if partition is not None and isinstance(partition.log, FollowedLog):
            partition.log.follow(files)
            partition.wake()

    def _partition(self, part: PartitionId) -> Partition | None:
        topic = self._partitions.topic_by_id(part.topic_id)
        return None if topic is None else topic.partitions.get(part.partition)

    # -- what clients see --

    def _join(self, changed: set[Uuid]) -> None:
        names = self._names()
        changed |= {topic_id for topic_id, topic in self._shown.items() if names.get(topic_id) != topic.name}
        gone = [topic_id for topic_id in changed if topic_id not in names]
        topics = [self._joined(topic_id, names[topic_id]) for topic_id in changed if topic_id in names]
        self._archived.show(topics, gone)
        for topic_id in gone:
            self._shown.pop(topic_id, None)
        self._shown.update((topic.topic_id, topic) for topic in topics)

    def _names(self) -> dict[Uuid, str]:
        """What clients call each topic."""
        own = {topic_id: next(iter(parts.values())).name.topic for topic_id, parts in self._here.items()}
        holders = {name: topic_id for topic_id, name in own.items()}  # the later one, where the older one still leaves
        called = {topic_id: topic.name for topic_id, topic in self._bucket.items()} | own
        return {
            topic_id: name if holders.get(name, topic_id) == topic_id else f"{name}.{topic_id}"
            for topic_id, name in called.items()
        }

    def _joined(self, topic_id: Uuid, name: str) -> ArchivedTopic:
        topic, here = self._bucket.get(topic_id), self._here.get(topic_id, {})
        archived, shown = (() if one is None else one.partitions for one in (topic, self._shown.get(topic_id)))
        told = [max(one.topic_partitions, number + 1) for number, one in here.items()]
        count = max(len(archived), len(shown), *told, 0)  # no partition leaves a topic
        partitions = (*archived, *(_nothing(PartitionId(topic_id, number)) for number in range(len(archived), count)))
        if topic is None:
            return ArchivedTopic(name=name, topic_id=topic_id, created_ms=0, config={}, partitions=partitions)
        return replace(topic, name=name, partitions=partitions)

    def _log(self, topic: ArchivedTopic, number: int, settings: TopicSettings) -> Log:
        """The one that is served already, if there is one: readers may be in its files."""
        part, name = PartitionId(topic.topic_id, number), TopicPartition(topic.name, number)
        served = self._partition(part)
        logged = served.log if served is not None else None
        if not isinstance(logged, FollowedLog):
            logged = FollowedLog(self._logs, name, topic.topic_id, settings)
        logged.archived(_in_bucket(topic.partitions[number]))
        logged.follow(self._here.get(topic.topic_id, {}).get(number))
        return logged

    def _read_at_end(self, log: FollowedLog) -> None:
        partition = self._partition(PartitionId(log.topic_id, log.name.partition))
        if partition is not None:
            self.tails.read(partition)


def _nothing(part: PartitionId) -> ArchivedPartition:
    """The bucket has none of it yet."""
    remote = RemotePartition(id=part, start=None, copied_to=None, log_start=None, size_bytes=0, leader_epoch=None)
    return ArchivedPartition(remote=remote, log_start=0, readable_to=0, log_end=0, epochs=())


def _in_bucket(one: ArchivedPartition) -> InBucket:
    epochs = tuple(EpochEntry(epoch.epoch, epoch.start) for epoch in one.epochs)
    return InBucket(one.log_start, one.log_end, one.last_stable, epochs, one.awaited)
