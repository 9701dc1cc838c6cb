"""`tierd pause` stops uploads, also across restarts, until `tierd resume`."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.fakes.power_cut_disk import PowerCutDisk
from kit.harnesses.own_tierer import TiererHarness, run_identity, run_with_tierer
from tierd.config.state_files import PAUSED
from tierd.remote.store import ObjectInfo
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.context.bucket_usage import Pause, read_pause, save_pause
from tierd.tiering.interface.command_results import CommandOutcome

PAUSE = Pause(since_ms=1_700_000_000_000, why="the line is needed")


def test_pause_stops_uploads_and_survives_a_restart(tmp_path: Path, caplog) -> None:
    caplog.set_level("INFO", "tierd.tiering.engine")

    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        found = await harness.tierer.pause(PAUSE, dry=False)
        await harness.open(run_identity("d", bytes(16)))
        assert (found.before, found.after) == (None, PAUSE)
        assert (await harness.tierer.pause(PAUSE, dry=True)).segments == len(view.closed)
        again = TiererHarness(tmp_path, harness.store, harness.clock)
        again.local.views[view.id] = view
        await harness.close()
        await again.open(run_identity("d", bytes(16)))
        result = await again.copy()
        assert (result.outcome, result.segments) == (CommandOutcome.PINNED, 0)
        (left,) = result.left
        assert left.waiting.reason == "paused"
        assert (
            left.waiting.detail
            == "uploads are paused by `tierd pause` since 2023-11-14 22:13:20 UTC: the line is needed"
        )
        assert again.objects() == set()
        assert (await again.tierer.pause(None, dry=False)).after is None
        assert (await again.copy()).outcome is CommandOutcome.DONE
        assert again.catalog.remote_partition(view.id).copied_to == view.active_base
        await again.close()
        assert not (tmp_path / "state" / PAUSED).exists()
        lines = [line.partition(" after ")[0] for line in caplog.messages if line.startswith("uploads ")]
        assert lines == ["uploads paused: the line is needed", "uploads resumed"]

    run_with_tierer(tmp_path, work)


def test_dry_run_changes_nothing_and_a_second_pause_keeps_the_first(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        await harness.open(run_identity())
        for dry, before, after in ((True, None, PAUSE), (False, None, PAUSE)):
            found = await harness.tierer.pause(PAUSE, dry=dry)
            assert (found.before, found.after) == (before, after)
            assert (harness.tierer.context.paused is None) is dry
        later = Pause(since_ms=PAUSE.since_ms + 1, why="")
        assert (await harness.tierer.pause(later, dry=False)).after == PAUSE
        assert (await harness.tierer.pause(None, dry=True)).after is None
        assert read_pause(tmp_path / "state" / PAUSED) == PAUSE

    run_with_tierer(tmp_path, work)


def test_concurrent_pauses_and_resumes_keep_file_and_memory_consistent(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        await harness.open(run_identity())
        for last in (PAUSE, None):
            requests = [None if number % 3 else replace(PAUSE, since_ms=number) for number in range(30)]
            await asyncio.gather(*(harness.tierer.pause(pause, dry=False) for pause in [*requests, last]))
            assert harness.tierer.context.paused == read_pause(tmp_path / "state" / PAUSED)
            assert (harness.tierer.context.paused is None) is (last is None)

    run_with_tierer(tmp_path, work)


class _Interrupted(MemoryStore):
    """Pauses uploads while a `.log` is in flight."""

    harness: TiererHarness | None = None

    def put(self, key: str, *args: Any, **how: Any) -> ObjectInfo:
        if key.endswith(".log") and self.harness is not None:
            self.harness.tierer.context.paused, self.harness = PAUSE, None
        return super().put(key, *args, **how)


def test_pause_cancels_an_upload_and_resume_restarts_it(tmp_path: Path) -> None:
    async def work(_: TiererHarness) -> None:
        clock = FakeClock()
        store = _Interrupted(clock)
        harness = TiererHarness(tmp_path, store, clock, "other")
        view = harness.adopt("codec-none-0")
        store.harness = harness
        await harness.open(run_identity())
        result = await harness.copy()
        assert (result.outcome, result.segments) == (CommandOutcome.PINNED, 0)
        assert not any(key.endswith(".rsm-manifest") for key in harness.objects())
        await harness.tierer.pause(None, dry=False)
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        assert harness.catalog.remote_partition(view.id).copied_to == view.active_base
        manifests = [key for key in harness.objects() if key.endswith(".rsm-manifest")]
        assert len(manifests) == len(view.closed)
        await harness.close()

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("raw", [b"", b"[]", b'{"since_ms": "x", "why": ""}', b"\xff"])
def test_corrupt_pause_file_counts_as_paused(tmp_path: Path, raw: bytes) -> None:
    path = tmp_path / PAUSED
    path.write_bytes(raw)
    found = read_pause(path)
    assert found is not None
    assert "cannot be read" in str(found)
    save_pause(path, None, PosixDisk())
    assert read_pause(path) is None


def test_saved_pause_is_durable(tmp_path: Path) -> None:
    disk = PowerCutDisk(tmp_path)
    save_pause(tmp_path / PAUSED, PAUSE, disk)
    disk.cut()
    disk.lose_unsynced()
    assert read_pause(tmp_path / PAUSED) == PAUSE
