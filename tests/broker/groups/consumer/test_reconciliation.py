"""Reconciliation in KIP-848 groups as members join, leave, expire and return."""

from broker.groups.consumer.fake_consumer import Consumer, describe_group, named, uuid_of
from broker.groups.harness import Rig, ms, run
from tierd.wire.errors import ErrorCode

SESSION_MS = 45_000


def test_new_member_waits_until_partitions_are_revoked() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, two = Consumer(rig, "one", "t1"), Consumer(rig, "two", "t1")
        await one.beat()
        answer = await two.beat()
        assert (answer.member_epoch, two.reads) == (2, {})
        assert (await describe_group(rig)).group_state == "Reconciling"
        before = dict(one.reads)
        response = await one.beat(obey=False)
        assert (response.member_epoch, len(named(rig, response.assignment)["t1"])) == (1, 2)
        first, _ = (await describe_group(rig)).members
        assert named(rig, first.assignment) == before, "partitions being revoked are still listed"
        await two.beat()
        assert two.reads == {}, "the first member still owns them"
        one.reads = before
        assert (await one.beat(obey=False)).assignment is not None, "resent until the member has revoked"
        one.reads = named(rig, response.assignment)
        assert (await one.beat()).member_epoch == 2
        await two.beat()
        assert sorted(one.reads["t1"] | two.reads["t1"]) == [0, 1, 2]
        assert (await describe_group(rig)).group_state == "Stable"
        rig.close()

    run(scenario())


def test_reconciliation_survives_restart() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, two = Consumer(rig, "one", "t1"), Consumer(rig, "two", "t1")
        await one.beat()
        await two.beat()
        response = await one.beat(obey=False)
        before = await describe_group(rig)
        rig = one.rig = two.rig = rig.restart()
        assert await describe_group(rig) == before
        await two.beat()
        assert two.reads == {}
        one.reads = named(rig, response.assignment)
        assert (await one.beat()).member_epoch == 2
        await two.beat()
        assert sorted(one.reads["t1"] | two.reads["t1"]) == [0, 1, 2]
        rig = one.rig = two.rig = rig.restart()
        assert (await describe_group(rig)).group_epoch == 2, "a restart does not bump the epoch"
        assert (await one.beat()).member_epoch == 2
        await rig.pass_time(SESSION_MS)
        assert await one.error() == ErrorCode.UNKNOWN_MEMBER_ID
        assert (await describe_group(rig)).group_state == "Empty"
        rig.close()

    run(scenario())


def test_expired_member_is_removed_and_partitions_reassigned() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, two = Consumer(rig, "one", "t1"), Consumer(rig, "two", "t1")
        await one.beat()
        await two.beat()
        await one.beat()
        await rig.pass_time(SESSION_MS - 1)
        await one.beat()
        rig.log.full = True
        await rig.pass_time(1)
        assert len((await describe_group(rig)).members) == 2, "it cannot be written"
        rig.log.full = False
        await rig.pass_time(1_000)
        assert [member.member_id for member in (await describe_group(rig)).members] == ["one"]
        await one.beat()
        assert one.reads == {"t1": {0, 1, 2}}
        assert await two.error() == ErrorCode.UNKNOWN_MEMBER_ID
        rig.close()

    run(scenario())


def test_member_that_misses_the_revocation_deadline_is_removed() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, two = Consumer(rig, "one", "t1", rebalance_timeout=ms(20_000)), Consumer(rig, "two", "t1")
        await one.beat()
        await two.beat()
        for _ in range(2):
            await one.beat(obey=False)
            await two.beat()
            await rig.pass_time(10_000)
        assert await one.error() == ErrorCode.UNKNOWN_MEMBER_ID
        await two.beat()
        assert two.reads == {"t1": {0, 1, 2}}
        rig.close()

    run(scenario())


def test_leaving_releases_partitions_immediately() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, two = Consumer(rig, "one", "t1"), Consumer(rig, "two", "t1")
        await one.beat()
        await two.beat()
        answer = await one.beat(obey=False, member_epoch=-1)
        assert (answer.error_code, answer.member_epoch, answer.member_id) == (ErrorCode.NONE, -1, "one")
        await two.beat()
        assert two.reads == {"t1": {0, 1, 2}}
        assert await one.error(member_epoch=-1) == ErrorCode.UNKNOWN_MEMBER_ID
        await two.beat(obey=False, member_epoch=-1)
        assert (await describe_group(rig)).group_state == "Empty"
        assert (await describe_group(rig.restart())).group_state == "Empty"

    run(scenario())


