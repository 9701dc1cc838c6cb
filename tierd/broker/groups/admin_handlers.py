"""Handlers for ListGroups, DescribeGroups, DeleteGroups and OffsetDelete.

A group id that has offsets but was never joined is reported as an empty group without a protocol type.
"""

from collections.abc import Iterator
from typing import Any, Final

from tierd.broker.common.acl_operations import GROUP_OPERATIONS, OPERATIONS_OMITTED
from tierd.broker.common.coordinator_ports import Fields, Handler, TopicLookup
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.groups.classic.consumer_protocol import CONSUMER
from tierd.broker.groups.classic.group import ClassicGroup
from tierd.broker.groups.classic.model import Member, State
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.errors import CoordinatorNotAvailable
from tierd.broker.groups.shard import Shard
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader
from tierd.wire.offset_records import CommitKey

_CLASSIC, _CONSUMER = "classic", "consumer"
_YIELD_EVERY: Final = 50
"""Groups processed before yielding to the event loop."""
_NOT_FOUND_VERSION: Final = 6
"""Earlier versions of DescribeGroups report an unknown group as Dead."""


class GroupAdminHandlers:
    """Lists, describes and deletes groups of both protocols, and deletes their offsets."""

    def __init__(self, coordinator: GroupCoordinator, topics: TopicLookup) -> None:
        self._coordinator = coordinator
        self._topics = topics

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.LIST_GROUPS: self.list,
            ApiKey.DESCRIBE_GROUPS: self.describe,
            ApiKey.DELETE_GROUPS: self.delete,
            ApiKey.OFFSET_DELETE: self.delete_offsets,
        }

    async def list(self, header: RequestHeader, request: Any) -> Fields:
        """List all groups that match the state and type filters, which are case-insensitive."""
        states = {state.lower() for state in getattr(request, "states_filter", ())}
        types = {kind.lower() for kind in getattr(request, "types_filter", ())}
        unavailable: Fields = {"error_code": ErrorCode.COORDINATOR_NOT_AVAILABLE, "groups": ()}
        if self._coordinator.outdated_partitions:
            return unavailable
        try:
            shards = await self._coordinator.load_all()
        except CoordinatorNotAvailable:
            return unavailable
        rows = [row for shard in shards for row in _list_rows(shard)]
        matching = [row for row in rows if not types or row["group_type"] in types]
        matching = [row for row in matching if not states or row["group_state"].lower() in states]
        return {"error_code": ErrorCode.NONE, "groups": matching}

    async def describe(self, header: RequestHeader, request: Any) -> Fields:
        requested = getattr(request, "include_authorized_operations", False)
        operations = GROUP_OPERATIONS if requested else OPERATIONS_OMITTED
        groups = [
            {**await self._describe(group_id, header.version), "authorized_operations": operations}
            async for group_id in iter_yielding(dict.fromkeys(request.groups), _YIELD_EVERY)
        ]
        return {"groups": groups}

    async def _describe(self, group_id: str, version: int) -> Fields:
        try:
            shard = await self._coordinator.shard(group_id)
        except CoordinatorNotAvailable:
            return {"group_id": group_id, "error_code": ErrorCode.COORDINATOR_NOT_AVAILABLE}
        group = shard.groups.get(group_id)
        if group is not None:
            return _describe_classic(group)
        if group_id not in shard.consumers and shard.has_offsets(group_id):
            return {"group_id": group_id, "group_state": State.EMPTY.value}
        missing: Fields = {"group_id": group_id, "group_state": State.DEAD.value}
        if version < _NOT_FOUND_VERSION:
            return missing
        reason = "is not a classic group" if group_id in shard.consumers else "not found"
        return {**missing, "error_code": ErrorCode.GROUP_ID_NOT_FOUND, "error_message": f"Group {group_id} {reason}."}

    async def delete(self, header: RequestHeader, request: Any) -> Fields:
        """Delete groups and their offsets. A group that has members cannot be deleted."""
        names = iter_yielding(request.groups_names, _YIELD_EVERY)
        rows = [{"group_id": name, "error_code": await self._delete(name)} async for name in names]
        return {"results": rows}

    async def _delete(self, group_id: str) -> ErrorCode:
        try:
            shard = await self._coordinator.shard(group_id)
            group, offsets = shard.groups.get(group_id), shard.offsets_of(group_id)
            consumers = shard.consumers.get(group_id)
            if group is None and consumers is None and not offsets:
                return ErrorCode.GROUP_ID_NOT_FOUND
            if consumers is not None and consumers.state.members:
                return ErrorCode.NON_EMPTY_GROUP
            if group is not None and group.state is not State.EMPTY:
                return ErrorCode.NON_EMPTY_GROUP
            self._coordinator.delete(shard, offsets, [group_id])
        except CoordinatorNotAvailable:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        return ErrorCode.NONE

    async def delete_offsets(self, header: RequestHeader, request: Any) -> Fields:
        """Delete offsets of topics that no member subscribes to. A missing offset is not an error."""
        try:
            shard = await self._coordinator.shard(request.group_id)
        except CoordinatorNotAvailable:
            return {"error_code": ErrorCode.COORDINATOR_NOT_AVAILABLE}
        group_error = _check_offset_delete(shard, request.group_id)
        if group_error is not ErrorCode.NONE:
            return {"error_code": group_error}
        known = shard.offsets_of(request.group_id)
        requested = [(topic.name, part.partition_index) for topic in request.topics for part in topic.partitions]
        errors = {tp: self._check_partition(shard, request.group_id, *tp) for tp in requested}
        keys = [CommitKey(request.group_id, *tp) for tp, error in errors.items() if error is ErrorCode.NONE]
        try:
            self._coordinator.delete(shard, [key for key in keys if key in known])
        except CoordinatorNotAvailable:
            return {"error_code": ErrorCode.COORDINATOR_NOT_AVAILABLE}
        return {"error_code": ErrorCode.NONE, "topics": [_topic_result(topic, errors) for topic in request.topics]}

    def _check_partition(self, shard: Shard, group_id: str, topic: str, index: int) -> ErrorCode:
        if self._topics.topic_id(topic, index) is None:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC if shard.is_subscribed(group_id, topic) else ErrorCode.NONE


