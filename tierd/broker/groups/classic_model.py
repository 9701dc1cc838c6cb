"""Requests, responses, actions and records of the classic group state machine.

Times are monotonic milliseconds unless stated otherwise. The rules follow Kafka's classic protocol, including KIP-62
(rebalance timeout), KIP-345 (static members), KIP-394 (required member id) and KIP-814 (skipped assignment).
"""

import struct
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

from tierd.base.errors import TierdError
from tierd.broker.common.ports import group_by_topic
from tierd.protocol.codes import BadFrame, ErrorCode
from tierd.protocol.offset_records import RecordCursor
from tierd.protocol.primitives import I16, I32, string

Ticket = object
"""An opaque handle for a waiting request. The state machine returns it with the response."""


class State(Enum):
    """The state of a classic group. Values are Kafka's names."""

    EMPTY = "Empty"
    """No members. The group may still have offsets."""
    PREPARING = "PreparingRebalance"
    """Waiting for the members to rejoin."""
    COMPLETING = "CompletingRebalance"
    """All members have joined; waiting for the leader's assignment."""
    STABLE = "Stable"
    DEAD = "Dead"
    """The group has been removed. This state is final."""


VALID_TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    State.EMPTY: frozenset({State.PREPARING, State.DEAD}),
    State.PREPARING: frozenset({State.COMPLETING, State.EMPTY, State.DEAD}),
    State.COMPLETING: frozenset({State.STABLE, State.PREPARING, State.DEAD}),
    State.STABLE: frozenset({State.PREPARING, State.DEAD}),
    State.DEAD: frozenset(),
}

Protocols = tuple[tuple[str, bytes], ...]
"""A member's (protocol name, metadata) pairs, in order of preference."""


@dataclass(slots=True)
class Member:
    """A member of a classic group. Only `ClassicGroup` modifies it."""

    id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocols: Protocols
    assignment: bytes = b""
    deadline_ms: int = 0
    """When the member's session expires."""
    is_new: bool = True
    """Its first join has not been answered."""
    disconnected: bool = False
    """The member joined but disconnected before the response."""
    join: Ticket | None = None
    sync: Ticket | None = None

    def metadata(self, protocol: str) -> bytes:
        """Return the member's metadata for *protocol*, or no bytes if it does not support it."""
        return next((metadata for name, metadata in self.protocols if name == protocol), b"")


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    ticket: Ticket
    member_id: str
    """Empty if the client is not a member yet."""
    new_id: str
    """The member id to assign if the client needs one."""
    instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocol_type: str
    protocols: Protocols
    id_required: bool = True
    """From version 4, a new member first receives its id and then joins again with it."""
    supports_skip: bool = True
    """From version 9, the response can tell the leader to keep the current assignment."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncRequest:
    ticket: Ticket
    member_id: str
    instance_id: str | None
    generation: int
    protocol_type: str | None
    protocol: str | None
    assignments: Mapping[str, bytes]
    """By member id; only the leader sends them."""

    @property
    def assigned_bytes(self) -> int:
        return sum(len(member_id) + len(assignment) for member_id, assignment in self.assignments.items())


@dataclass(frozen=True, slots=True)
class JoinedMember:
    """A member as listed in the leader's JoinGroup response."""

    id: str
    instance_id: str | None
    metadata: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinResult:
    error: ErrorCode = ErrorCode.NONE
    generation: int | None = None
    protocol_type: str | None = None
    protocol: str | None = None
    leader: str = ""
    member_id: str = ""
    members: tuple[JoinedMember, ...] = ()
    """For the leader only."""
    skip_assignment: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncResult:
    error: ErrorCode = ErrorCode.NONE
    protocol_type: str | None = None
    protocol: str | None = None
    assignment: bytes = b""


@dataclass(frozen=True, slots=True)
class Reply:
    """An action that the group state machine returns: respond to the request identified by *ticket*."""

    ticket: Ticket
    result: JoinResult | SyncResult

    def as_error(self, error: ErrorCode) -> JoinResult | SyncResult:
        if isinstance(self.result, JoinResult):
            return JoinResult(error=error, member_id=self.result.member_id)
        return SyncResult(error=error)


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A member as it is written to `__consumer_offsets`."""

    id: str
    instance_id: str | None
    client_id: str
    client_host: str
    rebalance_timeout_ms: int
    session_timeout_ms: int
    subscription: bytes
    assignment: bytes


@dataclass(frozen=True, slots=True)
class GroupRecord:
    """A group as it is written to `__consumer_offsets`."""

    protocol_type: str
    generation: int
    protocol: str | None
    leader: str | None
    members: tuple[MemberRecord, ...] = ()
    changed_ms: int | None = None
    """Wall-clock time of the change. Set only on records read from the log."""


@dataclass(frozen=True, slots=True)
class Persist:
    """An action that the group state machine returns: write the group's record before any later action in the list."""

    group: GroupRecord


