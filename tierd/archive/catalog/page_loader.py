"""Loads the catalog's unloaded pages (unloaded_pages.py) when a query needs them."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

from tierd.archive.catalog.catalog import MAX_OFFSET, Catalog
from tierd.archive.catalog.unloaded_pages import NotLoaded
from tierd.base.futures import consume_exception
from tierd.base.ids import PartitionId
from tierd.remote.metadata.head_pages import Page
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import TransferScheduler

LOADS_AT_ONCE = 6
"""Of each priority. A page needs about 5 MB while it is loaded, and more loads would only wait for the CPU."""


class PageLoader:
    """Runs queries of the catalog, and loads the pages that they need. The methods raise the bucket's errors.

    *load_page* blocks until the page is loaded or no longer recorded. It must allow concurrent calls.
    """

    def __init__(
        self, catalog: Catalog, transfers: TransferScheduler, load_page: Callable[[PartitionId, Page], None]
    ) -> None:
        self._catalog = catalog
        self._transfers = transfers
        self._load_page = load_page
        self._loading: dict[tuple[PartitionId, Page, Priority], asyncio.Task[None]] = {}
        self._slots = defaultdict[Priority, asyncio.Semaphore](partial(asyncio.Semaphore, LOADS_AT_ONCE))

    def read[T](self, query: Callable[[], T]) -> T:
        """Repeat *query* until it has all its pages. Blocking."""
        while True:
            try:
                return query()
            except NotLoaded as needed:
                self._load_page(needed.part, needed.page)

    async def retry[T](self, work: Callable[[], Awaitable[T]], priority: Priority = Priority.METADATA) -> T:
        """Repeat *work* until it has all its pages. Event loop only."""
        while True:
            try:
                return await work()
            except NotLoaded as needed:
                await self._load_once(needed.part, needed.page, priority)

    async def query[T](self, query: Callable[[], T]) -> T:
        """Like `read`, for the event loop. *query* runs in a thread."""
        return await self.retry(partial(asyncio.to_thread, query))

    async def load(self, part: PartitionId, start: int = 0, stop: int = MAX_OFFSET) -> None:
        """Load the offsets [start, stop). Event loop only. It does not yield if they are loaded."""
        while (page := self._catalog.pages.find_unloaded(part, start, stop)) is not None:
            await self._load_once(part, page, Priority.METADATA)

    async def load_next_in_background(self, part: PartitionId) -> bool:
        """Load one page, or return False if none is left. Loads that a caller waits for get the interpreter first."""
        while urgent := self._list_urgent():
            await asyncio.wait(urgent)
        if (page := self._catalog.pages.find_unloaded(part)) is not None:
            await self._load_once(part, page, Priority.BACKGROUND)
        return page is not None

    def _list_urgent(self) -> list[asyncio.Task[None]]:
        loads = self._loading.items()
        return [task for (_, _, priority), task in loads if priority is not Priority.BACKGROUND and not task.done()]

    async def _load_once(self, part: PartitionId, page: Page, priority: Priority) -> None:
        """Share a load among its callers, and complete it if they are cancelled, because a client will ask again."""
        key = part, page, priority
        if (task := self._loading.get(key)) is None:
            task = self._loading[key] = asyncio.create_task(self._run_load(part, page, priority))
            task.add_done_callback(lambda _: self._loading.pop(key))
            task.add_done_callback(consume_exception)
        await asyncio.shield(task)

    async def _run_load(self, part: PartitionId, page: Page, priority: Priority) -> None:
        async with self._slots[priority]:
            await self._transfers.run(partial(self._load_page, part, page), priority)

    async def close(self) -> None:
        """Wait for the loads in progress. Close the store first, and the catalog afterwards."""
        await asyncio.gather(*self._loading.values(), return_exceptions=True)
