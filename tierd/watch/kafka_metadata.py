"""Tells the archiver of Kafka's group offsets and topic settings which cluster and topic ids watch mode archives."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.remote.metadata.topic_ids import TopicHistory
from tierd.tiering.kafka_metadata.metadata_merge import ArchiveIds
from tierd.watch.cluster.topic_id_resolver import TopicIdResolver


@dataclass(frozen=True, slots=True)
class WatchedCluster:
    """Implements `ArchivedCluster`."""

    ids: TopicIdResolver
    record_missed: Callable[[Sequence[KafkaTopicSettings]], Awaitable[None]]
    """See `TopicEnds`."""

    @property
    def cluster_id(self) -> str | None:
        return self.ids.log_dirs.cluster_id

    def describe_ids(self, histories: Mapping[str, Sequence[TopicHistory]]) -> ArchiveIds:
        broker = self.ids.broker
        replicas = broker.last_scan.replicas
        local = (replicas.by_id[part] for name in histories for part in replicas.by_topic.get(name, ()))
        return ArchiveIds(
            archived={part.topic_id for part in self.ids.inventory.heads},
            histories=histories,
            confirmed={r.id.topic_id for r in local if broker.is_in_sync(r) and self.ids.is_confirmed(r)},
        )

    async def topics_archived(self, topics: Sequence[KafkaTopicSettings]) -> None:
        """The leader of each topic's first partition writes its topic file, from a poll of its own."""
        await self.record_missed(topics)
