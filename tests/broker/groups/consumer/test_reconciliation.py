"""Reconciliation in KIP-848 groups as members join, leave, expire and return."""

from broker.groups.consumer.fake_consumer import Consumer, describe_group, named, uuid_of
from broker.groups.harness import CoordinatorHarness, ms, run
from tierd.protocol.codes import ErrorCode

SESSION_MS = 45_000


def test_new_member_waits_until_partitions_are_revoked() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1"), Consumer(harness, "two", "t1")
        await one.heartbeat()
        answer = await two.heartbeat()
        assert (answer.member_epoch, two.owned) == (2, {})
        assert (await describe_group(harness)).group_state == "Reconciling"
        before = dict(one.owned)
        response = await one.heartbeat(apply=False)
        assert (response.member_epoch, len(named(harness, response.assignment)["t1"])) == (1, 2)
        first, _ = (await describe_group(harness)).members
        assert named(harness, first.assignment) == before, "partitions being revoked are still listed"
        await two.heartbeat()
        assert two.owned == {}, "the first member still owns them"
        one.owned = before
        assert (await one.heartbeat(apply=False)).assignment is not None, "resent until the member has revoked"
        one.owned = named(harness, response.assignment)
        assert (await one.heartbeat()).member_epoch == 2
        await two.heartbeat()
        assert sorted(one.owned["t1"] | two.owned["t1"]) == [0, 1, 2]
        assert (await describe_group(harness)).group_state == "Stable"
        harness.close()

    run(scenario())


def test_reconciliation_survives_restart() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1"), Consumer(harness, "two", "t1")
        await one.heartbeat()
        await two.heartbeat()
        response = await one.heartbeat(apply=False)
        before = await describe_group(harness)
        harness = one.harness = two.harness = harness.restart()
        assert await describe_group(harness) == before
        await two.heartbeat()
        assert two.owned == {}
        one.owned = named(harness, response.assignment)
        assert (await one.heartbeat()).member_epoch == 2
        await two.heartbeat()
        assert sorted(one.owned["t1"] | two.owned["t1"]) == [0, 1, 2]
        harness = one.harness = two.harness = harness.restart()
        assert (await describe_group(harness)).group_epoch == 2, "a restart does not bump the epoch"
        assert (await one.heartbeat()).member_epoch == 2
        await harness.advance_time(SESSION_MS)
        assert await one.error() == ErrorCode.UNKNOWN_MEMBER_ID
        assert (await describe_group(harness)).group_state == "Empty"
        harness.close()

    run(scenario())


def test_expired_member_is_removed_and_partitions_reassigned() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1"), Consumer(harness, "two", "t1")
        await one.heartbeat()
        await two.heartbeat()
        await one.heartbeat()
        await harness.advance_time(SESSION_MS - 1)
        await one.heartbeat()
        harness.log.full = True
        await harness.advance_time(1)
        assert len((await describe_group(harness)).members) == 2, "it cannot be written"
        harness.log.full = False
        await harness.advance_time(1_000)
        assert [member.member_id for member in (await describe_group(harness)).members] == ["one"]
        await one.heartbeat()
        assert one.owned == {"t1": {0, 1, 2}}
        assert await two.error() == ErrorCode.UNKNOWN_MEMBER_ID
        harness.close()

    run(scenario())


def test_member_that_misses_the_revocation_deadline_is_removed() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1", rebalance_timeout=ms(20_000)), Consumer(harness, "two", "t1")
        await one.heartbeat()
        await two.heartbeat()
        for _ in range(2):
            await one.heartbeat(apply=False)
            await two.heartbeat()
            await harness.advance_time(10_000)
        assert await one.error() == ErrorCode.UNKNOWN_MEMBER_ID
        await two.heartbeat()
        assert two.owned == {"t1": {0, 1, 2}}
        harness.close()

    run(scenario())


def test_leaving_releases_partitions_immediately() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1"), Consumer(harness, "two", "t1")
        await one.heartbeat()
        await two.heartbeat()
        answer = await one.heartbeat(apply=False, member_epoch=-1)
        assert (answer.error_code, answer.member_epoch, answer.member_id) == (ErrorCode.NONE, -1, "one")
        await two.heartbeat()
        assert two.owned == {"t1": {0, 1, 2}}
        assert await one.error(member_epoch=-1) == ErrorCode.UNKNOWN_MEMBER_ID
        await two.heartbeat(apply=False, member_epoch=-1)
        assert (await describe_group(harness)).group_state == "Empty"
        assert (await describe_group(harness.restart())).group_state == "Empty"

    run(scenario())


