"""Shares the event loop between clients and a long job that has a deadline."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import TypeVar

_T = TypeVar("_T")

_WORK_PER_WAIT = 0.5


async def iter_slices(items: Iterable[_T], slice_size: int) -> AsyncIterator[list[_T]]:
    """Yield *items* in lists of *slice_size*. Other tasks run in between, so they must not change *items*.

    On an idle loop, it yields after every slice, so that a request waits for one slice at most. On a busy one, it works
    for half as long as it has waited, and so keeps a third of the time. Only one task at a time should use it, because
    each would count the turns of the others as waiting.
    """
    loop, remaining = asyncio.get_running_loop(), iter(items)
    turn_end_s = loop.time()
    piece = list(islice(remaining, slice_size))
    while piece:
        yield piece
        piece = list(islice(remaining, slice_size))
        if piece and (yielded_s := loop.time()) >= turn_end_s:
            await asyncio.sleep(0)
            resumed_s = loop.time()
            turn_end_s = resumed_s + _WORK_PER_WAIT * (resumed_s - yielded_s)