def test_static_member_gets_its_assignment_back() -> None:
    async def scenario() -> None:
        rig = Rig()
        one = Consumer(rig, "one", "t1", instance_id="i")
        two = Consumer(rig, "two", "t1")
        await one.beat()
        await two.beat()
        await one.beat()
        await one.beat()
        await two.beat()
        place, epoch = one.reads, one.epoch
        newer = Consumer(rig, "newer", "t1", instance_id="i")
        assert await newer.error() == ErrorCode.UNRELEASED_INSTANCE_ID
        assert (await one.beat(obey=False, member_epoch=-2)).member_epoch == -2
        rig = one.rig = two.rig = newer.rig = rig.restart()
        assert (await two.beat()).member_epoch == epoch, "the other member's epoch is unchanged"
        answer = await newer.beat()
        assert (answer.member_epoch, newer.reads) == (epoch, place)
        assert await one.error() == ErrorCode.FENCED_INSTANCE_ID
        assert await one.error(member_epoch=-1) == ErrorCode.FENCED_INSTANCE_ID
        assert await Consumer(rig, "x", "t1", instance_id="j").error(member_epoch=1) == ErrorCode.UNKNOWN_MEMBER_ID
        await newer.beat(member_epoch=-2)
        await rig.pass_time(SESSION_MS)
        assert [member.member_id for member in (await describe_group(rig)).members] == []
        rig.close()

    run(scenario())


def test_static_member_can_rejoin_after_a_lost_response() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, two = Consumer(rig, "one", "t1", instance_id="i"), Consumer(rig, "two", "t1", instance_id="j")
        assert (await one.beat(obey=False)).member_epoch == 1
        rig = one.rig = two.rig = rig.restart()
        assert (await one.beat()).member_epoch == 1, "it repeats its join"
        assert one.reads == {"t1": {0, 1, 2}}
        await two.beat()
        await one.beat(obey=False)
        one.reads = {"t1": set()}
        assert (await one.beat(obey=False)).member_epoch == 2
        rig = one.rig = two.rig = rig.restart()
        assert (await one.beat(obey=False)).member_epoch == 2, "it still sends the previous epoch"
        one.epoch, one.reads = 0, {}
        answer = await one.beat()
        assert (answer.error_code, answer.member_epoch, len(one.reads["t1"])) == (ErrorCode.NONE, 2, 2)
        assert await Consumer(rig, "new", "t1", instance_id="i").error() == ErrorCode.UNRELEASED_INSTANCE_ID
        rig.close()

    run(scenario())


def test_member_can_become_static_by_rejoining() -> None:
    async def scenario() -> None:
        rig = Rig()
        await Consumer(rig, "one", "t1").beat()
        answer = await Consumer(rig, "one", "t1", instance_id="i").beat()
        assert (answer.error_code, answer.member_epoch) == (ErrorCode.NONE, 1), "the epoch is unchanged"
        (member,) = (await describe_group(rig.restart())).members
        assert (member.member_id, member.instance_id, len(named(rig, member.assignment)["t1"])) == ("one", "i", 3)
        rig.close()

    run(scenario())


def test_only_subscription_changes_bump_the_group_epoch() -> None:
    async def scenario() -> None:
        rig = Rig()
        idle, other, one = Consumer(rig, "idle"), Consumer(rig, "other"), Consumer(rig, "one", "t1")
        for consumer in (idle, other):
            assert (await consumer.beat(subscribed_topic_names=())).member_epoch == 1
        assert (await describe_group(rig)).group_state == "Stable"
        assert (await one.beat()).member_epoch == 2
        assert (await one.beat(server_assignor="range")).member_epoch == 2
        assert (await describe_group(rig)).group_epoch == 2
        rig = idle.rig = one.rig = rig.restart()
        assert (await idle.beat()).member_epoch == 2
        assert (await one.beat(subscribed_topic_names=())).member_epoch == 2, "it must revoke its partitions first"
        assert one.reads == {}
        assert ((await describe_group(rig)).group_epoch, (await one.beat(subscribed_topic_names=())).member_epoch) == (
            3,
            3,
        )
        rig.close()

    run(scenario())


def test_further_revocation_keeps_epoch_and_restarts_deadline() -> None:
    async def scenario() -> None:
        rig = Rig()
        one = Consumer(rig, "one", "t1", rebalance_timeout=ms(20_000))
        two, three = Consumer(rig, "two", "t1"), Consumer(rig, "three", "t1")
        await one.beat()
        await two.beat()
        first = named(rig, (await one.beat(obey=False)).assignment)
        await rig.pass_time(19_999)
        await three.beat()
        one.reads = first
        response = await one.beat(obey=False)
        assert (response.member_epoch, len(named(rig, response.assignment)["t1"])) == (1, 1)
        await rig.pass_time(19_999)
        assert (await one.beat(obey=False)).member_epoch == 1
        one.reads = named(rig, response.assignment)
        assert (await one.beat()).member_epoch == 3
        rig.close()

    run(scenario())


def test_topic_metadata_changes_update_the_assignment() -> None:
    async def scenario() -> None:
        rig = Rig()
        one = Consumer(rig, "one", "t1", "t2")
        await one.beat()
        rig.topics.partitions["t1"] = 5
        await rig.pass_time(1_000)
        await one.beat()
        assert (one.epoch, one.reads["t1"]) == (2, {0, 1, 2, 3, 4})
        rig.topics.partitions["t2"] = 0
        await rig.pass_time(1_000)
        response = await one.beat(obey=False)
        assert [row.topic_id for row in response.assignment.topic_partitions] == [uuid_of(rig, "t1")]
        rig.close()

    run(scenario())
