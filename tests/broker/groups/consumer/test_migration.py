"""Online upgrade of a classic group to the KIP-848 protocol, and the downgrade back."""

from typing import Any

import pytest

from broker.groups.harness import Rig, commit, error_of_commit, fetched, join, run
from kit.workloads.mixed_group import subscription
from tierd.broker.groups.classic.consumer_protocol import encode_assignment
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode

from .fake_classic_consumer import ClassicConsumer
from .fake_consumer import Consumer, describe_group

REBALANCING = ErrorCode.REBALANCE_IN_PROGRESS


def all_once(*members: Any) -> bool:
    """Return whether each partition of t1 has exactly one owner among *members*."""
    return sorted(n for member in members for n in member.reads.get("t1", ())) == [0, 1, 2]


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
                before = member.epoch, member.reads
                await member.beat()
                moved |= before != (member.epoch, member.reads)
        if not moved:
            return
    raise AssertionError("the group does not stabilize")


@pytest.mark.parametrize("eager", [True, False])
def test_upgrade_and_downgrade_keep_one_owner_per_partition(eager: bool) -> None:
    async def scenario() -> None:
        rig = Rig()
        old = ClassicConsumer(rig, "t1", eager=eager)
        await old.join()
        assert all_once(old)
        await error_of_commit(rig, commit(9, 5, member_id=old.id, generation_id_or_member_epoch=old.generation))
        new = Consumer(rig, "new", "t1")
        answer = await new.beat()
        assert answer.error_code == ErrorCode.NONE
        assert new.reads == {}, "the partitions have not been revoked yet"
        group = await describe_group(rig)
        assert {member.member_id: member.member_type for member in group.members} == {old.id: 0, "new": 1}
        rig = old.rig = new.rig = rig.restart()
        await settle(old, new)
        assert all_once(old, new)
        assert old.reads
        assert new.reads
        await new.beat(member_epoch=-1)
        assert (await describe_group(rig)).error_code == ErrorCode.GROUP_ID_NOT_FOUND, "the group was downgraded"
        rig = old.rig = rig.restart()
        assert await old.heartbeat() == ErrorCode.NONE, "it keeps its assignment after a restart"
        await old.join()
        assert all_once(old)
        assert (await fetched(rig))["t1", 0].committed_offset == 5
        rig.close()

    run(scenario())


def test_downgrade_makes_classic_members_rejoin() -> None:
    async def scenario() -> None:
        rig = Rig()
        old, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1")
        await old.join()
        await settle(old, new)
        await new.beat(member_epoch=-1)
        assert await old.heartbeat() == REBALANCING
        await old.join()
        assert all_once(old)
        rig.close()

    run(scenario())


def test_mixed_group_accepts_members_of_both_protocols() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1")
        await one.join()
        await new.beat()
        two = ClassicConsumer(rig, "t1", eager=False, protocol="range")
        await settle(one, two, new) if (await two.join()).error_code == ErrorCode.NONE else None
        assert all_once(one, two, new)
        assert all(len(member.reads["t1"]) == 1 for member in (one, two, new))
        assert await two.leave() == ErrorCode.NONE
        await settle(one, new)
        assert all_once(one, new)
        rig.close()

    run(scenario())


def test_classic_member_commits_with_its_generation() -> None:
    async def scenario() -> None:
        rig = Rig()
        old, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1")
        await old.join()
        await settle(old, new)
        who: Any = {"member_id": old.id, "generation_id_or_member_epoch": old.generation}
        assert await error_of_commit(rig, commit(8, 7, **who), version=8) == ErrorCode.NONE
        # it has owned the partition since that epoch
        for later, error in ((-1, ErrorCode.NONE), (1, ErrorCode.ILLEGAL_GENERATION)):
            other: Any = who | {"generation_id_or_member_epoch": old.generation + later}
            assert await error_of_commit(rig, commit(9, 7, **other)) == error
        assert await old.heartbeat(old.generation + 1) == ErrorCode.ILLEGAL_GENERATION
        old.generation += 1
        assert await old.sync() == ErrorCode.ILLEGAL_GENERATION
        old.generation -= 1
        assert await old.sync(protocol_name="other") == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        rig.close()

    run(scenario())


