"""Scheduled verification: its window, interval and budget, and the repairs that it triggers."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import TiererHarness, run_identity, run_with_tierer
from tierd.base.ids import Uuid
from tierd.config.model import VerifySchedule
from tierd.config.state_files import VERIFY_BY_CLOCK
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.reader.verify import checkpoint
from tierd.reader.verify.last_result import VerifyFailure, read_failure, read_last_success_ms
from tierd.remote import crc
from tierd.storage.view import PartitionView

WEEK = 7 * DAY_MS
ALWAYS, MIDNIGHT = "00:00-23:59", "00:00-01:00"
NOON_MS = 12 * HOUR_MS


def with_verification(
    tmp_path: Path, settings: VerifySchedule, work: Callable[[TiererHarness, PartitionView, list[str]], Awaitable[None]]
) -> None:
    """Run *work* on an uploaded partition, with a list that collects the keys read from then on."""

    async def run(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        harness.tierer.context.options = replace(
            harness.options, remote=harness.options.remote.model_copy(update={"verify": settings})
        )
        read: list[str] = []
        harness.store.before = lambda operation, key: read.append(key) if operation in ("get", "head") else None
        harness.clock.advance(-harness.clock.now_ms() % DAY_MS + NOON_MS)
        await work(harness, view, read)

    run_with_tierer(tmp_path, run)


def last_success_ms(harness: TiererHarness) -> int | None:
    return read_last_success_ms(harness.options.state_dir, harness.tierer.context.bucket.url)


def last_failure(harness: TiererHarness) -> VerifyFailure | None:
    return read_failure(harness.options.state_dir, harness.tierer.context.bucket.url)


def _segment_id_at(harness: TiererHarness, view: PartitionView, offset: int) -> Uuid | None:
    found = harness.catalog.covering(view.id, offset)
    return None if found is None else found.segment_id


def test_runs_only_in_its_window_and_when_due(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, read: list[str]) -> None:
        await harness.tierer.verifier.tick()
        assert not read, "the window is closed at noon"
        harness.clock.advance(NOON_MS)
        await harness.tierer.verifier.tick()
        assert read
        assert last_failure(harness) is None
        read.clear()
        harness.clock.advance(WEEK - DAY_MS)
        await harness.tierer.verifier.tick()
        assert not read, "the interval has not elapsed"
        harness.clock.advance(DAY_MS)
        await harness.tierer.verifier.tick()
        assert read

    with_verification(tmp_path, VerifySchedule(window=MIDNIGHT, deep=True), work)


def test_disabled_by_default(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, read: list[str]) -> None:
        await harness.tierer.verifier.tick()
        assert not read

    with_verification(tmp_path, VerifySchedule(), work)


def test_budget_spreads_a_run_over_several_windows(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, read: list[str]) -> None:
        file = harness.options.state_dir / VERIFY_BY_CLOCK
        runs = 0
        while not runs or checkpoint.load_checkpoint(file).cursor is not None:  # type: ignore[union-attr]
            assert last_success_ms(harness) is None
            await harness.tierer.verifier.tick()
            runs += 1
            harness.clock.advance(DAY_MS)
        saved = checkpoint.load_checkpoint(file)
        assert saved is not None
        assert runs > 1
        assert last_success_ms(harness) == harness.clock.now_ms() - DAY_MS
        assert sum(backup.looked_into for backup in saved.reports) == len(view.closed)

    with_verification(tmp_path, VerifySchedule(window=ALWAYS, deep=True, requests=1), work)


def test_corrupt_segment_is_reported_and_uploaded_again(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(harness: TiererHarness, view: PartitionView, read: list[str]) -> None:
        row = harness.catalog.segments(view.id)[1]
        raw = bytearray(harness.store.get(row.remote.log_key, 0, row.remote.log_bytes))
        raw[-1] ^= 1
        harness.store.put(row.remote.log_key, bytes(raw), crc32c=crc.crc32c(raw))
        await harness.tierer.verifier.tick()
        assert "are corrupt in the bucket" in caplog.text
        assert last_success_ms(harness) is None
        note = last_failure(harness)
        assert note is not None
        assert "2 offset ranges or metadata objects are missing or corrupt; `tierd verify --deep`" in str(note)
        await harness.local.until(lambda: _segment_id_at(harness, view, row.remote.base) != row.remote.segment_id)
        harness.clock.advance(WEEK)
        await harness.tierer.publish_head(view.id)
        await harness.tierer.verifier.tick()
        assert last_failure(harness) is None

    with caplog.at_level(logging.INFO):
        with_verification(tmp_path, VerifySchedule(window=ALWAYS, deep=True), work)


def test_corrupt_checkpoint_is_renamed_and_replaced(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, read: list[str]) -> None:
        file = harness.options.state_dir / VERIFY_BY_CLOCK
        file.write_bytes(b"nonsense")
        await harness.tierer.verifier.tick()
        assert file.with_suffix(".corrupt").read_bytes() == b"nonsense"
        await harness.tierer.verifier.tick()
        assert checkpoint.load_checkpoint(file) is not None

    with_verification(tmp_path, VerifySchedule(window=ALWAYS), work)


def test_failure_of_an_earlier_release_is_kept(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, read: list[str]) -> None:
        harness.catalog.put("verified_found", "2")
        await harness.tierer.verifier.tick()
        assert last_failure(harness) == VerifyFailure(failed_ms=0, count=2, deep=False)
        assert harness.catalog.get("verified_found") == "0"

    with_verification(tmp_path, VerifySchedule(), work)
