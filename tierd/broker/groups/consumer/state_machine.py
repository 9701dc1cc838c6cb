"""The KIP-848 state transitions: pure functions from a group state and a heartbeat to a new state.

The group epoch increases when a member leaves, a subscription changes or a subscribed topic changes. The next heartbeat
computes the target assignment for that epoch, and each member converges on it through its own heartbeats.
"""

import hashlib
from dataclasses import replace

from tierd.base.text import counted
from tierd.broker.common.coordinator_ports import ApiError, LayoutLookup
from tierd.broker.groups.consumer.assignors import ASSIGNORS, assign
from tierd.broker.groups.consumer.model import (
    JOINING,
    NO_PARTITIONS,
    STATIC_LEAVE,
    ConsumerMember,
    ConsumerState,
    Heartbeat,
    MemberState,
    PartitionSet,
    RegexResolver,
)
from tierd.broker.groups.consumer.reconciliation import reconcile_member
from tierd.wire.errors import ErrorCode


def apply_heartbeat(
    state: ConsumerState,
    beat: Heartbeat,
    layouts: LayoutLookup,
    resolve: RegexResolver,
    *,
    max_members: int,
    refresh: bool,
) -> ConsumerState:
    """Return the state after a heartbeat or join. If *refresh* is set, also check for changed topics.

    Raise ApiError if the heartbeat is rejected.
    """
    state = _ensure_member(state, beat, max_members)
    before = state.members[beat.member_id]
    member = _update_member(before, beat)
    new = replace(state, members={**state.members, member.id: member}) if member != before else state
    changed = _subscription(member) != _subscription(before)
    if refresh or changed:
        new, matches_changed = _resolve_patterns(new, resolve)
        member, changed = new.members[member.id], changed or matches_changed
    new_hash = topics_hash(new, layouts) if refresh or changed else new.topics_hash
    if changed or new_hash != new.topics_hash or not new.epoch:
        new = replace(new, epoch=new.epoch + 1, topics_hash=new_hash)
    if new.epoch > new.assignment_epoch:
        new = replace(new, assignment_epoch=new.epoch, target=assign(new.members, new.target, layouts))
    others = (other for other in new.members.values() if other.id != member.id)
    reconciled_member = reconcile_member(member, new.target_of(member.id), new.assignment_epoch, beat.owned, others)
    return new if reconciled_member == member else replace(new, members={**new.members, member.id: reconciled_member})


def _subscription(member: ConsumerMember) -> tuple[object, ...]:
    """Return the fields whose change triggers a new assignment. A changed assignor only affects the next one."""
    return member.topics, member.pattern


def _resolve_patterns(state: ConsumerState, resolve: RegexResolver) -> tuple[ConsumerState, bool]:
    """Resolve the members' regexes. Return the new state and whether an already resolved set of topics changed."""
    resolved = {member.id: resolve(member.pattern) if member.pattern else None for member in state.members.values()}
    changed = [member for member in state.members.values() if member.matched != resolved[member.id]]
    if not changed:
        return state, False
    updated = {member.id: replace(member, matched=resolved[member.id]) for member in changed}
    return replace(state, members={**state.members, **updated}), any(member.matched is not None for member in changed)


def apply_leave(state: ConsumerState, beat: Heartbeat) -> ConsumerState:
    """Return the state after a member leaves, temporarily if it is static. May raise ApiError."""
    member = _get_member(state, beat)
    if beat.epoch == STATIC_LEAVE:
        since = {tp: member.since[tp] for tp in member.assigned}
        departed = replace(member, epoch=STATIC_LEAVE, revoking=NO_PARTITIONS, since=since, state=MemberState.STABLE)
        return replace(state, members={**state.members, member.id: departed})
    return remove_members(state, {member.id})


def remove_members(state: ConsumerState, member_ids: set[str]) -> ConsumerState:
    """Return the state without the given members, with the next group epoch."""
    return replace(
        state,
        epoch=state.epoch + 1,
        members={key: member for key, member in state.members.items() if key not in member_ids},
        target={key: tps for key, tps in state.target.items() if key not in member_ids},
    )


def check_epoch(member: ConsumerMember, epoch: int, owned: PartitionSet | None) -> None:
    """Raise ApiError unless *epoch* is valid for the member."""
    if epoch == member.epoch:
        return
    greater = epoch > member.epoch
    if not greater and epoch == member.previous_epoch and owned is not None and owned <= member.assigned:
        return  # the response with the new epoch was lost
    raise ApiError(
        ErrorCode.FENCED_MEMBER_EPOCH,
        f"The consumer group member has a {'greater' if greater else 'smaller'} member epoch ({epoch}) than the one "
        f"known by the group coordinator ({member.epoch}). The member must abandon all its partitions and rejoin.",
    )


