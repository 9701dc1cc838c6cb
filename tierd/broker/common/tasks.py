"""asyncio helpers: background tasks that outlive their caller, and long loops that yield to other work."""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from itertools import islice
from typing import Any, Protocol

from tierd.base.errors import TierdError
from tierd.base.futures import shield
from tierd.remote.format.failures import Failure
from tierd.remote.format.views import Claim, ClaimState

log = logging.getLogger(__name__)

_WORK_PER_WAIT = 0.5


def _report_to_loop(error: BaseException) -> None:
    asyncio.get_running_loop().call_exception_handler({"message": "background task failed", "exception": error})


class BackgroundTasks:
    """Tasks that continue if their caller is cancelled, so that a disconnect cannot leave a topic half created.

    The owner drains them at shutdown. An error that is not *expected* is a bug and goes to *on_error* (by default the
    loop's exception handler), even if the caller is gone. Event loop thread only.
    """

    def __init__(
        self,
        on_error: Callable[[BaseException], None] = _report_to_loop,
        expected: tuple[type[BaseException], ...] = (TierdError, OSError),
    ) -> None:
        self._on_error = on_error
        self._expected = expected
        self._tasks: set[asyncio.Task[Any]] = set()

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start *work*. Cancelling a caller that awaits the returned task also cancels the task."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def run_shielded[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run *work* and return its result. Cancelling the caller does not cancel the work."""
        return await shield(self.spawn(work))

    async def drain(self, timeout_s: float | None = None) -> None:
        """Wait for all tasks, including those started meanwhile. Cancel any still running after *timeout_s*."""
        while self._tasks:
            _, late = await asyncio.wait(set(self._tasks), timeout=timeout_s)
            for task in late:
                task.cancel()

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, self._expected):
            self._on_error(error)


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    """Return whether *event* was set within *timeout_s*."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False


async def iter_yielding[T](items: Iterable[T], batch_size: int) -> AsyncIterator[T]:
    """Iterate over *items*, yielding to the event loop after every *batch_size* of them.

    Other tasks run in between, so check each item's state when it is reached, and do not pass a dict or set that they
    may change.
    """
    for number, item in enumerate(items, 1):
        yield item
        if number % batch_size == 0:
            await asyncio.sleep(0)


async def iter_slices[T](items: Iterable[T], slice_size: int) -> AsyncIterator[list[T]]:
    """Yield *items* in lists of *slice_size*. Other tasks run in between, so they must not change *items*.

    On an idle loop, it yields after every slice, so that a request waits for one slice at most. On a busy one, it works
    for half of the CPU time that the other tasks have just used, and so keeps a third of the loop. Three such jobs at
    once would extend each other's turns, so use `iter_yielding` for anything that can run many times.
    """
    remaining = iter(items)
    turn_end_s = time.thread_time()
    piece = list(islice(remaining, slice_size))
    while piece:
        yield piece
        piece = list(islice(remaining, slice_size))
        if piece and (yielded_s := time.thread_time()) >= turn_end_s:
            await asyncio.sleep(0)
            resumed_s = time.thread_time()
            turn_end_s = resumed_s + _WORK_PER_WAIT * (resumed_s - yielded_s)


# --- The loop that the backups of committed offsets and of ACLs and quotas share.
class ClaimedStore(Protocol):
    @property
    def claim(self) -> Claim: ...


class PeriodicBackup(ABC):
    """Uploads one backup at a time, and only while the claim is held.

    Event loop thread only; cancel `run` to stop it.
    """

    def __init__(self, subject: str, store: ClaimedStore, every_ms: int) -> None:
        """*subject* names the backed-up state in the log."""
        self._subject = subject
        self._store = store
        self._every_ms = every_ms
        self._exporting = asyncio.Lock()
        self.failure: Failure | None = None
        """Set while a condition that a retry does not resolve prevents the backup."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._every_ms / 1000)
            await self.step()

    async def step(self) -> TierdError | None:
        """Upload the state if it has changed. Return the error if that fails; the next call retries."""
        if self._store.claim.state is not ClaimState.HELD:
            return None
        try:
            async with self._exporting:
                await self._export()
        except TierdError as error:
            log.warning("cannot back up %s to the bucket, will retry: %s", self._subject, error)
            if (failure := self._to_failure(error)) is not None:
                self.failure = failure
            return error
        return None

    @abstractmethod
    async def _export(self) -> None:
        """Upload the state if it has changed, and update `failure`. May raise TierdError."""

    @abstractmethod
    def _to_failure(self, error: TierdError) -> Failure | None:
        """Return what the status reports for *error*, or None if a retry may succeed."""
