"""Expiration of committed offsets (offsets.retention.minutes)."""

import asyncio
from typing import Any

import pytest

from tierd.base.clock_guard import ClockGuard
from tierd.broker.groups.admin_handlers import OffsetExpiration
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.offset_records import CommitKey, OffsetCommit

from .harness import CoordinatorHarness, commit, error_of_commit, fetched, join, ms, request, run, single_member, sync
from .test_admin_handlers import listed, member_reading

DAY_MS = 86_400_000
KEEP_MS = 7 * DAY_MS


def expiry(harness: CoordinatorHarness) -> OffsetExpiration:
    return OffsetExpiration(harness.coordinator, ClockGuard(harness.clock), retention_ms=KEEP_MS, every_ms=600_000)


async def offsets_after(harness: CoordinatorHarness, by_ms: int) -> set[tuple[str, int]]:
    """Advance the clock, run a check, and return the remaining offsets. A replay of the log must agree."""
    harness.clock.advance(by_ms)
    await expiry(harness).step()
    left = set(await fetched(harness))
    again = CoordinatorHarness(harness.log)
    assert set(await fetched(again)) == left
    assert set(await listed(again)) == set(await listed(harness))
    again.coordinator.close()
    return left


async def leave(harness: CoordinatorHarness, member: str) -> None:
    await harness.send(
        ApiKey.LEAVE_GROUP, 5, request(ApiKey.LEAVE_GROUP, 5, group_id="g", members=[{"member_id": member}])
    )


def test_offsets_without_a_group_expire_by_commit_time() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        harness.clock.advance(DAY_MS)
        await error_of_commit(harness, commit(9, 5, topic="t2"))
        assert await offsets_after(harness, 6 * DAY_MS - 1) == {("t1", 0), ("t2", 0)}
        assert await offsets_after(harness, 1) == {("t2", 0)}
        assert await offsets_after(harness, DAY_MS) == set()
        assert await listed(harness) == {}
        assert harness.coordinator.memory.held_bytes == 0

    run(scenario())


def test_retention_starts_when_the_last_member_leaves() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        member = await single_member(harness)
        await error_of_commit(harness, commit(9, 5, member_id=member, generation_id_or_member_epoch=1))
        assert await offsets_after(harness, 30 * DAY_MS) == {("t1", 0)}
        await leave(harness, member)
        assert await offsets_after(harness, KEEP_MS - 1) == {("t1", 0)}
        assert set(await listed(harness)) == {"g"}
        assert await offsets_after(harness, 1) == set()
        assert await listed(harness) == {}
        assert harness.coordinator.memory.held_bytes == 0

    run(scenario())


def test_offset_reset_on_an_empty_group_gets_full_retention() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        member = await single_member(harness)
        await leave(harness, member)
        harness.clock.advance(KEEP_MS - 1)
        await error_of_commit(harness, commit(9, 5))
        assert await offsets_after(harness, KEEP_MS - 1) == {("t1", 0)}
        assert await offsets_after(harness, 1) == set()

    run(scenario())


@pytest.mark.parametrize("is_commit_backdated", [False, True])
def test_wrong_clock_expires_no_offsets(is_commit_backdated: bool) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        expiration = expiry(harness)
        if is_commit_backdated:
            harness.clock.step_wall(-365 * DAY_MS)
        await error_of_commit(harness, commit(9, 5))
        await expiration.step()
        harness.clock.step_wall(365 * DAY_MS)
        for wait_ms in (0, DAY_MS, 5 * DAY_MS) if is_commit_backdated else (0, DAY_MS - 1):
            harness.clock.advance(wait_ms)
            await expiration.step()
            assert set(await fetched(harness)) == {("t1", 0)}
        harness.clock.advance(KEEP_MS)
        await expiration.step()
        assert set(await fetched(harness)) == set()

    run(scenario())


def test_empty_since_time_survives_restart() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        member = await single_member(harness)
        await error_of_commit(harness, commit(9, 5, member_id=member, generation_id_or_member_epoch=1))
        harness.clock.advance(KEEP_MS)
        await leave(harness, member)
        clock = harness.clock
        harness = harness.restart()
        harness.clock.step_wall(clock.now_ms() - harness.clock.now_ms())
        assert await offsets_after(harness, KEEP_MS - 1) == {("t1", 0)}
        assert await offsets_after(harness, 1) == set()

    run(scenario())


