"""Loads the catalog's unloaded pages (catalog/unloaded_pages.py) when a query needs them.

A client's read loads only a window of a page (catalog/segment_queries.py). If the bucket differs from the page there,
the whole page is loaded, which finds out what is lost.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

from tierd.base.errors import CorruptFile
from tierd.base.futures import consume_exception, shield
from tierd.base.ids import PartitionId
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CatalogPartition
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.unloaded_pages import NotLoaded, ScanNeeded, read_with_pages
from tierd.reader.listing.folders import has_offsets_of, load_intact_rows
from tierd.remote.format.head_pages import HeadEntry, Page
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority

LOADS_AT_ONCE = 6
"""Of each priority. A page needs about 5 MB while it is loaded, and more loads would only wait for the CPU."""
_SCAN_POLL_S, _SCAN_POLLS = 0.1, 300


class PageSource(Protocol):
    """What differs between the owner of a partition and its readers. The methods block, and may run concurrently."""

    def read_entries(self, row: CatalogPartition, page: Page) -> Sequence[HeadEntry]:
        """Return the entries of an unloaded page. Raises CorruptFile."""

    def load_page(self, part: PartitionId, page: Page) -> None:
        """Return once the page is loaded or no longer recorded."""


class BlockingRead(Protocol):
    """Runs a query of the catalog and loads the pages that it needs, like `PageLoader.read`."""

    def __call__[T](self, query: Callable[[], T], /) -> T: ...


class _LoadKey(NamedTuple):
    part: PartitionId
    page: Page
    priority: Priority
    is_lookup: bool = False
    """A lookup has a deadline, so it keeps to windows, and does not share a fetch's load of the whole page."""


class PageLoader:
    """Runs queries of the catalog, and loads the pages that they need. The methods raise the bucket's errors."""

    def __init__(self, catalog: Catalog, bucket: Bucket, source: PageSource) -> None:
        self._catalog = catalog
        self._bucket = bucket
        self._source = source
        self._loading: dict[_LoadKey, asyncio.Task[None]] = {}
        self._awaited: set[asyncio.Task[None]] = set()
        """The loads that a caller waits for."""
        self._slots = defaultdict[Priority, asyncio.Semaphore](partial(asyncio.Semaphore, LOADS_AT_ONCE))

    def share_priority(self, other: PageLoader) -> None:
        """Let background loads also wait for *other*, which loads another catalog. Call this before any load."""
        self._awaited = other._awaited

    def read[T](self, query: Callable[[], T]) -> T:
        """Repeat *query* until it has all its pages. Blocking."""
        return read_with_pages(query, self._source.load_page)

    async def retry[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Repeat *work* until it has all its pages. Event loop only."""
        while True:
            try:
                return await work()
            except NotLoaded as needed:
                await self._load_page(needed.part, needed.page, Priority.METADATA)

    async def retry_client_read[T](self, work: Callable[[], Awaitable[T]], *, is_lookup: bool = False) -> T:
        """Like `retry`, for *work* that queries `Catalog.for_reads`."""
        while True:
            try:
                return await work()
            except NotLoaded as needed:
                await self._load_for_client(needed, is_lookup)

    async def _load_for_client(self, needed: NotLoaded, is_lookup: bool) -> None:
        """Wait for a scan if one is needed, because some clients do not repeat a lookup that has failed."""
        key = _LoadKey(needed.part, needed.page, Priority.CONSUMER, is_lookup)
        try:
            await self._load_once(key, partial(self._load_window, needed, is_lookup))
        except ScanNeeded:
            for _ in range(_SCAN_POLLS):
                if needed.page not in self._catalog.pages.snapshot(needed.part).pages:
                    return
                await asyncio.sleep(_SCAN_POLL_S)
            raise

    async def query[T](self, query: Callable[[], T]) -> T:
        """Like `read`, for the event loop. *query* runs in a thread."""
        return await self.retry(partial(asyncio.to_thread, query))

    async def load(self, part: PartitionId, start: int = 0, stop: int = MAX_OFFSET) -> None:
        """Load the offsets [start, stop). Event loop only. It does not yield if they are loaded."""
        while (page := self._catalog.pages.find_unloaded(part, start, stop)) is not None:
            await self._load_page(part, page, Priority.METADATA)

    async def load_next_in_background(self, part: PartitionId) -> bool:
        """Load one page, or return False if none is left. Loads that a caller waits for get the interpreter first."""
        while self._awaited:
            await asyncio.wait(self._awaited)
        if (page := self._catalog.pages.find_unloaded(part)) is not None:
            await self._load_page(part, page, Priority.BACKGROUND)
        return page is not None

    async def _load_page(self, part: PartitionId, page: Page, priority: Priority) -> None:
        await self._load_once(_LoadKey(part, page, priority), partial(self._source.load_page, part, page))

    async def _load_once(self, key: _LoadKey, load: Callable[[], None]) -> None:
        """Share a load among its callers, and complete it if they are cancelled, because a client will ask again."""
        if (task := self._loading.get(key)) is None:
            task = self._loading[key] = asyncio.create_task(self._run_load(load, key.priority))
            task.add_done_callback(lambda _: self._loading.pop(key))
            task.add_done_callback(consume_exception)
            if key.priority is not Priority.BACKGROUND:
                self._awaited.add(task)
                task.add_done_callback(self._awaited.remove)
        await shield(task)

    async def _run_load(self, load: Callable[[], None], priority: Priority) -> None:
        async with self._slots[priority]:
            await self._bucket.transfers.run(load, priority)

    def _load_window(self, needed: NotLoaded, is_lookup: bool) -> None:
        if needed.page in self._catalog.pages.snapshot(needed.part).pages:
            with suppress(CorruptFile):  # the load of the whole page deals with it
                if self._store_window(needed, is_lookup):
                    return
            self._source.load_page(needed.part, needed.page)

    def _store_window(self, needed: NotLoaded, is_lookup: bool) -> bool:
        """Return False if the whole page must be loaded instead."""
        catalog, part, page = self._catalog, needed.part, needed.page
        windows = catalog.for_reads.get_windows(part, page)
        is_sequential = not is_lookup and windows.has_end_at(needed.offset)  # the whole page takes fewer requests
        if page.entries <= windows.next_size or is_sequential or (row := catalog.partition(part)) is None:
            return False
        if not has_offsets_of(entries := self._source.read_entries(row, page), page):
            return False
        chosen = windows.choose(entries, needed)
        rows, window = load_intact_rows(self._bucket, row, chosen), (chosen[0].base, chosen[-1].next_base)
        if rows is None or not catalog.store_window(part, page, window, rows):
            return False
        windows.add(entries, window)
        return True

    async def close(self) -> None:
        """Wait for the loads in progress. Close the store first, and the catalog afterwards."""
        await asyncio.gather(*self._loading.values(), return_exceptions=True)


# --- Builds the catalog rows of a head's entries where the bucket agrees with the head, so that no rule is needed.
