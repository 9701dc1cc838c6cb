"""Authorization checks for the APIs that name topics: metadata, creation and deletion, configs and offsets."""

import functools
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from tierd.base.ids import Uuid
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.security.acl_binding import CLUSTER_OPERATION_TYPES, TOPIC_OPERATION_TYPES
from tierd.broker.security.authorizer import (
    CLUSTER_DENIED,
    GROUP_DENIED,
    TOPIC_DENIED,
    YIELD_EVERY,
    ApiCheck,
    Fields,
    Proceed,
    RequestAuth,
    Response,
    split,
    with_fields,
)
from tierd.protocol.codes import ApiKey, ErrorCode, Operation, ResourceType

NO_TOPIC_CONFIG: Final[Fields] = {"num_partitions": -1, "replication_factor": -1, "configs": ()}
_DENIED_TOPIC: Final[Fields] = {"error_code": TOPIC_DENIED, "topic_id": None, "is_internal": False, "partitions": ()}
_TOPIC_CONFIG, _GROUP_CONFIG = 2, 32
"""Config resource types with their own ACLs. All other types are authorized against the cluster."""


@dataclass(frozen=True, slots=True)
class _TopicEntry:
    """A topic entry that a check inserts into a request."""

    name: str
    topic_id: None = None


class TopicChecks:
    """The authorization checks of the topic APIs, some of which depend on which topics exist."""

    def __init__(self, partitions: PartitionManager, *, auto_create: bool) -> None:
        self._partitions = partitions
        self._auto_create = auto_create

    def table(self) -> dict[ApiKey, ApiCheck]:
        read, describe, delete = Operation.READ, Operation.DESCRIBE, Operation.DELETE
        return {
            ApiKey.METADATA: self.metadata,
            ApiKey.DESCRIBE_TOPIC_PARTITIONS: self.describe_topic_partitions,
            ApiKey.CREATE_TOPICS: create_topics,
            ApiKey.DELETE_TOPICS: self.delete_topics,
            ApiKey.CREATE_PARTITIONS: create_partitions,
            ApiKey.DESCRIBE_CONFIGS: config_check(Operation.DESCRIBE_CONFIGS, "results", {"configs": ()}),
            ApiKey.ALTER_CONFIGS: config_check(Operation.ALTER_CONFIGS, "responses", {}),
            ApiKey.INCREMENTAL_ALTER_CONFIGS: config_check(Operation.ALTER_CONFIGS, "responses", {}),
            ApiKey.LIST_OFFSETS: partition_check(describe, {"offset": -1, "timestamp": -1, "leader_epoch": -1}),
            ApiKey.OFFSET_FOR_LEADER_EPOCH: offset_for_leader_epoch,
            ApiKey.DELETE_RECORDS: partition_check(delete, {"low_watermark": -1}),
            ApiKey.DESCRIBE_PRODUCERS: partition_check(read, {"error_message": None}),
        }

    async def metadata(self, auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        version = auth.header.version
        rejected: list[Fields] = []
        all_topics = request.topics is None or (version == 0 and not request.topics)
        permitted = request
        if not all_topics:
            allowed = []
            async for row in iter_yielding(request.topics, YIELD_EVERY):
                denial = self._metadata_denial(auth, request, row)
                if denial is None:
                    allowed.append(row)
                else:
                    rejected.append(denial)
            permitted = with_fields(request, topics=tuple(allowed))
        if all_topics or version or permitted.topics:
            response = dict(await proceed(permitted))
        else:  # in version 0 an empty list means all topics, so request a dummy topic and drop it
            response = {**await proceed(with_fields(request, topics=(_TopicEntry(""),))), "topics": []}
        visible = response["topics"]
        if all_topics:
            visible, _ = await split(visible, lambda row: auth.topic(Operation.DESCRIBE, row["name"], quiet=True))
        if getattr(request, "include_topic_authorized_operations", False):
            visible = await _with_operations(auth, visible)
        if getattr(request, "include_cluster_authorized_operations", False):
            response["cluster_authorized_operations"] = cluster_operations(auth)
        unique = {(row["name"], row["topic_id"]): row for row in rejected}
        return {**response, "topics": [*visible, *unique.values()]}

    def _metadata_denial(self, auth: RequestAuth, request: Any, row: Any) -> Fields | None:
        topic_id, name = getattr(row, "topic_id", None), row.name
        if topic_id is not None:
            topic = self._partitions.topic_by_id(Uuid(topic_id.bytes))
            if topic is None or auth.topic(Operation.DESCRIBE, topic.name):
                return None
            return {**_DENIED_TOPIC, "name": None, "topic_id": topic_id}
        if not auth.topic(Operation.DESCRIBE, name or ""):
            return {**_DENIED_TOPIC, "name": name}
        may_create = self._auto_create and getattr(request, "allow_auto_topic_creation", True)
        if not may_create or self._partitions.topic(name) is not None:
            return None
        if auth.cluster(Operation.CREATE, quiet=True) or auth.topic(Operation.CREATE, name):
            return None
        return {**_DENIED_TOPIC, "name": name}

    async def describe_topic_partitions(self, auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        named = [row.name for row in request.topics]
        names = named or [topic.name for topic in self._partitions.topics()]
        quiet = not named
        allowed, rejected = await split(names, lambda name: auth.topic(Operation.DESCRIBE, name, quiet=quiet))
        start_name = "" if request.cursor is None else request.cursor.topic_name
        rows = [{**_DENIED_TOPIC, "name": name} for name in dict.fromkeys(rejected) if named and name >= start_name]
        cursor = request.cursor
        if start_name and start_name not in allowed:
            cursor = None
            allowed = [name for name in allowed if name >= start_name]
        if not allowed:
            return {"topics": rows, "next_cursor": None}
        topics = tuple(_TopicEntry(name) for name in allowed)
        response = await proceed(with_fields(request, topics=topics, cursor=cursor))
        visible = await _with_operations(auth, response["topics"])
        return {**response, "topics": [*visible, *rows]}

    async def delete_topics(self, auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        if auth.cluster(Operation.DELETE, quiet=True):
            return await proceed(request)
        if not hasattr(request, "topics"):
            names, rejected = await split(
                request.topic_names, lambda name: self._deletion_denial(auth, name, None) is None
            )
            rows = [self._deletion_denial(auth, name, None) for name in dict.fromkeys(rejected)]
            permitted = with_fields(request, topic_names=tuple(names))
        else:
            topics, denied_topics = await split(
                request.topics, lambda topic: self._deletion_denial(auth, topic.name, topic.topic_id) is None
            )
            rows = [self._deletion_denial(auth, topic.name, topic.topic_id) for topic in denied_topics]
            permitted = with_fields(request, topics=tuple(topics))
        response = await proceed(permitted)
        return {**response, "responses": [*response["responses"], *rows]}

    def _deletion_denial(self, auth: RequestAuth, name: str | None, topic_id: Any) -> Fields | None:
        denied: Fields = {"name": name, "topic_id": topic_id, "error_code": TOPIC_DENIED, "error_message": None}
        if name is not None and topic_id is not None:
            return None  # the handler rejects this regardless of ACLs
        if name is None:
            topic = None if topic_id is None else self._partitions.topic_by_id(Uuid(topic_id.bytes))
            if topic is None or auth.topic(Operation.DELETE, topic.name):
                return None
            visible = auth.topic(Operation.DESCRIBE, topic.name, quiet=True)
            return {**denied, "name": topic.name if visible else None}
        if not auth.topic(Operation.DESCRIBE, name):
            return {**denied, "topic_id": None}
        if self._partitions.topic(name) is None or auth.topic(Operation.DELETE, name):
            return None
        return {**denied, "topic_id": None}


async def _with_operations(auth: RequestAuth, rows: Iterable[Fields]) -> list[Fields]:
    """Add the authorized operations to each topic, except to unknown topic ids, which have no name."""
    bits = functools.partial(auth.permissions.operation_bits, TOPIC_OPERATION_TYPES, ResourceType.TOPIC)
    return [
        row if row["name"] is None else {**row, "topic_authorized_operations": bits(row["name"])}
        async for row in iter_yielding(rows, YIELD_EVERY // len(TOPIC_OPERATION_TYPES))
    ]


def cluster_operations(auth: RequestAuth) -> int:
    """Return the authorized cluster operations, or none if the client may not describe the cluster."""
    if not auth.cluster(Operation.DESCRIBE):
        return 0
    return auth.permissions.operation_bits(CLUSTER_OPERATION_TYPES, ResourceType.CLUSTER)


async def create_topics(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    on_cluster = auth.cluster(Operation.CREATE, quiet=True)
    allowed, rejected = await split(
        request.topics, lambda topic: on_cluster or auth.topic(Operation.CREATE, topic.name)
    )
    response = await proceed(with_fields(request, topics=tuple(allowed)))
    rows = [_without_config(auth, row) for row in response["topics"]]
    denial = {"topic_id": None, "error_code": TOPIC_DENIED, "error_message": "Authorization failed.", **NO_TOPIC_CONFIG}
    rows += ({"name": name, **denial} for name in dict.fromkeys(topic.name for topic in rejected))
    return {**response, "topics": rows}


def _without_config(auth: RequestAuth, row: Fields) -> Fields:
    """Hide the configs of a created topic unless the client is authorized to describe them."""
    if row["error_code"] or auth.topic(Operation.DESCRIBE_CONFIGS, row["name"], quiet=True):
        return row
    return {**row, **NO_TOPIC_CONFIG, "topic_config_error_code": TOPIC_DENIED}


async def create_partitions(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    allowed, rejected = await split(request.topics, lambda topic: auth.topic(Operation.ALTER, topic.name))
    response = await proceed(with_fields(request, topics=tuple(allowed)))
    names = dict.fromkeys(topic.name for topic in rejected)
    rows = [{"name": name, "error_code": TOPIC_DENIED, "error_message": None} for name in names]
    return {**response, "results": [*response["results"], *rows]}


def config_check(operation: Operation, results: str, extra: Fields) -> ApiCheck:
    """Return a check that authorizes each config resource by its type. *extra* holds more fields of a denial."""

    def error(auth: RequestAuth, kind: int, name: str) -> ErrorCode:
        if kind == _TOPIC_CONFIG:
            return ErrorCode.NONE if auth.topic(operation, name) else TOPIC_DENIED
        if kind == _GROUP_CONFIG:
            return ErrorCode.NONE if auth.group(operation, name) else GROUP_DENIED
        return ErrorCode.NONE if auth.cluster(operation) else CLUSTER_DENIED

    async def check(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        errors = [
            error(auth, row.resource_type, row.resource_name)
            async for row in iter_yielding(request.resources, YIELD_EVERY)
        ]
        checked = list(zip(request.resources, errors, strict=True))
        response = await proceed(with_fields(request, resources=tuple(row for row, code in checked if not code)))
        rows = [
            {
                "error_code": code,
                "error_message": None,
                "resource_type": row.resource_type,
                "resource_name": row.resource_name,
                **extra,
            }
            for row, code in checked
            if code
        ]
        return {**response, results: [*response[results], *rows]}

    return check


async def offset_for_leader_epoch(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
    if auth.cluster(Operation.CLUSTER_ACTION, quiet=True):  # the permission that brokers use
        return await proceed(request)
    allowed, rejected = await split(request.topics, lambda row: auth.topic(Operation.DESCRIBE, row.topic))
    response = await proceed(with_fields(request, topics=tuple(allowed)))
    extra = {"error_code": TOPIC_DENIED, "leader_epoch": -1, "end_offset": -1}
    denied = [
        {"topic": row.topic, "partitions": [{"partition": part.partition, **extra} for part in row.partitions]}
        for row in rejected
    ]
    return {**response, "topics": [*response["topics"], *denied]}


def partition_check(operation: Operation, extra: Fields) -> ApiCheck:
    """Return a check for an API that lists partitions under `topics`. *extra* holds more fields of a denial."""

    async def check(auth: RequestAuth, request: Any, proceed: Proceed) -> Response:
        allowed, rejected = await split(request.topics, lambda topic: auth.topic(operation, topic.name))
        response = await proceed(with_fields(request, topics=tuple(allowed)))
        denied = [denied_rows(topic, TOPIC_DENIED, **extra) for topic in rejected]
        return {**response, "topics": [*response["topics"], *denied]}

    return check


def denied_rows(topic: Any, error: ErrorCode, **extra: object) -> Fields:
    """Fail every partition of a request's *topic*, which lists either partition structures or plain indexes."""
    is_plain = hasattr(topic, "partition_indexes")
    indexes = topic.partition_indexes if is_plain else [part.partition_index for part in topic.partitions]
    return {"name": topic.name, "partitions": [{"partition_index": n, "error_code": error, **extra} for n in indexes]}
