"""Removes the partitions that the broker no longer leads from the catalog.

A broker that shuts down gives up all of its partitions at once, and deleting the rows of three years takes a tenth of a
second for each. The event loop therefore removes only what other jobs would act on, and a thread deletes the rest.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from tierd.archive.catalog.catalog import Catalog
from tierd.base.ids import PartitionId


class ReleasedPartitions:
    """The released partitions that still have rows. Event loop only.

    Rows that remain after an error are deleted by the partition's next takeover, or by a restart.
    """

    def __init__(self, catalog: Catalog, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        self._catalog = catalog
        self._spawn = spawn
        self._waiting: dict[PartitionId, None] = {}
        self._is_running = False
        self._discarding = asyncio.Lock()

    def add(self, part: PartitionId) -> None:
        """Raises DiskFull."""
        self._catalog.abandon_partition(part)
        self._waiting[part] = None
        if not self._is_running:
            self._is_running = True
            self._spawn(self._discard_all())

    async def withdraw(self, part: PartitionId) -> None:
        """Leave the partition's rows to a takeover. Nothing deletes them once this has returned."""
        self._waiting.pop(part, None)
        async with self._discarding:
            pass

    async def _discard_all(self) -> None:
        try:
            while self._waiting:
                async with self._discarding:
                    if self._waiting:
                        await asyncio.to_thread(self._catalog.discard_segments, self._waiting.popitem()[0])
        finally:
            self._is_running = False
