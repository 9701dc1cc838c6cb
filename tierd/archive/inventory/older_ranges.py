"""Serves a long partition of which a scan has listed only the end. Blocking.

The catalog records its older offsets as unloaded pages (catalog/unloaded_pages.py). A read lists the one that it needs,
until a complete scan has loaded them all.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.epoch_history import missing_ranges
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.inventory.segment_list import OlderSegments
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import uncovered
from tierd.remote.metadata.head_pages import HeadEntry, Page
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.metadata.page_totals import PageTotals


def may_defer(head: HeadSummary) -> bool:
    """Return whether the head alone shows that consumers wait nowhere, and that it lists no erased segment."""
    holes = uncovered(head.spans, head.log_start, head.end_offset)
    return head.erased_end <= head.spans[0][0] and not any(LossMap.of(head).list_unaccepted(holes))


def list_older_pages(head: HeadSummary, stop: int) -> list[Page]:
    """Describe the head's entries below *stop* as pages without gaps. Most are pages of the head, and stay unread."""
    pages: list[Page] = []
    for block in head.blocks:
        if block.page is not None and len(block.spans) == 1 and block.spans[0][1] <= stop:
            pages.append(replace(block.page, totals=block.totals))
        else:
            pages += _split_at_gaps([entry for entry in block.read_entries() if entry.base < stop])
    return pages


def remove_unlisted(catalog: Catalog, part: PartitionId, pages: Sequence[Page], stop: int) -> list[CatalogSegment]:
    """Remove and return the rows below *stop* that an earlier scan has left outside of *pages*."""
    others = uncovered((page.span for page in pages), 0, stop)
    rows = [row for span in others for row in catalog.segments_to_reload(part, *span)]
    catalog.replace_segments(rows, rows, ())
    return rows


def load_older_page(catalog: Catalog, older: OlderSegments, page: Page) -> bool:
    """Load *page*, and return True. If the bucket differs from the head there, only a complete scan may load it."""
    head = older.head
    part = PartitionId(head.topic_id, head.partition)
    rows = [row for row in older.load(page.start, page.stop).rows if page.start <= row.remote.base < page.stop]
    is_complete = not missing_ranges(rows, max(page.start, head.log_start), page.stop)
    if not is_complete or any(row.remote.next_base > page.stop for row in rows):
        return False
    catalog.store_page(part, page, rows, catalog.segments_to_reload(part, page.start, page.stop))
    return True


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
