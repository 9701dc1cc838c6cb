"""inotify events end the wait for the next scan early. Without events, the wait times out."""

import asyncio
import logging
from pathlib import Path

import pytest

from tierd.tiering.watch.inotify_trigger import InotifyTrigger

LONG_WAIT_S = 600


def test_new_segment_or_partition_ends_the_wait(tmp_path: Path) -> None:
    async def main() -> None:
        (tmp_path / "orders-0").mkdir()
        trigger = InotifyTrigger([tmp_path], debounce_s=0)
        await trigger.start()
        try:
            (tmp_path / "orders-0" / "00000000000000000007.log").touch()
            assert await trigger.wait(LONG_WAIT_S)
            (tmp_path / "clicks-0").mkdir()
            assert await trigger.wait(LONG_WAIT_S)
        finally:
            await trigger.close()

    asyncio.run(main())


def test_writes_and_renames_do_not_end_the_wait(tmp_path: Path) -> None:
    """A busy broker writes continuously, so these events must not be subscribed to."""

    async def main() -> None:
        log = tmp_path / "00000000000000000007.log"
        log.touch()
        trigger = InotifyTrigger([tmp_path], debounce_s=0)
        await trigger.start()
        try:
            log.write_bytes(b"x")
            log.rename(f"{log}.deleted")
            assert not await trigger.wait(0.2)
        finally:
            await trigger.close()

    asyncio.run(main())


def test_directory_that_cannot_be_watched_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        trigger = InotifyTrigger([tmp_path / "away", tmp_path], debounce_s=0)
        await trigger.start()
        try:
            assert not await trigger.wait(0.01)
            (tmp_path / "orders-0").mkdir()
            assert await trigger.wait(LONG_WAIT_S)
        finally:
            await trigger.close()

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
    (record,) = caplog.records
    assert "found only by periodic scans" in record.message
    assert vars(record)["log_dir"] == str(tmp_path / "away")
