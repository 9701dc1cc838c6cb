"""Refused deletes are reported with their lock expiry, survive a restart, and are retried after a day."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity
from tierd.base.clock import Clock
from tierd.base.ids import PartitionId
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.status_queries import RefusedDeletes
from tierd.remote import crc
from tierd.remote.store import DeleteOutcome
from tierd.tiering.interface.command_results import CommandOutcome

UNTIL_MS = 1_800_000_000_000


class LockingStore(MemoryStore):
    """Refuses to delete keys that end with one of `locked`, and counts the requests."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        self.locked: tuple[str, ...] = ()
        self.deletes = 0

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        self.deletes += bool(keys)
        stays = {key for key in keys if key.endswith(self.locked) and self.locked}
        super().delete([key for key in keys if key not in stays])
        return tuple(
            DeleteOutcome(key, "AccessDenied: locked", UNTIL_MS) if key in stays else DeleteOutcome(key, None)
            for key in keys
        )


async def _released(root: Path, store: LockingStore, clock: FakeClock) -> tuple[TiererHarness, PartitionId]:
    """Upload everything, release it, and let the delete delay elapse."""
    harness = TiererHarness(root, store, clock)
    view = harness.adopt("codec-none-0")
    await harness.open(run_identity())
    await harness.copy()
    harness.local.set(view.id, settings=replace(SETTINGS, retention_bytes=0))
    await harness.tierer.retention.tick()
    clock.advance(DAY_MS)
    return harness, view.id


def test_locked_segment_is_reported_and_retried_after_a_day(tmp_path: Path) -> None:
    async def work() -> None:
        clock = FakeClock()
        store = LockingStore(clock)
        store.locked = (".log",)
        harness, part = await _released(tmp_path, store, clock)
        await harness.tierer.retention.deleter.tick()
        stuck = harness.catalog.in_state(CopyState.DELETE_STARTED)
        assert stuck
        assert {key.rpartition(".")[2] for key in harness.objects()} == {"log"}, "manifests went first, then indexes"
        (refusal,) = harness.tierer.context.refusals.current()
        assert (refusal.where, refusal.objects) == ("codec-none-0", f"{len(stuck)} segments")
        assert (refusal.why, refusal.until_ms) == ("AccessDenied: locked", UNTIL_MS)
        assert refusal.again_ms == clock.now_ms() + DAY_MS
        assert refusal.bytes == sum(row.remote.size_bytes for row in stuck)
        latest = store.deletes
        for _ in range(50):
            clock.advance(60_000)
            await harness.tierer.retention.deleter.tick()
        assert store.deletes == latest, "refused deletes are not retried every minute"
        assert RefusedDeletes(harness.catalog).current() == [refusal], "the refusal survives a restart"
        store.locked = ()
        clock.advance(DAY_MS)
        await harness.tierer.retention.deleter.tick()
        assert harness.objects() == set()
        assert harness.catalog.segments(part) == []
        assert harness.tierer.context.refusals.current() == RefusedDeletes(harness.catalog).current() == []
        await harness.close()

    asyncio.run(work())


def test_sweep_reports_refusals_and_retries_them_on_request(tmp_path: Path) -> None:
    async def work() -> None:
        clock = FakeClock()
        store = LockingStore(clock)
        store.locked = (".log", "probe-1")
        harness, _ = await _released(tmp_path, store, clock)
        await harness.tierer.retention.deleter.tick()
        store.put("p/tierd/probe-1", b"x", crc32c=crc.crc32c(b"x"))
        clock.advance(DAY_MS // 2)
        before = store.deletes
        scheduled = await harness.tierer.sweeper.run(dry=False)
        assert store.deletes == before, "a scheduled sweep skips refused segments, and the probe is too young"
        assert [refused.where for refused in scheduled.refused] == ["codec-none-0"]
        clock.advance(DAY_MS // 2 - 1)
        store.put("p/tierd/probe-2", b"x", crc32c=crc.crc32c(b"x"))
        clock.advance(1)
        swept = await harness.tierer.sweeper.run(dry=False)
        assert swept.outcome is CommandOutcome.FAILED
        assert [(row.keys, row.refused, row.until_ms) for row in swept.rows if row.refused] == [
            (("p/tierd/probe-1",), "AccessDenied: locked", UNTIL_MS)
        ]
        assert {refused.where for refused in swept.refused} == {"codec-none-0", "the sweep"}
        store.locked = (".log",)
        again = await harness.tierer.sweeper.run(dry=False, retry=True)
        assert (again.outcome, again.gone, [row.where for row in again.refused]) == (
            CommandOutcome.FAILED,
            1,
            ["codec-none-0"],
        )
        store.locked = ()
        latest = await harness.tierer.sweeper.run(dry=False, retry=True)
        assert (latest.outcome, latest.refused, harness.objects()) == (CommandOutcome.DONE, (), set())
        await harness.close()

    asyncio.run(work())
