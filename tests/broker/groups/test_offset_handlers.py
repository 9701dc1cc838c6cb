"""OffsetCommit and OffsetFetch: every version, validation and topic deletion."""

import pytest

from tierd.broker.groups.classic_model import GroupLimits
from tierd.protocol.codes import ErrorCode

from .harness import CoordinatorHarness, commit, error_of_commit, fetched, ms, run, single_member


@pytest.mark.parametrize("version", range(2, 10))
def test_commit_and_fetch_in_every_version(version: int) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        assert await error_of_commit(harness, commit(version, 77), version) == ErrorCode.NONE
        for fetch_version in range(1, 10):
            rows = await fetched(harness, [{"name": "t1", "partition_indexes": [0, 2]}], fetch_version)
            assert rows["t1", 0].committed_offset == 77
            assert rows["t1", 0].metadata == "m"
            assert rows["t1", 2].committed_offset == -1
            if fetch_version >= 5:
                assert rows["t1", 0].committed_leader_epoch == (4 if version >= 6 else -1)
            if fetch_version >= 2:
                assert list(await fetched(harness, None, fetch_version)) == [("t1", 0)]
        harness.coordinator.close()

    run(scenario())


def test_invalid_commits_are_rejected() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        for version, error in ((8, ErrorCode.ILLEGAL_GENERATION), (9, ErrorCode.GROUP_ID_NOT_FOUND)):
            message = commit(version, 5, generation_id_or_member_epoch=3)
            assert await error_of_commit(harness, message, version) == error, version
        assert await error_of_commit(harness, commit(9, 5, topic="nope")) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        assert await error_of_commit(harness, commit(9, 5, partition=3)) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        long = "x" * (GroupLimits().offset_metadata + 1)
        assert await error_of_commit(harness, commit(9, 5, metadata=long)) == ErrorCode.OFFSET_METADATA_TOO_LARGE
        assert await error_of_commit(harness, commit(9, 5, metadata=long[1:])) == ErrorCode.NONE
        await single_member(harness)
        assert await error_of_commit(harness, commit(9, 5)) == ErrorCode.UNKNOWN_MEMBER_ID
        harness.coordinator.close()

    run(scenario())


def test_commit_larger_than_a_batch_is_rejected_as_in_kafka() -> None:
    """Kafka 4.3.1 accepts 200 offsets with 4,000 bytes of metadata each, and fails 300 with UNKNOWN_SERVER_ERROR."""

    async def scenario() -> None:
        harness = CoordinatorHarness()
        assert await error_of_commit(harness, commit(9, 4)) == ErrorCode.NONE
        held = harness.coordinator.memory.held_bytes
        for harness.log.max_batch_bytes in (41, 130):  # the first limit is detected before encoding
            assert await error_of_commit(harness, commit(9, 5, metadata="m" * 80)) == ErrorCode.UNKNOWN_SERVER_ERROR
        assert harness.coordinator.memory.held_bytes == held
        rows = await fetched(harness, [{"name": "t1", "partition_indexes": [0]}], 9)
        assert rows["t1", 0].committed_offset == 4
        harness.coordinator.close()

    run(scenario())


def test_client_retention_time_is_persisted() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(4, 5, retention_time=ms(1_000)), 4)
        harness = harness.restart()
        shard = await harness.coordinator.shard("g")
        assert shard.commits["g"]["t1", 0].expire_ms == harness.clock.now_ms() + 1_000

    run(scenario())


def test_offsets_are_deleted_with_their_topic() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        old = harness.topics.ids["t1"]
        await error_of_commit(harness, commit(9, 5))
        await error_of_commit(harness, commit(9, 6, topic="t2"))
        harness.topics.ids["t1"] = harness.topics.ids["t2"]
        rows = await fetched(harness, [{"name": "t1", "partition_indexes": [0]}])
        assert rows["t1", 0].committed_offset == -1  # a re-created topic with the same name
        assert await harness.coordinator.delete_topic_offsets("t1", old) == 1
        assert list(await fetched(harness)) == [("t2", 0)]
        harness = harness.restart()
        assert list(await fetched(harness)) == [("t2", 0)]

    run(scenario())
