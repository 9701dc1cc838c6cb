"""Lists, describes and deletes groups and offsets: by request, or when they expire (KIP-211)."""

import asyncio
import logging
from collections.abc import Iterator
from typing import Any, Final

from tierd.base.clock_guard import ClockGuard
from tierd.broker.common.ports import Fields, Handler
from tierd.broker.common.tasks import iter_yielding, wait_for_event
from tierd.broker.groups.classic_group import ClassicGroup
from tierd.broker.groups.classic_model import CONSUMER, Member, State
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.shard import CoordinatorNotAvailable, Shard
from tierd.broker.security.acl_binding import GROUP_OPERATIONS, OPERATIONS_OMITTED
from tierd.broker.topics.manager import TopicLookup
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.offset_records import CommitKey, OffsetCommit
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)

# --- Handlers for ListGroups, DescribeGroups, DeleteGroups and OffsetDelete.
# A group id that has offsets but was never joined is reported as an empty group without a protocol type.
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


# --- Expiration of committed offsets and empty groups, following KIP-211.
# | group | offsets that can expire | retention is counted from |
# |---|---|---|
# | empty | all | the time the last member left |
# | never had members | all | the commit |
# | classic and stable, with known subscriptions | those of unsubscribed topics | the commit |
# | KIP-848 | those of unsubscribed topics | the commit, or the time the last member left |
# | any other | none | |
#
# A commit with its own expiry time uses that instead. An offset with a pending transactional commit is kept. A group
# without members and offsets is deleted.
_EXPIRATIONS_PER_YIELD = 100
"""Groups processed before yielding to the event loop."""


def expired_offsets(shard: Shard, group_id: str, *, now_ms: int, retention_ms: int) -> Iterator[CommitKey]:
    """Yield the group's offsets that have expired at wall-clock time *now_ms*."""
    group = shard.groups.get(group_id)
    if group is not None and not _may_expire(group):
        return
    empty_ms = _empty_since_ms(shard, group_id)
    for (topic, partition), commit in shard.commits.get(group_id, {}).items():
        key = CommitKey(group_id, topic, partition)
        subscribed = shard.is_subscribed(group_id, topic)
        if key not in shard.pending and not subscribed and _is_expired(commit, empty_ms, now_ms, retention_ms):
            yield key


def _may_expire(group: ClassicGroup) -> bool:
    """Return whether the group's state allows expiration. One that was never joined is treated like no group."""
    if group.protocol_type is None or group.state is State.EMPTY:
        return group.is_idle
    return group.state is State.STABLE and group.subscribed_topics() is not None


def _empty_since_ms(shard: Shard, group_id: str) -> int | None:
    """Return when the last member left, or None if the group has members or never had any."""
    group, consumers = shard.groups.get(group_id), shard.consumers.get(group_id)
    if consumers is not None:
        return None if consumers.state.members else consumers.emptied_ms
    return None if group is None or group.protocol_type is None or group.members else group.changed_ms


def _is_expired(commit: OffsetCommit, empty_ms: int | None, now_ms: int, retention_ms: int) -> bool:
    if commit.expire_ms is not None:
        return now_ms >= commit.expire_ms
    # Kafka uses only the time the group became empty, but an administrator may have reset the offset since.
    return now_ms - max(commit.commit_ms, empty_ms or 0) >= retention_ms


class OffsetExpiration:
    """Checks all groups for expired offsets every *every_ms* until `stop` is called. Event loop thread only."""

    def __init__(
        self, coordinator: GroupCoordinator, clock_guard: ClockGuard, *, retention_ms: int, every_ms: int
    ) -> None:
        self._coordinator = coordinator
        self._clock_guard = clock_guard
        self._retention_ms = retention_ms
        self._every_ms = every_ms
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        self._stopped.set()

    async def run(self) -> None:
        """Wait one interval before the first check, so that consumers can rejoin after a broker restart."""
        while not await wait_for_event(self._stopped, self._every_ms / 1000):
            await self.step()

    async def step(self) -> None:
        """Run one check. After a read or write failure, the remaining groups wait for the next one."""
        offsets = groups = 0
        try:
            for shard in await self._coordinator.load_all():
                async for group_id in iter_yielding(shard.group_ids(), _EXPIRATIONS_PER_YIELD):
                    counts = self._expire_group(shard, group_id)
                    offsets, groups = offsets + counts[0], groups + counts[1]
        except CoordinatorNotAvailable as error:
            log.warning("cannot expire offsets", extra={"why": str(error)})
        if offsets or groups:
            log.info("offsets expired", extra={"offsets": offsets, "groups": groups})

    def _expire_group(self, shard: Shard, group_id: str) -> tuple[int, int]:
        """Delete what has expired, and return the numbers of offsets and groups deleted."""
        now_ms = self._clock_guard.expiry_time_ms(self._retention_ms)
        keys = list(expired_offsets(shard, group_id, now_ms=now_ms, retention_ms=self._retention_ms))
        group, consumers = shard.groups.get(group_id), shard.consumers.get(group_id)
        empty = not consumers.state.members if consumers is not None else group is not None and group.is_idle
        delete_group = empty and shard.offsets_of(group_id) <= set(keys)
        if keys or delete_group:
            self._coordinator.delete(shard, keys, [group_id] if delete_group else ())
        return len(keys), int(delete_group)
