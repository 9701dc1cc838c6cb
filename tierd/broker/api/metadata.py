"""The Metadata handler: describes topics and their leaders, and auto-creates topics."""

import logging
from typing import Any
from uuid import UUID

from tierd.base.errors import DiskFull
from tierd.base.ids import Uuid
from tierd.broker.common.acl_operations import CLUSTER_OPERATIONS, OPERATIONS_OMITTED, TOPIC_OPERATIONS
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.topics.manager import TopicError, TopicManager
from tierd.config.topic_names import find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

log = logging.getLogger(__name__)

_MAX_AUTO_CREATED = 100
"""Topics auto-created per request. The rest are created when the client retries."""
_TOPICS_PER_YIELD = 50
_TOPIC_IDS_FROM = 12
"""Versions 10 and 11 have the field, but Kafka refuses its use."""


class MetadataHandler:
    """Handles Metadata requests, and builds the topic entries that DescribeTopicPartitions also uses."""

    def __init__(
        self,
        topics: TopicManager,
        partitions: PartitionManager,
        *,
        node_id: int,
        cluster_id: str,
        advertised: AdvertisedAddress,
        auto_create: bool,
        default_partitions: int,
    ) -> None:
        self._topics = topics
        self._partitions = partitions
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._advertised = advertised
        self._auto_create = auto_create
        self._default_partitions = default_partitions

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        if header.version < _TOPIC_IDS_FROM and any(map(_is_by_id, request.topics or ())):
            rows = [_error_row(row.name or "", row.topic_id, ErrorCode.INVALID_REQUEST) for row in request.topics]
            return {"brokers": (), "topics": rows}
        host, port = self._advertised(header.session.listener)
        with_operations = getattr(request, "include_cluster_authorized_operations", False)
        return {
            "brokers": [{"node_id": self._node_id, "host": host, "port": port, "rack": None}],
            "cluster_id": self._cluster_id,
            "controller_id": self._node_id,
            "topics": await self._with_operations(header, request),
            "cluster_authorized_operations": CLUSTER_OPERATIONS if with_operations else OPERATIONS_OMITTED,
        }

    async def _with_operations(self, header: RequestHeader, request: Any) -> list[dict[str, object]]:
        rows = await self._requested_rows(header, request)
        if getattr(request, "include_topic_authorized_operations", False):
            known = {"topic_authorized_operations": TOPIC_OPERATIONS}
            return [row if row["name"] is None else {**row, **known} for row in rows]
        return rows

    async def _requested_rows(self, header: RequestHeader, request: Any) -> list[dict[str, object]]:
        if request.topics is None or (header.version == 0 and not request.topics):
            return await self._all_rows()
        may_create = self._auto_create and getattr(request, "allow_auto_topic_creation", True)
        creations_left = _MAX_AUTO_CREATED if may_create else 0
        rows = []
        async for requested in iter_yielding(dict.fromkeys(request.topics), _TOPICS_PER_YIELD):
            topic_id = getattr(requested, "topic_id", None)
            if topic_id is not None:  # It selects the topic, whatever the name is.
                rows.append(self._by_id(topic_id))
            else:
                name = requested.name or ""
                known = self._partitions.topic(name) is not None
                rows.append(await self._by_name(name, creations_left > 0))
                creations_left -= not known
        return rows

    async def _all_rows(self) -> list[dict[str, object]]:
        rows = []
        async for name in iter_yielding(sorted(topic.name for topic in self._partitions.topics()), _TOPICS_PER_YIELD):
            topic = self._partitions.topic(name)
            if topic is not None:
                rows.append(self.topic_row(topic))
        return rows

    def _by_id(self, topic_id: UUID) -> dict[str, object]:
        topic = self._partitions.topic_by_id(Uuid(topic_id.bytes))
        return _error_row(None, topic_id, ErrorCode.UNKNOWN_TOPIC_ID) if topic is None else self.topic_row(topic)

    async def _by_name(self, name: str, may_create: bool) -> dict[str, object]:
        topic = self._partitions.topic(name)
        if topic is not None:
            return self.topic_row(topic)
        if find_name_error(name) is not None:
            return _error_row(name, None, ErrorCode.INVALID_TOPIC_EXCEPTION)
        if not may_create or is_internal(name):
            return _error_row(name, None, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        try:
            return self.topic_row(await self._topics.ensure(name, self._default_partitions))
        except TopicError as error:
            return _error_row(name, None, error.code)
        except (DiskFull, OSError) as error:
            log.error("cannot create topic", extra={"topic": name, "why": str(error)})
            return _error_row(name, None, ErrorCode.KAFKA_STORAGE_ERROR)

    def topic_row(self, topic: Topic) -> dict[str, object]:
        """Return the response entry of a topic with all its partitions."""
        partitions = [self.partition_row(topic, number) for number in range(topic.row.partitions)]
        return {**self.topic_fields(topic), "partitions": partitions}

    def topic_fields(self, topic: Topic) -> dict[str, object]:
        """Return the response entry of a topic without its partitions."""
        return {
            "error_code": 0,
            "name": topic.name,
            "topic_id": UUID(bytes=topic.id.raw),
            "is_internal": topic.internal,
        }

    def partition_row(self, topic: Topic, number: int) -> dict[str, object]:
        leader = self._partitions.leader_of(topic, number)
        if leader is None:
            outage = topic.offline.get(number)
            replicas = () if outage is None else (self._node_id,)
            return {
                "error_code": ErrorCode.LEADER_NOT_AVAILABLE,
                "partition_index": number,
                "leader_id": -1,
                "leader_epoch": -1 if outage is None or outage.log is None else outage.log.leader_epoch,
                "replica_nodes": replicas,
                "isr_nodes": replicas,
                "offline_replicas": replicas,
            }
        return {
            "error_code": 0,
            "partition_index": number,
            "leader_id": leader,
            "leader_epoch": topic.partitions[number].log.leader_epoch,
            "replica_nodes": (leader,),
            "isr_nodes": (leader,),
            "offline_replicas": (),
        }


def _is_by_id(requested: Any) -> bool:
    return requested.name is None or getattr(requested, "topic_id", None) is not None


def _error_row(name: str | None, topic_id: UUID | None, code: ErrorCode) -> dict[str, object]:
    return {"error_code": code, "name": name, "topic_id": topic_id, "is_internal": False, "partitions": ()}
