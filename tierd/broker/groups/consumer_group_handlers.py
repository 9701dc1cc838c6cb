"""Handlers for the KIP-848 APIs ConsumerGroupHeartbeat and ConsumerGroupDescribe."""

import logging
import uuid
from collections.abc import Callable
from typing import Any, Final

from tierd.base.ids import Uuid
from tierd.broker.common.ports import ApiError, Fields, Handler, group_by_topic
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.groups.consumer.group import ConsumerGroup, check_pattern
from tierd.broker.groups.consumer.state_machine import (
    JOINING,
    LEAVING,
    STATIC_LEAVE,
    ConsumerMember,
    Heartbeat,
    PartitionSet,
    select_assignor,
)
from tierd.broker.groups.consumer_group_manager import ConsumerGroupManager
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.shard import CoordinatorNotAvailable
from tierd.broker.security.acl_binding import GROUP_OPERATIONS, OPERATIONS_OMITTED
from tierd.broker.topics.manager import TopicLookup
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)


_MEMBER_ID_VERSION: Final = 1
"""From this version, the client generates its member id. Before it, the coordinator does."""
_CLASSIC_MEMBER, _CONSUMER_MEMBER = 0, 1
_YIELD_EVERY: Final = 50
"""Groups processed before yielding to the event loop."""


class ConsumerGroupHandlers:
    """The request handlers of the KIP-848 consumer group protocol."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        groups: ConsumerGroupManager,
        topics: TopicLookup,
        *,
        new_id: Callable[[], str] = lambda: str(Uuid(uuid.uuid4().bytes)),
        topic_filter: Callable[[RequestHeader], Callable[[str], bool]] = lambda header: lambda topic: True,
    ) -> None:
        """*topic_filter* returns a predicate for the topics that a request's sender is authorized to describe."""
        self._coordinator = coordinator
        self._groups = groups
        self._topics = topics
        self._new_id = new_id
        self._topic_filter = topic_filter

    def table(self) -> dict[ApiKey, Handler]:
        return {ApiKey.CONSUMER_GROUP_HEARTBEAT: self.heartbeat, ApiKey.CONSUMER_GROUP_DESCRIBE: self.describe}

    async def heartbeat(self, header: RequestHeader, request: Any) -> Fields:
        interval_ms = self._coordinator.limits.consumer_heartbeat_ms
        try:
            _validate(request, header.version)
            member_id = request.member_id or self._new_id()
            beat = _to_heartbeat(header, request, member_id)
            result = await self._groups.heartbeat(request.group_id, beat, self._topic_filter(header))
        except ApiError as error:
            log.debug("heartbeat rejected", extra={"group": request.group_id, "why": str(error)})
            return {"error_code": error.code, "error_message": str(error)}
        if result is None:
            return {"error_code": ErrorCode.NONE, "member_id": member_id, "member_epoch": request.member_epoch}
        send_assignment = result.reassigned or request.member_epoch == JOINING or _is_full(request)
        return {
            "error_code": ErrorCode.NONE,
            "member_id": member_id,
            "member_epoch": result.member.epoch,
            "heartbeat_interval": interval_ms,
            "assignment": {"topic_partitions": _by_topic(result.member.assigned)} if send_assignment else None,
        }

    async def describe(self, header: RequestHeader, request: Any) -> Fields:
        operations = GROUP_OPERATIONS if request.include_authorized_operations else OPERATIONS_OMITTED
        groups = []
        async for group_id in iter_yielding(dict.fromkeys(request.group_ids), _YIELD_EVERY):
            row = await self._describe_group(group_id)
            groups.append({**row, "authorized_operations": OPERATIONS_OMITTED if row["error_code"] else operations})
        return {"groups": groups}

    async def _describe_group(self, group_id: str) -> Fields:
        try:
            shard = await self._coordinator.shard(group_id)
        except CoordinatorNotAvailable as error:
            return _error_row(group_id, ErrorCode.COORDINATOR_NOT_AVAILABLE, str(error))
        group = shard.consumers.get(group_id)
        if group is not None:
            return self._group_row(group)
        other = group_id in shard.groups or shard.has_offsets(group_id)
        message = f"Group {group_id} is not a consumer group." if other else f"Group {group_id} not found."
        return _error_row(group_id, ErrorCode.GROUP_ID_NOT_FOUND, message)

    def _group_row(self, group: ConsumerGroup) -> Fields:
        state = group.state
        return {
            "error_code": ErrorCode.NONE,
            "error_message": None,
            "group_id": group.id,
            "group_state": state.name,
            "group_epoch": state.epoch,
            "assignment_epoch": state.assignment_epoch,
            "assignor_name": select_assignor(state.members),
            "members": [self._member_row(member, state.target_of(member.id)) for member in state.members.values()],
        }

    def _member_row(self, member: ConsumerMember, target: PartitionSet) -> Fields:
        return {
            "member_id": member.id,
            "instance_id": member.instance_id,
            "rack_id": member.rack_id,
            "member_epoch": member.epoch,
            "client_id": member.client_id,
            "client_host": member.client_host,
            "subscribed_topic_names": sorted(member.topics),
            "subscribed_topic_regex": member.pattern or "",
            "assignment": {"topic_partitions": self._with_names(member.assigned | member.revoking)},
            "target_assignment": {"topic_partitions": self._with_names(target)},
            "member_type": _CONSUMER_MEMBER if member.classic is None else _CLASSIC_MEMBER,
        }

    def _with_names(self, tps: PartitionSet) -> list[Fields]:
        """Group partitions by topic and add the topic names. Deleted topics are omitted."""
        rows = ((row, self._topics.name_of(Uuid(row["topic_id"].bytes))) for row in _by_topic(tps))
        return [{**row, "topic_name": name} for row, name in rows if name is not None]


