"""Online upgrade of a classic group to the KIP-848 protocol, and the downgrade back."""

from typing import Any

import pytest

from broker.groups.harness import CoordinatorHarness, commit, error_of_commit, fetched, join, run
from kit.workloads.mixed_group import subscription
from tierd.broker.groups.classic_model import encode_assignment
from tierd.protocol.codes import ApiKey, ErrorCode

from .fake_classic_consumer import ClassicConsumer
from .fake_consumer import Consumer, describe_group

REBALANCING = ErrorCode.REBALANCE_IN_PROGRESS


def all_once(*members: Any) -> bool:
    """Return whether each partition of t1 has exactly one owner among *members*."""
    return sorted(n for member in members for n in member.owned.get("t1", ())) == [0, 1, 2]


async def settle(*members: ClassicConsumer | Consumer) -> None:
    """Send heartbeats until no member's assignment changes."""
    for _ in range(10):
        moved = False
        for member in members:
            if isinstance(member, ClassicConsumer):
                if await member.heartbeat() == REBALANCING:
                    assert (await member.join()).error_code == ErrorCode.NONE
                    moved = True
            else:
                before = member.epoch, member.owned
                await member.heartbeat()
                moved |= before != (member.epoch, member.owned)
        if not moved:
            return
    raise AssertionError("the group does not stabilize")


@pytest.mark.parametrize("eager", [True, False])
def test_upgrade_and_downgrade_keep_one_owner_per_partition(eager: bool) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old = ClassicConsumer(harness, "t1", eager=eager)
        await old.join()
        assert all_once(old)
        await error_of_commit(harness, commit(9, 5, member_id=old.id, generation_id_or_member_epoch=old.generation))
        new = Consumer(harness, "new", "t1")
        answer = await new.heartbeat()
        assert answer.error_code == ErrorCode.NONE
        assert new.owned == {}, "the partitions have not been revoked yet"
        group = await describe_group(harness)
        assert {member.member_id: member.member_type for member in group.members} == {old.id: 0, "new": 1}
        harness = old.harness = new.harness = harness.restart()
        await settle(old, new)
        assert all_once(old, new)
        assert old.owned
        assert new.owned
        await new.heartbeat(member_epoch=-1)
        assert (await describe_group(harness)).error_code == ErrorCode.GROUP_ID_NOT_FOUND, "the group was downgraded"
        harness = old.harness = harness.restart()
        assert await old.heartbeat() == ErrorCode.NONE, "it keeps its assignment after a restart"
        await old.join()
        assert all_once(old)
        assert (await fetched(harness))["t1", 0].committed_offset == 5
        harness.close()

    run(scenario())


def test_downgrade_makes_classic_members_rejoin() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1")
        await old.join()
        await settle(old, new)
        await new.heartbeat(member_epoch=-1)
        assert await old.heartbeat() == REBALANCING
        await old.join()
        assert all_once(old)
        harness.close()

    run(scenario())


def test_mixed_group_accepts_members_of_both_protocols() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1")
        await one.join()
        await new.heartbeat()
        two = ClassicConsumer(harness, "t1", eager=False, protocol="range")
        await settle(one, two, new) if (await two.join()).error_code == ErrorCode.NONE else None
        assert all_once(one, two, new)
        assert all(len(member.owned["t1"]) == 1 for member in (one, two, new))
        assert await two.leave() == ErrorCode.NONE
        await settle(one, new)
        assert all_once(one, new)
        harness.close()

    run(scenario())


def test_classic_member_commits_with_its_generation() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1")
        await old.join()
        await settle(old, new)
        who: Any = {"member_id": old.id, "generation_id_or_member_epoch": old.generation}
        assert await error_of_commit(harness, commit(8, 7, **who), version=8) == ErrorCode.NONE
        # it has owned the partition since that epoch
        for later, error in ((-1, ErrorCode.NONE), (1, ErrorCode.ILLEGAL_GENERATION)):
            other: Any = who | {"generation_id_or_member_epoch": old.generation + later}
            assert await error_of_commit(harness, commit(9, 7, **other)) == error
        assert await old.heartbeat(old.generation + 1) == ErrorCode.ILLEGAL_GENERATION
        old.generation += 1
        assert await old.sync() == ErrorCode.ILLEGAL_GENERATION
        old.generation -= 1
        assert await old.sync(protocol_name="other") == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        harness.close()

    run(scenario())


