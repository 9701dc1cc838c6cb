"""asyncio helpers: background tasks that outlive their caller, and long loops that yield to other work."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, TypeVar

_Item = TypeVar("_Item")


async def iter_yielding(items: Iterable[_Item], batch_size: int) -> AsyncIterator[_Item]:
    """Iterate over *items*, yielding to the event loop after every *batch_size* of them.

    Other tasks run in between, so check each item's state when it is reached, and do not pass a dict or set that they
    may change.
    """
    for number, item in enumerate(items, 1):
        yield item
        if number % batch_size == 0:
            await asyncio.sleep(0)


async def wait_until(deadline: float, tasks: "Sequence[asyncio.Task[Any]]") -> None:
    """Wait until all *tasks* are done or the loop's clock reaches *deadline*. Without tasks, sleep until then."""
    remaining_s = deadline - asyncio.get_running_loop().time()
    if not tasks:
        await asyncio.sleep(max(remaining_s, 0))
    elif remaining_s > 0:
        await asyncio.wait(tasks, timeout=remaining_s)
    else:
        await asyncio.sleep(0)
