"""The KIP-848 state transitions: pure functions from a group state and a heartbeat to a new state.

The group epoch increases when a member leaves, a subscription changes or a subscribed topic changes. The next heartbeat
computes the target assignment for that epoch, and each member converges on it through its own heartbeats.
"""

import hashlib
import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final

from tierd.base.ids import Uuid
from tierd.base.text import counted
from tierd.broker.common.ports import ApiError, LayoutLookup
from tierd.broker.groups.classic_model import Protocols
from tierd.protocol.codes import ErrorCode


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


# --- Value types of the KIP-848 protocol: heartbeats, members and group state.
# All are immutable. Each step produces a new state, and the difference from the old one is written to the log.
TopicIdPartition = tuple[Uuid, int]
PartitionSet = frozenset[TopicIdPartition]
NO_PARTITIONS: Final[PartitionSet] = frozenset()

JOINING, LEAVING, STATIC_LEAVE = 0, -1, -2
"""Special member epochs in a heartbeat. The last is a static member that leaves temporarily."""

RegexResolver = Callable[[str], frozenset[str]]
"""Returns the topics that currently match a subscription regex."""


class MemberState(IntEnum):
    """A member's progress towards its target assignment. The values are persisted."""

    STABLE = 0
    UNREVOKED = 1
    """The member must revoke partitions before it can proceed."""
    UNRELEASED = 2
    """The member is waiting for other members to release partitions."""


@dataclass(frozen=True, slots=True)
class ClassicMetadata:
    """The session timeout and protocols of a classic member in a KIP-848 group."""

    session_timeout_ms: int
    protocols: Protocols


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """A ConsumerGroupHeartbeat request, or a converted JoinGroup. A field that is None is unchanged."""

    member_id: str
    epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int | None = None
    topics: frozenset[str] | None = None
    pattern: str | None = None
    """An empty string removes the regex subscription."""
    assignor: str | None = None
    owned: PartitionSet | None = None
    classic: ClassicMetadata | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerMember:
    id: str
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int = -1
    topics: frozenset[str] = frozenset()
    """The topics subscribed to by name."""
    pattern: str | None = None
    """The subscription regex, which adds to `topics`."""
    matched: frozenset[str] | None = None
    """The topics that match the regex, or None if it has not been resolved since startup."""
    assignor: str | None = None
    epoch: int = 0
    previous_epoch: int = 0
    """Still accepted from the member, in case the response with the new epoch was lost."""
    state: MemberState = MemberState.STABLE
    assigned: PartitionSet = NO_PARTITIONS
    revoking: PartitionSet = NO_PARTITIONS
    """Partitions that are no longer assigned but that the member may still be consuming."""
    since: Mapping[TopicIdPartition, int] = field(default_factory=dict)
    """The epoch in which each assigned or revoking partition was assigned."""
    classic: ClassicMetadata | None = None
    """Set if the member uses the classic protocol. Its generation is then `epoch`."""

    @property
    def subscribed(self) -> frozenset[str]:
        """All subscribed topics, by name or by regex."""
        if self.topics and self.matched:
            return self.topics | self.matched
        return self.topics or self.matched or frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerState:
    """The persisted state of a KIP-848 group. The assignment epoch lags behind `epoch` until the next heartbeat."""

    epoch: int = 0
    topics_hash: int = 0
    """Hash of the subscribed topics' metadata at the start of the epoch."""
    assignment_epoch: int = 0
    members: Mapping[str, ConsumerMember] = field(default_factory=dict)
    target: Mapping[str, PartitionSet] = field(default_factory=dict)
    """The target assignment, by member id."""

    @property
    def name(self) -> str:
        """The group state as Kafka names it."""
        if not self.members:
            return "Empty"
        if self.epoch > self.assignment_epoch:
            return "Assigning"
        done = (MemberState.STABLE, self.assignment_epoch)
        return "Stable" if all((m.state, m.epoch) == done for m in self.members.values()) else "Reconciling"

    @property
    def is_classic(self) -> bool:
        """Whether the group has only classic members, and so should be downgraded."""
        return bool(self.members) and all(member.classic is not None for member in self.members.values())

    @property
    def topics(self) -> frozenset[str]:
        """The union of the members' subscribed topics."""
        return frozenset().union(*(member.subscribed for member in self.members.values()))

    def target_of(self, member_id: str) -> PartitionSet:
        return self.target.get(member_id, NO_PARTITIONS)

    def by_instance(self, instance_id: str) -> ConsumerMember | None:
        return next((member for member in self.members.values() if member.instance_id == instance_id), None)


# --- Kafka's two server-side partition assignors: `uniform` (the default) and `range`.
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


# --- Moves a member towards its target assignment: revoke, wait for other members to release, then assign.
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
