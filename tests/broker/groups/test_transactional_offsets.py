"""TxnOffsetCommit: validation, visibility and restarts."""

from typing import Any

import pytest

from tierd.broker.groups.classic_model import GroupLimits
from tierd.broker.groups.offset_handlers import TransactionalOffsets
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.offset_records import CommitKey, encode_commit_key
from tierd.storage.format.batch import ControlType, encode_control_batch, iter_batches
from tierd.storage.format.records import iter_records

from .fake_log import FakeLog
from .fake_verifier import FakeVerifier
from .harness import CoordinatorHarness, commit, error_of_commit, fetched, request, run, single_member

PRODUCER = 7


def txn_commit(version: int, offset: int, *, topic: str = "t1", producer: int = PRODUCER, **who: Any) -> Any:
    part = {
        "partition_index": 0,
        "committed_offset": offset,
        "committed_leader_epoch": 4,
        "committed_metadata": "m",
    }
    values: dict[str, Any] = {
        "transactional_id": "x",
        "group_id": "g",
        "producer_id": producer,
        "producer_epoch": 0,
        "topics": [{"name": topic, "partitions": [part]}],
    }
    return request(ApiKey.TXN_OFFSET_COMMIT, version, **(values | who))


async def commit_error(harness: CoordinatorHarness, message: Any, version: int = 5) -> ErrorCode:
    answer = await harness.send(ApiKey.TXN_OFFSET_COMMIT, version, message)
    return ErrorCode(answer.topics[0].partitions[0].error_code)


async def fetch_offset(harness: CoordinatorHarness) -> tuple[int, ErrorCode]:
    row = (await fetched(harness, [{"name": "t1", "partition_indexes": [0]}]))["t1", 0]
    return row.committed_offset, ErrorCode(row.error_code)


async def end(harness: CoordinatorHarness, *, commit: bool, producer: int = PRODUCER) -> None:
    store = TransactionalOffsets(harness.coordinator)
    index = (await harness.coordinator.shard("g")).index
    kind = ControlType.COMMIT if commit else ControlType.ABORT
    harness.log.append(
        index,
        encode_control_batch(0, kind, producer_id=producer, producer_epoch=1, timestamp_ms=1, coordinator_epoch=0),
    )
    assert await store.ready(index)
    store.ended(index, producer, commit=commit)


@pytest.mark.parametrize("version", range(6))
def test_offset_becomes_visible_when_its_transaction_commits(version: int) -> None:
    async def scenario() -> None:
        verifier = FakeVerifier()
        harness = CoordinatorHarness(verifier=verifier)
        await error_of_commit(harness, commit(9, 3))
        assert await commit_error(harness, txn_commit(version, 8), version) is ErrorCode.NONE
        index = (await harness.coordinator.shard("g")).index
        assert verifier.queries == [(f"__consumer_offsets-{index}", version >= 5)]
        held = harness.coordinator.memory.held_bytes
        for again in (harness, harness.restart()):
            assert await fetch_offset(again) == (-1, ErrorCode.UNSTABLE_OFFSET_COMMIT)
            # version 6 has no require_stable
            rows = await fetched(again, [{"name": "t1", "partition_indexes": [0]}], 6)
            assert rows["t1", 0].committed_offset == 3
            assert again.coordinator.memory.held_bytes == held
        harness = again
        await end(harness, commit=True)
        for again in (harness, harness.restart()):
            assert await fetch_offset(again) == (8, ErrorCode.NONE)
        await error_of_commit(again, commit(9, 9))
        assert await fetch_offset(again) == (9, ErrorCode.NONE)
        assert again.coordinator.memory.held_bytes == harness.coordinator.memory.held_bytes

    run(scenario())


def test_aborted_offset_is_discarded() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness(verifier=FakeVerifier())
        await commit_error(harness, txn_commit(5, 8))
        await commit_error(harness, txn_commit(5, 9, producer=11))
        await end(harness, commit=False)
        assert await fetch_offset(harness) == (-1, ErrorCode.UNSTABLE_OFFSET_COMMIT)
        await end(harness, commit=False, producer=11)
        assert await fetch_offset(harness) == (-1, ErrorCode.NONE)
        assert harness.coordinator.memory.held_bytes == 0
        assert await fetch_offset(harness.restart()) == (-1, ErrorCode.NONE)

    run(scenario())


