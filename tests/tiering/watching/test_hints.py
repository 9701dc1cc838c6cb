"""Events shorten the wait; without any a scan is due all the same."""

import asyncio
import logging
from pathlib import Path

import pytest

from tierd.tiering.watch.inotify_trigger import InotifyTrigger

FOR_EVER_S = 600


def test_a_new_segment_or_topic_ends_the_wait(tmp_path: Path) -> None:
    async def main() -> None:
        (tmp_path / "orders-0").mkdir()
        hints = InotifyTrigger([tmp_path], gather_s=0)
        await hints.start()
        try:
            (tmp_path / "orders-0" / "00000000000000000007.log").touch()
            assert await hints.wait(FOR_EVER_S)
            (tmp_path / "clicks-0").mkdir()
            assert await hints.wait(FOR_EVER_S)
        finally:
            await hints.close()

    asyncio.run(main())


def test_writes_are_no_hints(tmp_path: Path) -> None:
    """A busy broker writes all the time: its events must not even be made."""

    async def main() -> None:
        log = tmp_path / "00000000000000000007.log"
        log.touch()
        hints = InotifyTrigger([tmp_path], gather_s=0)
        await hints.start()
        try:
            log.write_bytes(b"x")
            log.rename(f"{log}.deleted")
            assert not await hints.wait(0.2)
        finally:
            await hints.close()

    asyncio.run(main())


def test_what_cannot_be_watched_is_said(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        hints = InotifyTrigger([tmp_path / "away", tmp_path], gather_s=0)
        await hints.start()
        try:
            assert not await hints.wait(0.01)
            (tmp_path / "orders-0").mkdir()
            assert await hints.wait(FOR_EVER_S)
        finally:
            await hints.close()

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
    (told,) = caplog.records
    assert "found only by periodic scans" in told.message
    assert vars(told)["log_dir"] == str(tmp_path / "away")
