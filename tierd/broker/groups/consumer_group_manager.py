"""Applies heartbeats and timeouts to KIP-848 groups. Each change is written to the log before it takes effect."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from tierd.base.ids import Uuid
from tierd.broker.common.ports import ApiError, LayoutLookup
from tierd.broker.groups.classic_group import ClassicGroup
from tierd.broker.groups.classic_model import (
    CONSUMER,
    ConsumerProtocolError,
    GroupRecord,
    JoinRequest,
    JoinResult,
    Member,
    MemberRecord,
    PartitionsByTopic,
    State,
    SyncRequest,
    SyncResult,
    common_protocols,
    encode_assignment,
    read_assignment,
    read_subscription,
)
from tierd.broker.groups.consumer.group import ConsumerGroup, RegexMatchCache
from tierd.broker.groups.consumer.records import Row, diff_records
from tierd.broker.groups.consumer.state_machine import (
    JOINING,
    STATIC_LEAVE,
    ClassicMetadata,
    ConsumerMember,
    ConsumerState,
    Heartbeat,
    MemberState,
    PartitionSet,
    apply_heartbeat,
    apply_leave,
    remove_members,
    still_owned,
    topics_hash,
)
from tierd.broker.groups.coordinator import GroupCoordinator, TimerQueue
from tierd.broker.groups.log_replay import encode_group
from tierd.broker.groups.shard import CoordinatorNotAvailable, GroupMemoryFull, Shard
from tierd.broker.topics.manager import TopicLookup
from tierd.protocol.codes import ErrorCode
from tierd.protocol.offset_records import encode_group_key

log = logging.getLogger(__name__)

_REFRESH_INTERVAL_MS = 1_000
"""Minimum interval between a group's checks of its subscribed topics."""
_RETRY_MS = 1_000
"""Delay before retrying the removal of expired members after a failed write."""


class HeartbeatResult(NamedTuple):
    member: ConsumerMember
    reassigned: bool
    """Whether the member's assignment changed."""


