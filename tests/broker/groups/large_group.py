"""Simulated members of a large classic group, which join, sync, heartbeat and rejoin as real clients do."""

import asyncio
import json
from collections.abc import Iterable
from typing import Any, Final

from tierd.protocol.codes import ApiKey, ErrorCode

from .harness import CoordinatorHarness, join, ms, request, sync

PARTITIONS: Final = 2_000
MAX_ROUNDS: Final = 100
_STEPS: Final = 10
_MAX_STEPS: Final = 2_000
"""Maximum event loop iterations per round. Many are needed while the log is being loaded."""
_HOUR: Final = ms(3_600_000)
_RETRIABLE: Final = {ErrorCode.REBALANCE_IN_PROGRESS, ErrorCode.NOT_COORDINATOR, ErrorCode.COORDINATOR_NOT_AVAILABLE}
_RETRIABLE |= {ErrorCode.COORDINATOR_LOAD_IN_PROGRESS}


class LargeGroup:
    """A group and its members. `harness` is replaced by a restart."""

    def __init__(self, harness: CoordinatorHarness) -> None:
        self.harness = harness
        self.members: list[Member] = []
        self._busy: dict[Member, asyncio.Task[bool]] = {}

    def add_members(self, count: int, *, static: bool = False) -> None:
        """Add *count* members, which start to join."""
        first = len(self.members)
        new = [Member(self, f"i{first + number}" if static else None) for number in range(count)]
        self.members += new
        self._busy |= {member: asyncio.create_task(member.join_until_assigned()) for member in new}

    def restart(self) -> None:
        """Restart the broker. Members that were waiting for a response lose their connection."""
        for task in self._busy.values():
            task.cancel()
        self._busy.clear()
        self.harness = self.harness.restart()

    async def remove_members(self, gone: Iterable[Member]) -> None:
        for member in list(gone):
            rows = [{"member_id": member.id, "group_instance_id": member.instance_id, "reason": None}]
            await self.harness.send(ApiKey.LEAVE_GROUP, 5, request(ApiKey.LEAVE_GROUP, 5, group_id="g", members=rows))
            self.members.remove(member)

    async def stabilize(self) -> None:
        """Heartbeat and rejoin until the group is stable, then check that each partition has one owner."""
        for _ in range(MAX_ROUNDS):
            if not await self.heartbeat_round():
                break
        else:
            raise AssertionError(f"not stable after {MAX_ROUNDS} rounds")
        assert len({member.generation for member in self.members}) == 1
        assert sorted(partition for member in self.members for partition in member.assignment) == list(
            range(PARTITIONS)
        )

    async def heartbeat_round(self) -> bool:
        """Send a heartbeat from each idle member. Return whether any member is waiting or had to rejoin."""
        for member in self.members:
            if member not in self._busy:
                self._busy[member] = asyncio.create_task(member.heartbeat())
        for step in range(_MAX_STEPS):
            await asyncio.sleep(0)
            if step > _STEPS and any(task.done() for task in self._busy.values()):
                break
        done = [member for member, task in self._busy.items() if task.done()]
        moved = [self._busy.pop(member).result() for member in done]
        return any(moved) or bool(self._busy)


class Member:
    """One client."""

    def __init__(self, group: LargeGroup, instance_id: str | None) -> None:
        self._group = group
        self.instance_id = instance_id
        self.id = ""
        self.generation = -1
        self.assignment: list[int] = []

    async def join_until_assigned(self) -> bool:
        """Join and sync until the member has an assignment."""
        while not await self._joined():
            await asyncio.sleep(0)
        return True

    async def _joined(self) -> bool:
        asked = join(9, self.id, group_instance_id=self.instance_id, rebalance_timeout=_HOUR)
        answer = await self._group.harness.send(ApiKey.JOIN_GROUP, 9, asked)
        if answer.error_code == ErrorCode.MEMBER_ID_REQUIRED:
            self.id = answer.member_id
            return False
        if not self._is_success(answer.error_code):
            return False
        self.id, self.generation = answer.member_id, answer.generation_id
        leads = answer.leader == self.id and not answer.skip_assignment
        plan = assign_round_robin([row.member_id for row in answer.members]) if leads else {}
        sync_request = sync(5, self.id, self.generation, plan, group_instance_id=self.instance_id)
        synced = await self._group.harness.send(ApiKey.SYNC_GROUP, 5, sync_request)
        if not self._is_success(synced.error_code):
            return False
        self.assignment = json.loads(synced.assignment)
        return True

    def _is_success(self, code: int) -> bool:
        if code == ErrorCode.UNKNOWN_MEMBER_ID:
            self.id = ""
        else:
            assert code in _RETRIABLE or code == ErrorCode.NONE, ErrorCode(code)
        return code == ErrorCode.NONE

    async def heartbeat(self) -> bool:
        """Send a heartbeat and return whether the member had to rejoin."""
        who: dict[str, Any] = {"member_id": self.id, "generation_id": self.generation}
        asked = request(ApiKey.HEARTBEAT, 4, group_id="g", group_instance_id=self.instance_id, **who)
        answer = await self._group.harness.send(ApiKey.HEARTBEAT, 4, asked)
        if self._is_success(answer.error_code):
            return False
        return await self.join_until_assigned()


def assign_round_robin(members: list[str]) -> dict[str, bytes]:
    """Assign the partitions round-robin, as a group leader would."""
    count = len(members)
    return {
        member: json.dumps(list(range(number, PARTITIONS, count))).encode() for number, member in enumerate(members)
    }
