"""Handlers for CreateTopics, DeleteTopics and CreatePartitions."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from uuid import UUID

from tierd.base.errors import DiskFull
from tierd.base.ids import Uuid
from tierd.broker.groups.errors import CoordinatorNotAvailable
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.topics.manager import TopicError, TopicManager
from tierd.broker.topics.replication import ReplicaPolicy
from tierd.config.topic_precedence import Source
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

log = logging.getLogger(__name__)

_CONFIG_SOURCE = {Source.TOPIC: 1, Source.BUILT_IN: 5}
_STATIC = 4


class CreateTopics:
    """Creates topics. The replication factor is always 1."""

    def __init__(
        self, topics: TopicManager, partitions: PartitionManager, *, replicas: ReplicaPolicy, default_partitions: int
    ) -> None:
        self._topics = topics
        self._partitions = partitions
        self._replicas = replicas
        self._default_partitions = default_partitions

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        name_counts = Counter(topic.name for topic in request.topics)
        rows = []
        for requested in {topic.name: topic for topic in request.topics}.values():
            name = requested.name
            await asyncio.sleep(0)  # Yield, because each topic takes a while.
            try:
                if name_counts[name] > 1:
                    raise TopicError(ErrorCode.INVALID_REQUEST, f"Duplicate topic name: {name}")
                rows.append(await self._create(requested, request.validate_only))
            except TopicError as error:
                rows.append(_create_error_row(name, error.code, error.message))
            except (DiskFull, OSError) as error:
                log.error("cannot create topic", extra={"topic": name, "why": str(error)})
                rows.append(_create_error_row(name, ErrorCode.KAFKA_STORAGE_ERROR, str(error)))
        return {"topics": rows}

    async def _create(self, requested: Any, validate_only: bool) -> dict[str, object]:
        try:
            partitions = self._partition_count(requested)
        except TopicError:
            self._topics.check_name(requested.name)  # this error wins, as in Kafka; Connect relies on that
            raise
        config = _config(requested)
        if validate_only:
            checked = self._topics.check(requested.name, partitions, config)
            await self._topics.check_archivable(requested.name)
            return self._created_row(requested.name, None, partitions, checked)
        topic = await self._topics.create(requested.name, partitions, config)
        return self._created_row(topic.name, topic.id, partitions, topic.row.config)

    def _partition_count(self, requested: Any) -> int:
        assigned = {row.partition_index: row.broker_ids for row in requested.assignments}
        if assigned and (requested.num_partitions != -1 or requested.replication_factor != -1):
            raise TopicError(
                ErrorCode.INVALID_REQUEST,
                "With a manual assignment, partitions and replication factor must both be -1.",
            )
        if sorted(assigned) != list(range(len(assigned))) or len(assigned) != len(requested.assignments):
            raise TopicError(ErrorCode.INVALID_REPLICA_ASSIGNMENT, "Partitions must be numbered from 0 without gaps.")
        self._replicas.check(requested.replication_factor, list(assigned.values()))
        if assigned:
            return len(assigned)
        return self._default_partitions if requested.num_partitions == -1 else int(requested.num_partitions)

    def _created_row(
        self, name: str, topic_id: Uuid | None, partitions: int, config: Mapping[str, str]
    ) -> dict[str, object]:
        configs = [
            {
                "name": setting.name,
                "value": setting.text,
                "read_only": False,
                "config_source": _CONFIG_SOURCE.get(setting.source, _STATIC),
                "is_sensitive": False,
            }
            for setting in self._partitions.defaults.in_force(name, config)
        ]
        return {
            "name": name,
            "topic_id": None if topic_id is None else UUID(bytes=topic_id.raw),
            "error_code": 0,
            "error_message": None,
            "num_partitions": partitions,
            "replication_factor": 1,
            "configs": configs,
        }


_BOTH = "You may not specify both topic name and topic id."


class DeleteTopics:
    """Deletes topics by name or by id."""

    def __init__(
        self, topics: TopicManager, partitions: PartitionManager, *, deleted: Callable[[str, Uuid], Awaitable[object]]
    ) -> None:
        """*deleted* is called for every deleted topic, so that groups can drop their offsets for it."""
        self._topics = topics
        self._partitions = partitions
        self._on_deleted = deleted

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        deletions = (self._delete(name, topic_id) for name, topic_id in _requested_topics(request))
        return {"responses": await asyncio.gather(*deletions)}  # concurrently, because each waits for uploads

    async def _delete(self, name: str | None, topic_id: UUID | None) -> dict[str, object]:
        if (name is None) is (topic_id is None):  # With both, one could be authorized and the other deleted.
            reason = "Neither topic name nor id were specified." if name is None else _BOTH
            return _delete_row(name, topic_id, ErrorCode.INVALID_REQUEST, reason)
        topic = self._find(name, topic_id)
        if topic is None:
            code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if topic_id is None else ErrorCode.UNKNOWN_TOPIC_ID
            return _delete_row(name, topic_id, code, "This server does not host this topic.")
        try:
            await self._topics.delete(topic)
        except TopicError as error:
            return _delete_row(topic.name, UUID(bytes=topic.id.raw), error.code, error.message)
        except (DiskFull, OSError) as error:
            log.error("cannot delete topic", extra={"topic": topic.name, "why": str(error)})
            return _delete_row(topic.name, topic_id, ErrorCode.KAFKA_STORAGE_ERROR, str(error))
        await delete_group_offsets(topic, self._on_deleted)
        return _delete_row(topic.name, UUID(bytes=topic.id.raw), ErrorCode.NONE, None)

    def _find(self, name: str | None, topic_id: UUID | None) -> Topic | None:
        if topic_id is not None:
            return self._partitions.topic_by_id(Uuid(topic_id.bytes))
        return None if name is None else self._partitions.topic(name)


async def delete_group_offsets(topic: Topic, delete_offsets: Callable[[str, Uuid], Awaitable[object]]) -> None:
    """Drop the committed offsets of a deleted topic. A failure is harmless, because topic ids are never reused."""
    try:
        await delete_offsets(topic.name, topic.id)
    except CoordinatorNotAvailable as error:
        log.warning("cannot delete the topic's group offsets", extra={"topic": topic.name, "why": str(error)})


def _requested_topics(request: Any) -> list[tuple[str | None, UUID | None]]:
    """Return the distinct (name, id) pairs of the request."""
    if hasattr(request, "topics"):
        wanted = [(topic.name, topic.topic_id) for topic in request.topics]
    else:
        wanted = [(name, None) for name in request.topic_names]
    return list(dict.fromkeys(wanted))


def _config(requested: Any) -> dict[str, str]:
    for row in requested.configs:
        if row.value is None:
            raise TopicError(ErrorCode.INVALID_CONFIG, f"Null value not supported for topic configs: {row.name}")
    return {row.name: row.value for row in requested.configs}


def _create_error_row(name: str, code: ErrorCode, message: str) -> dict[str, object]:
    return {
        "name": name,
        "topic_id": None,
        "error_code": code,
        "error_message": message,
        "num_partitions": -1,
        "replication_factor": -1,
        "configs": (),
    }


def _delete_row(name: str | None, topic_id: UUID | None, code: ErrorCode, message: str | None) -> dict[str, object]:
    return {"name": name, "topic_id": topic_id, "error_code": code, "error_message": message}


class CreatePartitions:
    """Adds partitions to a topic. The partition count can never decrease."""

    def __init__(self, topics: TopicManager, *, replicas: ReplicaPolicy) -> None:
        self._topics = topics
        self._replicas = replicas

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        name_counts = Counter(requested.name for requested in request.topics)
        rows = []
        for requested in {requested.name: requested for requested in request.topics}.values():
            code, message = ErrorCode.NONE, None
            try:
                if name_counts[requested.name] > 1:
                    raise TopicError(ErrorCode.INVALID_REQUEST, f"Duplicate topic name: {requested.name}")
                self._replicas.check(-1, [row.broker_ids for row in requested.assignments or ()])
                await self._topics.add_partitions(requested.name, requested.count, check_only=request.validate_only)
            except TopicError as error:
                code, message = error.code, error.message
            except (DiskFull, OSError) as error:
                log.error("cannot create partitions", extra={"topic": requested.name, "why": str(error)})
                code, message = ErrorCode.KAFKA_STORAGE_ERROR, str(error)
            rows.append({"name": requested.name, "error_code": code, "error_message": message})
        return {"results": rows}
