"""Serves JoinGroup, SyncGroup, Heartbeat and LeaveGroup for the classic members of a KIP-848 group.

Such a member's generation is its member epoch. There is no leader: SyncGroup returns the broker's assignment. When that
changes, Heartbeat makes the member rejoin, and its subscription reports the partitions that it still owns.
"""

from collections.abc import Callable

from tierd.broker.groups.consumer.group import ConsumerGroup
from tierd.broker.groups.consumer.groups import ConsumerGroups
from tierd.broker.groups.consumer.migration import assignment_of, common, places_of
from tierd.broker.groups.consumer.model import (
    AWAY,
    JOINING,
    NOTHING,
    Beat,
    Classic,
    ConsumerMember,
    ConsumerState,
    MemberState,
    Refused,
)
from tierd.broker.groups.consumer.reconcile import held_of
from tierd.broker.groups.coordinator import Coordinator
from tierd.broker.groups.embedded import CONSUMER, NotUnderstood, read_subscription
from tierd.broker.groups.model import Join, JoinAnswer, State, Sync, SyncAnswer
from tierd.broker.groups.ports import Topics
from tierd.broker.groups.shard import Shard
from tierd.wire.errors import ErrorCode


class MixedGroups:
    """Every method requires that *group_id* is a KIP-848 group in *shard*. Event loop thread only."""

    def __init__(self, coordinator: Coordinator, groups: ConsumerGroups, topics: Topics) -> None:
        self._coordinator = coordinator
        self._groups = groups
        self._topics = topics

    def join(self, shard: Shard, group_id: str, request: Join, is_visible: Callable[[str], bool]) -> JoinAnswer | None:
        """Return None if the group was downgraded and is rebalancing; the caller then joins the classic group."""
        group = shard.consumers[group_id]
        member_id = request.member_id or request.fresh_id
        shared = set(common(group.state, excluding=member_id))
        supported = {name for name, _ in request.protocols}
        if request.protocol_type != CONSUMER or (shared and shared.isdisjoint(supported)):
            return JoinAnswer(error=ErrorCode.INCONSISTENT_GROUP_PROTOCOL, member_id=request.member_id)
        if not request.member_id and request.instance_id is None and request.id_required:
            return JoinAnswer(error=ErrorCode.MEMBER_ID_REQUIRED, member_id=request.fresh_id)
        if request.member_id and request.instance_id is not None:
            static = group.state.by_instance(request.instance_id)
            if static is None or static.id != request.member_id:
                id_error = ErrorCode.UNKNOWN_MEMBER_ID if static is None else ErrorCode.FENCED_INSTANCE_ID
                return JoinAnswer(error=id_error, member_id=request.member_id)
        try:
            result = self._groups.hear(shard, group, self._to_heartbeat(group.state, request, member_id), is_visible)
        except (Refused, NotUnderstood) as error:
            code = error.code if isinstance(error, Refused) else ErrorCode.INCONSISTENT_GROUP_PROTOCOL
            return JoinAnswer(error=code, member_id=request.member_id)
        classic = shard.groups.get(group_id)
        if classic is not None and classic.state is not State.STABLE:
            return None
        protocol = request.protocols[0][0] if classic is None else classic.protocol
        return JoinAnswer(
            generation=result.member.epoch, protocol_type=CONSUMER, protocol=protocol, member_id=result.member.id
        )

    def _to_heartbeat(self, state: ConsumerState, request: Join, member_id: str) -> Beat:
        """Convert JoinGroup to a heartbeat. It has no generation, so a known member keeps its current epoch."""
        subscription = read_subscription(request.protocols[0][1])
        known = state.members.get(member_id)
        return Beat(
            member_id=member_id,
            epoch=JOINING if known is None or known.epoch == AWAY else known.epoch,
            instance_id=request.instance_id,
            client_id=request.client_id,
            client_host=request.client_host,
            rebalance_timeout_ms=request.rebalance_timeout_ms,
            topics=subscription.topics,
            pattern="",
            owned=places_of(subscription.owned, self._topics.layout),
            classic=Classic(request.session_timeout_ms, request.protocols),
        )

    def sync(self, shard: Shard, group_id: str, request: Sync) -> SyncAnswer:
        group = shard.consumers[group_id]
        member = _find_classic_member(group.state, request.member_id, request.instance_id)
        if isinstance(member, ErrorCode):
            return SyncAnswer(error=member)
        if request.generation != member.epoch:
            return SyncAnswer(error=ErrorCode.ILLEGAL_GENERATION)
        assert member.classic is not None
        protocol = member.classic.protocols[0][0]
        if request.protocol_type not in (None, CONSUMER) or request.protocol not in (None, protocol):
            return SyncAnswer(error=ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        if group.state.epoch > member.epoch and member.state is not MemberState.UNREVOKED:
            self._require_rejoin(shard, group, member)
            return SyncAnswer(error=ErrorCode.REBALANCE_IN_PROGRESS)
        group.hear(member.id, self._coordinator.now_ms())
        self._groups.arm(shard, group)
        assignment = assignment_of(member, self._topics.name_of)
        return SyncAnswer(protocol_type=CONSUMER, protocol=protocol, assignment=assignment)

    def heartbeat(
        self, shard: Shard, group_id: str, member_id: str, instance_id: str | None, generation: int
    ) -> ErrorCode:
        group = shard.consumers[group_id]
        member = _find_classic_member(group.state, member_id, instance_id)
        if isinstance(member, ErrorCode):
            return member
        if generation != member.epoch:
            return ErrorCode.ILLEGAL_GENERATION
        group.hear(member.id, self._coordinator.now_ms())
        if not _must_rejoin(group.state, member):
            self._groups.arm(shard, group)
            return ErrorCode.NONE
        self._require_rejoin(shard, group, member)
        return ErrorCode.REBALANCE_IN_PROGRESS

    def _require_rejoin(self, shard: Shard, group: ConsumerGroup, member: ConsumerMember) -> None:
        group.call_back(member.id, self._coordinator.now_ms())
        self._groups.arm(shard, group)

    def leave(self, shard: Shard, group_id: str, member_id: str, instance_id: str | None) -> ErrorCode:
        return self._groups.send_away(shard, group_id, member_id, instance_id)


def _must_rejoin(state: ConsumerState, member: ConsumerMember) -> bool:
    """Return whether the member must rejoin: its assignment changed, or the partitions it waits for were released."""
    if member.epoch < state.epoch or member.state is MemberState.UNREVOKED:
        return True
    if member.state is not MemberState.UNRELEASED:
        return False
    missing = state.target.get(member.id, NOTHING) - member.assigned
    return not held_of(missing, (other for other in state.members.values() if other.id != member.id))


def _find_classic_member(state: ConsumerState, member_id: str, instance_id: str | None) -> ConsumerMember | ErrorCode:
    if instance_id is not None:
        static = state.by_instance(instance_id)
        if static is not None and static.id != member_id:
            return ErrorCode.FENCED_INSTANCE_ID
    member = state.members.get(member_id)
    return ErrorCode.UNKNOWN_MEMBER_ID if member is None or member.classic is None else member