def test_classic_member_that_does_not_rejoin_is_removed() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1")
        await old.join()
        await new.heartbeat()
        assert await old.heartbeat() == REBALANCING
        for _ in range(12):  # it sends heartbeats but misses its 60 s rebalance timeout
            await harness.advance_time(6_000)
            await old.heartbeat()
            await new.heartbeat()
        assert await old.heartbeat() == ErrorCode.UNKNOWN_MEMBER_ID
        assert all_once(new)
        harness.close()

    run(scenario())


def test_classic_member_keeps_its_own_session_timeout() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1")
        await old.join()
        await settle(old, new)
        await harness.advance_time(9_000)
        assert await old.heartbeat() == ErrorCode.NONE
        await harness.advance_time(11_000)
        assert await old.heartbeat() == ErrorCode.UNKNOWN_MEMBER_ID
        harness.close()

    run(scenario())


def test_static_member_keeps_assignment_when_switching_protocol() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old = ClassicConsumer(harness, "t1", group_instance_id="i")
        await old.join()
        new = Consumer(harness, "new", "t1", instance_id="i")
        await new.heartbeat()
        await settle(new)
        assert all_once(new)
        assert await old.heartbeat() == ErrorCode.FENCED_INSTANCE_ID
        assert {member.member_id for member in (await describe_group(harness)).members} == {"new"}
        back = ClassicConsumer(harness, "t1", group_instance_id="i")
        await back.join()
        assert all_once(back)
        assert (await describe_group(harness)).error_code == ErrorCode.GROUP_ID_NOT_FOUND
        assert await new.error() in (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.UNKNOWN_MEMBER_ID)
        harness.close()

    run(scenario())


def test_incompatible_groups_and_members_are_not_migrated() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        first = await harness.send(ApiKey.JOIN_GROUP, 3, join(3))
        new = Consumer(harness, "new", "t1")
        assert await new.error() == ErrorCode.GROUP_ID_NOT_FOUND, "its subscription cannot be parsed"
        assert first.error_code == ErrorCode.NONE
        harness.close()
        harness = CoordinatorHarness()
        await harness.send(ApiKey.JOIN_GROUP, 3, join(3, protocol_type="connect"))
        assert await Consumer(harness, "new", "t1").error() == ErrorCode.GROUP_ID_NOT_FOUND
        harness.close()
        harness = CoordinatorHarness()
        await Consumer(harness, "new", "t1").heartbeat()
        for wrong in ({"protocol_type": "connect"}, {}):
            answer = await harness.send(ApiKey.JOIN_GROUP, 3, join(3, **wrong))
            assert answer.error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        old = ClassicConsumer(harness, "t1")
        await old.join()
        odd = ClassicConsumer(harness, "t1", protocol="mine")
        odd.id = "odd"
        assert (await odd.send_join()).error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        harness.close()

    run(scenario())


def test_upgrade_while_a_join_is_waiting_answers_it_and_keeps_all_members() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = ClassicConsumer(harness, "t1")
        await one.join()
        two = ClassicConsumer(harness, "t1")
        two.id = (await two.send_join()).member_id
        waits = harness.start(ApiKey.JOIN_GROUP, 9, join(9, two.id, **two.join_fields()))  # waits for `one` to rejoin
        await harness.advance_time(0)
        assert not waits.done()
        new = Consumer(harness, "new", "t1")
        assert (await new.heartbeat()).error_code == ErrorCode.NONE
        await harness.advance_time(0)
        assert waits.done(), "the upgrade must answer the waiting join"
        assert waits.result().error_code == REBALANCING
        group = await describe_group(harness)
        assert {member.member_id: member.member_type for member in group.members} == {one.id: 0, two.id: 0, "new": 1}
        assert new.owned == {}, "the first member has not revoked its partitions yet"
        assert (await two.join()).error_code == ErrorCode.NONE
        await settle(one, two, new)
        assert all_once(one, two, new)
        assert [len(member.owned["t1"]) for member in (one, two, new)] == [1, 1, 1]
        harness.close()

    run(scenario())


