"""ListGroups, DescribeGroups, DeleteGroups, OffsetDelete."""

import asyncio
import struct
from typing import Any

import pytest
from kio.index import load_response_schema
from kio.serial import entity_reader

from protocol.frames import recorded
from tierd.protocol.codes import API, ApiKey, ErrorCode
from tierd.protocol.generic_codec import decode_control
from tierd.protocol.primitives import parse_request_header

from .harness import CoordinatorHarness, commit, error_of_commit, fetched, join, request, run, single_member, sync


def subscription(*topics: str) -> bytes:
    """Encode a subscription as a Java consumer does: version 3, no user data, nothing owned, no rack."""
    names = b"".join(struct.pack(">h", len(topic)) + topic.encode() for topic in topics)
    return struct.pack(">hi", 3, len(topics)) + names + struct.pack(">iiih", -1, 0, -1, -1)


async def member_reading(harness: CoordinatorHarness, *topics: str, kind: str = "consumer", group: str = "g") -> str:
    """A stable group of one that subscribes to *topics*."""
    fields: Any = {"protocols": [{"name": "range", "metadata": subscription(*topics)}], "protocol_type": kind}
    answer = await harness.send(ApiKey.JOIN_GROUP, 3, join(3, group_id=group, **fields))
    member: str = answer.member_id
    await harness.send(ApiKey.SYNC_GROUP, 3, sync(3, member, answer.generation_id, {member: b"work"}, group_id=group))
    return member


async def listed(harness: CoordinatorHarness, version: int = 5, **filters: Any) -> dict[str, Any]:
    answer = await harness.send(ApiKey.LIST_GROUPS, version, request(ApiKey.LIST_GROUPS, version, **filters))
    assert getattr(answer, "error_code", ErrorCode.NONE) == ErrorCode.NONE
    return {group.group_id: group for group in answer.groups}


async def described(harness: CoordinatorHarness, name: str, version: int = 6, *, operations: bool = False) -> Any:
    message = request(ApiKey.DESCRIBE_GROUPS, version, groups=(name,), include_authorized_operations=operations)
    answer = await harness.send(ApiKey.DESCRIBE_GROUPS, version, message)
    return answer.groups[0]


async def deleted(harness: CoordinatorHarness, name: str, version: int = 2) -> int:
    answer = await harness.send(
        ApiKey.DELETE_GROUPS, version, request(ApiKey.DELETE_GROUPS, version, groups_names=(name,))
    )
    return int(answer.results[0].error_code)


async def offset_deleted(harness: CoordinatorHarness, topic: str, partition: int = 0) -> tuple[int, int | None]:
    """Return the request's error code and the partition's."""
    topics = [{"name": topic, "partitions": [{"partition_index": partition}]}]
    message = request(ApiKey.OFFSET_DELETE, 0, group_id="g", topics=topics)
    answer = await harness.send(ApiKey.OFFSET_DELETE, 0, message)
    part = answer.topics[0].partitions[0].error_code if answer.topics else None
    return int(answer.error_code), None if part is None else int(part)


@pytest.mark.parametrize("version", range(API[ApiKey.LIST_GROUPS].last + 1))
def test_groups_are_listed_with_and_without_members(version: int) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        assert await listed(harness, version) == {}
        await single_member(harness)
        await error_of_commit(harness, commit(9, 5, group_id="alone"))
        for _ in range(2):
            groups = await listed(harness, version)
            assert {name: group.protocol_type for name, group in groups.items()} == {"g": "consumer", "alone": ""}
            if version >= 4:
                assert {name: row.group_state for name, row in groups.items()} == {"g": "Stable", "alone": "Empty"}
            if version >= 5:
                assert {row.group_type for row in groups.values()} == {"classic"}
            harness = harness.restart()
        harness.coordinator.close()

    run(scenario())


