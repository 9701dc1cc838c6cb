"""A download that a client waits for never waits behind read-ahead, and runs only once."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

from kit.builders.remote_log import run
from tierd.base.errors import RemoteUnavailable
from tierd.remote.transfer.priority import Priority, current_priority
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.tiering.fetch.download_queue import Download, DownloadQueue


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize(
    ("max_running", "blockers", "memory_bytes"),
    [(None, 40, 0), (None, 2, 60), (3, 5, 0)],
    ids=["threads", "memory", "remote.read.threads"],
)
def test_promoted_download_overtakes_read_ahead(
    gate: threading.Event, max_running: int | None, blockers: int, memory_bytes: int
) -> None:
    transfers, priorities, started = TransferScheduler(memory_bytes=100), [], threading.Event()

    def block() -> None:
        started.set()
        gate.wait(60)

    async def work() -> None:
        queue = DownloadQueue(transfers, max_running)
        ahead = [Download(block, urgent=False, memory_bytes=lambda: memory_bytes) for _ in range(blockers)]
        for download in ahead:
            queue.start(download)
        assert await asyncio.to_thread(started.wait, 60)
        needed = Download(
            lambda: priorities.append(current_priority()), urgent=False, memory_bytes=lambda: memory_bytes
        )
        queue.start(needed)
        queue.promote(needed)
        await asyncio.wrap_future(needed.future)
        assert not any(download.future.done() for download in ahead)
        gate.set()
        await queue.run(Download(lambda: None, urgent=False))
        await queue.close()

    run(work)
    assert priorities == [Priority.CONSUMER]


def test_thread_setting_limits_both_priorities_together(gate: threading.Event) -> None:
    async def work() -> None:
        queue = DownloadQueue(TransferScheduler(), 3)
        downloads = [Download(lambda: gate.wait(60), urgent=number >= 4) for number in range(8)]
        for download in downloads:
            queue.start(download)
        assert [downloads.index(download) for download in queue._submitted] == [0, 1, 4]
        gate.set()
        assert all(await asyncio.gather(*(asyncio.wrap_future(download.future) for download in downloads)))

    run(work)


def test_close_waits_for_running_downloads_and_starts_no_others(gate: threading.Event) -> None:
    async def work() -> None:
        queue = DownloadQueue(TransferScheduler(), 1)
        running, queued = (Download(lambda: gate.wait(60), urgent=True) for _ in range(2))
        queue.start(running)
        queue.start(queued)
        while not running.future.running():
            await asyncio.sleep(0)
        closing = asyncio.create_task(queue.close())
        assert not (await asyncio.wait([closing], timeout=0.01))[0]
        gate.set()
        await closing
        assert running.future.result(0)
        assert queued.future.cancelled()
        with pytest.raises(RemoteUnavailable):
            await queue.run(Download(lambda: None, urgent=True))

    run(work)


def test_error_while_sizing_the_buffers_fails_the_download() -> None:
    def unavailable() -> int:
        raise RemoteUnavailable("no manifest")

    async def work() -> None:
        with pytest.raises(RemoteUnavailable, match="no manifest"):
            await DownloadQueue(TransferScheduler(), None).run(
                Download(lambda: None, urgent=True, memory_bytes=unavailable)
            )

    run(work)
