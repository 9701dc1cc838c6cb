"""A claim supersedes only what earlier owners uploaded, even if a later owner uploads records of an earlier epoch."""

import asyncio
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity
from tierd.reader.catalog.schema import CopyState
from tierd.tiering.interface.command_results import CommandOutcome


async def upload_after_another_run(root, store, clock):
    """Let another host claim the bucket with an empty log, then take it back and upload the older local records."""
    owner = TiererHarness(root, store, clock)
    view = owner.adopt("codec-none-0")
    other = TiererHarness(root, store, clock, "other")
    other.local.views[view.id] = replace(view, closed=(), log_end=0, last_stable=0, active_base=0, active_bytes=0)
    await other.open(run_identity("other"))
    await other.close()
    await owner.open(run_identity(), recover=True)
    assert (await owner.copy()).outcome is CommandOutcome.DONE
    await owner.close()
    return view


async def restart(root, store, clock, view, state):
    """Start a tierer whose local segments have been evicted."""
    harness = TiererHarness(root, store, clock, state)
    harness.local.views[view.id] = replace(view, closed=(), local_start=view.active_base)
    await harness.open(run_identity())
    return harness


def archived_bases(harness, view):
    return [row.remote.base for row in harness.catalog.segments(view.id, CopyState.COPY_FINISHED)]


@pytest.mark.parametrize("has_head", [True, False])
def test_segments_survive_a_full_load(tmp_path, has_head):
    async def run():
        store = MemoryStore(clock := FakeClock())
        view = await upload_after_another_run(tmp_path, store, clock)
        if not has_head:
            store.delete([info.key for info in store.list(KEYS.partitions_folder)])
        loaded = await restart(tmp_path, store, clock, view, "new catalog")
        assert archived_bases(loaded, view) == [segment.base for segment in view.closed]
        await loaded.close()

    asyncio.run(run())


@pytest.mark.parametrize("state", ["state", "new catalog"])
def test_segments_survive_an_incremental_load(tmp_path, state):
    """An interrupted upload makes the next startup load the partition again, without reading its head."""

    async def run():
        store = MemoryStore(clock := FakeClock())
        view = await upload_after_another_run(tmp_path, store, clock)
        first = await restart(tmp_path, store, clock, view, state)
        assert (await first.copy()).outcome is CommandOutcome.DONE
        first.catalog.mark_copy_started(replace(first.catalog.segments(view.id)[-1], state=CopyState.COPY_STARTED))
        await first.close()
        loaded = await restart(tmp_path, store, clock, view, state)
        assert archived_bases(loaded, view) == [segment.base for segment in view.closed]
        await loaded.close()

    asyncio.run(run())
