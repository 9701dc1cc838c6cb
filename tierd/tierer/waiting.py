"""Waits for work that may take long, but not after it has become pointless."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from tierd.base.errors import RemoteUnavailable

_POLL_S = 0.5


class WaitAborted(RemoteUnavailable):
    """A wait for the tierer was abandoned. The message is the reason."""


async def abort_on_error[Result](work: Coroutine[Any, Any, Result], get_error: Callable[[], str | None]) -> Result:
    """Return the result of *work*. Cancel it and raise WaitAborted as soon as *get_error* returns a message."""
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait({task}, timeout=_POLL_S))[0]:
            reason = get_error()
            if reason is not None:
                raise WaitAborted(reason)
        return task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
