"""Kafka's two server-side partition assignors: `uniform` (the default) and `range`."""

import heapq
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from tierd.broker.common.coordinator_ports import LayoutLookup
from tierd.broker.groups.consumer.model import NO_PARTITIONS, ConsumerMember, PartitionSet, TopicIdPartition

Members = Mapping[str, ConsumerMember]
Assignment = dict[str, PartitionSet]
Draft = dict[str, set[TopicIdPartition]]
Subscribers = Mapping[tuple[TopicIdPartition, ...], list[str]]
"""For each topic, maps the tuple of its partitions to the ids of the members that subscribe to it."""


def select_assignor(members: Members) -> str:
    """Return the assignor that most members request. Ties are broken alphabetically."""
    named = sorted(member.assignor for member in members.values() if member.assignor)
    return Counter(named).most_common(1)[0][0] if named else DEFAULT


def assign(members: Members, previous: Mapping[str, PartitionSet], layouts: LayoutLookup) -> Assignment:
    """Compute the target assignment. *previous* is the last one."""
    assignment = ASSIGNORS[select_assignor(members)](members, previous, _subscribers(members, layouts))
    return {member_id: frozenset(tps) for member_id, tps in assignment.items()}


def _subscribers(members: Members, layouts: LayoutLookup) -> Subscribers:
    topics: dict[str, list[str]] = {}
    for member_id in sorted(members):
        for topic in members[member_id].subscribed:
            topics.setdefault(topic, []).append(member_id)
    by_topic = {}
    for topic in sorted(topics):
        layout = layouts(topic)
        if layout is not None:
            by_topic[tuple((layout.topic_id, n) for n in range(layout.partitions))] = topics[topic]
    return by_topic


def _uniform(members: Members, previous: Mapping[str, PartitionSet], subscribers: Subscribers) -> Draft:
    """Balance the partitions as evenly as the subscriptions allow, and otherwise keep the previous assignment."""
    homogeneous = len({member.subscribed for member in members.values()}) <= 1
    keep_previous = _keep_even_shares if homogeneous else _keep_subscribed
    assignment = keep_previous(members, previous, subscribers)
    taken = set().union(*assignment.values())
    for tps, eligible in subscribers.items():
        _distribute([tp for tp in tps if tp not in taken], eligible, assignment)
    # This terminates because every move reduces the imbalance.
    moved = not homogeneous
    while moved:
        moved = any([_rebalance_topic(frozenset(tps), eligible, assignment) for tps, eligible in subscribers.items()])
    return assignment


def _keep_even_shares(members: Members, previous: Mapping[str, PartitionSet], subscribers: Subscribers) -> Draft:
    """Let each member keep its previous partitions up to its even share. All subscriptions must be equal."""
    all_partitions = {tp for tps in subscribers for tp in tps}
    share, extra = divmod(len(all_partitions), max(len(members), 1))
    assignment: Draft = {}
    for member_id in sorted(members):
        owned = sorted(previous.get(member_id, NO_PARTITIONS) & all_partitions)
        if extra and len(owned) > share:
            extra -= 1
            assignment[member_id] = set(owned[: share + 1])
        else:
            assignment[member_id] = set(owned[:share])
    return assignment


def _keep_subscribed(members: Members, previous: Mapping[str, PartitionSet], subscribers: Subscribers) -> Draft:
    assignment: Draft = {member_id: set() for member_id in sorted(members)}
    for tps, eligible in subscribers.items():
        topic = frozenset(tps)
        for member_id in eligible:
            assignment[member_id] |= previous.get(member_id, NO_PARTITIONS) & topic
    return assignment


def _distribute(free: list[TopicIdPartition], eligible: list[str], assignment: Draft) -> None:
    """Assign each free partition to the subscriber that has the fewest."""
    loads = [(len(assignment[member_id]), member_id) for member_id in eligible] if free else []
    heapq.heapify(loads)
    for tp in free:
        load, member_id = loads[0]
        assignment[member_id].add(tp)
        heapq.heapreplace(loads, (load + 1, member_id))


def _rebalance_topic(topic: PartitionSet, eligible: list[str], assignment: Draft) -> bool:
    """Move a topic's partitions between subscribers until their loads differ by at most one. Return True if any
    partition was moved."""
    changed = False
    while holders := [member_id for member_id in eligible if not topic.isdisjoint(assignment[member_id])]:
        most = max(holders, key=lambda member_id: len(assignment[member_id]))
        least = min(eligible, key=lambda member_id: len(assignment[member_id]))
        if len(assignment[most]) - len(assignment[least]) <= 1:
            break
        moved = max(assignment[most] & topic)
        assignment[most].remove(moved)
        assignment[least].add(moved)
        changed = True
    return changed


def _by_range(members: Members, previous: Mapping[str, PartitionSet], subscribers: Subscribers) -> Draft:
    """Split each topic into one contiguous range of partitions per subscriber, ordering static members first."""

    def rank(member_id: str) -> tuple[bool, str]:
        instance = members[member_id].instance_id
        return instance is None, instance or member_id

    assignment: Draft = {member_id: set() for member_id in members}
    for tps, eligible in subscribers.items():
        share, extra = divmod(len(tps), len(eligible))
        first = 0
        for number, member_id in enumerate(sorted(eligible, key=rank)):
            stop = first + share + (number < extra)
            assignment[member_id].update(tps[first:stop])
            first = stop
    return assignment


DEFAULT: Final = "uniform"
ASSIGNORS: Final[Mapping[str, Callable[[Members, Mapping[str, PartitionSet], Subscribers], Draft]]] = {
    "uniform": _uniform,
    "range": _by_range,
}
