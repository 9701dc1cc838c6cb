"""The group coordinator's persistence and timers: restarts, full disks and an unavailable offsets topic."""

import asyncio

from tierd.broker.groups.classic_model import GroupLimits
from tierd.protocol.codes import ApiKey, ErrorCode

from .harness import CoordinatorHarness, commit, error_of_commit, fetched, join, ms, request, run, single_member, sync


def test_event_loop_timer_expires_sessions() -> None:
    """Uses the real timer, with sessions of a few milliseconds."""

    async def scenario() -> None:
        harness = CoordinatorHarness(limits=GroupLimits(min_session_timeout_ms=1))
        answer = await harness.send(ApiKey.JOIN_GROUP, 3, join(3, session_timeout=ms(5), rebalance_timeout=ms(5)))
        group = (await harness.coordinator.shard("g")).groups["g"]
        written = asyncio.Event()
        harness.log.on_append = written.set
        harness.clock.advance(5)
        async with asyncio.timeout(10):
            await written.wait()
        assert answer.generation_id == 1
        assert group.generation == 2
        assert not group.members
        harness.coordinator.close()

    run(scenario())


def test_acknowledged_state_survives_restart() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        member = await single_member(harness)
        who = {"member_id": member, "generation_id_or_member_epoch": 1}
        assert await error_of_commit(harness, commit(9, 5, **who)) == ErrorCode.NONE
        assert await error_of_commit(harness, commit(9, 6, **who)) == ErrorCode.NONE
        assert await error_of_commit(harness, commit(9, 9, topic="t2", **who)) == ErrorCode.NONE
        harness = harness.restart()
        rows = await fetched(harness)
        assert {place: row.committed_offset for place, row in rows.items()} == {("t1", 0): 6, ("t2", 0): 9}
        beat = request(ApiKey.HEARTBEAT, 4, group_id="g", generation_id=1, member_id=member)
        assert (await harness.send(ApiKey.HEARTBEAT, 4, beat)).error_code == ErrorCode.NONE
        answer = await harness.send(ApiKey.SYNC_GROUP, 5, sync(5, member, 1, {}))
        assert answer.assignment == b"work"
        harness.coordinator.close()

    run(scenario())


def test_concurrent_requests_load_a_partition_once() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        harness = harness.restart()
        harness.log.read = 0
        first = asyncio.create_task(fetched(harness))
        others = [asyncio.create_task(fetched(harness)) for _ in range(5)]
        await asyncio.sleep(0)
        first.cancel()
        rows = await asyncio.gather(*others)
        assert {row["t1", 0].committed_offset for row in rows} == {5}
        assert harness.log.read == 1

    run(scenario())


def test_full_disk_fails_requests_without_losing_state() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        harness.log.full = True
        answer = await harness.send(ApiKey.JOIN_GROUP, 9, join())
        assert answer.error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await error_of_commit(harness, commit(9, 5)) == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await fetched(harness) == {}
        harness.log.full = False
        answer = await harness.send(ApiKey.JOIN_GROUP, 3, join(3))
        member = answer.member_id
        harness.log.full = True
        answer = await harness.send(ApiKey.SYNC_GROUP, 5, sync(5, member, 1, {member: b"work"}))
        assert answer.error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
        harness.log.full = False
        beat = request(ApiKey.HEARTBEAT, 4, group_id="g", generation_id=1, member_id=member)
        assert (await harness.send(ApiKey.HEARTBEAT, 4, beat)).error_code == ErrorCode.REBALANCE_IN_PROGRESS
        answer = await harness.send(ApiKey.JOIN_GROUP, 9, join(9, member))
        assert answer.generation_id == 2
        answer = await harness.send(ApiKey.SYNC_GROUP, 5, sync(5, member, 2, {member: b"work"}))
        assert answer.assignment == b"work"
        harness.coordinator.close()

    run(scenario())


def test_missing_offsets_topic_returns_coordinator_not_available() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        harness.log.unreadable = True
        no = ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert (await harness.send(ApiKey.JOIN_GROUP, 9, join())).error_code == no
        assert (await harness.send(ApiKey.SYNC_GROUP, 5, sync(5, "m", 1, {}))).error_code == no
        who = {"group_id": "g", "generation_id": 1, "member_id": "m"}
        assert (await harness.send(ApiKey.HEARTBEAT, 4, request(ApiKey.HEARTBEAT, 4, **who))).error_code == no
        assert (await harness.send(ApiKey.LEAVE_GROUP, 2, request(ApiKey.LEAVE_GROUP, 2, **who))).error_code == no
        assert await error_of_commit(harness, commit(9, 5)) == no
        rows = await fetched(harness, [{"name": "t1", "partition_indexes": [0]}], 1)
        assert rows["t1", 0].error_code == no
        message = request(ApiKey.OFFSET_FETCH, 2, group_id="g", topics=[{"name": "t1", "partition_indexes": [0]}])
        answer = await harness.send(ApiKey.OFFSET_FETCH, 2, message)
        assert (answer.error_code, answer.topics) == (no, ()), "version 2 has a group-level error"

    run(scenario())


def test_failed_partition_load_is_retried() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        harness = harness.restart()
        harness.log.broken = True
        asked = asyncio.create_task(fetched(harness))
        await asyncio.sleep(0)
        asked.cancel()
        assert await error_of_commit(harness, commit(9, 6)) == ErrorCode.COORDINATOR_NOT_AVAILABLE
        harness.log.broken = False
        harness.clock.advance(100)
        assert (await fetched(harness))["t1", 0].committed_offset == 5

    run(scenario())
