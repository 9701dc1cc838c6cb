"""Serves JoinGroup, SyncGroup, Heartbeat and LeaveGroup for the classic members of a KIP-848 group.

Such a member's generation is its member epoch. There is no leader: SyncGroup returns the broker's assignment. When that
changes, Heartbeat makes the member rejoin, and its subscription reports the partitions that it still owns.
"""

from collections.abc import Callable

from tierd.broker.common.coordinator_ports import ApiError, TopicLookup
from tierd.broker.groups.classic.consumer_protocol import CONSUMER, ConsumerProtocolError, read_subscription
from tierd.broker.groups.classic.model import JoinRequest, JoinResult, State, SyncRequest, SyncResult
from tierd.broker.groups.consumer.group import ConsumerGroup
from tierd.broker.groups.consumer.migration import classic_assignment, shared_protocols, to_partition_ids
from tierd.broker.groups.consumer.model import (
    JOINING,
    STATIC_LEAVE,
    ClassicMetadata,
    ConsumerMember,
    ConsumerState,
    Heartbeat,
    MemberState,
)
from tierd.broker.groups.consumer.reconciliation import still_owned
from tierd.broker.groups.consumer_group_manager import ConsumerGroupManager
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.shard import Shard
from tierd.wire.errors import ErrorCode


class ClassicMemberAdapter:
    """Serves the requests of classic-protocol members that belong to a KIP-848 group.

    Every method requires that *group_id* is a KIP-848 group in *shard*. Event loop thread only.
    """

    def __init__(self, coordinator: GroupCoordinator, groups: ConsumerGroupManager, topics: TopicLookup) -> None:
        self._coordinator = coordinator
        self._groups = groups
        self._topics = topics

    def join(
        self, shard: Shard, group_id: str, request: JoinRequest, is_visible: Callable[[str], bool]
    ) -> JoinResult | None:
        """Handle JoinGroup for a classic member of a KIP-848 group.

        Return None if the group was downgraded and is rebalancing; the caller then joins the classic group.
        """
        group = shard.consumers[group_id]
        member_id = request.member_id or request.new_id
        shared = set(shared_protocols(group.state, excluding=member_id))
        supported = {name for name, _ in request.protocols}
        if request.protocol_type != CONSUMER or (shared and shared.isdisjoint(supported)):
            return JoinResult(error=ErrorCode.INCONSISTENT_GROUP_PROTOCOL, member_id=request.member_id)
        if not request.member_id and request.instance_id is None and request.id_required:
            return JoinResult(error=ErrorCode.MEMBER_ID_REQUIRED, member_id=request.new_id)
        if request.member_id and request.instance_id is not None:
            static = group.state.by_instance(request.instance_id)
            if static is None or static.id != request.member_id:
                id_error = ErrorCode.UNKNOWN_MEMBER_ID if static is None else ErrorCode.FENCED_INSTANCE_ID
                return JoinResult(error=id_error, member_id=request.member_id)
        try:
            beat = self._to_heartbeat(group.state, request, member_id)
            member = self._groups.apply_heartbeat(shard, group, beat, is_visible).member
        except (ApiError, ConsumerProtocolError) as error:
            code = error.code if isinstance(error, ApiError) else ErrorCode.INCONSISTENT_GROUP_PROTOCOL
            return JoinResult(error=code, member_id=request.member_id)
        classic = shard.groups.get(group_id)
        if classic is not None and classic.state is not State.STABLE:
            return None
        protocol = request.protocols[0][0] if classic is None else classic.protocol
        return JoinResult(generation=member.epoch, protocol_type=CONSUMER, protocol=protocol, member_id=member.id)

    def _to_heartbeat(self, state: ConsumerState, request: JoinRequest, member_id: str) -> Heartbeat:
        """Convert JoinGroup to a heartbeat. It has no generation, so a known member keeps its current epoch."""
        subscription = read_subscription(request.protocols[0][1])
        known = state.members.get(member_id)
        return Heartbeat(
            member_id=member_id,
            epoch=JOINING if known is None or known.epoch == STATIC_LEAVE else known.epoch,
            instance_id=request.instance_id,
            client_id=request.client_id,
            client_host=request.client_host,
            rebalance_timeout_ms=request.rebalance_timeout_ms,
            topics=subscription.topics,
            pattern="",
            owned=to_partition_ids(subscription.owned, self._topics.layout),
            classic=ClassicMetadata(request.session_timeout_ms, request.protocols),
        )

    def sync(self, shard: Shard, group_id: str, request: SyncRequest) -> SyncResult:
        group = shard.consumers[group_id]
        member = _find_classic_member(group.state, request.member_id, request.instance_id)
        if isinstance(member, ErrorCode):
            return SyncResult(error=member)
        if request.generation != member.epoch:
            return SyncResult(error=ErrorCode.ILLEGAL_GENERATION)
        assert member.classic is not None
        protocol = member.classic.protocols[0][0]
        if request.protocol_type not in (None, CONSUMER) or request.protocol not in (None, protocol):
            return SyncResult(error=ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        if group.state.epoch > member.epoch and member.state is not MemberState.UNREVOKED:
            self._require_rejoin(shard, group, member)
            return SyncResult(error=ErrorCode.REBALANCE_IN_PROGRESS)
        group.renew_session(member.id, self._coordinator.now_ms())
        self._groups.schedule(shard, group)
        assignment = classic_assignment(member, self._topics.name_of)
        return SyncResult(protocol_type=CONSUMER, protocol=protocol, assignment=assignment)

    def heartbeat(
        self, shard: Shard, group_id: str, member_id: str, instance_id: str | None, generation: int
    ) -> ErrorCode:
        group = shard.consumers[group_id]
        member = _find_classic_member(group.state, member_id, instance_id)
        if isinstance(member, ErrorCode):
            return member
        if generation != member.epoch:
            return ErrorCode.ILLEGAL_GENERATION
        group.renew_session(member.id, self._coordinator.now_ms())
        if not _must_rejoin(group.state, member):
            self._groups.schedule(shard, group)
            return ErrorCode.NONE
        self._require_rejoin(shard, group, member)
        return ErrorCode.REBALANCE_IN_PROGRESS

    def _require_rejoin(self, shard: Shard, group: ConsumerGroup, member: ConsumerMember) -> None:
        group.require_rejoin(member.id, self._coordinator.now_ms())
        self._groups.schedule(shard, group)

    def leave(self, shard: Shard, group_id: str, member_id: str, instance_id: str | None) -> ErrorCode:
        return self._groups.remove_member(shard, group_id, member_id, instance_id)


def _must_rejoin(state: ConsumerState, member: ConsumerMember) -> bool:
    """Return whether the member must rejoin: its assignment changed, or the partitions it waits for were released."""
    if member.epoch < state.epoch or member.state is MemberState.UNREVOKED:
        return True
    if member.state is not MemberState.UNRELEASED:
        return False
    missing = state.target_of(member.id) - member.assigned
    return not still_owned(missing, (other for other in state.members.values() if other.id != member.id))


def _find_classic_member(state: ConsumerState, member_id: str, instance_id: str | None) -> ConsumerMember | ErrorCode:
    if instance_id is not None:
        static = state.by_instance(instance_id)
        if static is not None and static.id != member_id:
            return ErrorCode.FENCED_INSTANCE_ID
    member = state.members.get(member_id)
    return ErrorCode.UNKNOWN_MEMBER_ID if member is None or member.classic is None else member
