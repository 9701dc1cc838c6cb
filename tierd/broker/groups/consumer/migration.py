"""Online upgrade of a classic group to the KIP-848 protocol, and the downgrade back.

A classic group is upgraded when the first KIP-848 member joins. Its members stay, with the generation as their epoch
and their current partitions as their assignment. It is downgraded when the last KIP-848 member leaves.
"""

from collections.abc import Callable
from dataclasses import replace

from tierd.base.ids import Uuid
from tierd.broker.common.coordinator_ports import ApiError, LayoutLookup
from tierd.broker.groups.classic.consumer_protocol import (
    CONSUMER,
    ConsumerProtocolError,
    PartitionsByTopic,
    encode_assignment,
    read_assignment,
    read_subscription,
)
from tierd.broker.groups.classic.group import ClassicGroup
from tierd.broker.groups.classic.model import GroupRecord, Member, MemberRecord
from tierd.broker.groups.classic.protocol_selection import common_protocols
from tierd.broker.groups.consumer.model import ClassicMetadata, ConsumerMember, ConsumerState, PartitionSet
from tierd.broker.groups.consumer.state_machine import topics_hash
from tierd.wire.errors import ErrorCode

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
