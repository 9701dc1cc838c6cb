"""A harness that drives the classic group state machine with a simulated clock."""

import itertools

from tierd.broker.groups.classic_group import ClassicGroup
from tierd.broker.groups.classic_model import (
    Action,
    GroupLimits,
    JoinRequest,
    JoinResult,
    Persist,
    Protocols,
    State,
    SyncRequest,
    SyncResult,
)
from tierd.protocol.codes import ErrorCode

RANGE: Protocols = (("range", b"r"), ("sticky", b"s"))
SESSION, REBALANCE = 10_000, 60_000
_ids = itertools.count(1)


class GroupHarness:
    """One group and a clock. Responses are stored by ticket."""

    def __init__(self, limits: GroupLimits | None = None) -> None:
        self.group = ClassicGroup("g", limits or GroupLimits())
        self.now = 0
        self.responses: dict[object, JoinResult | SyncResult] = {}
        self.persisted = 0

    def apply(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Persist):
                self.persisted += 1
            else:
                assert action.ticket not in self.responses, "answered twice"
                self.responses[action.ticket] = action.result

    def join(
        self,
        member_id: str = "",
        *,
        instance: str | None = None,
        protocols: Protocols = RANGE,
        kind: str = "consumer",
        id_required: bool = False,
        supports_skip: bool = True,
    ) -> str:
        """Send JoinGroup and return its ticket."""
        ticket = f"join{next(_ids)}"
        request = JoinRequest(
            ticket=ticket,
            member_id=member_id,
            new_id=f"m{next(_ids)}",
            instance_id=instance,
            client_id="c",
            client_host="/",
            session_timeout_ms=SESSION,
            rebalance_timeout_ms=REBALANCE,
            protocol_type=kind,
            protocols=protocols,
            id_required=id_required,
            supports_skip=supports_skip,
        )
        self.apply(self.group.join(request, self.now))
        return ticket

    def sync(
        self,
        member_id: str,
        assignments: dict[str, bytes] | None = None,
        *,
        generation: int | None = None,
        instance: str | None = None,
        protocol: str | None = None,
    ) -> str:
        ticket = f"sync{next(_ids)}"
        request = SyncRequest(
            ticket=ticket,
            member_id=member_id,
            instance_id=instance,
            generation=self.group.generation if generation is None else generation,
            protocol_type=None,
            protocol=protocol,
            assignments=assignments or {},
        )
        self.apply(self.group.sync(request, self.now))
        return ticket

    def advance_time(self, by_ms: int) -> None:
        """Advance the clock, calling `tick` at each of the group's deadlines."""
        end = self.now + by_ms
        while self.group.wake_ms is not None and self.group.wake_ms <= end:
            self.now = max(self.now, self.group.wake_ms)
            self.apply(self.group.tick(self.now))
            assert self.group.wake_ms is None or self.group.wake_ms > self.now, "the deadline did not advance"
        self.now = end

    def joined(self, ticket: object) -> JoinResult:
        answer = self.responses[ticket]
        assert isinstance(answer, JoinResult)
        return answer

    def synced(self, ticket: object) -> SyncResult:
        answer = self.responses[ticket]
        assert isinstance(answer, SyncResult)
        return answer

    def heartbeat(self, member_id: str, instance: str | None = None) -> ErrorCode:
        return self.group.heartbeat(member_id, instance, self.group.generation, self.now)

    def form_stable_group(self, size: int = 2) -> list[str]:
        """A stable group of *size* dynamic members; the leader comes first."""
        first = self.joined(self.join()).member_id
        members = [first]
        tickets = [self.join() for _ in range(size - 1)]
        again = self.join(first)
        members += [self.joined(ticket).member_id for ticket in tickets]
        assert self.joined(again).leader == first
        syncs = [self.sync(member) for member in members[1:]]
        assert not any(ticket in self.responses for ticket in syncs)
        self.sync(first, {member: member.encode() for member in members})
        assert [self.synced(ticket).assignment for ticket in syncs] == [member.encode() for member in members[1:]]
        assert self.group.state is State.STABLE
        return members