def test_upgrade_releases_the_memory_of_waiting_joins() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await ClassicConsumer(harness, "t1").join()
        waits = []
        for _ in range(3):
            one = ClassicConsumer(harness, "t1")
            one.id = (await one.send_join()).member_id
            metadata = [{"name": "range", "metadata": subscription("t1", owned={}) + bytes(5_000)}]
            waits.append(harness.start(ApiKey.JOIN_GROUP, 9, join(9, one.id, protocols=metadata)))
            await harness.advance_time(0)
        await Consumer(harness, "new", "t1").heartbeat()
        assert {int((await one).error_code) for one in waits} == {int(REBALANCING)}
        (group,) = (await harness.coordinator.shard("g")).consumers.values()
        assert harness.coordinator.memory.held_bytes == group.held_bytes()
        harness.close()

    run(scenario())


def test_fenced_static_member_cannot_rejoin() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old, new = ClassicConsumer(harness, "t1", group_instance_id="i"), Consumer(harness, "new", "t1")
        await old.join()
        await new.heartbeat()
        again = ClassicConsumer(harness, "t1", group_instance_id="i")
        assert (await again.send_join()).error_code == ErrorCode.NONE
        assert (await old.send_join()).error_code == ErrorCode.FENCED_INSTANCE_ID
        old.id = "nobody"
        old.more = {"group_instance_id": "another"}
        assert (await old.send_join()).error_code == ErrorCode.UNKNOWN_MEMBER_ID
        harness.close()

    run(scenario())


def test_returning_static_member_gets_the_groups_protocol() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        metadata = subscription("t1", owned={})
        both = [{"name": "range", "metadata": metadata}, {"name": "coop", "metadata": metadata}]
        old, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1", instance_id="i")
        old.id = (await old.send_join(protocols=both)).member_id
        old.generation = (await old.send_join(protocols=both)).generation_id
        everything = [("t1", n) for n in range(3)]
        await old.sync({old.id: encode_assignment(1, everything)})
        for _ in range(4):
            await new.heartbeat()
            if await old.heartbeat():
                old.generation = (await old.send_join(protocols=both)).generation_id
                await old.sync()
        back = ClassicConsumer(harness, "t1", group_instance_id="i")
        answer = await back.send_join(protocols=both[::-1])
        back.id, back.generation = answer.member_id, answer.generation_id
        assert await back.sync(protocol_name=answer.protocol_name) == ErrorCode.NONE
        assert await old.heartbeat() == ErrorCode.NONE
        assert all_once(old, back)
        harness.close()

    run(scenario())


def test_group_too_large_for_one_record_is_not_downgraded() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1")
        await one.join()
        await new.heartbeat()
        harness.log.max_batch_bytes = 8_000
        for _ in range(3):
            more = ClassicConsumer(harness, "t1")
            metadata = [{"name": "range", "metadata": subscription("t1", owned={}) + bytes(3_000)}]
            more.id = (await more.send_join(protocols=metadata)).member_id
            assert (await more.send_join(protocols=metadata)).error_code == ErrorCode.NONE
        assert await new.error(member_epoch=-1) == ErrorCode.NONE
        assert len((await describe_group(harness)).members) == 4
        await harness.advance_time(11_000)  # sessions still expire
        assert (await describe_group(harness)).members == ()
        harness.close()

    run(scenario())


def test_downgrade_during_reconciliation_triggers_rebalance() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old, new = ClassicConsumer(harness, "t1"), Consumer(harness, "new", "t1", instance_id="i")
        await old.join()
        await new.heartbeat()  # its target includes partitions that `old` still owns
        back = ClassicConsumer(harness, "t1", group_instance_id="i")
        waits = harness.start(ApiKey.JOIN_GROUP, 9, join(9, "", **back.join_fields()))
        await harness.advance_time(0)
        assert await old.heartbeat() == ErrorCode.ILLEGAL_GENERATION, "it never reached the latest epoch"
        await old.send_join()
        assert (await waits).error_code == ErrorCode.NONE
        harness.close()

    run(scenario())
