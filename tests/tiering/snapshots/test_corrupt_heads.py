"""A corrupt head is replaced from the manifests and the local log, and causes no deletion."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.config.topic_settings import DAY_MS
from tierd.remote.format.heads import Head, read_head
from tierd.remote.format.views import ClaimState
from tierd.storage.view import PartitionView

_CORRUPT = b'{"version":1,"topic":"codec-no'


def _head(harness: TiererHarness, view: PartitionView) -> Head:
    stored = read_head(harness.store, KEYS, view.name.topic, view.id.topic_id, view.name.partition)
    assert stored is not None
    return stored.head


def _corrupt_head(harness: TiererHarness, view: PartitionView, raw: bytes = _CORRUPT) -> None:
    harness.store.keep(KEYS.head(view.name.topic, view.id.topic_id, view.name.partition), raw, None)


def _quarantined(harness: TiererHarness) -> list[bytes]:
    return [path.read_bytes() for path in harness.options.state_dir.glob("set-aside/codec-none-0/*")]


def _restart_with_corrupt_head(
    tmp_path: Path,
    work: Callable[[TiererHarness, PartitionView], Awaitable[None]],
    *,
    raw: bytes = _CORRUPT,
    remembered: bool = True,
) -> None:
    """Release the first segment, corrupt the head and lose the catalog. Keep the local log start if *remembered*."""

    async def run() -> None:
        clock = FakeClock()
        first = TiererHarness(tmp_path, MemoryStore(clock), clock)
        view = first.adopt("codec-none-0")
        await first.open(run_identity())
        await first.copy()
        log_start = view.closed[0].next_base
        first.local.set(view.id, log_start=log_start)
        await first.tierer.publisher.tick()
        assert _head(first, view).log_start == log_start
        _corrupt_head(first, view, raw)
        await first.close()
        again = TiererHarness(tmp_path, first.store, clock, "no catalog")
        again.local.views.update(first.local.views)
        if not remembered:
            again.local.set(view.id, log_start=0)
        try:
            await work(again, again.local.views[view.id])
        finally:
            await again.close()

    asyncio.run(run())


async def _run_retention(harness: TiererHarness) -> None:
    await harness.tierer.retention.tick()
    await harness.tierer.retention.deleter.tick()


@pytest.mark.parametrize("remembered", [True, False])
def test_full_load_proceeds_without_a_corrupt_head(tmp_path: Path, remembered: bool) -> None:
    async def work(harness: TiererHarness, view: PartitionView) -> None:
        objects = harness.objects()
        report = await harness.open(run_identity())
        assert report.claim.state is ClaimState.HELD
        remote = report.remotes[view.id]
        assert remote.rotten_head is not None
        assert (remote.copied_to, remote.lost) == (view.closed[-1].next_base, ())
        assert remote.log_start == (view.closed[0].next_base if remembered else None)
        assert len(harness.catalog.segments(view.id)) == len(view.closed)
        assert (await harness.copy()).segments == 0
        await _run_retention(harness)
        assert harness.objects() == objects
        await harness.tierer.publisher.tick()
        head = _head(harness, view)
        assert (head.log_start, head.copied_to) == (view.log_start, remote.copied_to)
        assert [entry.base for entry in head.entries] == [segment.base for segment in view.closed]
        assert harness.local.remotes[view.id].rotten_head is None
        assert _quarantined(harness) == [_CORRUPT]
        harness.clock.advance(DAY_MS)
        await _run_retention(harness)
        assert len(objects - harness.objects()) == (3 if remembered else 0), (
            "only data below the local log start offset"
        )

    _restart_with_corrupt_head(tmp_path, work, remembered=remembered)


def test_head_in_a_newer_format_prevents_startup(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView) -> None:
        with pytest.raises(StartRefused, match="format version 3"):
            await harness.open(run_identity())

    _restart_with_corrupt_head(tmp_path, work, raw=b'{"version":3}')


def test_corrupt_head_is_quarantined_once_and_rewritten(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy_only()
        harness.catalog.gaps.add(view.id, [(3, 5)])
        _corrupt_head(harness, view)
        refuse = [True]

        def unavailable(operation: str, key: str) -> None:
            if operation == "put" and refuse[0]:
                raise RemoteUnavailable("away")

        harness.store.before = unavailable
        for _ in range(3):
            await harness.tierer.publisher.tick()
        assert harness.tierer.context.remote(view.id).rotten_head is not None
        refuse[0] = False
        await harness.tierer.publisher.tick()
        head = _head(harness, view)
        assert (head.log_start, [(gap.start, gap.stop) for gap in head.gaps]) == (view.log_start, [(3, 5)])
        assert harness.local.remotes[view.id].rotten_head is None
        assert _quarantined(harness) == [_CORRUPT]

    run_with_tierer(tmp_path, work)
