"""Adapters between the broker and the coordinators: topic lookup, coordinator lookup and waiting for fsync."""

from collections.abc import Mapping
from typing import Any

from tierd.base.ids import NO_ID, Uuid
from tierd.broker.common.coordinator_ports import Handler, TopicLayout
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.network.connection import CloseQuietly
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.topics.internal_topic import InternalTopic
from tierd.storage.errors import StorageFailed
from tierd.wire.api_versions import ApiKey
from tierd.wire.header import RequestHeader


def with_durable_appends(table: Mapping[ApiKey, Handler], topic: InternalTopic) -> dict[ApiKey, Handler]:
    """Wrap each handler so that it responds only once its appends are durable. A disk error closes the connection."""

    def wrap(handler: Handler) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Mapping[str, object]:
            fields = await handler(header, request)
            try:
                await topic.wait_durable()
            except StorageFailed as error:
                raise CloseQuietly from error
            return fields

        return handle

    return {key: wrap(handler) for key, handler in table.items()}


class BrokerTopicLookup:
    """Implements `TopicLookup` on the broker's partitions."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    def topic_id(self, topic: str, partition: int) -> Uuid | None:
        state = self._partitions.get(topic, partition)
        if state is None:
            return None
        return state.id.topic_id if state.has_id else NO_ID

    def layout(self, topic: str) -> TopicLayout | None:
        entry = self._partitions.topic(topic)
        return None if entry is None else TopicLayout(entry.id, entry.row.partitions)

    def names(self) -> list[str]:
        return [topic.name for topic in self._partitions.topics()]

    def name_of(self, topic_id: Uuid) -> str | None:
        entry = self._partitions.topic_by_id(topic_id)
        return None if entry is None else entry.name


class SingleNodeLocator:
    """Implements `CoordinatorLocator`: this node coordinates every group and transactional id."""

    def __init__(self, node_id: int, advertised: AdvertisedAddress) -> None:
        self._node_id = node_id
        self._advertised = advertised

    def coordinator(self, key_type: int, key: str, listener: str) -> tuple[int, str, int] | None:
        return (self._node_id, *self._advertised(listener))
