"""Download permits respect the budget, serve urgent tickets first, and survive cancellation."""

import asyncio

import pytest

from kit.builders.remote_log import run
from tierd.tiering.reader.download_permits import DownloadPermits, Ticket


class Load:
    """Holds tickets until `finish` is called, and records the order of the grants."""

    def __init__(self, permits: DownloadPermits) -> None:
        self.permits = permits
        self.granted: list[str] = []
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.tickets: dict[str, Ticket] = {}
        self._done: dict[str, asyncio.Event] = {}

    def request(self, name: str, size_bytes: int, *, urgent: bool = False) -> None:
        self.tickets[name], self._done[name] = Ticket(size_bytes, urgent), asyncio.Event()
        self.tasks[name] = asyncio.create_task(self._hold(name))

    async def _hold(self, name: str) -> None:
        async with self.permits.hold(self.tickets[name]):
            self.granted.append(name)
            await self._done[name].wait()

    async def finish(self, name: str) -> None:
        self._done[name].set()
        await self.tasks[name]
        await run_pending_tasks()


async def run_pending_tasks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


def test_urgent_tickets_go_first_and_each_queue_is_fifo() -> None:
    async def work() -> None:
        load = Load(DownloadPermits(100, slots=3))
        load.request("a", 60)
        await run_pending_tasks()
        for name, urgent in (("b", False), ("c", False), ("d", True), ("e", True)):
            load.request(name, 60, urgent=urgent)
        await run_pending_tasks()
        assert load.granted == ["a"]
        load.permits.promote(load.tickets["c"])
        for name in ("a", "d", "e", "c", "b"):
            await load.finish(name)
        assert load.granted == ["a", "d", "e", "c", "b"]

    run(work)


def test_read_ahead_leaves_one_slot_for_urgent_tickets() -> None:
    async def work() -> None:
        load = Load(DownloadPermits(1000, slots=3))
        for name in "abc":
            load.request(name, 1)
        await run_pending_tasks()
        assert load.granted == ["a", "b"]
        load.request("now", 1, urgent=True)
        await run_pending_tasks()
        assert load.granted == ["a", "b", "now"]
        for name in ("a", "b", "now", "c"):
            await load.finish(name)

    run(work)


def test_oversized_ticket_takes_the_whole_budget() -> None:
    async def work() -> None:
        load = Load(DownloadPermits(100, slots=9))
        load.request("huge", 5000, urgent=True)
        load.request("small", 1, urgent=True)
        await run_pending_tasks()
        assert load.granted == ["huge"]
        await load.finish("huge")
        await load.finish("small")

    run(work)


@pytest.mark.parametrize("victim", ["a", "b"])
def test_cancelled_ticket_releases_its_permit(victim: str) -> None:
    async def work() -> None:
        load = Load(DownloadPermits(100, slots=2))
        for name in "abc":
            load.request(name, 100, urgent=True)
        await run_pending_tasks()
        load.tasks[victim].cancel()
        await asyncio.gather(load.tasks[victim], return_exceptions=True)
        await run_pending_tasks()
        for name in "abc":
            if name != victim:
                await load.finish(name)
        load.request("last", 100)
        await run_pending_tasks()
        assert load.granted[-1] == "last"
        await load.finish("last")

    run(work)
