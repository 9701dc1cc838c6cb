"""Serves a long partition of which a scan has listed only the end. Blocking.

The catalog records its older offsets as unloaded pages (catalog/unloaded_pages.py). A read lists those that it needs,
until a complete scan has loaded them all.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.schema import CatalogPartition
from tierd.archive.catalog.unloaded_pages import ScanNeeded
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.inventory.partition_scanner import PartitionInventory, PartitionScanner, RunsAfter
from tierd.archive.inventory.tail_scan import scan_end
from tierd.archive.listing.intact_rows import has_offsets_of, load_intact_rows
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import uncovered
from tierd.remote.metadata.head_pages import HeadEntry, Page
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.metadata.page_totals import PageTotals
from tierd.remote.store_factory import Bucket


class OlderRanges:
    """Records and loads the unloaded pages of a catalog that follows the bucket. A `PageSource`.

    *request_scan* receives a partition that only a complete scan can load. Reads may call it in any thread.
    """

    def __init__(self, bucket: Bucket, catalog: Catalog, request_scan: Callable[[PartitionId], None]) -> None:
        self._bucket = bucket
        self._catalog = catalog
        self._request_scan = request_scan
        self._heads: dict[PartitionId, HeadSummary] = {}
        """The head from which each partition's unloaded pages were derived."""

    def scan_end(
        self, scanner: PartitionScanner, head: HeadSummary, runs_after: RunsAfter
    ) -> PartitionInventory | None:
        """Scan the end of a partition, and record its other offsets as unloaded. None: it needs a complete scan."""
        catalog, part = self._catalog, PartitionId(head.topic_id, head.partition)
        pages: list[Page] = []

        def defer(start: int) -> None:
            pages.extend(_list_older_pages(head, start))
            self._heads[part] = head
            catalog.pages.add_unloaded(part, pages)

        if (found := scan_end(scanner, head, runs_after, defer)) is None or found.view.awaited:
            return None
        others = uncovered((page.span for page in pages), 0, found.listed_from)
        outdated = [row for span in others for row in catalog.segments_to_reload(part, *span)]
        catalog.replace_segments(outdated, outdated, ())
        catalog.pages.set_unloaded(part, pages)
        return replace(found, removed=(*found.removed, *(row.remote.segment_id for row in outdated)))

    def forget(self, part: PartitionId) -> None:
        """Record that the partition is completely loaded, or gone."""
        self._catalog.pages.set_unloaded(part, ())
        self._heads.pop(part, None)

    def read_entries(self, row: CatalogPartition, page: Page) -> Sequence[HeadEntry]:
        head = self._heads.get(row.part)
        return () if head is None else [*head.read_between(page.start, page.stop)]

    def load_page(self, part: PartitionId, page: Page) -> None:
        """Raise ScanNeeded if the bucket differs from the head, because consumers must wait at a new gap."""
        catalog, rows = self._catalog, None
        with suppress(CorruptFile):
            if (row := catalog.partition(part)) and has_offsets_of(entries := self.read_entries(row, page), page):
                rows = load_intact_rows(self._bucket, row, entries)
        if rows is not None:
            catalog.store_page(part, page, rows, catalog.segments_to_reload(part, page.start, page.stop))
        elif page in catalog.pages.snapshot(part).pages:
            self._request_scan(part)
            raise ScanNeeded(f"offsets {page.start} to {page.stop - 1} of {part} wait for a scan of the bucket")


def may_defer(head: HeadSummary) -> bool:
    """Return whether the head alone shows that consumers wait nowhere, and that it lists no erased segment."""
    holes = uncovered(head.spans, head.log_start, head.end_offset)
    return head.erased_end <= head.spans[0][0] and not any(LossMap.of(head).list_unaccepted(holes))


def _list_older_pages(head: HeadSummary, stop: int) -> list[Page]:
    """Describe the head's entries below *stop* as pages without gaps. Most are pages of the head, and stay unread."""
    pages: list[Page] = []
    for block in head.blocks:
        if block.page is not None and len(block.spans) == 1 and block.spans[0][1] <= stop:
            pages.append(replace(block.page, totals=block.totals))
        else:
            pages += _split_at_gaps([entry for entry in block.read_entries() if entry.base < stop])
    return pages


def _split_at_gaps(entries: Sequence[HeadEntry]) -> Iterator[Page]:
    first = 0
    for end in range(1, len(entries) + 1):
        if end == len(entries) or entries[end].base != entries[end - 1].next_base:
            run, first = entries[first:end], end
            yield Page(
                start=run[0].base,
                stop=run[-1].next_base,
                entries=len(run),
                page_id=run[0].segment_id,
                sha256="",
                totals=PageTotals.of(run),
            )