class ConsumerGroupManager:
    """Persists the state changes of KIP-848 groups and removes their expired members. Event loop thread only."""

    def __init__(self, coordinator: GroupCoordinator, topics: TopicLookup) -> None:
        self._coordinator = coordinator
        self._topics = topics
        self._patterns = RegexMatchCache(topics)
        self._timers: TimerQueue[tuple[Shard, ConsumerGroup]] = TimerQueue(coordinator.now_ms, self.run_due)
        coordinator.on_loaded = self._on_shard_loaded

    async def heartbeat(
        self, group_id: str, beat: Heartbeat, is_visible: Callable[[str], bool]
    ) -> HeartbeatResult | None:
        """Process a heartbeat; return None if the member left. *is_visible* filters the topics that a regex matches."""
        try:
            shard = await self._coordinator.shard(group_id)
            if beat.epoch >= JOINING:
                get_group = self._get_or_create_group if beat.epoch == JOINING else self._get_group
                return self.apply_heartbeat(shard, get_group(shard, group_id), beat, is_visible)
            group = self._get_group(shard, group_id)
            self._apply(shard, group, apply_leave(group.state, beat))
        except CoordinatorNotAvailable as error:
            raise ApiError(ErrorCode.COORDINATOR_NOT_AVAILABLE, str(error)) from error
        except GroupMemoryFull as error:
            raise ApiError(ErrorCode.POLICY_VIOLATION, str(error)) from error
        return None

    def remove_member(self, shard: Shard, group_id: str, member_id: str, instance_id: str | None) -> ErrorCode:
        """Remove a member for LeaveGroup. An admin client may identify a static member by its instance id alone."""
        group = shard.consumers[group_id]
        static = None if instance_id is None else group.state.by_instance(instance_id)
        member = static if instance_id is not None else group.state.members.get(member_id)
        if member is None:
            return ErrorCode.UNKNOWN_MEMBER_ID
        if member_id not in ("", member.id):
            return ErrorCode.FENCED_INSTANCE_ID
        try:
            self._apply(shard, group, remove_members(group.state, {member.id}))
        except CoordinatorNotAvailable:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        except ApiError as error:
            return error.code
        return ErrorCode.NONE

    def remove_all_members(self, shard: Shard) -> None:
        """Remove the members of all KIP-848 groups, as if they had left. May raise CoordinatorNotAvailable."""
        for group in list(shard.consumers.values()):
            if group.state.members:
                self._apply(shard, group, remove_members(group.state, set(group.state.members)))

    def apply_heartbeat(
        self, shard: Shard, group: ConsumerGroup, beat: Heartbeat, is_visible: Callable[[str], bool]
    ) -> HeartbeatResult:
        """Process a heartbeat for *group*. If only classic members remain, downgrade it to a classic group.

        Raise ApiError, CoordinatorNotAvailable or GroupMemoryFull on failure.
        """
        now_ms = self._coordinator.now_ms()
        refresh = group.refreshed_ms is None or now_ms - group.refreshed_ms >= _REFRESH_INTERVAL_MS
        max_size = self._coordinator.limits.consumer_max_size
        old = group.state
        matching = self._patterns.resolver(is_visible)
        new = apply_heartbeat(old, beat, self._topics.layout, matching, max_members=max_size, refresh=refresh)
        if new is not old:
            self._coordinator.memory.check(group.growth_bytes(new), group.id)
        self._apply(shard, group, new, sender=beat.member_id)
        if refresh:
            group.refreshed_ms = now_ms
        member, before = new.members[beat.member_id], old.members.get(beat.member_id)
        return HeartbeatResult(member, before is None or before.assigned != member.assigned)

    def _get_group(self, shard: Shard, group_id: str) -> ConsumerGroup:
        """Return the group, or raise ApiError. UNKNOWN_MEMBER_ID makes the client rejoin."""
        group = shard.consumers.get(group_id)
        if group is None and group_id in shard.groups:
            raise ApiError(ErrorCode.GROUP_ID_NOT_FOUND, f"Group {group_id} is not a consumer group.")
        if group is None:
            raise ApiError(ErrorCode.UNKNOWN_MEMBER_ID, f"Group {group_id} does not exist.")
        return group

    def _get_or_create_group(self, shard: Shard, group_id: str) -> ConsumerGroup:
        """Return the group or an unpersisted new one, upgrading a classic group. May raise ApiError."""
        classic = shard.groups.get(group_id)
        if classic is not None and classic.members:
            return self._coordinator.consumer_group(group_id, upgrade_group(classic, self._topics.layout))
        return shard.consumers.get(group_id) or self._coordinator.consumer_group(group_id, ConsumerState())

    def _on_shard_loaded(self, shard: Shard) -> None:
        for group in shard.consumers.values():
            self.schedule(shard, group)

    def _apply(self, shard: Shard, group: ConsumerGroup, new: ConsumerState, *, sender: str | None = None) -> None:
        """Persist and install *new*. If the write fails or a record is too large, raise and change nothing."""
        if new.is_classic and self._downgrade(shard, group, new, sender=sender):
            return
        old = group.state if group.id in shard.consumers else None
        classic = shard.groups.get(group.id)
        rows: list[Row] = [] if new is old else list(diff_records(group.id, old, new))
        self._write(shard, [(encode_group_key(group.id), None), *rows] if classic is not None else rows)
        if classic is not None:
            self._coordinator.unload(shard, classic, ErrorCode.REBALANCE_IN_PROGRESS)
        shard.consumers[group.id] = group
        group.set_state(new, self._coordinator.now_ms(), self._coordinator.wall_ms(), sender=sender)
        if new is not old:
            self._coordinator.memory.recount(group)
        self.schedule(shard, group)

    def _downgrade(self, shard: Shard, group: ConsumerGroup, new: ConsumerState, *, sender: str | None) -> bool:
        """Convert the group to a classic one. Return False, changing nothing, if its record would be too large.

        No rebalance is needed if a static member switched protocols and no assignment changed.
        """
        stable = sender is not None and new.epoch == group.state.epoch and new.name == "Stable"
        stored = downgrade_group(new, group.state.epoch, self._topics.name_of)
        record = encode_group_key(group.id), encode_group(stored, self._coordinator.wall_ms())
        if len(record[1]) > self._coordinator.max_batch_bytes:
            return False
        self._write(shard, [*diff_records(group.id, group.state, None), record])
        self._coordinator.unload(shard, group)
        self._coordinator.install_downgraded(shard, group.id, stored, stable=stable)
        log.info("group downgraded to the classic protocol", extra={"group": group.id, "members": len(stored.members)})
        return True

    def _write(self, shard: Shard, rows: list[Row]) -> None:
        if not rows:
            return
        largest, max_bytes = max(len(value or b"") for _, value in rows), self._coordinator.max_batch_bytes
        if largest > max_bytes:
            raise ApiError(
                ErrorCode.POLICY_VIOLATION, f"record of {largest} bytes exceeds the limit of {max_bytes} bytes"
            )
        self._coordinator.write(shard, rows)

    # timers

    def run_due(self) -> None:
        """Remove the expired members of every group whose deadline has passed."""
        now_ms = self._coordinator.now_ms()
        for _, (shard, group) in self._timers.due(now_ms):
            group.scheduled_ms = None
            if shard.consumers.get(group.id) is group:
                self._expire_members(shard, group, now_ms)

    def _expire_members(self, shard: Shard, group: ConsumerGroup, now_ms: int) -> None:
        expired = group.expired_members(now_ms)
        if not expired:
            self.schedule(shard, group)
            return
        try:
            self._apply(shard, group, remove_members(group.state, expired), sender=None)
        except (CoordinatorNotAvailable, ApiError) as error:
            log.warning("cannot remove expired members", extra={"group": group.id, "why": str(error)})
            self.schedule(shard, group, now_ms + _RETRY_MS)
            return
        log.info("expired members removed", extra={"group": group.id, "members": len(expired)})

    def close(self) -> None:
        self._timers.close()

    def schedule(self, shard: Shard, group: ConsumerGroup, not_before_ms: int = 0) -> None:
        """Schedule the group's next timeout check. Heartbeats do not move a timer; it is reset when it fires."""
        wake_ms = group.wake_ms
        if wake_ms is None or (group.scheduled_ms is not None and group.scheduled_ms <= wake_ms):
            return
        group.scheduled_ms = max(wake_ms, not_before_ms)
        self._timers.set(group.scheduled_ms, (shard, group))


