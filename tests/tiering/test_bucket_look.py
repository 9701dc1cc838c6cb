"""What is set on the bucket while tierd runs is found out, too, and said once in the log."""

import asyncio
import logging
from dataclasses import replace
from pathlib import Path

import pytest

from kit.tierer_bench import Bench, drive, who
from tierd.remote.features.bucket_config import BucketConfig, LifecycleRule

RULE = LifecycleRule(
    name="tidy", prefix="", tagged=False, expires=True, moves_to=(), old_versions_go=False, aborts_uploads=True
)
HARMLESS = replace(RULE, expires=False)


def test_a_rule_that_comes_later_is_warned_of(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(bench: Bench) -> None:
        rules, looks, loop, again = [HARMLESS], [], asyncio.get_running_loop(), asyncio.Event()

        def facts() -> BucketConfig:
            looks.append(len(looks))
            loop.call_soon_threadsafe(again.set)
            return BucketConfig(versioning="", lock="", rules=tuple(rules))

        async def warned() -> bool:
            """What status says once a look that begins now is over."""
            wanted = len(looks) + 2
            while len(looks) < wanted:
                again.clear()
                await again.wait()
            return any("'tidy'" in line for line in bench.tierer.notes())

        bench.store.facts = facts  # type: ignore[attr-defined]  # as a bucket of S3 has them
        await bench.open(who())
        bench.tierer.context.options = replace(bench.options, bucket_config_poll_ms=100)
        bench.tierer.schedule()
        assert not await warned()
        rules[:] = [RULE]
        assert await warned()
        assert await warned()
        assert caplog.text.count("'tidy' (prefix '') deletes objects of this archive by age") == 1
        rules[:] = [HARMLESS]
        assert not await warned()

    with caplog.at_level(logging.WARNING):
        drive(tmp_path, work)