@pytest.mark.parametrize(
    ("filters", "found"),
    [
        ({"states_filter": ("stable",)}, {"g"}),
        ({"states_filter": ("Empty", "PreparingRebalance")}, {"alone"}),
        ({"states_filter": ("Assigning",)}, set()),
        ({"types_filter": ("Classic", "Consumer")}, {"g", "alone"}),
        ({"types_filter": ("consumer",)}, set()),
        ({"types_filter": ("classic",), "states_filter": ("EMPTY",)}, {"alone"}),
    ],
)
def test_list_groups_filters_by_state_and_type(filters: dict[str, Any], found: set[str]) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await single_member(harness)
        await error_of_commit(harness, commit(9, 5, group_id="alone"))
        assert set(await listed(harness, **filters)) == found
        harness.coordinator.close()

    run(scenario())


def test_unreadable_offsets_topic_fails_admin_requests() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await single_member(harness)
        harness = harness.restart()
        harness.log.broken = True
        answer = await harness.send(ApiKey.LIST_GROUPS, 5, request(ApiKey.LIST_GROUPS, 5))
        assert answer.error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert (await described(harness, "g")).error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await deleted(harness, "g") == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await offset_deleted(harness, "t1") == (ErrorCode.COORDINATOR_NOT_AVAILABLE, None)

    run(scenario())


@pytest.mark.parametrize("version", range(API[ApiKey.DESCRIBE_GROUPS].last + 1))
def test_a_group_is_described_in_each_state(version: int) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        missing = await described(harness, "g", version)
        assert (missing.group_state, missing.members) == ("Dead", ())
        assert missing.error_code == (ErrorCode.GROUP_ID_NOT_FOUND if version >= 6 else ErrorCode.NONE)
        if version >= 6:
            assert missing.error_message == "Group g not found."
        await error_of_commit(harness, commit(9, 5))
        assert (await described(harness, "g", version)).group_state == "Empty"
        answer = await harness.send(ApiKey.JOIN_GROUP, 3, join(3), "cc")
        joining = await described(harness, "g", version)
        assert (joining.group_state, joining.protocol_data) == ("CompletingRebalance", "")
        assert [(row.member_id, row.member_metadata) for row in joining.members] == [(answer.member_id, b"")]
        await harness.send(ApiKey.SYNC_GROUP, 3, sync(3, answer.member_id, 1, {answer.member_id: b"work"}))
        stable = await described(harness, "g", version)
        assert (stable.group_state, stable.protocol_type, stable.protocol_data) == ("Stable", "consumer", "range")
        (member,) = stable.members
        assert (member.client_id, member.member_metadata, member.member_assignment) == ("cc", b"meta", b"work")
        second = asyncio.create_task(harness.send(ApiKey.JOIN_GROUP, 3, join(3), "cc"))
        while (moving := await described(harness, "g", version)).group_state == "Stable":
            await asyncio.sleep(0)
        assert [row.member_assignment for row in moving.members] == [b"work", b""], (
            "assignments stay visible during a rebalance"
        )
        second.cancel()
        harness.coordinator.close()

    run(scenario())


def test_authorized_operations_are_returned_on_request() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        assert (await described(harness, "g")).authorized_operations == -(1 << 31)
        asked = await described(harness, "g", operations=True)
        assert asked.authorized_operations == 1 << 3 | 1 << 6 | 1 << 8 | 1 << 10 | 1 << 11
        harness.coordinator.close()

    run(scenario())


def test_deleting_an_empty_group_durably_removes_its_offsets() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        assert await deleted(harness, "g") == ErrorCode.GROUP_ID_NOT_FOUND
        member = await single_member(harness)
        await error_of_commit(harness, commit(9, 5, member_id=member, generation_id_or_member_epoch=1))
        assert await deleted(harness, "g") == ErrorCode.NON_EMPTY_GROUP
        leave = request(ApiKey.LEAVE_GROUP, 5, group_id="g", members=[{"member_id": member}])
        await harness.send(ApiKey.LEAVE_GROUP, 5, leave)
        harness.log.full = True
        assert await deleted(harness, "g") == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert (await fetched(harness))["t1", 0].committed_offset == 5
        harness.log.full = False
        assert await deleted(harness, "g") == ErrorCode.NONE
        assert harness.coordinator.memory.held_bytes == 0
        for _ in range(2):
            assert await deleted(harness, "g") == ErrorCode.GROUP_ID_NOT_FOUND
            assert await fetched(harness) == {}
            harness = harness.restart()
        harness.coordinator.close()

    run(scenario())


