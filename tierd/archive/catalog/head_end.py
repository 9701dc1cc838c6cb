"""Reads a partition's head (its metadata object) without the older pages, which a new owner loads later. Blocking."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.overlap_resolution import RunStart
from tierd.archive.catalog.rebuilt_pages import rebuild_page
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect
from tierd.remote.metadata.head_pages import HeadEntry, Page
from tierd.remote.metadata.heads import ALL_OFFSETS, Head, StoredHead, load_head_as, read_page
from tierd.remote.metadata.page_totals import PageTotals
from tierd.remote.store_factory import Bucket

END_SEGMENTS = 3
"""This many of the last segments are always loaded, because a lost producer snapshot is rebuilt from them."""


def list_needed(catalog: Catalog, head: Head, runs: Sequence[RunStart], local: Sequence[Span]) -> list[Span]:
    """Return the offsets at which a start may find more to do than to add the head's segments to the catalog.

    Those are deleted, in an accepted gap, reused by a later run, or compared with the *local* log.
    """
    part = PartitionId(head.topic_id, head.partition)
    row = catalog.partition(part)
    deleted_to = max(head.log_start, head.erased_end, catalog.erased.of(part), 0 if row is None else row.log_start or 0)
    reused_from = min((run.first_append for run in runs if run.epoch > head.epoch), default=ALL_OFFSETS)
    gaps = (*catalog.gaps.spans(part), *((gap.start, gap.stop) for gap in head.gaps))
    return [(0, deleted_to), (reused_from, ALL_OFFSETS), *gaps, *local]


def read_head_end(
    bucket: Bucket, key: str, find_needed: Callable[[Head], Sequence[Span]], on_rebuilt: Callable[[str], None]
) -> StoredHead | None:
    """Like `read_head`, but omit each page that has no gap, and none of the offsets that *find_needed* returns.

    The `omitted_pages` of the result have their totals and `listed_epoch`. A page without totals is read to get them.
    *on_rebuilt* receives the error of each page that was replaced from the manifests.
    """

    def read_or_rebuild(head: Head, page: Page) -> Sequence[HeadEntry]:
        try:
            return read_page(bucket.store, bucket.keys, head, page)
        except CorruptFile as error:
            entries = rebuild_page(bucket, head, page, error)
            on_rebuilt(str(error))
            return entries

    def read_needed(head: Head) -> Head:
        needed = find_needed(head)
        bounds = [*(page.span for page in head.pages), *((e.base, e.next_base) for e in head.entries[:1])]
        is_ordered = all(first[1] <= second[0] for first, second in pairwise(bounds))
        entries, omitted = head.entries, list[Page]()
        for page in reversed(head.pages):
            is_end = not omitted and sum(entry.size_bytes > 0 for entry in entries) < END_SEGMENTS
            older: Sequence[HeadEntry] | None = None
            if is_ordered and not is_end and not intersect(needed, page.start, page.stop):
                totals = page.totals or PageTotals.of(older := read_or_rebuild(head, page))
                if totals.offsets == page.stop - page.start:
                    listed_epoch = head.epoch if page.listed_epoch is None else page.listed_epoch
                    omitted.insert(0, replace(page, totals=totals, listed_epoch=listed_epoch))
                    continue
            entries = (*(read_or_rebuild(head, page) if older is None else older), *entries)
        return replace(head, entries=entries, omitted_pages=tuple(omitted))

    head, etag = load_head_as(bucket.store, key, read_needed)
    return None if head is None or etag is None else StoredHead(head, etag)
