"""Runs a limited number of asyncio tasks at a time."""

from collections.abc import Awaitable, Callable, Iterable
from itertools import islice


async def run_concurrently[Item](
    items: Iterable[Item], work: Callable[[Item], Awaitable[object]], width: Callable[[], int]
) -> None:
    """Await `work(item)` for all *items*, `width()` at a time.

    After an error, start no further item, wait for those in progress, and raise the first error.
    """
    import asyncio

    remaining = iter(items)
    running: set[asyncio.Future[object]] = set()
    finished: asyncio.Queue[asyncio.Future[object]] = asyncio.Queue()
    try:
        while True:
            for item in islice(remaining, max(0, width() - len(running))):
                task: asyncio.Future[object] = asyncio.ensure_future(work(item))
                running.add(task)
                task.add_done_callback(finished.put_nowait)
            if not running:
                return
            running.remove(task := await finished.get())
            task.result()
    except asyncio.CancelledError:
        for task in running:
            task.cancel()
        raise
    finally:
        await asyncio.gather(*running, return_exceptions=True)