def test_classic_member_that_does_not_rejoin_is_removed() -> None:
    async def scenario() -> None:
        rig = Rig()
        old, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1")
        await old.join()
        await new.beat()
        assert await old.heartbeat() == REBALANCING
        for _ in range(12):  # it sends heartbeats but misses its 60 s rebalance timeout
            await rig.pass_time(6_000)
            await old.heartbeat()
            await new.beat()
        assert await old.heartbeat() == ErrorCode.UNKNOWN_MEMBER_ID
        assert all_once(new)
        rig.close()

    run(scenario())


def test_classic_member_keeps_its_own_session_timeout() -> None:
    async def scenario() -> None:
        rig = Rig()
        old, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1")
        await old.join()
        await settle(old, new)
        await rig.pass_time(9_000)
        assert await old.heartbeat() == ErrorCode.NONE
        await rig.pass_time(11_000)
        assert await old.heartbeat() == ErrorCode.UNKNOWN_MEMBER_ID
        rig.close()

    run(scenario())


def test_static_member_keeps_assignment_when_switching_protocol() -> None:
    async def scenario() -> None:
        rig = Rig()
        old = ClassicConsumer(rig, "t1", group_instance_id="i")
        await old.join()
        new = Consumer(rig, "new", "t1", instance_id="i")
        await new.beat()
        await settle(new)
        assert all_once(new)
        assert await old.heartbeat() == ErrorCode.FENCED_INSTANCE_ID
        assert {member.member_id for member in (await describe_group(rig)).members} == {"new"}
        back = ClassicConsumer(rig, "t1", group_instance_id="i")
        await back.join()
        assert all_once(back)
        assert (await describe_group(rig)).error_code == ErrorCode.GROUP_ID_NOT_FOUND
        assert await new.error() in (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.UNKNOWN_MEMBER_ID)
        rig.close()

    run(scenario())


def test_incompatible_groups_and_members_are_not_migrated() -> None:
    async def scenario() -> None:
        rig = Rig()
        first = await rig.ask(ApiKey.JOIN_GROUP, 3, join(3))
        new = Consumer(rig, "new", "t1")
        assert await new.error() == ErrorCode.GROUP_ID_NOT_FOUND, "its subscription cannot be parsed"
        assert first.error_code == ErrorCode.NONE
        rig.close()
        rig = Rig()
        await rig.ask(ApiKey.JOIN_GROUP, 3, join(3, protocol_type="connect"))
        assert await Consumer(rig, "new", "t1").error() == ErrorCode.GROUP_ID_NOT_FOUND
        rig.close()
        rig = Rig()
        await Consumer(rig, "new", "t1").beat()
        for wrong in ({"protocol_type": "connect"}, {}):
            answer = await rig.ask(ApiKey.JOIN_GROUP, 3, join(3, **wrong))
            assert answer.error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        old = ClassicConsumer(rig, "t1")
        await old.join()
        odd = ClassicConsumer(rig, "t1", protocol="mine")
        odd.id = "odd"
        assert (await odd.ask_to_join()).error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        rig.close()

    run(scenario())


def test_upgrade_while_a_join_is_waiting_answers_it_and_keeps_all_members() -> None:
    async def scenario() -> None:
        rig = Rig()
        one = ClassicConsumer(rig, "t1")
        await one.join()
        two = ClassicConsumer(rig, "t1")
        two.id = (await two.ask_to_join()).member_id
        waits = rig.start(ApiKey.JOIN_GROUP, 9, join(9, two.id, **two.join_fields()))  # waits for `one` to rejoin
        await rig.pass_time(0)
        assert not waits.done()
        new = Consumer(rig, "new", "t1")
        assert (await new.beat()).error_code == ErrorCode.NONE
        await rig.pass_time(0)
        assert waits.done(), "the upgrade must answer the waiting join"
        assert waits.result().error_code == REBALANCING
        group = await describe_group(rig)
        assert {member.member_id: member.member_type for member in group.members} == {one.id: 0, two.id: 0, "new": 1}
        assert new.reads == {}, "the first member has not revoked its partitions yet"
        assert (await two.join()).error_code == ErrorCode.NONE
        await settle(one, two, new)
        assert all_once(one, two, new)
        assert [len(member.reads["t1"]) for member in (one, two, new)] == [1, 1, 1]
        rig.close()

    run(scenario())