Action = Reply | Persist


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupLimits:
    """Group coordinator settings. The defaults are Kafka's, except for the initial delay and the memory limit."""

    min_session_timeout_ms: int = 6_000
    max_session_timeout_ms: int = 1_800_000
    initial_delay_ms: int = 0
    """How long the first member of an empty group waits for others. Kafka's default is 3000; its quick start uses 0."""
    new_member_join_timeout_ms: int = 300_000
    """A new member is removed if its first join does not complete in this time."""
    max_size: int = 2**31 - 1
    """Maximum number of members in a classic group."""
    consumer_session_ms: int = 45_000
    """Session timeout of KIP-848 members."""
    consumer_heartbeat_ms: int = 5_000
    """Heartbeat interval sent to KIP-848 members."""
    consumer_max_size: int = 2**31 - 1
    offset_metadata: int = 4096
    """Maximum length of a committed offset's metadata, in characters."""
    memory_bytes: int = 256 << 20
    """Limit on the estimated memory of all groups, members and offsets."""


@dataclass(slots=True)
class InitialDelay:
    """The delay of an empty group's first rebalance, which is extended in steps while new members keep arriving."""

    step_ms: int
    remaining_ms: int
    member_added: bool = False


# --- Subscriptions and assignments that classic members of protocol type "consumer" embed in JoinGroup and SyncGroup.
# | field | subscription | assignment |
# |---|---|---|
# | i16 version | 0 to 3 | 0 to 3 |
# | i32 count of | topics (string) | topics (string, i32 count of i32 partitions) |
# | user data | nullable bytes, i32 length | the same |
# | from version 1 | owned partitions, encoded as in an assignment | |
# | later versions | more fields, which are ignored | |
CONSUMER: Final = "consumer"
"""The only protocol type whose metadata is parsed. That of others, such as Connect, is opaque."""
_OWNED_FROM: Final = 1
_NEWEST: Final = 3
_NO_BYTES: Final = I32.pack(-1)

PartitionsByTopic = Mapping[str, tuple[int, ...]]


class ConsumerProtocolError(TierdError):
    """A member's subscription or assignment cannot be parsed."""


class Subscription(NamedTuple):
    version: int
    topics: frozenset[str]
    owned: PartitionsByTopic
    """Partitions that the member still owns. Empty in version 0, where members revoke all of them before joining."""


def read_subscription(raw: bytes) -> Subscription:
    """Parse a subscription. Raise ConsumerProtocolError if it is malformed."""
    try:
        source = RecordCursor(raw, 0, compact=False)
        version = source.i16()
        topics = frozenset(source.string() for _ in range(source.length()))
        source.take(max(source.i32(), 0))
        owned = _read_partitions(source) if version >= _OWNED_FROM else {}
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise ConsumerProtocolError(f"cannot parse subscription of {len(raw)} bytes: {error}") from error
    return Subscription(version, topics, owned)


def read_assignment(raw: bytes) -> PartitionsByTopic:
    """Parse an assignment; no bytes means no partitions. Raise ConsumerProtocolError if it is malformed."""
    if not raw:
        return {}
    try:
        return _read_partitions(RecordCursor(raw, I16.size, compact=False))
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise ConsumerProtocolError(f"cannot parse assignment of {len(raw)} bytes: {error}") from error


def encode_assignment(version: int, assigned: Iterable[tuple[str, int]]) -> bytes:
    """Encode (topic, partition) pairs for a member whose subscription has the given *version*."""
    rows = [
        b"".join([string(topic), I32.pack(len(partitions)), *map(I32.pack, partitions)])
        for topic, partitions in group_by_topic(assigned).items()
    ]
    return b"".join([I16.pack(max(0, min(version, _NEWEST))), I32.pack(len(rows)), *rows, _NO_BYTES])


def _read_partitions(source: RecordCursor) -> PartitionsByTopic:
    return {source.string(): tuple(source.i32() for _ in range(source.length())) for _ in range(source.length())}


# --- Selection of a classic group's protocol: each member votes for its first choice among those that all support.
Names = tuple[str, ...]
"""The protocol names that one member supports, in order of preference."""


class ProtocolVotes:
    """Counts the members for each distinct preference list. Even large groups have few distinct lists."""

    def __init__(self) -> None:
        self.lists: dict[Names, int] = {}

    def add(self, member: Member) -> None:
        names = _names(member)
        self.lists[names] = self.lists.get(names, 0) + 1

    def remove(self, member: Member) -> None:
        names = _names(member)
        self.lists[names] -= 1
        if not self.lists[names]:
            del self.lists[names]


def common_protocols(lists: Iterable[Names]) -> set[str]:
    """Return the protocols that every member supports."""
    sets = [set(names) for names in lists]
    return set.intersection(*sets) if sets else set()


def select_protocol(lists: Mapping[Names, int]) -> str | None:
    """Return the protocol with the most votes, or None if none is common to all. The earlier list wins a tie."""
    common = common_protocols(lists)
    votes: Counter[str] = Counter()
    for names, members in lists.items() if common else ():
        votes[next(name for name in names if name in common)] += members
    return max(votes, key=lambda name: votes[name], default=None)


def _names(member: Member) -> Names:
    return tuple(name for name, _ in member.protocols)
