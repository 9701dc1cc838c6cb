"""Handlers for FindCoordinator and the classic membership APIs: JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

import asyncio
import logging
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

from tierd.broker.common.ports import Fields, Handler
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.groups.classic_group import ClassicGroup
from tierd.broker.groups.classic_model import JoinRequest, JoinResult, SyncRequest, SyncResult
from tierd.broker.groups.consumer_group_manager import ClassicMemberAdapter
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.offset_handlers import OffsetHandlers, TxnOffsetCommitHandler
from tierd.broker.groups.shard import CoordinatorNotAvailable, GroupMemoryFull, GroupRecordTooLarge, Shard
from tierd.broker.topics.manager import TopicLookup
from tierd.broker.transactions.coordinator import TransactionCoordinator
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)


_Lookup = tuple[Shard, ClassicGroup] | Shard | ErrorCode
"""A classic group with its shard, only the shard for a KIP-848 group, or an error."""

_GROUP, _TRANSACTION = 0, 1
_YIELD_EVERY: Final = 200
"""Request elements processed before yielding to the event loop."""
_MAX_PROTOCOLS: Final = 100
"""Maximum number of protocols per member, because every join examines all of them."""
_SYNC_PROTOCOL_VERSION: Final = 5


class GroupHandlers:
    """Serves the classic membership APIs. `table` also includes the offset commit and fetch handlers."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        topics: TopicLookup,
        locate_node: Callable[[str], tuple[int, str, int]],
        *,
        verifier: TransactionCoordinator,
        classic_members: ClassicMemberAdapter,
        topic_filter: Callable[[RequestHeader], Callable[[str], bool]] = lambda header: lambda topic: True,
        new_id: Callable[[], str] = lambda: str(uuid.uuid4()),
    ) -> None:
        """*locate_node* returns this node's id, host and port as advertised on a listener."""
        self._coordinator = coordinator
        self._locate_node = locate_node
        self._new_id = new_id
        self._classic_members = classic_members
        self._topic_filter = topic_filter
        self._offsets = OffsetHandlers(coordinator, topics)
        self._txn_offsets = TxnOffsetCommitHandler(coordinator, self._offsets, verifier)

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.FIND_COORDINATOR: self.find_coordinator,
            ApiKey.JOIN_GROUP: self.join_group,
            ApiKey.SYNC_GROUP: self.sync_group,
            ApiKey.HEARTBEAT: self.heartbeat,
            ApiKey.LEAVE_GROUP: self.leave_group,
            ApiKey.OFFSET_COMMIT: self._offsets.commit,
            ApiKey.OFFSET_FETCH: self._offsets.fetch,
            ApiKey.TXN_OFFSET_COMMIT: self._txn_offsets,
        }

    async def find_coordinator(self, header: RequestHeader, request: Any) -> Fields:
        key_type = getattr(request, "key_type", _GROUP)
        if header.version < 4:
            lookup = self._locate(key_type, request.key, header.session.listener)
            # Kafka was observed to send the message "NONE" here, and an empty one in later versions.
            message = "NONE" if lookup["error_code"] == ErrorCode.NONE else lookup["error_message"]
            return {**lookup, "error_message": message}
        listener = header.session.listener
        keys = iter_yielding(request.coordinator_keys, _YIELD_EVERY)
        rows = [{"key": key, **self._locate(key_type, key, listener)} async for key in keys]
        return {"coordinators": rows}

    def _locate(self, key_type: int, key: str, listener: str) -> Fields:
        if key_type not in (_GROUP, _TRANSACTION):
            return _no_coordinator(ErrorCode.INVALID_REQUEST, f"key type {key_type} is not supported")
        # Clients wait for a coordinator, whereas librdkafka passes a coordinator's errors on to the application.
        # The disk that has lost offsets has lost the state of transactions too, so their producers will be fenced.
        groups = self._coordinator
        is_outdated = groups.is_outdated(key) if key_type == _GROUP else groups.outdated_partitions
        if is_outdated:
            return _no_coordinator(ErrorCode.COORDINATOR_NOT_AVAILABLE, "no coordinator is available")
        node_id, host, port = self._locate_node(listener)
        return {"error_code": ErrorCode.NONE, "error_message": "", "node_id": node_id, "host": host, "port": port}

    async def join_group(self, header: RequestHeader, request: Any) -> Fields:
        """Handle JoinGroup. The response is sent when the join phase of the rebalance completes."""
        result = self._validate_join(request) or await self._join(header, request)
        missing = None if header.version >= 7 else ""
        return {
            "error_code": result.error,
            "generation_id": -1 if result.generation is None else result.generation,
            "protocol_type": result.protocol_type,
            "protocol_name": missing if result.protocol is None else result.protocol,
            "leader": result.leader,
            "skip_assignment": result.skip_assignment,
            "member_id": result.member_id,
            "members": [
                {"member_id": member.id, "group_instance_id": member.instance_id, "metadata": member.metadata}
                for member in result.members
            ],
        }

    def _validate_join(self, request: Any) -> JoinResult | None:
        limits = self._coordinator.limits
        if not request.group_id:
            error = ErrorCode.INVALID_GROUP_ID
        elif not limits.min_session_timeout_ms <= _ms(request.session_timeout) <= limits.max_session_timeout_ms:
            error = ErrorCode.INVALID_SESSION_TIMEOUT
        elif not request.protocol_type or not 0 < len(request.protocols) <= _MAX_PROTOCOLS:
            error = ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        else:
            return None
        return JoinResult(error=error, member_id=request.member_id)

    async def _join(self, header: RequestHeader, request: Any) -> JoinResult:
        ticket: asyncio.Future[JoinResult] = asyncio.get_running_loop().create_future()
        join_request = self._to_join(header, request, ticket)
        try:
            shard = await self._coordinator.shard(request.group_id)
            consumers = shard.consumers.get(request.group_id)
            if consumers is not None and consumers.state.members:
                result = self._classic_members.join(shard, request.group_id, join_request, self._topic_filter(header))
                if result is not None:
                    return result
            if request.member_id and request.group_id not in shard.groups:
                return JoinResult(error=ErrorCode.UNKNOWN_MEMBER_ID, member_id=request.member_id)
            if request.group_id in shard.consumers:
                self._coordinator.delete(shard, (), [request.group_id])
            group = self._coordinator.admit(shard, request.group_id, join_request)
        except CoordinatorNotAvailable:
            return JoinResult(error=ErrorCode.COORDINATOR_NOT_AVAILABLE, member_id=request.member_id)
        except (GroupRecordTooLarge, GroupMemoryFull) as error:
            log_fields = {"group": request.group_id, "client": header.client_id, "why": str(error)}
            log.warning("JoinGroup rejected", extra=log_fields)
            # UNKNOWN_SERVER_ERROR is what Kafka returns when it fails to write an oversized group.
            code = ErrorCode.POLICY_VIOLATION if isinstance(error, GroupMemoryFull) else ErrorCode.UNKNOWN_SERVER_ERROR
            return JoinResult(error=code, member_id=request.member_id)
        self._coordinator.execute(shard, group, group.join(join_request, self._coordinator.now_ms()))
        result = await self._await_response(shard, group, ticket)
        if result.error not in (ErrorCode.NONE, ErrorCode.MEMBER_ID_REQUIRED):
            self._recount(shard, group)
        return result

    def _to_join(self, header: RequestHeader, request: Any, ticket: asyncio.Future[JoinResult]) -> JoinRequest:
        instance_id = getattr(request, "group_instance_id", None)
        return JoinRequest(
            ticket=ticket,
            member_id=request.member_id,
            new_id=f"{instance_id or header.client_id or ''}-{self._new_id()}",
            instance_id=instance_id,
            client_id=header.client_id or "",
            client_host=header.client_host,
            session_timeout_ms=_ms(request.session_timeout),
            rebalance_timeout_ms=_ms(getattr(request, "rebalance_timeout", request.session_timeout)),
            protocol_type=request.protocol_type,
            protocols=tuple((protocol.name, protocol.metadata) for protocol in request.protocols),
            id_required=header.version >= 4,
            supports_skip=header.version >= 9,
        )

    async def _await_response[Result: (JoinResult, SyncResult)](
        self, shard: Shard, group: ClassicGroup, ticket: asyncio.Future[Result]
    ) -> Result:
        """Wait for the state machine's response. Cancellation means that the client disconnected."""
        try:
            return await ticket
        except asyncio.CancelledError:
            now_ms = self._coordinator.now_ms()
            group.abandon(ticket, now_ms)
            self._coordinator.execute(shard, group, group.tick(now_ms))
            self._recount(shard, group)
            raise

    def _recount(self, shard: Shard, group: ClassicGroup) -> None:
        """Update the group's memory usage, unless it was removed and its memory is already released."""
        if shard.groups.get(group.id) is group:
            self._coordinator.memory.recount(group)

    async def _find(self, group_id: str) -> _Lookup:
        if not group_id:
            return ErrorCode.INVALID_GROUP_ID
        try:
            shard = await self._coordinator.shard(group_id)
        except CoordinatorNotAvailable:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        group = shard.groups.get(group_id)
        if group is not None:
            return shard, group
        return shard if group_id in shard.consumers else ErrorCode.UNKNOWN_MEMBER_ID

    async def sync_group(self, header: RequestHeader, request: Any) -> Fields:
        """Handle SyncGroup. The response is sent when the leader has provided the assignment."""
        if header.version >= _SYNC_PROTOCOL_VERSION and None in (request.protocol_type, request.protocol_name):
            return {"error_code": ErrorCode.INCONSISTENT_GROUP_PROTOCOL}
        lookup = await self._find(request.group_id)
        result = SyncResult(error=lookup) if isinstance(lookup, ErrorCode) else await self._sync(lookup, request)
        return {
            "error_code": result.error,
            "protocol_type": result.protocol_type,
            "protocol_name": result.protocol,
            "assignment": result.assignment,
        }

    async def _sync(self, lookup: tuple[Shard, ClassicGroup] | Shard, request: Any) -> SyncResult:
        ticket: asyncio.Future[SyncResult] = asyncio.get_running_loop().create_future()
        sync_request = SyncRequest(
            ticket=ticket,
            member_id=request.member_id,
            instance_id=getattr(request, "group_instance_id", None),
            generation=request.generation_id,
            protocol_type=getattr(request, "protocol_type", None),
            protocol=getattr(request, "protocol_name", None),
            assignments={row.member_id: row.assignment for row in request.assignments},
        )
        if isinstance(lookup, Shard):
            return self._classic_members.sync(lookup, request.group_id, sync_request)
        shard, group = lookup
        self._coordinator.execute(shard, group, group.sync(sync_request, self._coordinator.now_ms()))
        return await self._await_response(shard, group, ticket)

    async def heartbeat(self, header: RequestHeader, request: Any) -> Fields:
        lookup = await self._find(request.group_id)
        if isinstance(lookup, ErrorCode):
            return {"error_code": lookup}
        instance_id = getattr(request, "group_instance_id", None)
        if isinstance(lookup, Shard):
            identity = request.member_id, instance_id, request.generation_id
            return {"error_code": self._classic_members.heartbeat(lookup, request.group_id, *identity)}
        shard, group = lookup
        now_ms = self._coordinator.now_ms()
        error = group.heartbeat(request.member_id, instance_id, request.generation_id, now_ms)
        self._coordinator.schedule(shard, group)
        return {"error_code": error}

    async def leave_group(self, header: RequestHeader, request: Any) -> Fields:
        """Handle LeaveGroup. Before version 3, one member leaves per request. Later versions return an error code for
        each member."""
        lookup = await self._find(request.group_id)
        if header.version < 3:
            leaving = [(request.member_id, None)]
        elif isinstance(lookup, ErrorCode) and lookup is not ErrorCode.UNKNOWN_MEMBER_ID:
            return {"error_code": lookup}
        else:
            leaving = [(member.member_id, member.group_instance_id) for member in request.members]
        pending = iter_yielding(leaving, _YIELD_EVERY)
        errors = [self._leave(lookup, request.group_id, *member) async for member in pending]
        if isinstance(lookup, tuple):
            self._recount(*lookup)
        if header.version < 3:
            return {"error_code": errors[0]}
        members = [
            {"member_id": member_id, "group_instance_id": instance_id, "error_code": error}
            for (member_id, instance_id), error in zip(leaving, errors, strict=True)
        ]
        return {"error_code": ErrorCode.NONE, "members": members}

    def _leave(self, lookup: _Lookup, group_id: str, member_id: str, instance_id: str | None) -> ErrorCode:
        if isinstance(lookup, ErrorCode):
            return lookup
        if isinstance(lookup, Shard):
            if group_id not in lookup.consumers:  # downgraded or deleted while this request was being processed
                return ErrorCode.UNKNOWN_MEMBER_ID
            return self._classic_members.leave(lookup, group_id, member_id, instance_id)
        shard, group = lookup
        error, actions = group.leave(member_id, instance_id, self._coordinator.now_ms())
        self._coordinator.execute(shard, group, actions)
        return error


def _ms(time: timedelta) -> int:
    return round(time.total_seconds() * 1000)


def _no_coordinator(error: ErrorCode, message: str) -> Fields:
    return {"error_code": error, "error_message": message, "node_id": -1, "host": "", "port": -1}