def test_unpersisted_leave_does_not_expire_offsets_early() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        member = await single_member(harness)
        await error_of_commit(harness, commit(9, 5, member_id=member, generation_id_or_member_epoch=1))
        harness.clock.advance(KEEP_MS)
        harness.log.full = True
        await leave(harness, member)
        harness.log.full = False
        await expiry(harness).step()
        assert set(await fetched(harness)) == {("t1", 0)}

    run(scenario())


@pytest.mark.parametrize("kind", ["consumer", "connect"])
def test_active_group_keeps_offsets_while_rebalancing(kind: str) -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        member = await member_reading(harness, "t2", kind=kind)
        who: Any = {"member_id": member, "generation_id_or_member_epoch": 1}
        await error_of_commit(harness, commit(9, 5, **who))
        await error_of_commit(harness, commit(9, 5, topic="t2", **who))
        both = {("t1", 0), ("t2", 0)}
        assert await offsets_after(harness, KEEP_MS - 1) == both
        second = harness.start(ApiKey.JOIN_GROUP, 3, join(3, protocol_type=kind))
        await asyncio.sleep(0)
        assert await offsets_after(harness, 1) == both, "not while it rebalances"
        again = harness.start(ApiKey.JOIN_GROUP, 3, join(3, member, protocol_type=kind))
        await asyncio.sleep(0)
        assert (await second).error_code == (await again).error_code == ErrorCode.NONE
        harness.coordinator.close()

    run(scenario())


def test_stable_group_expires_offsets_of_unsubscribed_topics() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        who: Any = {"member_id": await member_reading(harness, "t2"), "generation_id_or_member_epoch": 1}
        await error_of_commit(harness, commit(9, 5, **who))
        await error_of_commit(harness, commit(9, 5, topic="t2", **who))
        assert await offsets_after(harness, KEEP_MS) == {("t2", 0)}
        assert set(await listed(harness)) == {"g"}
        harness.coordinator.close()

    run(scenario())


def test_client_retention_time_overrides_the_default() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(2, 5, retention_time=ms(1_000)), version=2)
        await error_of_commit(harness, commit(2, 5, topic="t2", retention_time=ms(2 * KEEP_MS)), version=2)
        assert await offsets_after(harness, 999) == {("t1", 0), ("t2", 0)}
        assert await offsets_after(harness, 1) == {("t2", 0)}
        assert await offsets_after(harness, 2 * KEEP_MS - 1_001) == {("t2", 0)}
        assert await offsets_after(harness, 1) == set()

    run(scenario())


def test_pending_transactional_commit_prevents_expiration() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        shard = await harness.coordinator.shard("g")
        key = CommitKey("g", "t1", 0)
        open_one = OffsetCommit(offset=6, leader_epoch=None, metadata="", commit_ms=harness.clock.now_ms())
        shard.pending.put(1, [(key, open_one)])
        harness.clock.advance(KEEP_MS)
        await expiry(harness).step()
        assert set(await fetched(harness)) == {("t1", 0)}
        shard.pending.take(1)
        assert await offsets_after(harness, 0) == set()

    run(scenario())


def test_empty_group_without_offsets_is_deleted_at_next_check() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        asked = await harness.send(ApiKey.JOIN_GROUP, 9, join(9))
        assert asked.error_code == ErrorCode.MEMBER_ID_REQUIRED
        await offsets_after(harness, 0)
        assert set(await listed(harness)) == {"g"}, "a member id is pending"
        joined = await harness.send(ApiKey.JOIN_GROUP, 9, join(9, asked.member_id))
        await harness.send(ApiKey.SYNC_GROUP, 5, sync(5, joined.member_id, 1, {}))
        await leave(harness, joined.member_id)
        await offsets_after(harness, 0)
        assert await listed(harness) == {}

    run(scenario())


def test_failed_expiration_is_retried_at_next_check() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        harness.clock.advance(KEEP_MS)
        harness.log.full = True
        await expiry(harness).step()
        assert set(await fetched(harness)) == {("t1", 0)}
        harness.log.full = False
        assert await offsets_after(harness, 0) == set()

    run(scenario())


def test_checks_run_periodically_until_stopped() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        harness.clock.advance(KEEP_MS)
        written = asyncio.Event()
        harness.log.on_append = written.set
        expiration = OffsetExpiration(harness.coordinator, ClockGuard(harness.clock), retention_ms=KEEP_MS, every_ms=1)
        task = asyncio.create_task(expiration.run())
        async with asyncio.timeout(60):
            await written.wait()
            expiration.stop()
            await task
        assert await fetched(harness) == {}

    run(scenario())
