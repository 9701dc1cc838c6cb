"""Limits the total size of the segments that are processed at once. Event loop only."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from tierd.config.topic_settings import MIB

SCRATCH_BYTES = 256 * MIB
"""Any number of segments may be split or merged in temporary files while their total size is within this."""


class SizeGate:
    """Admits segments in order of arrival: *always* of any size, and up to *at_most* within *limit_bytes*."""

    def __init__(self, limit_bytes: Callable[[], int], *, always: int, at_most: int | None = None) -> None:
        self._limit_bytes = limit_bytes
        self._always = always
        self._at_most = at_most
        self._admitted: list[int] = []
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def admit(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait until a segment of *size_bytes* may be processed. A size of 0 never waits."""
        if not size_bytes:
            yield
            return
        async with self._queue:
            while not self._fits(size_bytes):
                self._released.clear()
                await self._released.wait()
            self._admitted.append(size_bytes)
        try:
            yield
        finally:
            self._admitted.remove(size_bytes)
            self._released.set()

    def _fits(self, size_bytes: int) -> bool:
        if len(self._admitted) == self._at_most:
            return False
        return len(self._admitted) < self._always or sum(self._admitted) + size_bytes <= self._limit_bytes()
