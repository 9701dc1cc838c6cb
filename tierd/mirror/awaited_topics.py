"""Remembers the topics that the source has listed, but that have no local log yet. Event loop thread only.

A re-created topic waits until its predecessor is uploaded, and a mirror's first topics wait until the bucket has
accepted their cluster. If the source deletes such a topic first, it has an unknown end.
"""

from dataclasses import dataclass

from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.kafka_client.source_cluster import ClusterMetadata, TopicMetadata
from tierd.mirror.archive_port import MirrorArchive
from tierd.mirror.saved_state import AwaitedTopic, SavedState
from tierd.mirror.source import Source
from tierd.mirror.topic_plan import find_earlier_ids, is_deleted
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason


@dataclass(frozen=True, slots=True)
class AwaitedTopics:
    """The topics that the source has listed, but that have no local log yet.

    After `add` or `remove` has returned True, the caller must save *state*.
    """

    state: SavedState
    source: Source
    archive: MirrorArchive

    def add(self, name: str, listed: TopicMetadata, local_id: Uuid | None, cluster_id: str | None = None) -> bool:
        """Note *listed* unless it is the local topic of its name. Return whether that is new."""
        is_unknown = not listed.error and listed.topic_id != NO_ID and listed.topic_id not in self.state.retired
        if not is_unknown or (local_id is not None and self._is_history_of(local_id, listed.topic_id)):
            return False
        awaited = AwaitedTopic(name, len(listed.partitions), cluster_id)
        is_new = self.state.awaited.get(str(listed.topic_id)) != awaited
        self.state.awaited[str(listed.topic_id)] = awaited
        return is_new

    def _is_history_of(self, local_id: Uuid, source_id: Uuid) -> bool:
        return find_earlier_ids(local_id, source_id, self.state.source_ids.get(local_id)) is not None

    def remove(self, source_id: Uuid) -> bool:
        """Call it when the topic has its logs. Return whether it was awaited."""
        return self.state.awaited.pop(str(source_id), None) is not None

    async def record_deleted(self, metadata: ClusterMetadata) -> None:
        """Record the awaited topics whose deletion all brokers confirm. Raise TierdError or OSError."""
        for key, awaited in list(self.state.awaited.items()):
            name, topic_id = awaited.name, Uuid.parse(key)
            if awaited.cluster_id not in (None, metadata.cluster_id):  # the bootstrap servers were wrong
                self.remove(topic_id)
                continue
            if name in metadata.topics and metadata.topics[name].topic_id == topic_id:
                continue
            if not is_deleted(topic_id, await self.source.describe_on_each_broker(name)):
                continue
            parts = (PartitionId(topic_id, number) for number in range(awaited.partitions))
            ends = [UnverifiedOffsets(name, part, 0, None, UnverifiedReason.UNKNOWN_END) for part in parts]
            await self.archive.record_unverified(ends)
            self.remove(topic_id)
            await self.state.save()
