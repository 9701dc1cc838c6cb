"""Uploaded segments are evicted early from a data directory that is low on space."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import TiererHarness, run_identity, run_with_tierer
from tierd.storage.fs.disk_space import DiskSpace, is_low_on_space
from tierd.storage.view import SegmentView
from tierd.tiering.retention.emergency_drop import DiskSpaceMonitor
from tierd.tiering.status import status_notes

LIMIT = 8000
A, B = Path("/a"), Path("/b")


def create_monitor(clock: FakeClock, free_bytes: Callable[[Path], int]) -> DiskSpaceMonitor:
    return DiskSpaceMonitor(LIMIT, clock, lambda path: DiskSpace(total_bytes=10 * LIMIT, free_bytes=free_bytes(path)))


@pytest.mark.parametrize(
    ("free_bytes", "before", "scarce"),
    [
        (LIMIT - 1, False, True),
        (LIMIT, False, False),
        (LIMIT - 1, True, True),
        (LIMIT, True, True),
        (LIMIT + 999, True, True),
        (LIMIT + 1000, True, False),
    ],
)
def test_low_space_threshold_has_hysteresis(free_bytes: int, before: bool, scarce: bool) -> None:
    assert is_low_on_space(free_bytes, LIMIT, before=before) is scarce


@pytest.mark.parametrize("limit", [None, 0])
def test_space_is_never_low_without_a_limit(limit: int | None) -> None:
    assert not is_low_on_space(0, limit, before=True)


def test_directories_are_tracked_separately() -> None:
    clock, free = FakeClock(), {A: LIMIT - 1, B: LIMIT}
    monitor = create_monitor(clock, free.__getitem__)
    assert (monitor.is_low(A), monitor.is_low(B)) == (True, False)
    free[A], free[B] = LIMIT, 0
    assert (monitor.is_low(A), monitor.is_low(B)) == (True, False), "measured at most once per second"
    clock.advance(1000)
    assert (monitor.is_low(A), monitor.is_low(B)) == (True, True)
    free[A] = 2 * LIMIT
    clock.advance(1000)
    assert (monitor.is_low(A), monitor.is_low(B)) == (False, True)


def test_measurement_error_keeps_the_previous_state() -> None:
    clock, free = FakeClock(), {A: 0}

    def free_bytes(path: Path) -> int:
        if path not in free:
            raise OSError("gone")
        return free[path]

    monitor = create_monitor(clock, free_bytes)
    assert (monitor.is_low(A), monitor.is_low(B)) == (True, False)
    del free[A]
    clock.advance(5000)
    assert monitor.is_low(A)


def test_status_note_names_the_largest_backlog() -> None:
    monitor = create_monitor(FakeClock(), {A: 0, B: LIMIT}.__getitem__)
    assert monitor.status_note(B, [], can_evict=True) is None
    text = f"{A}: 0.0 MiB free, below tierd.disk.evict.bytes; evicting uploaded segments early; "
    assert monitor.status_note(A, [], can_evict=True) == text + "no closed segment awaits upload"
    segment = SegmentView(base=0, next_base=1, size_bytes=1024 * 1024, largest_timestamp_ms=None, append_ms=0)
    backlog = [("t-0", segment), ("u-1", segment), ("u-1", segment)]
    assert monitor.status_note(A, backlog, can_evict=True) == (
        text + "3.0 MiB in 2 partitions await upload, the most in u-1: 2.0 MiB (see `tierd why u-1`)"
    )


def test_only_uploaded_segments_are_evicted_early(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        middle = view.closed[2].next_base
        harness.local.views[view.id] = replace(view, recovery_point=middle)
        free = {view.directory.parent: LIMIT}
        harness.tierer.disk_space = monitor = create_monitor(harness.clock, free.__getitem__)
        harness.tierer.retention._is_low_on_space = monitor.is_low
        await harness.open(run_identity())
        await harness.local.until(
            lambda: (row := harness.local.remotes.get(view.id)) is not None and row.copied_to == middle
        )
        await harness.tierer.retention.tick_if_low_on_space()
        assert harness.local.views[view.id].local_start == 0
        free[view.directory.parent] -= 1
        harness.clock.advance(1000)
        await harness.tierer.retention.tick_if_low_on_space()
        assert harness.local.views[view.id].local_start == middle
        tierer = harness.tierer
        (text,) = status_notes(tierer.context, tierer.scheduler, tierer.disk_space)
        assert "await upload, the most in codec-none-0" in text
        harness.local.set(view.id, recovery_point=view.active_base)  # the rest is evicted right after upload
        await harness.local.until(lambda: harness.local.views[view.id].local_start == view.active_base)

    run_with_tierer(tmp_path, work)
