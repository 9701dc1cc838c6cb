"""Harmful bucket configuration is detected while tierd runs and is logged once."""

import asyncio
import logging
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import TiererHarness, run_identity, run_with_tierer
from tierd.remote.features.bucket_config import BucketConfig, LifecycleRule

RULE = LifecycleRule(
    name="tidy", prefix="", tagged=False, expires=True, moves_to=(), old_versions_go=False, aborts_uploads=True
)
HARMLESS = replace(RULE, expires=False)


def test_lifecycle_rule_added_later_is_reported_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(harness: TiererHarness) -> None:
        rules, checks, loop, checked = [HARMLESS], [], asyncio.get_running_loop(), asyncio.Event()

        def facts() -> BucketConfig:
            checks.append(len(checks))
            loop.call_soon_threadsafe(checked.set)
            return BucketConfig(versioning="", lock="", rules=tuple(rules))

        async def warned() -> bool:
            """Return whether the status shows the warning after the next complete check."""
            wanted = len(checks) + 2
            while len(checks) < wanted:
                checked.clear()
                await checked.wait()
            return any("'tidy'" in line for line in harness.tierer.notes())

        harness.store.facts = facts  # type: ignore[attr-defined]  # only the S3 store has this method
        await harness.open(run_identity())
        harness.tierer.context.options = replace(harness.options, bucket_config_poll_ms=100)
        harness.tierer.schedule()
        assert not await warned()
        rules[:] = [RULE]
        assert await warned()
        assert await warned()
        assert caplog.text.count("'tidy' (prefix '') expires objects of this archive") == 1
        rules[:] = [HARMLESS]
        assert not await warned()

    with caplog.at_level(logging.WARNING):
        run_with_tierer(tmp_path, work)
