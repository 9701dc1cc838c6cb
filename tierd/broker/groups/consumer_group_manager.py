"""Applies heartbeats and timeouts to KIP-848 groups. Each change is written to the log before it takes effect."""

import logging
from collections.abc import Callable
from typing import NamedTuple

from tierd.broker.common.coordinator_ports import ApiError, TopicLookup
from tierd.broker.groups.consumer.group import ConsumerGroup
from tierd.broker.groups.consumer.migration import downgrade_group, upgrade_group
from tierd.broker.groups.consumer.model import JOINING, ConsumerMember, ConsumerState, Heartbeat
from tierd.broker.groups.consumer.records import Row, diff_records
from tierd.broker.groups.consumer.regex_subscriptions import RegexMatchCache
from tierd.broker.groups.consumer.state_machine import apply_heartbeat, apply_leave, remove_members
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.errors import CoordinatorNotAvailable, GroupMemoryFull
from tierd.broker.groups.record_codec import encode_group
from tierd.broker.groups.shard import Shard
from tierd.broker.groups.timer_queue import TimerQueue
from tierd.wire.errors import ErrorCode
from tierd.wire.offset_records import encode_group_key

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
