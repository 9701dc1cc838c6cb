"""Two owners with copies of one log write to a bucket concurrently. One consistent history must result."""

import asyncio
import shutil
import threading
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.instrumented_store import instrument_store
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, run_identity
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.schema import CopyState
from tierd.reader.verify.checkpoint import Budget, VerifyCheckpoint
from tierd.reader.verify.findings import Verdict
from tierd.reader.verify.verifier import Verifier
from tierd.remote.format.claims import read_newest_claim
from tierd.remote.format.segment.keyring import NO_KEYS
from tierd.remote.format.views import ClaimState
from tierd.remote.stores.factory import Bucket
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.interface.options import COMMIT_WITHIN_MS

_CHANGES = ("put", "put_part", "complete", "delete")
_A_REQUEST_MS = 400
_LATEST = 40
"""The takeover starts before one of the first this many writes."""


@dataclass(slots=True)
class Signal:
    """Fires just before the *nth* write to the bucket. Each request advances the clock."""

    nth: int
    clock: FakeClock
    loop: asyncio.AbstractEventLoop
    reached: asyncio.Event = field(default_factory=asyncio.Event)
    seen: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)

    def __call__(self, operation: str, key: str) -> None:
        self.clock.advance(_A_REQUEST_MS)
        if operation not in _CHANGES:
            return
        with self.lock:
            self.seen += 1
            due = self.seen == self.nth
        if due:
            self.loop.call_soon_threadsafe(self.reached.set)


async def race(root: Path, rng: Random, bucket: Bucket | None = None) -> None:
    """Run one race, by default on a memory store."""
    clock = FakeClock() if bucket is None else FakeClock(SystemClock().now_ms())
    store, keys = (MemoryStore(clock), KEYS) if bucket is None else (instrument_store(bucket.store, clock), bucket.keys)
    for name in ("old", "new"):
        (root / name / "data").mkdir(parents=True)
    old, new = (TiererHarness(root / name, store, clock, keys=keys) for name in ("old", "new"))
    for harness in (old, new):
        harness.tierer.context.options = replace(
            harness.options, startup_timeout_ms=DAY_MS
        )  # the other tierer advances the shared clock
    view = old.adopt("codec-none-0", replace(SETTINGS, retention_ms=None))
    shutil.copytree(view.directory, root / "new" / "data" / view.directory.name)
    new.local.views[view.id] = view
    store.before = signal = Signal(rng.randint(1, _LATEST), clock, asyncio.get_running_loop())
    await old.open(run_identity("old"))

    async def take_over() -> None:
        await signal.reached.wait()
        await new.open(run_identity("new"), recover=True)
        if rng.random() < 0.5:
            await new.copy()

    async def run_old_owner() -> None:
        for _ in range(8):
            await old.copy()
            await old.tierer.publisher.tick()
            await old.tierer.retention.tick()
            if old.tierer.context.claim.state is ClaimState.LOST:
                return
        signal.reached.set()

    takeover = asyncio.create_task(take_over())
    await run_old_owner()
    await takeover
    clock.advance(COMMIT_WITHIN_MS)
    await old.tierer.context.ownership.verify()
    assert (await new.copy()).outcome is CommandOutcome.DONE
    await new.tierer.publisher.tick()
    await assert_fenced(old, new)
    assert_one_history(new, view.id, view.closed[-1].next_base)
    await old.close()
    await new.close()


async def assert_fenced(old: TiererHarness, new: TiererHarness) -> None:
    """The old owner reports that it is fenced and no longer changes the bucket."""
    claim = read_newest_claim(new.store, new.keys)
    assert claim is not None
    assert (old.tierer.context.claim.state, new.tierer.context.claim.state) == (ClaimState.LOST, ClaimState.HELD)
    assert claim.epoch == new.tierer.context.claim.epoch > old.tierer.context.claim.epoch
    assert old.local.claims[-1].state is ClaimState.LOST
    before = {info.key: info.etag for info in new.store.list(new.keys.prefix)}
    await old.copy()
    await old.tierer.publisher.tick()
    await old.tierer.retention.tick()
    await old.tierer.retention.deleter.tick()
    await old.tierer.sweeper.run(dry=False)
    assert {info.key: info.etag for info in new.store.list(new.keys.prefix)} == before


def assert_one_history(owner: TiererHarness, part: PartitionId, end: int) -> None:
    """Every offset is stored once and intact, according to the winner's catalog and to `verify`."""
    rows = owner.catalog.segments(part, CopyState.COPY_FINISHED)
    counting = [row.remote for row in rows if owner.catalog.covering(part, row.remote.base) == row.remote]
    reached = 0
    for segment in counting:
        assert segment.base == reached, f"[{reached}, {segment.base}) is missing or there twice"
        reached = segment.next_base
    assert reached == end
    bucket = Bucket(owner.store, owner.keys, "memory:", NO_KEYS)
    fresh = VerifyCheckpoint(url="memory:", deep=True, percent=100)
    report = Verifier(
        bucket, SystemClock(), fresh, budget=Budget(), threads=1, save=lambda _: None, report=lambda _: None
    ).run()
    assert report.verdict is not Verdict.FAILURE, report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "races"), [(0, 10), pytest.param(1, 100, marks=[pytest.mark.full, pytest.mark.timeout(600)])]
)
def test_every_race_leaves_one_history(tmp_path: Path, seed: int, races: int) -> None:
    rng = Random(seed)
    for number in range(races):
        asyncio.run(race(tmp_path / str(number), rng))


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_every_race_leaves_one_history_on_a_real_store(tmp_path: Path, remote_bucket: BucketFixture) -> None:
    rng = Random(2)
    for name in map(str, range(100)):
        asyncio.run(race(tmp_path / name, rng, remote_bucket.with_prefix(name).bucket))


def test_clone_of_a_running_host_hides_no_segment_that_the_original_has_uploaded(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        original, clone = (TiererHarness(tmp_path, store, clock, state) for state in ("original", "clone"))
        clone.tierer.context.options = replace(clone.options, startup_timeout_ms=DAY_MS)
        later = original.adopt("codec-none-0", replace(SETTINGS, retention_ms=None))
        empty = replace(later, closed=(), log_end=0, last_stable=0, recovery_point=0, active_base=0, active_bytes=0)
        original.local.views[later.id] = clone.local.views[later.id] = empty
        await original.open(run_identity())
        loop = asyncio.get_running_loop()

        async def upload() -> None:
            original.local.views[later.id] = later
            original.tierer.partition_changed(later)
            await original.copy_only()

        def upload_after_the_listing(operation: str, key: str) -> None:
            if operation == "put" and "/owner/" in key:
                store.before = lambda operation, key: None
                asyncio.run_coroutine_threadsafe(upload(), loop).result()

        store.before = upload_after_the_listing
        report = await clone.open(run_identity())
        await original.close()
        await clone.close()
        uploaded_end = later.closed[-1].next_base
        assert read_newest_claim(store, KEYS).first_append(later.id) == uploaded_end
        assert report.remotes[later.id].copied_to == uploaded_end

    asyncio.run(run())
