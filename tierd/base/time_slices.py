"""Shares the event loop between clients and a periodic job that visits thousands of partitions."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import TypeVar

_T = TypeVar("_T")

_WORK_PER_WAIT = 0.5


async def iter_slices(items: Iterable[_T], slice_size: int) -> AsyncIterator[list[_T]]:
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
