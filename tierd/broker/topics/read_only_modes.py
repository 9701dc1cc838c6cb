"""Serves the topics of archive mode and watch mode, which tierd does not write. Event loop thread only."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import TopicRow
from tierd.config.topic_changes import RevisedConfig
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.views import ArchivedPartition, ArchivedTopic, RemotePartition
from tierd.storage.external.followed_log import FollowedLog, FollowedLogPool, RemoteLogState, make_remote_only_log
from tierd.storage.format.metadata_files import EpochEntry
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.view import FollowedPartition

log = logging.getLogger(__name__)

# --- Serves the topics that are found in a read-only bucket (archive mode). Event loop thread only.
# These topics are in neither the topic database nor a data directory. Each partition is a remote-only log without
# files, which is replaced when its remote state changes. Watch mode reuses this with a different log factory.
LogFactory = Callable[[ArchivedTopic, int, TopicSettings], Log]
"""Returns the log for a partition number. Called again whenever the partition changes."""


class ArchivedTopics:
    """Keeps the served topics in step with the topics in the bucket."""

    def __init__(self, partitions: PartitionManager, make_log: LogFactory) -> None:
        self._partitions = partitions
        self._make_log = make_log
        self._served: dict[Uuid, ArchivedTopic] = {}

    def update_topics(self, topics: Iterable[ArchivedTopic], removed: Iterable[Uuid]) -> None:
        """Add or update *topics*, and remove the topics whose ids are in *removed*."""
        topics = tuple(topics)
        for topic_id in removed:
            self._remove(topic_id)
        for topic in topics:  # Close renamed topics first, because other topics may take their names.
            known = self._served.get(topic.topic_id)
            if known is not None and _must_reopen(known, topic):
                self._remove(topic.topic_id)
        for topic in topics:
            served = self._partitions.topic_by_id(topic.topic_id)
            if served is None:
                self._open(topic)
            else:
                self._update(served, topic)
            self._served[topic.topic_id] = topic

    def _remove(self, topic_id: Uuid) -> None:
        self._served.pop(topic_id, None)
        served = self._partitions.topic_by_id(topic_id)
        if served is not None:
            log.info("topic is no longer served", extra={"topic": served.name, "topic_id": str(topic_id)})
            self._partitions.withdraw(served)  # There are no directories to remove.
            for partition in served.partitions.values():
                partition.log.close()

    def _open(self, topic: ArchivedTopic) -> None:
        row = TopicRow(
            id=topic.topic_id,
            name=topic.name,
            partitions=len(topic.partitions),
            created_ms=topic.created_ms,
            config=self._validated_config(topic),
            adopted=True,
        )
        settings = self._partitions.defaults.resolve(row.name, row.config, adopted=True)
        logs = {number: self._make_log(topic, number, settings) for number in range(len(topic.partitions))}
        served = self._partitions.open_topic(row, logs, read_only=True)
        for number, partition in served.partitions.items():
            _apply_remote_state(partition, topic.partitions[number])
        fields = {"topic": topic.name, "topic_id": str(topic.topic_id), "partitions": len(topic.partitions)}
        log.info("serving topic from the bucket", extra=fields)

    def _validated_config(self, topic: ArchivedTopic) -> Mapping[str, str]:
        try:
            return self._partitions.defaults.check_stored(topic.name, topic.config, adopted=True)
        except TopicConfigError as error:
            log.error("ignoring invalid topic configuration", extra={"topic": topic.name, "why": str(error)})
            return {}

    def _update(self, served: Topic, topic: ArchivedTopic) -> None:
        known = self._served[topic.topic_id]
        if known.config != topic.config:
            self._partitions.configure(served, RevisedConfig(self._validated_config(topic), {}), None)
        before = known.partitions
        for number, archived_partition in enumerate(topic.partitions):
            if number < len(before) and before[number] == archived_partition:
                continue
            local_log = self._make_log(topic, number, served.settings)
            partition = served.partitions.get(number)
            if partition is None:
                partition = self._partitions.add_partition(served, number, local_log)
            partition.log = local_log
            _apply_remote_state(partition, archived_partition)
            partition.wake()
        if len(topic.partitions) > served.row.partitions:
            served.row = replace(served.row, partitions=len(topic.partitions))
        self._partitions.generation += 1


def remote_only_log_factory(data_dir: LogDirectory) -> LogFactory:
    """Return a factory of remote-only logs. *data_dir* is the data directory of the internal topics."""

    def make(topic: ArchivedTopic, number: int, settings: TopicSettings) -> Log:
        archived_partition = topic.partitions[number]
        return make_remote_only_log(
            data_dir.context,
            data_dir.path,
            TopicPartition(topic.name, number),
            topic.topic_id,
            settings,
            log_start=archived_partition.log_start,
            local_start=archived_partition.readable_to,
            log_end=archived_partition.log_end,
            last_stable=archived_partition.last_stable,
            epochs=[EpochEntry(entry.epoch, entry.start) for entry in archived_partition.epochs],
            awaited=archived_partition.awaited,
        )

    return make


def _must_reopen(known: ArchivedTopic, now: ArchivedTopic) -> bool:
    """Return whether the topic was renamed or lost partitions. Neither change can be applied to an open topic."""
    return known.name != now.name or len(known.partitions) > len(now.partitions)


def _apply_remote_state(partition: Partition, state: ArchivedPartition) -> None:
    partition.archived, partition.remote = True, state.remote


# --- Serves Kafka's topics in watch mode, joining the bucket's segments and the broker's local files into one log.
# Topics are identified by id, so a topic that Kafka deleted and recreated is a different one. The name belongs to the
# topic that Kafka has now. Event loop thread only.
LINGER_S: Final = 2.0
"""An active consumer fetches again within this time."""


class TailReaders:
    """Tracks the partitions that are being read at their end. Only their end offsets must be kept current."""

    def __init__(self) -> None:
        self.on_change: Callable[[tuple[PartitionId, ...]], None] = lambda _: None
        """Called with all such partitions whenever the set changes."""
        self._read_s: dict[Partition, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def record_read(self, partition: Partition) -> None:
        loop = asyncio.get_running_loop()
        is_new = partition not in self._read_s
        self._read_s[partition] = loop.time()
        if is_new:
            self._notify()
        if self._timer is None:
            self._timer = loop.call_later(LINGER_S, self._expire)

    def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        cutoff_s = loop.time() - LINGER_S
        expired = [
            candidate
            for candidate, read_s in self._read_s.items()
            if read_s <= cutoff_s and (candidate.deleted or not candidate.has_waiters)
        ]
        for partition in expired:
            del self._read_s[partition]
        if expired:
            self._notify()
        self._timer = loop.call_later(LINGER_S, self._expire) if self._read_s else None

    def _notify(self) -> None:
        self.on_change(tuple(partition.id for partition in self._read_s))


class WatchedTopics:
    """The topics served in watch mode, each combining its segments in the bucket with a Kafka broker's local files.

    The remote state arrives through `update_topics`, as in archive mode, and the local files through `follow`.
    """

    def __init__(self, partitions: PartitionManager, data_dir: LogDirectory) -> None:
        """*data_dir* is the data directory of tierd's own internal topics."""
        self._partitions = partitions
        self._logs = FollowedLogPool(data_dir.context, data_dir.path, self._read_at_end)
        self._archived = ArchivedTopics(partitions, self._log)
        self._bucket: dict[Uuid, ArchivedTopic] = {}
        self._local: defaultdict[Uuid, dict[int, FollowedPartition]] = defaultdict(dict)
        """The partitions that have a replica on this broker."""
        self._served: dict[Uuid, ArchivedTopic] = {}
        self._is_bucket_known = False
        self.tails = TailReaders()

    def update_topics(self, topics: Iterable[ArchivedTopic], removed: Iterable[Uuid]) -> None:
        """Add or update the remote state of *topics*, and remove that of the ids in *removed*."""
        changed = set(removed)
        for topic_id in changed:
            self._bucket.pop(topic_id, None)
        for topic in topics:
            self._bucket[topic.topic_id] = topic
            changed.add(topic.topic_id)
        self._join(changed)

    def mark_bucket_known(self) -> None:
        """Record that all topics in the bucket have been reported, so that any other partition has nothing there."""
        if self._is_bucket_known:
            return
        self._is_bucket_known = True
        for state in (state for topic in self._served.values() for state in topic.partitions):
            partition = self._partition(state.remote.id)
            if partition is not None and isinstance(partition.log, FollowedLog):
                partition.log.archived(self._in_bucket(state))
                partition.wake()

    def follow(self, partitions: Iterable[FollowedPartition], removed: Iterable[PartitionId]) -> None:
        """Add or update the local replicas *partitions*, and remove those in *removed*."""
        changed: set[Uuid] = set()
        for part in removed:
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
        removed = [topic_id for topic_id in changed if topic_id not in names]
        topics = [self._joined(topic_id, names[topic_id]) for topic_id in changed if topic_id in names]
        self._archived.update_topics(topics, removed)
        for topic_id in removed:
            self._served.pop(topic_id, None)
        self._served.update((topic.topic_id, topic) for topic in topics)

    def _names(self) -> dict[Uuid, str]:
        """Return the name under which each topic is served. A superseded topic is served as `name.id`."""
        local_names = {topic_id: next(iter(parts.values())).name.topic for topic_id, parts in self._local.items()}
        # While Kafka is still deleting the older of two topics with one name, the newer one wins.
        holders = {name: topic_id for topic_id, name in local_names.items()}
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
        missing = [_empty_partition(PartitionId(topic_id, number)) for number in range(len(archived), count)]
        partitions = (*archived, *missing)
        if topic is None:
            return ArchivedTopic(name=name, topic_id=topic_id, created_ms=0, config={}, partitions=partitions)
        return replace(topic, name=name, partitions=partitions)

    def _log(self, topic: ArchivedTopic, number: int, settings: TopicSettings) -> Log:
        """Return the partition's log, updated with its remote state and Kafka's local files.

        The log that is already being served is reused, because consumers may be reading its files.
        """
        part, name = PartitionId(topic.topic_id, number), TopicPartition(topic.name, number)
        served = self._partition(part)
        local_log = served.log if served is not None else None
        if not isinstance(local_log, FollowedLog):
            local_log = FollowedLog(self._logs, name, topic.topic_id, settings)
        local_log.archived(self._in_bucket(topic.partitions[number]))
        local_log.follow(self._local.get(topic.topic_id, {}).get(number))
        return local_log

    def _in_bucket(self, state: ArchivedPartition) -> RemoteLogState:
        epochs = tuple(EpochEntry(epoch.epoch, epoch.start) for epoch in state.epochs)
        is_vacant = self._is_bucket_known and state.remote.log_start is None and not state.log_end
        return RemoteLogState(state.log_start, state.log_end, state.last_stable, epochs, state.awaited, is_vacant)

    def _read_at_end(self, log: FollowedLog) -> None:
        partition = self._partition(PartitionId(log.topic_id, log.name.partition))
        if partition is not None:
            self.tails.record_read(partition)


def _empty_partition(part: PartitionId) -> ArchivedPartition:
    """Return the state of a partition that has nothing in the bucket yet."""
    remote = RemotePartition(id=part, start=None, copied_to=None, log_start=None, size_bytes=0, leader_epoch=None)
    return ArchivedPartition(remote=remote, log_start=0, readable_to=0, log_end=0, epochs=())