def _validate(request: Any, version: int) -> None:
    """Raise ApiError if the request is invalid regardless of the group's state."""
    epoch: int = request.member_epoch
    checks = [
        (not request.group_id, "GroupId can't be empty."),
        (request.instance_id == "", "InstanceId can't be empty."),
        (request.rack_id == "", "RackId can't be empty."),
        (not request.member_id and (version >= _MEMBER_ID_VERSION or epoch != JOINING), "MemberId can't be empty."),
        (epoch == JOINING and _timeout_ms(request) is None, "RebalanceTimeoutMs must be provided in first request."),
        (epoch == JOINING and request.topic_partitions != (), "TopicPartitions must be empty when (re-)joining."),
        (epoch == JOINING and not _has_subscription(request), "SubscribedTopicNames must be set in first request."),
        (epoch == STATIC_LEAVE and request.instance_id is None, "InstanceId can't be null."),
        (epoch < STATIC_LEAVE, "MemberEpoch is invalid."),
    ]
    for failed, message in checks:
        if failed:
            raise ApiError(ErrorCode.INVALID_REQUEST, message)
    pattern = _pattern(request)
    if pattern and epoch > LEAVING:
        check_pattern(pattern)


def _pattern(request: Any) -> str | None:
    """Return the subscription regex, or None if it is unchanged or this version has no such field."""
    return getattr(request, "subscribed_topic_regex", None)


def _has_subscription(request: Any) -> bool:
    return request.subscribed_topic_names is not None or bool(_pattern(request))


def _is_full(request: Any) -> bool:
    """Return whether the member resent all its fields, in which case the response includes its assignment."""
    has_topics = request.subscribed_topic_names is not None and request.topic_partitions is not None
    return has_topics and _timeout_ms(request) is not None


def _timeout_ms(request: Any) -> int | None:
    value = round(request.rebalance_timeout.total_seconds() * 1000)
    return None if value < 0 else value


def _to_heartbeat(header: RequestHeader, request: Any, member_id: str) -> Heartbeat:
    topics, owned = request.subscribed_topic_names, request.topic_partitions
    return Heartbeat(
        member_id=member_id,
        epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        client_id=header.client_id or "",
        client_host=header.client_host,
        rebalance_timeout_ms=_timeout_ms(request),
        topics=None if topics is None else frozenset(topics),
        pattern=_pattern(request),
        assignor=request.server_assignor,
        owned=None if owned is None else frozenset(_partition_ids(owned)),
    )


def _partition_ids(rows: Any) -> list[tuple[Uuid, int]]:
    return [(Uuid(row.topic_id.bytes), n) for row in rows if row.topic_id is not None for n in row.partitions]


def _by_topic(tps: PartitionSet) -> list[dict[str, Any]]:
    return [{"topic_id": uuid.UUID(bytes=key.raw), "partitions": rows} for key, rows in group_by_topic(tps).items()]


def _error_row(group_id: str, error: ErrorCode, message: str) -> Fields:
    return {"group_id": group_id, "error_code": error, "error_message": message, "assignor_name": "", "members": ()}
