"""KIP-848 groups in the offset and admin APIs, with classic clients, and under offset expiration."""

from typing import Any

from broker.groups.consumer.fake_consumer import Consumer, describe_group
from broker.groups.harness import (
    CoordinatorHarness,
    commit,
    error_of_commit,
    fetched,
    join,
    request,
    run,
    single_member,
)
from broker.groups.test_admin_handlers import deleted, described, listed, offset_deleted
from broker.groups.test_offset_expiration import KEEP_MS, expiry
from tierd.protocol.codes import ApiKey, ErrorCode


def test_offset_commit_and_fetch_require_the_member_epoch() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1")
        await one.heartbeat()
        who = {"member_id": "one", "generation_id_or_member_epoch": 1}
        for changed, version, error in (
            ({}, 9, ErrorCode.NONE),
            ({"generation_id_or_member_epoch": 2}, 9, ErrorCode.STALE_MEMBER_EPOCH),
            ({"generation_id_or_member_epoch": 0}, 9, ErrorCode.STALE_MEMBER_EPOCH),
            ({"member_id": "two"}, 9, ErrorCode.UNKNOWN_MEMBER_ID),
            ({"member_id": "", "generation_id_or_member_epoch": -1}, 9, ErrorCode.UNKNOWN_MEMBER_ID),
            ({}, 8, ErrorCode.UNSUPPORTED_VERSION),
            ({"generation_id_or_member_epoch": 2}, 8, ErrorCode.UNSUPPORTED_VERSION),
            ({"member_id": "two"}, 8, ErrorCode.UNKNOWN_MEMBER_ID),
        ):
            asked: Any = who | changed
            assert await error_of_commit(harness, commit(version, 5, **asked), version) == error, (changed, version)
        for member, epoch, code in (("one", 1, 0), ("one", 0, 113), ("two", 1, 25), ("", -1, 25), (None, -1, 0)):
            rows: Any = [{"name": "t1", "partition_indexes": (0,)}]
            group = {"group_id": "g", "topics": rows, "member_id": member, "member_epoch": epoch}
            message = request(ApiKey.OFFSET_FETCH, 9, groups=[group], require_stable=True)
            result = (await harness.send(ApiKey.OFFSET_FETCH, 9, message)).groups[0]
            assert (result.error_code, len(result.topics)) == (code, 0 if code else 1), (member, epoch)
        await one.heartbeat(member_epoch=-1)
        assert await error_of_commit(harness, commit(9, 6)) == ErrorCode.NONE, (
            "an admin client may commit to an empty group"
        )
        assert (await fetched(harness))["t1", 0].committed_offset == 6
        harness.close()

    run(scenario())


def test_older_epoch_may_commit_partitions_owned_since_then() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1")
        await one.heartbeat()
        one.topics = ("t1", "t2")
        await one.heartbeat()
        assert one.epoch == 2
        harness = one.harness = harness.restart()
        for epoch, topic, error in (
            (1, "t1", ErrorCode.NONE),
            (2, "t2", ErrorCode.NONE),
            (1, "t2", ErrorCode.STALE_MEMBER_EPOCH),
            (0, "t1", ErrorCode.STALE_MEMBER_EPOCH),
            (3, "t1", ErrorCode.STALE_MEMBER_EPOCH),
        ):
            who: Any = {"member_id": "one", "generation_id_or_member_epoch": epoch}
            assert await error_of_commit(harness, commit(9, 5, topic=topic, **who)) == error, (epoch, topic)
        harness.close()

    run(scenario())


