"""The state machine of a classic group. It takes requests and the time, returns actions, and does no I/O.

Invariants:

- A member may commit offsets only in the current generation.
- JoinGroup is answered when all known members have rejoined or the rebalance timeout expires.
- SyncGroup is answered when the leader has sent the assignment.
- Every completed rebalance increases the generation by one.
- `wake_ms` is never later than the earliest deadline. It may be earlier, because heartbeats extend deadlines.
"""

from tierd.broker.groups.classic_model import (
    CONSUMER,
    VALID_TRANSITIONS,
    Action,
    ConsumerProtocolError,
    GroupLimits,
    GroupRecord,
    InitialDelay,
    JoinedMember,
    JoinRequest,
    JoinResult,
    Member,
    MemberRecord,
    Persist,
    ProtocolVotes,
    Reply,
    State,
    SyncRequest,
    SyncResult,
    Ticket,
    common_protocols,
    read_subscription,
    select_protocol,
)
from tierd.protocol.codes import ErrorCode

_MAX_FOLLOWER_ASSIGNMENT_BYTES = 4096
# Memory estimates: the measured sizes of the Python objects, rounded up.
_GROUP_BYTES = 1024
_MEMBER_BYTES = 640
_PENDING_BYTES = 256
_PROTOCOL_BYTES = 160

_STORED_MEMBER_BYTES = 24
"""Size of a member's length prefixes and timeouts in the group metadata record."""