def _list_rows(shard: Shard) -> Iterator[dict[str, str]]:
    for group_id in shard.group_ids():
        group, consumers = shard.groups.get(group_id), shard.consumers.get(group_id)
        state = (State.EMPTY if group is None else group.state).value
        yield {
            "group_id": group_id,
            "protocol_type": CONSUMER if consumers else (None if group is None else group.protocol_type) or "",
            "group_state": consumers.state.name if consumers else state,
            "group_type": _CONSUMER if consumers else _CLASSIC,
        }


def _describe_classic(group: ClassicGroup) -> Fields:
    """Describe a classic group. The protocol and member metadata are included only while it is Stable."""
    protocol = group.protocol if group.state is State.STABLE else None
    return {
        "group_id": group.id,
        "group_state": group.state.value,
        "protocol_type": group.protocol_type or "",
        "protocol_data": protocol or "",
        "members": [_describe_member(member, protocol) for member in group.members.values()],
    }


def _describe_member(member: Member, protocol: str | None) -> Fields:
    return {
        "member_id": member.id,
        "group_instance_id": member.instance_id,
        "client_id": member.client_id,
        "client_host": member.client_host,
        "member_metadata": b"" if protocol is None else member.metadata(protocol),
        "member_assignment": member.assignment,
    }


def _check_offset_delete(shard: Shard, group_id: str) -> ErrorCode:
    if not group_id:
        return ErrorCode.INVALID_GROUP_ID
    group = shard.groups.get(group_id)
    if group is None:
        known = group_id in shard.consumers or shard.offsets_of(group_id)
        return ErrorCode.NONE if known else ErrorCode.GROUP_ID_NOT_FOUND
    if group.state is not State.EMPTY and group.protocol_type != CONSUMER:
        return ErrorCode.NON_EMPTY_GROUP  # the subscriptions of other protocol types are opaque
    return ErrorCode.NONE


def _topic_result(topic: Any, errors: dict[tuple[str, int], ErrorCode]) -> Fields:
    indexes = [part.partition_index for part in topic.partitions]
    rows = [{"partition_index": index, "error_code": errors[topic.name, index]} for index in indexes]
    return {"name": topic.name, "partitions": rows}