def test_offsets_are_written_as_a_transactional_batch() -> None:
    async def scenario() -> None:
        log = FakeLog()
        harness = CoordinatorHarness(log, verifier=FakeVerifier())
        await commit_error(harness, txn_commit(5, 8))
        raw = bytes(log.batches[(await harness.coordinator.shard("g")).index])
        [(_, header)] = iter_batches(raw)
        assert (header.transactional, header.control, header.producer_id, header.producer_epoch) == (True, False, 7, 0)
        assert header.base_sequence == 0
        [record] = iter_records(raw, header)
        assert record.key == encode_commit_key(CommitKey("g", "t1", 0))

    run(scenario())


@pytest.mark.parametrize(
    ("found", "version", "expected"),
    [
        (ErrorCode.TRANSACTION_ABORTABLE, 3, ErrorCode.INVALID_TXN_STATE),
        (ErrorCode.TRANSACTION_ABORTABLE, 4, ErrorCode.TRANSACTION_ABORTABLE),
        (ErrorCode.PRODUCER_FENCED, 5, ErrorCode.INVALID_PRODUCER_EPOCH),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 5, ErrorCode.CONCURRENT_TRANSACTIONS),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 4, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS),
        (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, 1, ErrorCode.COORDINATOR_NOT_AVAILABLE),
        (ErrorCode.INVALID_PRODUCER_ID_MAPPING, 5, ErrorCode.INVALID_PRODUCER_ID_MAPPING),
    ],
)
def test_verification_errors_are_translated_by_version(found: ErrorCode, version: int, expected: ErrorCode) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness(verifier=FakeVerifier(found))
        assert await commit_error(harness, txn_commit(version, 8), version) is expected
        assert await fetch_offset(harness) == (-1, ErrorCode.NONE)
        assert not harness.log.batches

    run(scenario())


def test_group_membership_is_validated() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness(verifier=FakeVerifier())
        assert await commit_error(harness, txn_commit(5, 8, group_id="")) is ErrorCode.INVALID_GROUP_ID
        assert await commit_error(harness, txn_commit(5, 8, topic="nope")) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        assert (
            await commit_error(harness, txn_commit(5, 8, generation_id_or_member_epoch=3, member_id="m"))
            is ErrorCode.ILLEGAL_GENERATION
        )
        member = await single_member(harness)
        assert await commit_error(harness, txn_commit(2, 8), 2) is ErrorCode.NONE  # version 2 has no member id
        assert (
            await commit_error(harness, txn_commit(5, 8, generation_id_or_member_epoch=1, member_id="m"))
            is ErrorCode.UNKNOWN_MEMBER_ID
        )
        assert (
            await commit_error(harness, txn_commit(5, 8, generation_id_or_member_epoch=9, member_id=member))
            is ErrorCode.ILLEGAL_GENERATION
        )
        assert (
            await commit_error(harness, txn_commit(5, 8, generation_id_or_member_epoch=1, member_id=member))
            is ErrorCode.NONE
        )
        harness.coordinator.close()

    run(scenario())


def test_full_disk_and_memory_limit_reject_the_commit() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness(limits=GroupLimits(memory_bytes=700), verifier=FakeVerifier())
        harness.log.full = True
        assert await commit_error(harness, txn_commit(5, 8)) is ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert harness.coordinator.memory.held_bytes == 0
        harness.log.full = False
        assert await commit_error(harness, txn_commit(5, 8)) is ErrorCode.NONE
        assert await commit_error(harness, txn_commit(5, 9)) is ErrorCode.NONE  # replaces the first
        assert await commit_error(harness, txn_commit(5, 9, topic="t2")) is ErrorCode.POLICY_VIOLATION

    run(scenario())


def test_pending_offsets_are_deleted_with_their_topic() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness(verifier=FakeVerifier())
        await commit_error(harness, txn_commit(5, 8))
        assert await harness.coordinator.delete_topic_offsets("t1", harness.topics.ids["t1"]) == 1
        await end(harness, commit=True)
        for again in (harness, harness.restart()):
            assert await fetch_offset(again) == (-1, ErrorCode.NONE)

    run(scenario())
