"""Helpers for asyncio's futures."""

import asyncio
from typing import Any


def consume_exception(done: "asyncio.Future[Any]") -> None:
    """A done callback for a future whose callers may be gone, so that its error is not reported as never retrieved."""
    if not done.cancelled():
        done.exception()
