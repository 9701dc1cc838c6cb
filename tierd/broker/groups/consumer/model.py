"""Value types of the KIP-848 protocol: heartbeats, members and group state.

All are immutable. Each step produces a new state, and the difference from the old one is written to the log.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from tierd.base.ids import Uuid
from tierd.broker.groups.classic.model import Protocols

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