def topics_hash(state: ConsumerState, layouts: LayoutLookup) -> int:
    """Return a signed 64-bit hash that changes when a subscribed topic is created, deleted or gains partitions.

    It is 0 if no subscribed topic exists, which is also a new group's value.
    """
    existing = [(topic, layout) for topic in sorted(state.topics) if (layout := layouts(topic)) is not None]
    digest = hashlib.blake2b(digest_size=8)
    for topic, layout in existing:
        digest.update(b"%b %b %d\n" % (topic.encode(), layout.topic_id.raw, layout.partitions))
    return int.from_bytes(digest.digest(), "big", signed=True) if existing else 0


def _ensure_member(state: ConsumerState, beat: Heartbeat, max_members: int) -> ConsumerState:
    """Validate the heartbeat and return the state with the member in it. May raise ApiError."""
    if beat.assignor is not None and beat.assignor not in ASSIGNORS:
        message = f"ServerAssignor {beat.assignor} is not supported. Supported assignors: {', '.join(ASSIGNORS)}."
        raise ApiError(ErrorCode.UNSUPPORTED_ASSIGNOR, message)
    if beat.epoch == JOINING:
        return _join(state, beat, max_members)
    check_epoch(_get_member(state, beat), beat.epoch, beat.owned)
    return state


def _join(state: ConsumerState, beat: Heartbeat, max_members: int) -> ConsumerState:
    """Add a joining member. One that rejoins under its own id keeps its state and reports that it owns nothing.

    Kafka rejects such a static member until its session expires. But the member may just have missed the response to
    its join, and clients treat the rejection as fatal. If the old or the new member is a classic one, a static member
    can be replaced at any time, as in the classic protocol.
    """
    static = state.by_instance(beat.instance_id) if beat.instance_id is not None else None
    old = static or state.members.get(beat.member_id)
    if old is None:
        if len(state.members) >= max_members:
            raise ApiError(ErrorCode.GROUP_MAX_SIZE_REACHED, f"The group is full ({counted(max_members, 'member')}).")
        new = ConsumerMember(id=beat.member_id, instance_id=beat.instance_id)
        return replace(state, members={**state.members, new.id: new})
    instance_id = old.instance_id if beat.instance_id is None else beat.instance_id
    if old.epoch != STATIC_LEAVE and old.id == beat.member_id:
        return replace(state, members={**state.members, old.id: replace(old, instance_id=instance_id)})
    if old.epoch != STATIC_LEAVE and old.classic is None and beat.classic is None:
        raise ApiError(
            ErrorCode.UNRELEASED_INSTANCE_ID,
            f"Static member {beat.member_id} with instance id {beat.instance_id} cannot join the group because the "
            f"instance id is owned by member {old.id}.",
        )
    replacement = replace(
        old,
        id=beat.member_id,
        instance_id=instance_id,
        epoch=0,
        previous_epoch=0,
        state=MemberState.STABLE,
        assigned=NO_PARTITIONS,
        revoking=NO_PARTITIONS,
        since={},
    )
    members = {key: member for key, member in state.members.items() if key != old.id}
    target = {key: tps for key, tps in state.target.items() if key != old.id}
    if old.id in state.target:
        target[replacement.id] = state.target[old.id]
    return replace(state, members={**members, replacement.id: replacement}, target=target)


def _get_member(state: ConsumerState, beat: Heartbeat) -> ConsumerMember:
    """Return the heartbeat's sender. Raise ApiError if it is unknown or its instance id has a new owner."""
    member = state.members.get(beat.member_id) if beat.instance_id is None else state.by_instance(beat.instance_id)
    if member is None:
        raise ApiError(ErrorCode.UNKNOWN_MEMBER_ID, f"Member {beat.member_id} is not a member of the group.")
    if member.id != beat.member_id:
        text = f"Static member {beat.member_id} with instance id {beat.instance_id} was fenced by member {member.id}."
        raise ApiError(ErrorCode.FENCED_INSTANCE_ID, text)
    return member


def _update_member(member: ConsumerMember, beat: Heartbeat) -> ConsumerMember:
    """Return the member updated with the fields that the heartbeat contains."""
    timeout_ms = member.rebalance_timeout_ms if beat.rebalance_timeout_ms is None else beat.rebalance_timeout_ms
    return replace(
        member,
        client_id=beat.client_id,
        client_host=beat.client_host,
        rack_id=beat.rack_id or member.rack_id,
        rebalance_timeout_ms=timeout_ms,
        topics=member.topics if beat.topics is None else beat.topics,
        pattern=member.pattern if beat.pattern is None else beat.pattern or None,
        assignor=beat.assignor or member.assignor,
        classic=beat.classic,
    )
