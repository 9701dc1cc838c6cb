"""What one Fetch request waits for between two passes over its partitions: appends and remote reads."""

import asyncio
from collections.abc import Callable, Sequence

from tierd.broker.fetch.partition_reader import ReadPass
from tierd.broker.fetch.remote_reads import Key, RemoteRead, RemoteReadManager
from tierd.broker.fetch.session import FetchSession
from tierd.broker.partitions.partition import Partition


class FetchWaiter:
    """Starts the remote reads of a fetch and waits for changes. Call `close` at the end. Event loop thread only."""

    def __init__(self, reads: RemoteReadManager | None) -> None:
        self._manager = reads
        self._event = asyncio.Event()
        self._watched: list[Partition] = []
        self._session: FetchSession | None = None
        self._claimed: set[RemoteRead] = set()
        self._started: dict[Key, RemoteRead] = {}
        self._has_changed = False
        """Whether a watched partition has changed since the last pass began."""
        self._has_finished_read = False
        self.is_expired = False

    def wake(self) -> None:
        self._has_changed = True
        self._event.set()

    def expire(self) -> None:
        """End this wait and all later ones."""
        self.is_expired = True
        self._event.set()

    def begin_pass(self) -> None:
        self._has_changed = self._has_finished_read = False

    def watch(self, read_pass: ReadPass) -> bool:
        """Wake on changes to the local partitions of *read_pass* only, and to the idle ones of its session.

        Return whether the local ones differ from the previous ones.
        """
        if (session := read_pass.session) is not None:
            self._session = session
            session.waiters[self.wake] = None
            if session.changes != read_pass.session_changes:
                self.wake()
        return self._watch_partitions(read_pass.local)

    def _watch_partitions(self, partitions: list[Partition]) -> bool:
        if partitions == self._watched:
            return False
        for partition in self._watched:
            partition.remove_waiter(self.wake)
        self._watched = partitions
        for partition in partitions:
            partition.add_waiter(self.wake)
        return True

    def start_reads(self, read_pass: ReadPass) -> None:
        """Start the planned reads. One that found the bucket unavailable is left to the next fetch."""
        if self._manager is None:
            return
        for request in read_pass.planned:
            earlier = self._started.get(request.key)
            if earlier is None or earlier.is_finished:
                self._started[request.key] = self._manager.begin(request)
        for read in (*self._started.values(), *read_pass.running):
            if read not in self._claimed:
                self._claimed.add(read)
                self._manager.claim(read)
                read.task.add_done_callback(self._on_read_done)

    @property
    def has_running_reads(self) -> bool:
        return any(not read.task.done() for read in self._claimed)

    @property
    def has_finished_read(self) -> bool:
        """Whether a remote read has ended since the last pass began."""
        return self._has_finished_read

    def own_running_reads(self) -> list[RemoteRead]:
        """Return the reads that this fetch has started, and that are still in progress."""
        return [read for read in self._started.values() if not read.task.done()]

    async def wait_for_change(self, deadline_s: float) -> None:
        """Wait until a watched partition changes or a read ends. At *deadline_s* of the loop's clock, expire."""
        if not await self._wait(lambda: self._has_changed or self._has_finished_read, deadline_s):
            self.expire()

    async def wait_for_reads(self, reads: Sequence[RemoteRead], deadline_s: float) -> None:
        """Wait until all *reads* have ended, a watched partition changes, or the loop's clock reaches *deadline_s*."""
        remaining = list(reads)

        def is_over() -> bool:
            while remaining and remaining[-1].task.done():
                remaining.pop()
            return self._has_changed or not remaining

        await self._wait(is_over, deadline_s)

    def close(self) -> None:
        self._watch_partitions([])
        if self._session is not None:
            del self._session.waiters[self.wake]
        for read in self._claimed:
            assert self._manager is not None
            read.task.remove_done_callback(self._on_read_done)
            self._manager.unclaim(read)

    async def _wait(self, is_over: Callable[[], bool], deadline_s: float) -> bool:
        """Return False if the deadline has passed."""
        loop = asyncio.get_running_loop()
        is_due = False

        def on_deadline() -> None:
            nonlocal is_due  # Use a flag, not the clock: the timer may fire slightly early, and it fires only once.
            is_due = True
            self._event.set()

        timer = loop.call_at(deadline_s, on_deadline)
        try:
            while not (is_due or self.is_expired or is_over()):
                self._event.clear()
                await self._event.wait()
        finally:
            timer.cancel()
        return not is_due and loop.time() < deadline_s

    def _on_read_done(self, _: asyncio.Task[None]) -> None:
        self._has_finished_read = True
        self._event.set()