class ClassicGroup:
    """One group of the classic rebalance protocol. Event loop thread only."""

    def __init__(self, group_id: str, limits: GroupLimits) -> None:
        self.id = group_id
        self.state = State.EMPTY
        self.generation = 0
        self.protocol_type: str | None = None
        self.protocol: str | None = None
        self.leader: str | None = None
        self.changed_ms: int | None = None
        """Wall-clock time of the last persisted change."""
        self.members: dict[str, Member] = {}
        self.wake_ms: int | None = None
        """The latest time at which `tick` must be called, or None if there is no deadline."""
        self.scheduled_ms: int | None = None
        """The time for which the coordinator has scheduled `tick`."""
        self.counted_bytes = 0
        """The bytes that `GroupMemory` currently charges to this group."""
        self._limits = limits
        self._initial_delay: InitialDelay | None = None
        self._actions: list[Action] = []
        self._votes = ProtocolVotes()
        self._static_members: dict[str, str] = {}
        self._pending: dict[str, int] = {}  # expiry times of member ids that were issued but have not joined
        self._unsynced: set[str] = set()
        self._join_deadline: int | None = None
        self._sync_deadline: int | None = None

    def load(self, stored: GroupRecord, now_ms: int) -> None:
        """Restore the group from its record. Each member gets a full session timeout to send a heartbeat."""
        self.generation, self.changed_ms = stored.generation, stored.changed_ms
        self.protocol_type = stored.protocol_type or None
        self.protocol, self.leader = stored.protocol, stored.leader
        for row in stored.members:
            member = Member(
                row.id,
                row.instance_id,
                row.client_id,
                row.client_host,
                row.session_timeout_ms,
                row.rebalance_timeout_ms,
                ((stored.protocol or "", row.subscription),),
                row.assignment,
                is_new=False,
            )
            self._index_member(member)
            self._renew_session(member, now_ms)
        self.state = State.STABLE if self.members else State.EMPTY
        if len(self.members) > self._limits.max_size:
            self._rebalance(now_ms)

    def to_record(self) -> GroupRecord:
        protocol = self.protocol if self.members else None
        return GroupRecord(
            self.protocol_type or "",
            self.generation,
            protocol,
            self.leader if self.members else None,
            tuple(
                MemberRecord(
                    member.id,
                    member.instance_id,
                    member.client_id,
                    member.client_host,
                    member.rebalance_timeout_ms,
                    member.session_timeout_ms,
                    member.metadata(protocol or ""),
                    member.assignment,
                )
                for member in self.members.values()
            ),
        )

    # requests

    def join(self, request: JoinRequest, now_ms: int) -> list[Action]:
        """Handle JoinGroup. The response is among the returned actions or those of a later call."""
        error = self._join(request, now_ms)
        if error is not None:
            self._reply(request.ticket, JoinResult(error=error, member_id=request.member_id))
        return self._take_actions()

    def sync(self, request: SyncRequest, now_ms: int) -> list[Action]:
        """Handle SyncGroup. The leader's request completes those of all waiting members."""
        error = self._sync(request, now_ms)
        if error is not None:
            self._reply(request.ticket, SyncResult(error=error))
        return self._take_actions()

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int, now_ms: int) -> ErrorCode:
        error = self._validate_member(member_id, instance_id)
        if error is not None:
            return error
        if generation != self.generation:
            return ErrorCode.ILLEGAL_GENERATION
        self._renew_session(self.members[member_id], now_ms)
        return ErrorCode.REBALANCE_IN_PROGRESS if self.state is State.PREPARING else ErrorCode.NONE

    def leave(self, member_id: str, instance_id: str | None, now_ms: int) -> tuple[ErrorCode, list[Action]]:
        """Remove a member. A static member may be identified by its instance id alone."""
        if not member_id and instance_id is not None:
            member_id = self._static_members.get(instance_id, "")
        if self._pending.pop(member_id, None) is not None:
            self._try_complete_join(now_ms)
            return ErrorCode.NONE, self._take_actions()
        error = self._validate_member(member_id, instance_id)
        if error is not None:
            return error, []
        self._remove(member_id)
        self._rebalance(now_ms)
        return ErrorCode.NONE, self._take_actions()

    def validate_commit(
        self, member_id: str, instance_id: str | None, generation: int, now_ms: int, *, in_transaction: bool = False
    ) -> ErrorCode:
        """Check that this member may commit offsets. A non-transactional commit also counts as a heartbeat."""
        if self.state is State.DEAD:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        if generation < 0 and self.state is State.EMPTY:
            return ErrorCode.NONE  # a consumer with manual assignment, or an admin client
        if generation < 0 and not member_id and instance_id is None:
            # A non-member must not change an active group's offsets, but old producers cannot send a member id.
            return ErrorCode.NONE if in_transaction else ErrorCode.UNKNOWN_MEMBER_ID
        error = self._validate_member(member_id, instance_id)
        if error is not None:
            return error
        if generation != self.generation:
            return ErrorCode.ILLEGAL_GENERATION
        if in_transaction:
            return ErrorCode.NONE
        if self.state is State.COMPLETING:
            return ErrorCode.REBALANCE_IN_PROGRESS
        self._renew_session(self.members[member_id], now_ms)
        return ErrorCode.NONE

    def abandon(self, ticket: Ticket, now_ms: int) -> None:
        """Discard a waiting request whose connection has closed; the caller must then call `tick`. The member keeps its
        session, and an abandoned JoinGroup still counts as having joined."""
        for member in self.members.values():
            if member.join is ticket:
                member.join, member.disconnected = None, True
                self._renew_session(member, now_ms)
            if member.sync is ticket:
                member.sync = None
                self._renew_session(member, now_ms)

    # timers

    def tick(self, now_ms: int) -> list[Action]:
        """Process expired deadlines. Call this at or after `wake_ms`."""
        for member_id in [member_id for member_id, expiry_ms in self._pending.items() if expiry_ms <= now_ms]:
            del self._pending[member_id]
        dead = [member.id for member in self.members.values() if self._is_dead(member, now_ms)]
        if self._sync_deadline is not None and self._sync_deadline <= now_ms:
            dead += [member_id for member_id in self._unsynced if member_id not in dead]
            self._sync_deadline = None
        for member_id in dead:
            self._remove(member_id)
        if dead:
            self._rebalance(now_ms)
        elif self.state is State.PREPARING:
            self._try_complete_join(now_ms)
        if self._join_deadline is not None and self._join_deadline <= now_ms:
            self._on_join_timeout(now_ms)
        self._set_wake()
        return self._take_actions()

    # storage

    def force_rebalance(self, now_ms: int) -> list[Action]:
        """Start a rebalance if the group is stable, for example because its state could not be persisted."""
        if self.state is State.STABLE:
            self._rebalance(now_ms)
        return self._take_actions()

    def mark_dead(self, error: ErrorCode = ErrorCode.COORDINATOR_NOT_AVAILABLE) -> list[Action]:
        """Mark the group Dead and fail waiting requests with *error*. The default triggers a coordinator lookup."""
        self._transition_to(State.DEAD)
        for member in self.members.values():
            self._fail_requests(member, error)
        for member_id in list(self.members):
            self._unindex_member(member_id)
        self._static_members.clear()
        self._pending.clear()
        self.wake_ms = self._join_deadline = self._sync_deadline = None
        return self._take_actions()

    # subscriptions

    def is_subscribed(self, topic: str) -> bool:
        """Return whether a member may subscribe to *topic*. This is assumed if a consumer's subscription is unknown."""
        topics = self.subscribed_topics()
        return self.protocol_type == CONSUMER if topics is None else topic in topics

    def subscribed_topics(self) -> frozenset[str] | None:
        """Return the union of the members' subscriptions, or None if it cannot be determined."""
        if self.protocol_type != CONSUMER:
            return None
        if not self.members:
            return frozenset()
        if self.protocol is None:
            return None
        subscriptions = (member.metadata(self.protocol) for member in self.members.values())
        try:
            return frozenset(topic for raw in subscriptions for topic in read_subscription(raw).topics)
        except ConsumerProtocolError:
            return None

    # memory

    @property
    def is_idle(self) -> bool:
        """Whether the group has neither members nor pending member ids."""
        return self.state is State.EMPTY and not self._pending

    def held_bytes(self) -> int:
        pending = sum(_PENDING_BYTES + len(member_id) for member_id in self._pending)
        members = sum(_member_bytes(member, member.id) + len(member.assignment) for member in self.members.values())
        return _GROUP_BYTES + len(self.id) + pending + members

    def growth_bytes(self, request: JoinRequest) -> int:
        """Return the change in memory usage if *request* is accepted. It may be negative."""
        if not request.member_id and request.instance_id is None and request.id_required:
            return _PENDING_BYTES + len(request.new_id)
        known = self._find_member(request)
        before = 0 if known is None else _member_bytes(known, known.id)
        return _member_bytes(request, request.member_id or request.new_id) - before

    def record_bytes(self, request: JoinRequest) -> int:
        """Return the size of the group's record, without assignments, if *request* is accepted."""
        known = self._find_member(request)
        others = sum(_member_record_bytes(member, member.id) for member in self.members.values() if member is not known)
        return others + _member_record_bytes(request, request.member_id or request.new_id)

    # joining

    def _join(self, request: JoinRequest, now_ms: int) -> ErrorCode | None:
        if self.state is State.DEAD:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        if not self._has_capacity_for(request, self._limits.max_size):
            self._reject_full(request, now_ms)
            return None
        if not self._supports_protocols(request):
            return ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        if request.member_id:
            return self._join_known(request, now_ms)
        if request.instance_id is not None:
            old_id = self._static_members.get(request.instance_id)
            if old_id is None:
                self._add(request, request.new_id, now_ms)
            else:
                self._replace_static(request, old_id, now_ms)
        elif request.id_required:
            self._pending[request.new_id] = self._wake_by(now_ms + request.session_timeout_ms)
            self._reply(request.ticket, JoinResult(error=ErrorCode.MEMBER_ID_REQUIRED, member_id=request.new_id))
        else:
            self._add(request, request.new_id, now_ms)
        return None

    def _join_known(self, request: JoinRequest, now_ms: int) -> ErrorCode | None:
        if self._pending.pop(request.member_id, None) is not None and request.instance_id is None:
            self._add(request, request.member_id, now_ms)
            return None
        error = self._validate_member(request.member_id, request.instance_id)
        if error is not None:
            return error
        member = self.members[request.member_id]
        can_repeat = self.state is State.COMPLETING or (self.state is State.STABLE and member.id != self.leader)
        if can_repeat and member.protocols == request.protocols:
            # The response was lost, so repeat it. In a stable group, a rejoin by the leader asks for a rebalance.
            self._renew_session(member, now_ms)
            self._reply(request.ticket, self._join_response(member))
            return None
        self._update(member, request, now_ms)
        self._rebalance(now_ms)
        return None

    def _reject_full(self, request: JoinRequest, now_ms: int) -> None:
        """Reject a join to a full group. As in Kafka, a rejoining member is removed and no member id is returned."""
        self._pending.pop(request.member_id, None)
        if request.member_id in self.members:
            self._remove(request.member_id)
        self._reply(request.ticket, JoinResult(error=ErrorCode.GROUP_MAX_SIZE_REACHED))
        self._try_complete_join(now_ms)

    def _add(self, request: JoinRequest, member_id: str, now_ms: int) -> None:
        if not self.members:
            self.protocol_type = request.protocol_type
        member = Member(
            member_id,
            request.instance_id,
            request.client_id,
            request.client_host,
            request.session_timeout_ms,
            request.rebalance_timeout_ms,
            request.protocols,
            join=request.ticket,
            deadline_ms=self._wake_by(now_ms + self._limits.new_member_join_timeout_ms),
        )
        self._index_member(member)
        self.leader = self.leader or member_id
        if self._initial_delay is not None:
            self._initial_delay.member_added = True
        self._rebalance(now_ms)

    def _update(self, member: Member, request: JoinRequest, now_ms: int) -> None:
        if member.join is not None:
            self._reply(member.join, JoinResult(error=ErrorCode.REBALANCE_IN_PROGRESS, member_id=member.id))
        member.join, member.disconnected = request.ticket, False
        self._votes.remove(member)
        member.protocols = request.protocols
        self._votes.add(member)
        member.client_id, member.client_host = request.client_id, request.client_host
        member.session_timeout_ms = request.session_timeout_ms
        member.rebalance_timeout_ms = request.rebalance_timeout_ms
        self._renew_session(member, now_ms)

    def _replace_static(self, request: JoinRequest, old_id: str, now_ms: int) -> None:
        """Give a restarted static member a new member id, and fence any client that still uses the old one.

        A stable group does not rebalance unless the selected protocol changes.
        """
        member = self._unindex_member(old_id)
        self._fail_requests(member, ErrorCode.FENCED_INSTANCE_ID)
        member.id = request.new_id
        self._index_member(member)
        old_leader = self.leader
        if self.leader == old_id:
            self.leader = member.id
        if old_id in self._unsynced:
            self._unsynced.remove(old_id)
            self._unsynced.add(member.id)
        self._update(member, request, now_ms)
        if self.state is not State.STABLE or select_protocol(self._votes.lists) != self.protocol:
            self._rebalance(now_ms)
            return
        member.join = None
        self._actions.append(Persist(self.to_record()))
        if request.supports_skip:
            self._reply(request.ticket, self._join_response(member, skip_assignment=self.leader == member.id))
        else:
            # An older client cannot skip the assignment, so name the old leader to make it act as a follower.
            self._reply(request.ticket, self._join_response(member, leader=old_leader or ""))

    # syncing

    def _sync(self, request: SyncRequest, now_ms: int) -> ErrorCode | None:
        error = self._validate_member(request.member_id, request.instance_id)
        if error is not None:
            return error
        if request.generation != self.generation:
            return ErrorCode.ILLEGAL_GENERATION
        if request.protocol_type not in (None, self.protocol_type) or request.protocol not in (None, self.protocol):
            return ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        if self.state is State.PREPARING:
            return ErrorCode.REBALANCE_IN_PROGRESS
        member = self.members[request.member_id]
        if member.id != self.leader and request.assigned_bytes > _MAX_FOLLOWER_ASSIGNMENT_BYTES:
            return ErrorCode.INVALID_REQUEST  # a follower's assignments are unused but held while it waits
        self._unsynced.discard(member.id)
        self._renew_session(member, now_ms)
        if self.state is State.STABLE:
            self._reply(request.ticket, self._sync_response(member))
            return None
        if member.sync is not None:
            self._reply(member.sync, SyncResult(error=ErrorCode.REBALANCE_IN_PROGRESS))
        member.sync = request.ticket
        if member.id == self.leader:
            self._assign(request, now_ms)
        return None

    def _assign(self, request: SyncRequest, now_ms: int) -> None:
        self._transition_to(State.STABLE)
        for member in self.members.values():
            member.assignment = request.assignments.get(member.id, b"")
        self._actions.append(Persist(self.to_record()))
        for member in self.members.values():
            if member.sync is not None:
                self._reply(member.sync, self._sync_response(member))
                member.sync = None
                self._renew_session(member, now_ms)

    # rebalancing

    def _rebalance(self, now_ms: int) -> None:
        """Start a rebalance, or complete the join phase of the current one if all members have joined."""
        if self.state is not State.PREPARING:
            was_empty = self.state is State.EMPTY
            for member in self.members.values():
                if self.state is State.COMPLETING:
                    member.assignment = b""  # in other states it is kept for DescribeGroups
                if member.sync is not None:
                    self._reply(member.sync, SyncResult(error=ErrorCode.REBALANCE_IN_PROGRESS))
                    member.sync = None
                    self._renew_session(member, now_ms)
            self._unsynced.clear()
            self._sync_deadline = None
            self._transition_to(State.PREPARING)
            wait_ms = self._rebalance_timeout_ms()
            if was_empty and self._limits.initial_delay_ms > 0:
                step_ms = min(self._limits.initial_delay_ms, wait_ms)
                self._initial_delay = InitialDelay(step_ms, wait_ms - step_ms)
                wait_ms = step_ms
            self._join_deadline = self._wake_by(now_ms + wait_ms)
            if was_empty and self._initial_delay is None:
                self._complete_join(now_ms)  # do not wait for pending member ids, which may never join
                return
        self._try_complete_join(now_ms)

    def _try_complete_join(self, now_ms: int) -> None:
        """Complete the join phase if all members and pending member ids have joined."""
        if self.state is not State.PREPARING or self._pending:
            return
        if self._initial_delay is not None and self.members:
            return
        if all(member.join is not None or member.disconnected for member in self.members.values()):
            self._complete_join(now_ms)

    def _on_join_timeout(self, now_ms: int) -> None:
        delay = self._initial_delay
        if delay is not None and delay.member_added and delay.remaining_ms > 0:
            step_ms = min(delay.step_ms, delay.remaining_ms)
            self._initial_delay = InitialDelay(delay.step_ms, delay.remaining_ms - step_ms)
            self._join_deadline = self._wake_by(now_ms + step_ms)
            return
        self._complete_join(now_ms)

    def _complete_join(self, now_ms: int) -> None:
        """Start a generation with the members that joined and all static members, which may be restarting."""
        self._initial_delay = None
        for member in list(self.members.values()):
            if member.join is None and member.instance_id is None and not member.disconnected:
                self._remove(member.id)
            member.disconnected = False
        joined = [member for member in self.members.values() if member.join is not None]
        if self.members and not joined:
            # Only static members remain and none has rejoined. Wait until they do or their sessions expire.
            self._join_deadline = self._wake_by(now_ms + self._rebalance_timeout_ms())
            return
        self._join_deadline = None
        self.generation += 1
        if not self.members:
            self.protocol = self.leader = None
            self._transition_to(State.EMPTY)
            self._actions.append(Persist(self.to_record()))
            return
        if self.leader is None or self.members[self.leader].join is None:
            self.leader = joined[0].id
        self.protocol = select_protocol(self._votes.lists)
        self._transition_to(State.COMPLETING)
        self._unsynced = set(self.members)
        self._sync_deadline = self._wake_by(now_ms + self._rebalance_timeout_ms())
        for member in joined:
            self._reply(member.join, self._join_response(member))
            member.join = None
            member.is_new = False
            self._renew_session(member, now_ms)

    def _remove(self, member_id: str) -> None:
        member = self._unindex_member(member_id)
        self._fail_requests(member, ErrorCode.UNKNOWN_MEMBER_ID)
        if member.instance_id is not None:
            del self._static_members[member.instance_id]
        self._unsynced.discard(member_id)
        if self.leader == member_id:
            self.leader = next(iter(self.members), None)

    def _fail_requests(self, member: Member, error: ErrorCode) -> None:
        if member.join is not None:
            self._reply(member.join, JoinResult(error=error, member_id=member.id))
        if member.sync is not None:
            self._reply(member.sync, SyncResult(error=error))
        member.join = member.sync = None

    def _reply(self, ticket: Ticket | None, result: JoinResult | SyncResult) -> None:
        if ticket is not None:
            self._actions.append(Reply(ticket, result))

    def _take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions

    # members and deadlines

    def _find_member(self, request: JoinRequest) -> Member | None:
        member_id = request.member_id or self._static_members.get(request.instance_id or "", "")
        return self.members.get(member_id)

    def _index_member(self, member: Member) -> None:
        self.members[member.id] = member
        self._votes.add(member)
        if member.instance_id is not None:
            self._static_members[member.instance_id] = member.id

    def _unindex_member(self, member_id: str) -> Member:
        member = self.members.pop(member_id)
        self._votes.remove(member)
        return member

    def _validate_member(self, member_id: str, instance_id: str | None) -> ErrorCode | None:
        if self.state is State.DEAD:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        if instance_id is not None:
            current = self._static_members.get(instance_id)
            if current is None:
                return ErrorCode.UNKNOWN_MEMBER_ID
            return None if current == member_id else ErrorCode.FENCED_INSTANCE_ID
        return None if member_id in self.members else ErrorCode.UNKNOWN_MEMBER_ID

    def _has_capacity_for(self, request: JoinRequest, max_size: int) -> bool:
        """Check the size limit. A rebalance counts only joined members, so a lowered limit rejects the last ones."""
        known = self._find_member(request)
        if self.state is State.PREPARING:
            joined = sum(member.join is not None or member.disconnected for member in self.members.values())
            return (known is not None and known.join is not None) or joined < max_size
        return known is not None or len(self.members) < max_size

    def _supports_protocols(self, request: JoinRequest) -> bool:
        if not self.members:
            return bool(request.protocol_type and request.protocols)
        common = common_protocols(self._votes.lists)
        return request.protocol_type == self.protocol_type and any(name in common for name, _ in request.protocols)

    def _join_response(self, member: Member, *, leader: str | None = None, skip_assignment: bool = False) -> JoinResult:
        leader_id = leader if leader is not None else self.leader or ""
        members: tuple[JoinedMember, ...] = ()
        if leader_id == member.id:
            protocol = self.protocol or ""
            members = tuple(
                JoinedMember(other.id, other.instance_id, other.metadata(protocol)) for other in self.members.values()
            )
        return JoinResult(
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol=self.protocol,
            leader=leader_id,
            member_id=member.id,
            members=members,
            skip_assignment=skip_assignment,
        )

    def _sync_response(self, member: Member) -> SyncResult:
        return SyncResult(protocol_type=self.protocol_type, protocol=self.protocol, assignment=member.assignment)

    def _rebalance_timeout_ms(self) -> int:
        return max((member.rebalance_timeout_ms for member in self.members.values()), default=0)

    def _is_dead(self, member: Member, now_ms: int) -> bool:
        """Return whether the member must be removed because it timed out or disconnected during its first join.

        Such a new member got no response and may not even know its member id.
        """
        return (member.disconnected and member.is_new) or (self._can_time_out(member) and member.deadline_ms <= now_ms)

    def _can_time_out(self, member: Member) -> bool:
        """Return whether the member's session can expire now.

        It cannot while the member waits for a JoinGroup or SyncGroup response, except during its first join.
        """
        if member.join is not None:
            return member.is_new
        return member.sync is None

    def _renew_session(self, member: Member, now_ms: int) -> None:
        if not (member.is_new and member.join is not None):
            member.deadline_ms = self._wake_by(now_ms + member.session_timeout_ms)

    def _wake_by(self, deadline_ms: int) -> int:
        if self.wake_ms is None or deadline_ms < self.wake_ms:
            self.wake_ms = deadline_ms
        return deadline_ms

    def _set_wake(self) -> None:
        times = list(self._pending.values())
        times += [member.deadline_ms for member in self.members.values() if self._can_time_out(member)]
        times += [time for time in (self._join_deadline, self._sync_deadline) if time is not None]
        self.wake_ms = min(times, default=None)

    def _transition_to(self, state: State) -> None:
        assert state in VALID_TRANSITIONS[self.state], f"group {self.id}: invalid transition {self.state} -> {state}"
        self.state = state


def _member_bytes(member: Member | JoinRequest, member_id: str) -> int:
    """Estimate the memory of a member, excluding its assignment."""
    protocol_bytes = sum(_PROTOCOL_BYTES + len(name) + len(metadata) for name, metadata in member.protocols)
    return _MEMBER_BYTES + _identifier_bytes(member, member_id) + protocol_bytes


def _member_record_bytes(member: Member | JoinRequest, member_id: str) -> int:
    """Return a member's size in the group record with its largest protocol, excluding its assignment."""
    metadata_bytes = max((len(metadata) for _, metadata in member.protocols), default=0)
    return _STORED_MEMBER_BYTES + _identifier_bytes(member, member_id) + metadata_bytes


def _identifier_bytes(member: Member | JoinRequest, member_id: str) -> int:
    return len(member_id) + len(member.instance_id or "") + len(member.client_id) + len(member.client_host)
