"""Passes the topics found in the bucket to the broker, which serves them read-only (archive mode). Event loop only."""

from collections.abc import Iterable
from typing import Protocol

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.status.views import ArchivedTopic, RemoteStatus
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient


class TopicSink(Protocol):
    """The broker component that serves the bucket's topics to clients."""

    def update_topics(self, topics: Iterable[ArchivedTopic], removed: Iterable[Uuid]) -> None:
        """Add or update *topics*, and remove the topics whose ids are in *removed*."""


class TopicMirror:
    """Applies the bucket poller's results to the client and to the broker. Watch mode uses it too."""

    def __init__(self, client: TiererClient, sink: TopicSink) -> None:
        self._client = client
        self._sink = sink
        self.topics: dict[Uuid, ArchivedTopic] = {}

    def apply(self, changes: m.TopicChanges) -> None:
        self._client.stale_reason = changes.stale_reason
        self._client.stale_awaits_bucket = changes.awaits_bucket
        remotes = self._client.remotes
        for topic_id in (*changes.removed, *(topic.topic_id for topic in changes.changed)):
            if (old := self.topics.pop(topic_id, None)) is not None:
                for partition in old.partitions:
                    del remotes[partition.remote.id]
        for topic in changes.changed:
            self.topics[topic.topic_id] = topic
            remotes.update((partition.remote.id, partition.remote) for partition in topic.partitions)
        self._sink.update_topics(changes.changed, changes.removed)

    def status(self) -> dict[PartitionId, RemoteStatus]:
        remotes = self._client.remotes.items()
        return {part: RemoteStatus(remote=remote, oldest_uncopied_ms=None, waiting=None) for part, remote in remotes}


class ArchiveSession:
    def __init__(self, client: TiererClient, sink: TopicSink) -> None:
        self._client = client
        self._mirror = TopicMirror(client, sink)
        client.subscribe(m.PollTopics(), self._mirror.apply, "the bucket")

    async def open(self) -> None:
        """Open the tierer in archive mode, and return once the broker serves exactly the topics in the bucket."""
        topics = await self._client.rpc.call(m.OpenArchive())
        self._client.running.set()
        removed = self._mirror.topics.keys() - {topic.topic_id for topic in topics}
        self._mirror.apply(m.TopicChanges(topics, tuple(removed), None))

    async def status(self) -> dict[PartitionId, RemoteStatus]:
        return self._mirror.status()
