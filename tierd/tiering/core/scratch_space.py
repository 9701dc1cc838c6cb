"""Limits the disk space of the temporary files in which segments are split or merged. Event loop only."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tierd.config.topic_settings import MIB

SHARED_BYTES = 256 * MIB
"""Any number of segments may be rewritten at once while their total size is within this."""


class ScratchSpace:
    """Admits *segments* rewrites of any size at once, and further ones within SHARED_BYTES, in order of arrival."""

    def __init__(self, segments: int) -> None:
        self._segments = segments
        self._reserved: list[int] = []
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait until a segment of *size_bytes* may be written. A size of 0 never waits."""
        if not size_bytes:
            yield
            return
        async with self._queue:
            while len(self._reserved) >= self._segments and sum(self._reserved) + size_bytes > SHARED_BYTES:
                self._released.clear()
                await self._released.wait()
            self._reserved.append(size_bytes)
        try:
            yield
        finally:
            self._reserved.remove(size_bytes)
            self._released.set()
