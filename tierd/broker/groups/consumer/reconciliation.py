"""Moves a member towards its target assignment: revoke, wait for other members to release, then assign."""

from collections.abc import Iterable
from dataclasses import replace

from tierd.broker.groups.consumer.model import (
    NO_PARTITIONS,
    ConsumerMember,
    MemberState,
    PartitionSet,
    TopicIdPartition,
)


def reconcile_member(
    member: ConsumerMember,
    target: PartitionSet,
    epoch: int,
    owned: PartitionSet | None,
    others: Iterable[ConsumerMember],
) -> ConsumerMember:
    """Return the member after a heartbeat that reported the partitions *owned* (None if unchanged).

    *target* is its target assignment in *epoch*. A partition that any of *others* may still be consuming is not
    assigned yet, so that it never has two owners.
    """
    match member.state:
        case MemberState.STABLE:
            if member.epoch == epoch:
                return member
        case MemberState.UNREVOKED:
            if owned is None or not owned.isdisjoint(member.revoking):
                return member
        case MemberState.UNRELEASED:
            pass
    kept, to_revoke = member.assigned & target, member.assigned - target
    if to_revoke and (owned is None or not owned.isdisjoint(to_revoke)):
        return _updated(member, member.epoch, MemberState.UNREVOKED, kept, to_revoke)
    missing = target - kept
    unreleased = still_owned(missing, others) if missing else NO_PARTITIONS
    state = MemberState.UNRELEASED if unreleased else MemberState.STABLE
    return _updated(member, epoch, state, target - unreleased, NO_PARTITIONS)


def still_owned(partitions: PartitionSet, others: Iterable[ConsumerMember]) -> PartitionSet:
    """Return those of *partitions* that one of *others* may still be consuming."""
    owned: set[TopicIdPartition] = set()
    for other in others:
        for tps in (other.assigned, other.revoking):
            if not tps.isdisjoint(partitions):
                owned |= tps & partitions
    return frozenset(owned)


def _updated(
    member: ConsumerMember, epoch: int, state: MemberState, assigned: PartitionSet, revoking: PartitionSet
) -> ConsumerMember:
    since = {tp: member.since.get(tp, epoch) for tp in assigned | revoking}
    moved = replace(member, state=state, assigned=assigned, revoking=revoking, since=since)
    return moved if epoch == member.epoch else replace(moved, epoch=epoch, previous_epoch=member.epoch)