# --- Serves JoinGroup, SyncGroup, Heartbeat and LeaveGroup for the classic members of a KIP-848 group.
# Such a member's generation is its member epoch. There is no leader: SyncGroup returns the broker's assignment. When
# that changes, Heartbeat makes the member rejoin, and its subscription reports the partitions that it still owns.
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


# --- Online upgrade of a classic group to the KIP-848 protocol, and the downgrade back.
# A classic group is upgraded when the first KIP-848 member joins. Its members stay, with the generation as their epoch
# and their current partitions as their assignment. It is downgraded when the last KIP-848 member leaves.
TopicName = Callable[[Uuid], str | None]
"""Returns the name of a topic id, or None if there is no such topic."""


def upgrade_group(group: ClassicGroup, layouts: LayoutLookup) -> ConsumerState:
    """Convert a classic group to KIP-848 state. Raise ApiError if its members are not consumers."""
    if group.protocol_type != CONSUMER:
        raise ApiError(ErrorCode.GROUP_ID_NOT_FOUND, f"Group {group.id} is not a consumer group.")
    try:
        members = {member.id: _upgrade_member(member, group, layouts) for member in group.members.values()}
    except ConsumerProtocolError as error:
        raise ApiError(ErrorCode.GROUP_ID_NOT_FOUND, f"Cannot upgrade group {group.id}: {error}") from error
    epoch = group.generation
    target = {member.id: member.assigned for member in members.values()}
    state = ConsumerState(epoch=epoch, assignment_epoch=epoch, members=members, target=target)
    return replace(state, topics_hash=topics_hash(state, layouts))


def _upgrade_member(member: Member, group: ClassicGroup, layouts: LayoutLookup) -> ConsumerMember:
    chosen = member.metadata(group.protocol) if group.protocol is not None else member.protocols[0][1]
    assigned = to_partition_ids(read_assignment(member.assignment), layouts)
    return ConsumerMember(
        id=member.id,
        instance_id=member.instance_id,
        client_id=member.client_id,
        client_host=member.client_host,
        rebalance_timeout_ms=member.rebalance_timeout_ms,
        topics=read_subscription(chosen).topics,
        epoch=group.generation,
        previous_epoch=group.generation,
        assigned=assigned,
        since=dict.fromkeys(assigned, group.generation),
        classic=ClassicMetadata(member.session_timeout_ms, member.protocols),
    )


def to_partition_ids(by_topic: PartitionsByTopic, layouts: LayoutLookup) -> PartitionSet:
    """Convert topic names to topic ids, omitting deleted topics."""
    pairs = ((layouts(topic), partitions) for topic, partitions in by_topic.items())
    return frozenset((layout.topic_id, n) for layout, partitions in pairs if layout is not None for n in partitions)


def downgrade_group(state: ConsumerState, generation: int, name_of: TopicName) -> GroupRecord:
    """Convert a group that has only classic members to a classic group record.

    *generation* is the epoch that those members know, not the one that began when the last KIP-848 member left.
    """
    protocol = shared_protocols(state)[0]
    members = tuple(_downgrade_member(member, protocol, name_of) for member in state.members.values())
    return GroupRecord(CONSUMER, generation, protocol, members[0].id, members)


def _downgrade_member(member: ConsumerMember, protocol: str, name_of: TopicName) -> MemberRecord:
    assert member.classic is not None
    return MemberRecord(
        member.id,
        member.instance_id,
        member.client_id,
        member.client_host,
        member.rebalance_timeout_ms,
        member.classic.session_timeout_ms,
        dict(member.classic.protocols)[protocol],
        classic_assignment(member, name_of),
    )


def classic_assignment(member: ConsumerMember, name_of: TopicName) -> bytes:
    """Encode a classic member's assignment for its SyncGroup response."""
    assert member.classic is not None
    version = read_subscription(member.classic.protocols[0][1]).version
    named = ((name_of(topic_id), partition) for topic_id, partition in member.assigned)
    return encode_assignment(version, [(name, partition) for name, partition in named if name is not None])


def shared_protocols(state: ConsumerState, *, excluding: str | None = None) -> list[str]:
    """Return the protocols that all classic members other than *excluding* support, in the first member's order."""
    supported = [
        tuple(name for name, _ in member.classic.protocols)
        for member in state.members.values()
        if member.classic is not None and member.id != excluding
    ]
    shared = common_protocols(supported)
    return [name for name in (supported[0] if supported else ()) if name in shared]
