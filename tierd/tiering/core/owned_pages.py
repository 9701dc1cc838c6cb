"""Loads the older segments of the partitions that this daemon writes, which its start has left unloaded.

A page is listed when it is loaded, so its lost segments are found as at a start. See `catalog/unloaded_pages.py`.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from tierd.archive.catalog.overlap_resolution import list_run_starts
from tierd.archive.catalog.partition_loader import FaultySegment, LoadedPage, PartitionLoader
from tierd.archive.catalog.schema import CatalogPartition
from tierd.archive.catalog.status_queries import describe_missing_keys
from tierd.archive.listing.known_segments import list_bases
from tierd.archive.listing.page_loader import LOADS_AT_ONCE, PageLoader
from tierd.base.ids import PartitionId
from tierd.remote.errors import KeyMissing
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.metadata.head_pages import HeadEntry, Page, parse_page
from tierd.remote.metadata.heads import download_page
from tierd.remote.status.failures import Operation
from tierd.remote.transfer.priority import Priority
from tierd.tiering.startup.stored_claims import read_claims

if TYPE_CHECKING:
    from tierd.tiering.core.context import TiererContext

log = logging.getLogger(__name__)

_PROGRESS_INTERVAL_MS = 60_000


class OwnedPages(PageLoader):
    """Loads pages on demand and in the background, and records what is lost in them."""

    def __init__(self, context: TiererContext) -> None:
        super().__init__(context.catalog, context.bucket, source=self)
        self._context = context
        self.claims: Sequence[OwnerClaim] | None = None
        """The bucket's claims, once they have been read."""
        self.on_loaded: list[Callable[[PartitionId], None]] = []
        """Each receives a partition when it is completely loaded, or one of its pages has had a lost segment."""
        self.repair: Callable[[Sequence[FaultySegment]], Awaitable[None]] | None = None
        """Repairs what it can of the segments that were just recorded as lost."""
        self._results: deque[tuple[PartitionId, LoadedPage]] = deque()
        """What threads have loaded, until the event loop has recorded it."""
        self._reported_ms = context.clock.monotonic_ms()
        self.loads_in_background = True
        """A shutdown clears this first, so that its last writes do not compete with the loads."""

    async def tick(self) -> None:
        """Load all remaining pages, at a low priority."""
        await self._record_results()
        if not self._context.held or not (parts := self._catalog.pages.list_partitions()):
            return
        remaining = iter(parts)

        async def load_remaining(_: int) -> None:
            for part in remaining:
                while self.loads_in_background and await self.load_next_in_background(part):
                    self._report_progress()

        await self._bucket.transfers.for_each(range(LOADS_AT_ONCE), load_remaining)
        if not self._catalog.pages.list_partitions():
            log.info("loaded the older segments of all partitions")

    async def load_all(self) -> None:
        for part in self._catalog.pages.list_partitions():
            await self.load(part)

    def _report_progress(self) -> None:
        if (now_ms := self._context.clock.monotonic_ms()) - self._reported_ms >= _PROGRESS_INTERVAL_MS:
            self._reported_ms, left = now_ms, len(self._catalog.pages.list_partitions())
            log.info("loading the older segments in the background", extra={"partitions_left": left})

    async def _run_load(self, load: Callable[[], None], priority: Priority) -> None:
        await super()._run_load(load, priority)
        await self._record_results()

    def read_entries(self, row: CatalogPartition, page: Page) -> Sequence[HeadEntry]:
        part = row.part
        key = self._bucket.keys.page(row.topic, part.topic_id, part.partition, page.start, page.stop - 1, page.page_id)
        return parse_page(download_page(self._bucket.store, key), page, key)

    def load_page(self, part: PartitionId, page: Page) -> None:
        context, bucket = self._context, self._context.bucket
        if (row := context.catalog.partition(part)) is None:
            context.catalog.pages.set_unloaded(part, ())
            return
        folder = bucket.keys.partition_folder(row.topic, part.topic_id, part.partition)
        objects = list(list_bases(bucket.store, folder, page.start, page.stop, page.entries))
        loader = PartitionLoader(bucket, context.catalog, context.now_ms)
        runs = list_run_starts(self._read_claims(), part)
        on_corrupt = partial(context.corrupt_heads.__setitem__, part)
        if (found := loader.load_page(row, page, objects, runs, node=context.node, on_corrupt=on_corrupt)) is None:
            return
        # A later owner may have taken over unnoticed. Its segments are not this daemon's to delete.
        epoch = context.ownership.leader_epoch(part)
        superseded = [row for row in found.superseded if (row.owner_epoch or 0) <= epoch]
        context.catalog.mark_delete_started(*superseded, due_ms=context.now_ms() + context.options.age_guard_ms)
        self._results.append((part, found))

    def _read_claims(self) -> Sequence[OwnerClaim]:
        """A read can need a page while the claim is pending. Watch mode has no claims."""
        if self.claims is None and self._context.owns_logs:
            self.claims = read_claims(self._bucket, self._catalog)
        return self.claims or ()

    async def _record_results(self) -> None:
        context = self._context
        while self._results and not context.stopping:
            part, found = self._results.popleft()
            if context.catalog.partition(part) is None:
                continue
            context.losses.clear(part, found.superseded)
            faults = {segment.row.remote.segment_id: segment.fault for segment in found.faulty}
            rows = [segment.row for segment in found.faulty]
            context.losses.record_listing(part, context.views.name_of(part), rows, faults)
            if why := describe_missing_keys(context.catalog, context.bucket.ring.ids):
                context.failures.failed(Operation.MAINTENANCE, KeyMissing(why), KeyMissing)
            if found.faulty and self.repair is not None:
                await self.repair(found.faulty)
            if found.faulty or context.catalog.is_loaded(part):
                context.notify_broker(part)
                for listener in self.on_loaded:
                    listener(part)
