"""inotify events end the wait for the next scan early. Without events, the wait times out."""

import asyncio
import logging
from pathlib import Path

import pytest
from watchdog.events import FileCreatedEvent

from tierd.watch.log_dir_scanner import InotifyTrigger
from tierd.watch.model.replicas import FULL_ROUND, Depth, Round

LONG_WAIT_S = 600


@pytest.mark.parametrize(
    ("path", "depth"),
    [
        ("orders-0/00000000000000000007.snapshot", Depth.ROLLED),
        ("orders-0/00000000000000000007.log", Depth.RETRY),
        ("replication-offset-checkpoint.tmp", Depth.ENDS),
        ("orders-0/leader-epoch-checkpoint.tmp", Depth.ALL),
        ("unknown-0/00000000000000000007.snapshot", Depth.ALL),
        ("clicks-0/", Depth.ALL),
    ],
)
def test_new_file_or_partition_ends_the_wait(tmp_path: Path, path: str, depth: Depth) -> None:
    """Only a completed roll skips the debounce delay."""
    known = str(tmp_path / "orders-0")

    async def main() -> None:
        for name in ("orders-0", "unknown-0"):
            (tmp_path / name).mkdir()
        trigger = InotifyTrigger([tmp_path], known.__eq__, debounce_s=LONG_WAIT_S if depth is Depth.ROLLED else 0)
        await trigger.start()
        try:
            (tmp_path / path).mkdir() if path.endswith("/") else (tmp_path / path).touch()
            expected = FULL_ROUND if depth is Depth.ALL else Round(depth, set() if depth is Depth.ENDS else {known})
            assert await trigger.wait(LONG_WAIT_S) == expected
        finally:
            await trigger.close()

    asyncio.run(main())


def test_directory_of_a_deleted_topic_ends_the_wait(tmp_path: Path) -> None:
    async def main() -> None:
        (tmp_path / "orders-0").mkdir()
        trigger = InotifyTrigger([tmp_path], lambda _: True, debounce_s=0)
        await trigger.start()
        try:
            (tmp_path / "orders-0").rename(tmp_path / f"orders-0.{'0' * 32}-delete")
            assert await trigger.wait(LONG_WAIT_S) == FULL_ROUND
        finally:
            await trigger.close()

    asyncio.run(asyncio.wait_for(main(), 30))


def test_partial_rounds_do_not_postpone_the_full_one(tmp_path: Path) -> None:
    async def main() -> None:
        trigger = InotifyTrigger([tmp_path], lambda _: True, debounce_s=0)
        while True:
            trigger.on_any_event(FileCreatedEvent(str(tmp_path / "orders-0" / "00000000000000000007.snapshot")))
            if await trigger.wait(0.05) == FULL_ROUND:
                return

    asyncio.run(asyncio.wait_for(main(), 30))


def test_writes_and_renames_do_not_end_the_wait(tmp_path: Path) -> None:
    """A busy broker writes continuously, so these events must not be subscribed to."""

    async def main() -> None:
        log = tmp_path / "00000000000000000007.log"
        log.touch()
        trigger = InotifyTrigger([tmp_path], lambda _: True, debounce_s=0)
        await trigger.start()
        try:
            log.write_bytes(b"x")
            log.rename(f"{log}.deleted")
            assert await trigger.wait(0.2) == FULL_ROUND
        finally:
            await trigger.close()

    asyncio.run(main())


def test_directory_that_cannot_be_watched_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        trigger = InotifyTrigger([tmp_path / "away", tmp_path], lambda _: True, debounce_s=0)
        await trigger.start()
        try:
            assert await trigger.wait(0.01) == FULL_ROUND
            (tmp_path / "orders-0").mkdir()
            assert await trigger.wait(LONG_WAIT_S) == FULL_ROUND
        finally:
            await trigger.close()

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
    (record,) = caplog.records
    assert "found only by periodic scans" in record.message
    assert vars(record)["log_dir"] == str(tmp_path / "away")
