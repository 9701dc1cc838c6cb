"""ConsumerGroupHeartbeat and ConsumerGroupDescribe: responses, errors and limits."""

import dataclasses
import datetime
from typing import Any

import pytest

from broker.groups.consumer.fake_consumer import BEAT, DESCRIBE, Consumer, describe_group
from broker.groups.harness import CoordinatorHarness, commit, error_of_commit, ms, run
from broker.groups.test_admin_handlers import deleted, listed, response_to
from protocol.frames import recorded
from tierd.base.ids import Uuid
from tierd.broker.groups.classic_model import GroupLimits
from tierd.protocol.codes import ErrorCode
from tierd.protocol.generic_codec import decode_control
from tierd.protocol.primitives import parse_request_header


@pytest.mark.parametrize("version", [0, 1])
def test_single_member_is_assigned_all_partitions_at_once(version: int) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one" if version else "", "t1", "t2", "absent", version=version)
        answer = await one.heartbeat()
        assert (answer.error_code, answer.error_message, answer.member_epoch) == (ErrorCode.NONE, None, 1)
        assert answer.member_id == ("one" if version else "id1")
        assert answer.heartbeat_interval == datetime.timedelta(seconds=5)
        assert one.owned == {"t1": {0, 1, 2}, "t2": {0, 1, 2}}
        one.name = answer.member_id
        quiet = await one.heartbeat(subscribed_topic_names=None, rebalance_timeout=ms(-1), topic_partitions=None)
        assert (quiet.member_epoch, quiet.assignment) == (1, None)
        harness.close()

    run(scenario())


def test_heartbeat_responses_match_kafka_recordings() -> None:
    """The only difference is the first epoch, which is 2 in Kafka."""

    async def scenario() -> None:
        harness = CoordinatorHarness()
        first, second = recorded("request", BEAT)
        for frame in (first, second):
            _, position = parse_request_header(memoryview(frame.raw))
            asked: Any = decode_control(frame.api_key, frame.version, memoryview(frame.raw)[position:])
            kafka = response_to(frame.name)
            if frame is first:
                harness.topics.ids = {"jt": Uuid(kafka.assignment.topic_partitions[0].topic_id.bytes)}
            asked = dataclasses.replace(asked, member_epoch=0 if frame is first else 1)
            assert await harness.send(BEAT, frame.version, asked) == dataclasses.replace(kafka, member_epoch=1)
        harness.close()

    run(scenario())


def test_describing_a_classic_group_matches_kafka_recordings() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5, group_id="pc"))
        for frame in recorded("request", DESCRIBE):
            _, position = parse_request_header(memoryview(frame.raw))
            asked = decode_control(frame.api_key, frame.version, memoryview(frame.raw)[position:])
            assert await harness.send(DESCRIBE, frame.version, asked) == response_to(frame.name)
        assert (await describe_group(harness)).error_message == "Group g not found."

    run(scenario())


def test_wrong_epoch_is_fenced_unless_the_response_was_lost() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1")
        await one.heartbeat()
        assert await one.error(member_epoch=2) == ErrorCode.FENCED_MEMBER_EPOCH
        assert await Consumer(harness, "two", "t1").error(member_epoch=1) == ErrorCode.UNKNOWN_MEMBER_ID
        one.topics = ("t1", "t2")
        lost = await one.heartbeat(apply=False)
        assert lost.member_epoch == 2
        again = await one.heartbeat(apply=False)
        assert (again.error_code, again.member_epoch) == (ErrorCode.NONE, 2)
        one.owned = {"t2": {0, 9}}
        assert await one.error() == ErrorCode.FENCED_MEMBER_EPOCH
        one.owned = {}
        back = await one.heartbeat(member_epoch=0)
        assert (back.error_code, one.owned) == (ErrorCode.NONE, {"t1": {0, 1, 2}, "t2": {0, 1, 2}})
        harness.close()

    run(scenario())


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"group_id": ""}, ErrorCode.INVALID_REQUEST),
        ({"member_id": ""}, ErrorCode.INVALID_REQUEST),
        ({"instance_id": ""}, ErrorCode.INVALID_REQUEST),
        ({"rack_id": ""}, ErrorCode.INVALID_REQUEST),
        ({"rebalance_timeout": ms(-1)}, ErrorCode.INVALID_REQUEST),
        ({"topic_partitions": None}, ErrorCode.INVALID_REQUEST),
        ({"subscribed_topic_names": None}, ErrorCode.INVALID_REQUEST),
        ({"member_epoch": -2}, ErrorCode.INVALID_REQUEST),
        ({"member_epoch": -3}, ErrorCode.INVALID_REQUEST),
        ({"server_assignor": "sticky"}, ErrorCode.UNSUPPORTED_ASSIGNOR),
        ({"subscribed_topic_regex": "t("}, ErrorCode.INVALID_REGULAR_EXPRESSION),
        ({"member_epoch": 1}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"member_epoch": -1}, ErrorCode.UNKNOWN_MEMBER_ID),
    ],
)
def test_invalid_heartbeat_is_rejected_and_creates_no_group(fields: dict[str, Any], error: ErrorCode) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        answer = await Consumer(harness, "one", "t1").heartbeat(apply=False, **fields)
        assert answer.error_code == error
        assert answer.error_message
        assert await listed(harness) == {}
        assert harness.coordinator.memory.held_bytes == 0

    run(scenario())


def test_size_and_memory_limits_are_enforced() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness(limits=GroupLimits(consumer_max_size=1))
        await Consumer(harness, "one", "t1").heartbeat()
        assert await Consumer(harness, "two", "t1").error() == ErrorCode.GROUP_MAX_SIZE_REACHED
        harness.close()
        harness = CoordinatorHarness()
        harness.log.max_batch_bytes = 500
        names = tuple(f"topic-{n}" for n in range(100))
        assert await Consumer(harness, "one", *names).error() == ErrorCode.POLICY_VIOLATION
        assert await listed(harness) == {}
        harness = CoordinatorHarness(limits=GroupLimits(memory_bytes=7_000))
        assert await Consumer(harness, "one", *names).error() == ErrorCode.POLICY_VIOLATION
        one = Consumer(harness, "one", "t1")
        await one.heartbeat()
        assert await Consumer(harness, "two", "t1").error() == ErrorCode.POLICY_VIOLATION
        assert len((await describe_group(harness)).members) == 1
        held = harness.coordinator.memory.held_bytes
        await one.heartbeat(member_epoch=-1)
        assert 0 < harness.coordinator.memory.held_bytes < held
        assert await deleted(harness, "g") == ErrorCode.NONE
        assert harness.coordinator.memory.held_bytes == 0

    run(scenario())


def test_failed_write_leaves_the_group_unchanged() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = Consumer(harness, "one", "t1"), Consumer(harness, "two", "t1")
        await one.heartbeat()
        harness.log.full = True
        before = await describe_group(harness)
        assert await two.error() == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await one.error(member_epoch=-1) == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await one.error() == ErrorCode.NONE, "nothing to write"
        assert await describe_group(harness) == before
        harness.close()

    run(scenario())
