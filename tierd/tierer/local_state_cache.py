"""Broker-side cache of the partition and topic state sent to the tierer, the child process that accesses the bucket.

It is resent in full when the tierer restarts.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.ids import PartitionId, Uuid
from tierd.config.setting_revisions import RevisedConfig
from tierd.ipc.rpc import Notification
from tierd.remote.status.views import TopicOrigin
from tierd.storage.view import PartitionView
from tierd.tierer import messages as m


class LocalStateCache:
    """The broker's copy of the partition and topic state that it sends to the tierer.

    Sends each change at once if *is_ready* returns True, and otherwise holds it for `flush`. Event loop only.
    """

    def __init__(
        self,
        views: Iterable[PartitionView],
        topics: Iterable[TopicState],
        is_ready: Callable[[], bool],
        notify: Callable[[Notification], None],
    ) -> None:
        self._is_ready = is_ready
        self._notify = notify
        self._views = {view.id: view for view in views}
        self._topics = {topic.topic_id: topic for topic in topics}
        self._unsent: set[PartitionId | Uuid] = set()
        self._removed: set[Uuid] = set()
        self._adopted: dict[Uuid, bool | None] = {}
        """The `adopted` flags from the registry or the bucket. Topics are only adopted at startup."""
        self.record_adopted(self._topics.values())

    def record_adopted(self, topics: Iterable[TopicState]) -> None:
        self._adopted.update((topic.topic_id, topic.adopted) for topic in topics)

    def snapshot(self) -> tuple[tuple[PartitionView, ...], tuple[TopicState, ...]]:
        """Return the full state for a tierer that is about to open. `flush` sends the changes made after this call."""
        self._unsent.clear()
        return tuple(self._views.values()), tuple(self._topics.values())

    def flush(self) -> None:
        """Send the changes that were made while the tierer was opening."""
        unsent, self._unsent = self._unsent, set()
        for key in unsent:
            self._send(key)

    def partition_changed(self, view: PartitionView) -> None:
        self._views[view.id] = view
        self._send(view.id)

    def topic_changed(self, topic: TopicState) -> None:
        self._topics[topic.topic_id] = replace(topic, adopted=self._adopted.get(topic.topic_id, False))
        self._send(topic.topic_id)

    def topic_deleted(self, topic: str, topic_id: Uuid, partitions: int, deleted_ms: int) -> None:
        self._forget_views(topic_id)
        known = self._topics.get(topic_id)
        self._topics[topic_id] = TopicState(
            topic=topic,
            topic_id=topic_id,
            partitions=partitions,
            config=known.config if known else {},
            created_ms=known.created_ms if known else deleted_ms,
            deleted_ms=deleted_ms,
        )
        self._send(topic_id)

    def topic_removed(self, topic_id: Uuid) -> None:
        """Drop a topic that a mirror has retired. Nothing is deleted in the bucket."""
        self._forget_views(topic_id)
        self.forget_topic(topic_id)
        self._removed.add(topic_id)
        self._send(topic_id)

    def _forget_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self._views if part.topic_id == topic_id]:
            del self._views[part]

    def forget_topic(self, topic_id: Uuid) -> None:
        """Drop a deleted topic once its tombstone is in the bucket."""
        self._topics.pop(topic_id, None)

    def record_newer_config(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None) -> None:
        """Record a newer configuration that the tierer found in the bucket, without sending it back."""
        topic = self._topics[topic_id].with_settings(settings)
        if origin is not None:
            partitions = max(topic.partitions, origin.partitions)
            topic = replace(topic, created_ms=origin.created_ms, adopted=origin.adopted, partitions=partitions)
            self.record_adopted([topic])
        self._topics[topic_id] = topic

    def _send(self, key: PartitionId | Uuid) -> None:
        if not self._is_ready():
            self._unsent.add(key)
        elif isinstance(key, PartitionId):
            if key in self._views:
                self._notify(m.PartitionChanged(self._views[key]))
        elif key in self._topics:
            self._notify(m.TopicChanged(self._topics[key]))
        elif key in self._removed:
            self._removed.remove(key)
            self._notify(m.TopicRemoved(key))