def test_admin_apis_show_consumer_groups() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await Consumer(harness, "one", "t1", "t2", rack_id="r", instance_id="i").heartbeat()
        row = (await listed(harness))["g"]
        assert (row.protocol_type, row.group_state, row.group_type) == ("consumer", "Stable", "consumer")
        assert set(await listed(harness, types_filter=("consumer",))) == {"g"}
        assert await listed(harness, types_filter=("classic",)) == {}
        group = await describe_group(harness)
        assert (group.group_epoch, group.assignment_epoch, group.assignor_name) == (1, 1, "uniform")
        (member,) = group.members
        assert (member.member_id, member.instance_id, member.rack_id, member.member_epoch) == ("one", "i", "r", 1)
        assert (member.client_id, member.subscribed_topic_names, member.member_type) == ("client", ("t1", "t2"), 1)
        assert member.assignment == member.target_assignment
        assert {row.topic_name: row.partitions for row in member.assignment.topic_partitions} == {
            "t1": (0, 1, 2),
            "t2": (0, 1, 2),
        }
        classic = await described(harness, "g")
        assert (classic.error_code, classic.error_message) == (
            ErrorCode.GROUP_ID_NOT_FOUND,
            "Group g is not a classic group.",
        )
        assert await deleted(harness, "g") == ErrorCode.NON_EMPTY_GROUP
        assert await offset_deleted(harness, "t1") == (ErrorCode.NONE, ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC)
        harness.close()

    run(scenario())


def test_empty_group_can_switch_protocol() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1")
        await one.heartbeat()
        await error_of_commit(harness, commit(9, 5, member_id="one", generation_id_or_member_epoch=1))
        refused = await harness.send(ApiKey.JOIN_GROUP, 3, join(3))
        assert refused.error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        await one.heartbeat(member_epoch=-1)
        member = await single_member(harness)
        one.epoch, one.owned = 0, {}
        answer = await one.heartbeat(apply=False)
        assert answer.error_code == ErrorCode.GROUP_ID_NOT_FOUND
        assert "Cannot upgrade group" in answer.error_message
        assert await one.error(member_epoch=1) == ErrorCode.GROUP_ID_NOT_FOUND
        harness = one.harness = harness.restart()
        assert (await listed(harness))["g"].group_type == "classic"
        leave = request(ApiKey.LEAVE_GROUP, 5, group_id="g", members=[{"member_id": member}])
        await harness.send(ApiKey.LEAVE_GROUP, 5, leave)
        assert await one.error() == ErrorCode.NONE
        harness = one.harness = harness.restart()
        assert (await listed(harness))["g"].group_type == "consumer"
        assert (await fetched(harness))["t1", 0].committed_offset == 5, "offsets survive the switches"
        harness.close()

    run(scenario())


def test_offsets_expire_after_the_last_member_leaves() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t2")
        await one.heartbeat()
        who: Any = {"member_id": "one", "generation_id_or_member_epoch": 1}
        await error_of_commit(harness, commit(9, 5, **who))
        await error_of_commit(harness, commit(9, 5, topic="t2", **who))
        for _ in range(KEEP_MS // 40_000_000):
            harness.clock.advance(40_000_000)
            await one.heartbeat()
        harness.clock.advance(KEEP_MS % 40_000_000)
        await expiry(harness).step()
        assert set(await fetched(harness)) == {("t2", 0)}, "t1 is not subscribed"
        await one.heartbeat(member_epoch=-1)
        harness.clock.advance(KEEP_MS - 1)
        await expiry(harness).step()
        assert set(await fetched(harness)) == {("t2", 0)}
        harness.clock.advance(1)
        await expiry(harness).step()
        assert await fetched(harness) == {}
        assert await listed(harness) == await listed(harness.restart()) == {}

    run(scenario())


def test_admin_client_removes_members() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1"), Consumer(harness, "two", "t1", instance_id="i")
        await one.heartbeat()
        await two.heartbeat()
        for member_id, instance_id, error in (
            ("three", None, ErrorCode.UNKNOWN_MEMBER_ID),
            ("", "other", ErrorCode.UNKNOWN_MEMBER_ID),
            ("one", "i", ErrorCode.FENCED_INSTANCE_ID),
            ("one", None, ErrorCode.NONE),
            ("", "i", ErrorCode.NONE),
        ):
            who = {"member_id": member_id, "group_instance_id": instance_id, "reason": None}
            answer = await harness.send(
                ApiKey.LEAVE_GROUP, 5, request(ApiKey.LEAVE_GROUP, 5, group_id="g", members=[who])
            )
            assert [row.error_code for row in answer.members] == [error]
        assert (await describe_group(harness)).group_state == "Empty"
        assert await one.error() == ErrorCode.UNKNOWN_MEMBER_ID
        harness.close()

    run(scenario())
