"""Serves the topics that are found in a read-only bucket (archive mode). Event loop thread only.

These topics are in neither the topic database nor a data directory. Each partition is a remote-only log without files,
which is replaced when its remote state changes. Watch mode reuses this module with a different log factory.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from tierd.base.ids import TopicPartition, Uuid
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import TopicRow
from tierd.config.setting_revisions import RevisedConfig
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_settings import TopicSettings
from tierd.remote.status.views import ArchivedPartition, ArchivedTopic
from tierd.storage.external.remote_only_log import make_remote_only_log
from tierd.storage.format.checkpoint_files import EpochEntry
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)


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
