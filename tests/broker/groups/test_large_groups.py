"""Groups of a thousand members: rebalance storms, restarts of static members and broker restarts."""

import asyncio

import pytest

from broker.groups.consumer.fake_consumer import Consumer
from tierd.broker.groups.classic_model import GroupLimits
from tierd.protocol.codes import ErrorCode

from .harness import CoordinatorHarness, commit, error_of_commit, fetched, run
from .large_group import LargeGroup

pytestmark = pytest.mark.slow

MEMBERS = 1_000
DELAY_MS = 3_000
LIMITS = GroupLimits(initial_delay_ms=DELAY_MS)


async def gathered(group: LargeGroup, *, static: bool = False) -> None:
    """Bring a thousand members into their first generation."""
    group.add_members(MEMBERS, static=static)
    await group.heartbeat_round()
    await group.harness.advance_time(DELAY_MS)
    await group.harness.advance_time(DELAY_MS)
    await group.stabilize()


@pytest.mark.full
def test_rebalance_storms_assign_every_partition_once() -> None:
    async def scenario() -> None:
        group = LargeGroup(CoordinatorHarness(limits=LIMITS))
        await gathered(group)
        for size in (300, 1, 500):
            await group.remove_members(group.members[::2][:size])
            group.add_members(size)
            await group.stabilize()
            assert len(group.members) == MEMBERS
        group.harness.close()

    run(scenario())


@pytest.mark.full
def test_restarting_all_static_members_causes_no_rebalance() -> None:
    async def scenario() -> None:
        group = LargeGroup(CoordinatorHarness(limits=LIMITS))
        await gathered(group, static=True)
        before = {member.instance_id: (member.generation, member.assignment) for member in group.members}
        for member in group.members:
            member.id = ""
        await asyncio.gather(*[member.join_until_assigned() for member in group.members])
        assert {member.instance_id: (member.generation, member.assignment) for member in group.members} == before
        group.harness.close()

    run(scenario())


@pytest.mark.full
def test_broker_restart_during_rebalance_keeps_members_and_offsets() -> None:
    async def scenario() -> None:
        group = LargeGroup(CoordinatorHarness(limits=LIMITS))
        await gathered(group)
        one = group.members[0]
        who = {"member_id": one.id, "generation_id_or_member_epoch": one.generation}
        assert await error_of_commit(group.harness, commit(9, 42, **who)) == ErrorCode.NONE
        group.add_members(1)
        late = group.members[: MEMBERS // 2]
        del group.members[: MEMBERS // 2]
        assert await group.heartbeat_round()
        assert await group.heartbeat_round(), "half of them have joined again and wait for the others"
        group.restart()
        group.members += late
        await group.stabilize()
        assert len(group.members) == MEMBERS + 1
        assert (await fetched(group.harness))["t1", 0].committed_offset == 42
        group.harness.close()

    run(scenario())


@pytest.mark.full
def test_large_consumer_group_converges_across_a_restart() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        harness.topics.partitions["t1"] = 1_500
        members = [Consumer(harness, f"m{number:04}", "t1") for number in range(MEMBERS)]
        for member in members[:-1]:
            await member.heartbeat()
        rounds = 0
        while rounds < 2 or sum(len(member.owned.get("t1", ())) for member in members) < 1_500:
            for member in members:
                await member.heartbeat()
            rounds += 1
            assert rounds < 10
            if rounds == 1:
                topics = harness.topics
                harness = harness.restart()
                harness.topics.partitions.update(topics.partitions)
                for member in members:
                    member.harness = harness
        places = [place for member in members for place in member.owned["t1"]]
        assert sorted(places) == list(range(1_500))
        assert {len(member.owned["t1"]) for member in members} == {1, 2}
        harness.close()

    run(scenario())