@pytest.mark.parametrize("version", range(API[ApiKey.DELETE_GROUPS].last + 1))
def test_delete_groups_removes_offsets_of_a_never_joined_group(version: int) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        assert await deleted(harness, "g", version) == ErrorCode.NONE
        assert await listed(harness.restart()) == {}

    run(scenario())


def test_offset_delete_removes_only_unsubscribed_topics() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        assert await offset_deleted(harness, "t1") == (ErrorCode.GROUP_ID_NOT_FOUND, None)
        who: Any = {"member_id": await member_reading(harness, "t2"), "generation_id_or_member_epoch": 1}
        await error_of_commit(harness, commit(9, 5, **who))
        await error_of_commit(harness, commit(9, 6, topic="t2", **who))
        assert await offset_deleted(harness, "gone") == (ErrorCode.NONE, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        assert await offset_deleted(harness, "t2") == (ErrorCode.NONE, ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC)
        harness.log.full = True
        assert await offset_deleted(harness, "t1") == (ErrorCode.COORDINATOR_NOT_AVAILABLE, None)
        harness.log.full = False
        for _ in range(2):  # deleting a missing offset is not an error
            assert await offset_deleted(harness, "t1") == (ErrorCode.NONE, ErrorCode.NONE)
        harness = harness.restart()
        assert {place: row.committed_offset for place, row in (await fetched(harness)).items()} == {("t2", 0): 6}
        assert await offset_deleted(harness, "t2") == (ErrorCode.NONE, ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC)
        harness.coordinator.close()

    run(scenario())


@pytest.mark.parametrize("kind", ["consumer", "connect"])
def test_unparsable_subscription_prevents_offset_delete(kind: str) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        protocols = [{"name": "range", "metadata": b"\0\3\0\0\0\1\0\7cut"}]
        member = (await harness.send(ApiKey.JOIN_GROUP, 3, join(3, protocol_type=kind, protocols=protocols))).member_id
        await harness.send(ApiKey.SYNC_GROUP, 3, sync(3, member, 1, {}))
        await error_of_commit(harness, commit(9, 5, member_id=member, generation_id_or_member_epoch=1))
        subscribed = ErrorCode.NONE, ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
        assert await offset_deleted(harness, "t1") == (
            subscribed if kind == "consumer" else (ErrorCode.NON_EMPTY_GROUP, None)
        )
        assert (await fetched(harness))["t1", 0].committed_offset == 5
        harness.coordinator.close()

    run(scenario())


def test_responses_match_kafka_recordings() -> None:
    """Compare the responses for the empty group `pc` with those that Kafka sent to its own tool."""

    async def scenario() -> None:
        harness = CoordinatorHarness()
        pc = {"group_id": "pc"}
        member = await member_reading(harness, "t1", group="pc")
        leave = request(ApiKey.LEAVE_GROUP, 5, **pc, members=[{"member_id": member}])
        await harness.send(ApiKey.LEAVE_GROUP, 5, leave)
        frames = recorded("request", ApiKey.LIST_GROUPS, ApiKey.DESCRIBE_GROUPS, ApiKey.DELETE_GROUPS)
        assert len(frames) == 4
        for frame in sorted(frames, key=lambda frame: frame.api_key):
            _, position = parse_request_header(memoryview(frame.raw))
            asked = decode_control(frame.api_key, frame.version, memoryview(frame.raw)[position:])
            answer: Any = await harness.send(frame.api_key, frame.version, asked)
            kafka = response_to(frame.name)
            if frame.api_key == ApiKey.LIST_GROUPS:
                assert answer.groups == tuple(group for group in kafka.groups if group.group_id == "pc")
            else:
                assert answer == kafka
        harness.coordinator.close()

    run(scenario())


def response_to(name: str) -> Any:
    (frame,) = (frame for frame in recorded("response") if frame.name == name.replace(".request", ".response"))
    schema = load_response_schema(frame.api_key, frame.version)
    _, start = entity_reader(schema.__header_schema__)(frame.raw, 0)
    return entity_reader(schema)(frame.raw, start)[0]