def test_upgrade_releases_the_memory_of_waiting_joins() -> None:
    async def scenario() -> None:
        rig = Rig()
        await ClassicConsumer(rig, "t1").join()
        waits = []
        for _ in range(3):
            one = ClassicConsumer(rig, "t1")
            one.id = (await one.ask_to_join()).member_id
            metadata = [{"name": "range", "metadata": subscription("t1", owned={}) + bytes(5_000)}]
            waits.append(rig.start(ApiKey.JOIN_GROUP, 9, join(9, one.id, protocols=metadata)))
            await rig.pass_time(0)
        await Consumer(rig, "new", "t1").beat()
        assert {int((await one).error_code) for one in waits} == {int(REBALANCING)}
        (group,) = (await rig.coordinator.shard("g")).consumers.values()
        assert rig.coordinator.memory.held_bytes == group.held_bytes()
        rig.close()

    run(scenario())


def test_fenced_static_member_cannot_rejoin() -> None:
    async def scenario() -> None:
        rig = Rig()
        old, new = ClassicConsumer(rig, "t1", group_instance_id="i"), Consumer(rig, "new", "t1")
        await old.join()
        await new.beat()
        again = ClassicConsumer(rig, "t1", group_instance_id="i")
        assert (await again.ask_to_join()).error_code == ErrorCode.NONE
        assert (await old.ask_to_join()).error_code == ErrorCode.FENCED_INSTANCE_ID
        old.id = "nobody"
        old.more = {"group_instance_id": "another"}
        assert (await old.ask_to_join()).error_code == ErrorCode.UNKNOWN_MEMBER_ID
        rig.close()

    run(scenario())


def test_returning_static_member_gets_the_groups_protocol() -> None:
    async def scenario() -> None:
        rig = Rig()
        metadata = subscription("t1", owned={})
        both = [{"name": "range", "metadata": metadata}, {"name": "coop", "metadata": metadata}]
        old, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1", instance_id="i")
        old.id = (await old.ask_to_join(protocols=both)).member_id
        old.generation = (await old.ask_to_join(protocols=both)).generation_id
        everything = [("t1", n) for n in range(3)]
        await old.sync({old.id: encode_assignment(1, everything)})
        for _ in range(4):
            await new.beat()
            if await old.heartbeat():
                old.generation = (await old.ask_to_join(protocols=both)).generation_id
                await old.sync()
        back = ClassicConsumer(rig, "t1", group_instance_id="i")
        answer = await back.ask_to_join(protocols=both[::-1])
        back.id, back.generation = answer.member_id, answer.generation_id
        assert await back.sync(protocol_name=answer.protocol_name) == ErrorCode.NONE
        assert await old.heartbeat() == ErrorCode.NONE
        assert all_once(old, back)
        rig.close()

    run(scenario())


def test_group_too_large_for_one_record_is_not_downgraded() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1")
        await one.join()
        await new.beat()
        rig.log.max_batch_bytes = 8_000
        for _ in range(3):
            more = ClassicConsumer(rig, "t1")
            metadata = [{"name": "range", "metadata": subscription("t1", owned={}) + bytes(3_000)}]
            more.id = (await more.ask_to_join(protocols=metadata)).member_id
            assert (await more.ask_to_join(protocols=metadata)).error_code == ErrorCode.NONE
        assert await new.error(member_epoch=-1) == ErrorCode.NONE
        assert len((await describe_group(rig)).members) == 4
        await rig.pass_time(11_000)  # sessions still expire
        assert (await describe_group(rig)).members == ()
        rig.close()

    run(scenario())


def test_downgrade_during_reconciliation_triggers_rebalance() -> None:
    async def scenario() -> None:
        rig = Rig()
        old, new = ClassicConsumer(rig, "t1"), Consumer(rig, "new", "t1", instance_id="i")
        await old.join()
        await new.beat()  # its target includes partitions that `old` still owns
        back = ClassicConsumer(rig, "t1", group_instance_id="i")
        waits = rig.start(ApiKey.JOIN_GROUP, 9, join(9, "", **back.join_fields()))
        await rig.pass_time(0)
        assert await old.heartbeat() == ErrorCode.ILLEGAL_GENERATION, "it never reached the latest epoch"
        await old.ask_to_join()
        assert (await waits).error_code == ErrorCode.NONE
        rig.close()

    run(scenario())
