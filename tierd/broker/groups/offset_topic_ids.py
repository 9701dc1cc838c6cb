"""Topic id support for OffsetCommit and OffsetFetch. From version 10 these APIs use ids; the handlers use names."""

import dataclasses
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final
from uuid import UUID

from kio.index import load_request_schema

from tierd.broker.common.coordinator_ports import NO_OFFSET
from tierd.broker.partitions.manager import PartitionManager
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader
from tierd.wire.schema_decoder import field_specs

_TOPIC_IDS_VERSION: Final = 10
_UNKNOWN_ID: Final = {"error_code": ErrorCode.UNKNOWN_TOPIC_ID}

Fields = dict[str, Any]
Handler = Callable[[RequestHeader, Any], Awaitable[Any]]


def _element_type(entity: type[Any], name: str) -> type[Any]:
    """Return the element class of the array field *name*."""
    element = next(spec.entity for spec in field_specs(entity) if spec.name == name)
    assert element is not None
    return element


_COMMIT_TOPIC: Final = _element_type(load_request_schema(ApiKey.OFFSET_COMMIT, _TOPIC_IDS_VERSION - 1), "topics")
_FETCH_GROUP: Final = _element_type(load_request_schema(ApiKey.OFFSET_FETCH, _TOPIC_IDS_VERSION - 1), "groups")
_FETCH_TOPIC: Final = _element_type(_FETCH_GROUP, "topics")


class OffsetTopicIdAdapter:
    """Wraps the offset handlers, translating topic ids to names in requests and back in responses."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    def wrap(self, table: Mapping[ApiKey, Handler]) -> dict[ApiKey, Handler]:
        return {
            **table,
            ApiKey.OFFSET_COMMIT: self._commit(table[ApiKey.OFFSET_COMMIT]),
            ApiKey.OFFSET_FETCH: self._fetch(table[ApiKey.OFFSET_FETCH]),
        }

    def _commit(self, handler: Handler) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Any:
            if header.version < _TOPIC_IDS_VERSION:
                return await handler(header, request)
            topics, unknown = self._with_names(request.topics, _COMMIT_TOPIC)
            fields: Fields = dict(await handler(header, dataclasses.replace(request, topics=topics)))
            return {**fields, "topics": [*self._with_ids(fields["topics"]), *map(_commit_errors, unknown)]}

        return handle

    def _fetch(self, handler: Handler) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Any:
            if hasattr(request, "groups"):  # drop duplicates, which could make the response huge
                unique = {(group.group_id, group.topics): group for group in request.groups}
                request = dataclasses.replace(request, groups=tuple(unique.values()))
            if header.version < _TOPIC_IDS_VERSION:
                return await handler(header, request)
            groups, unknown = [], {}
            for group in request.groups:
                topics = None
                if group.topics is not None:
                    topics, unknown[group.group_id] = self._with_names(group.topics, _FETCH_TOPIC)
                groups.append(dataclasses.replace(group, topics=topics))
            fields: Fields = dict(await handler(header, dataclasses.replace(request, groups=tuple(groups))))
            rows = [self._group_response(group, unknown.get(group["group_id"], ())) for group in fields["groups"]]
            return {**fields, "groups": rows}

        return handle

    def _group_response(self, group: Fields, unknown: Iterable[Any]) -> Fields:
        topics = self._with_ids(group["topics"])
        if not group["error_code"]:
            topics += map(_fetch_errors, unknown)
        return {**group, "topics": topics}

    def _with_names(self, topics: Iterable[Any], entity: type[Any]) -> tuple[tuple[Any, ...], list[Any]]:
        """Return the known *topics* in version 9 form, and separately those whose id is unknown."""
        named, unknown = [], []
        for topic in topics:
            name = None if topic.topic_id is None else self._partitions.names.get(topic.topic_id.bytes)
            if name is None:
                unknown.append(topic)
                continue
            others = {field.name: getattr(topic, field.name) for field in dataclasses.fields(topic)}
            del others["topic_id"]
            named.append(entity(name=name, **others))
        return tuple(named), unknown

    def _with_ids(self, rows: Iterable[Fields]) -> list[Fields]:
        """Add topic ids to response rows, and drop the rows of deleted topics."""
        pairs = [(row, self._partitions.topic(row["name"])) for row in rows]
        return [{**row, "topic_id": UUID(bytes=topic.id.raw)} for row, topic in pairs if topic is not None]


def _commit_errors(topic: Any) -> Fields:
    rows = [{"partition_index": part.partition_index, **_UNKNOWN_ID} for part in topic.partitions]
    return {"topic_id": topic.topic_id, "partitions": rows}


def _fetch_errors(topic: Any) -> Fields:
    rows = [{"partition_index": index, **NO_OFFSET, **_UNKNOWN_ID} for index in topic.partition_indexes]
    return {"topic_id": topic.topic_id, "partitions": rows}