def test_static_member_gets_its_assignment_back() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1", instance_id="i")
        two = Consumer(harness, "two", "t1")
        await one.heartbeat()
        await two.heartbeat()
        await one.heartbeat()
        await one.heartbeat()
        await two.heartbeat()
        place, epoch = one.owned, one.epoch
        newer = Consumer(harness, "newer", "t1", instance_id="i")
        assert await newer.error() == ErrorCode.UNRELEASED_INSTANCE_ID
        assert (await one.heartbeat(apply=False, member_epoch=-2)).member_epoch == -2
        harness = one.harness = two.harness = newer.harness = harness.restart()
        assert (await two.heartbeat()).member_epoch == epoch, "the other member's epoch is unchanged"
        answer = await newer.heartbeat()
        assert (answer.member_epoch, newer.owned) == (epoch, place)
        assert await one.error() == ErrorCode.FENCED_INSTANCE_ID
        assert await one.error(member_epoch=-1) == ErrorCode.FENCED_INSTANCE_ID
        assert await Consumer(harness, "x", "t1", instance_id="j").error(member_epoch=1) == ErrorCode.UNKNOWN_MEMBER_ID
        await newer.heartbeat(member_epoch=-2)
        await harness.advance_time(SESSION_MS)
        assert [member.member_id for member in (await describe_group(harness)).members] == []
        harness.close()

    run(scenario())


def test_static_member_can_rejoin_after_a_lost_response() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1", instance_id="i"), Consumer(harness, "two", "t1", instance_id="j")
        assert (await one.heartbeat(apply=False)).member_epoch == 1
        harness = one.harness = two.harness = harness.restart()
        assert (await one.heartbeat()).member_epoch == 1, "it repeats its join"
        assert one.owned == {"t1": {0, 1, 2}}
        await two.heartbeat()
        await one.heartbeat(apply=False)
        one.owned = {"t1": set()}
        assert (await one.heartbeat(apply=False)).member_epoch == 2
        harness = one.harness = two.harness = harness.restart()
        assert (await one.heartbeat(apply=False)).member_epoch == 2, "it still sends the previous epoch"
        one.epoch, one.owned = 0, {}
        answer = await one.heartbeat()
        assert (answer.error_code, answer.member_epoch, len(one.owned["t1"])) == (ErrorCode.NONE, 2, 2)
        assert await Consumer(harness, "new", "t1", instance_id="i").error() == ErrorCode.UNRELEASED_INSTANCE_ID
        harness.close()

    run(scenario())


def test_member_can_become_static_by_rejoining() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await Consumer(harness, "one", "t1").heartbeat()
        answer = await Consumer(harness, "one", "t1", instance_id="i").heartbeat()
        assert (answer.error_code, answer.member_epoch) == (ErrorCode.NONE, 1), "the epoch is unchanged"
        (member,) = (await describe_group(harness.restart())).members
        assert (member.member_id, member.instance_id, len(named(harness, member.assignment)["t1"])) == ("one", "i", 3)
        harness.close()

    run(scenario())


def test_only_subscription_changes_bump_the_group_epoch() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        idle, other, one = Consumer(harness, "idle"), Consumer(harness, "other"), Consumer(harness, "one", "t1")
        for consumer in (idle, other):
            assert (await consumer.heartbeat(subscribed_topic_names=())).member_epoch == 1
        assert (await describe_group(harness)).group_state == "Stable"
        assert (await one.heartbeat()).member_epoch == 2
        assert (await one.heartbeat(server_assignor="range")).member_epoch == 2
        assert (await describe_group(harness)).group_epoch == 2
        harness = idle.harness = one.harness = harness.restart()
        assert (await idle.heartbeat()).member_epoch == 2
        assert (await one.heartbeat(subscribed_topic_names=())).member_epoch == 2, "it must revoke its partitions first"
        assert one.owned == {}
        assert (
            (await describe_group(harness)).group_epoch,
            (await one.heartbeat(subscribed_topic_names=())).member_epoch,
        ) == (
            3,
            3,
        )
        harness.close()

    run(scenario())


def test_further_revocation_keeps_epoch_and_restarts_deadline() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1", rebalance_timeout=ms(20_000))
        two, three = Consumer(harness, "two", "t1"), Consumer(harness, "three", "t1")
        await one.heartbeat()
        await two.heartbeat()
        first = named(harness, (await one.heartbeat(apply=False)).assignment)
        await harness.advance_time(19_999)
        await three.heartbeat()
        one.owned = first
        response = await one.heartbeat(apply=False)
        assert (response.member_epoch, len(named(harness, response.assignment)["t1"])) == (1, 1)
        await harness.advance_time(19_999)
        assert (await one.heartbeat(apply=False)).member_epoch == 1
        one.owned = named(harness, response.assignment)
        assert (await one.heartbeat()).member_epoch == 3
        harness.close()

    run(scenario())


def test_topic_metadata_changes_update_the_assignment() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1", "t2")
        await one.heartbeat()
        harness.topics.partitions["t1"] = 5
        await harness.advance_time(1_000)
        await one.heartbeat()
        assert (one.epoch, one.owned["t1"]) == (2, {0, 1, 2, 3, 4})
        harness.topics.partitions["t2"] = 0
        await harness.advance_time(1_000)
        response = await one.heartbeat(apply=False)
        assert [row.topic_id for row in response.assignment.topic_partitions] == [uuid_of(harness, "t1")]
        harness.close()

    run(scenario())
