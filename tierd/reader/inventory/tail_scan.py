"""Scans only the end of a partition, so that the cost does not depend on its length. Blocking.

Watch mode can add a segment to a partition every minute. Damage to its older objects is found by the daily full scan.
The older offsets are described by an earlier complete scan (`TailScan`), or else by the head alone (`scan_end`).
"""

from bisect import bisect_left
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect, merge_spans, uncovered
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CatalogPartition, CopyState
from tierd.reader.catalog.segment_loader import list_partition
from tierd.reader.catalog.unloaded_pages import ScanNeeded
from tierd.reader.inventory.head_summary import HeadSummary, parse_entry
from tierd.reader.inventory.partition_scanner import PartitionInventory, PartitionScanner, RunsAfter
from tierd.reader.listing.folders import has_offsets_of, load_intact_rows
from tierd.remote.format.head_pages import HeadEntry, Page, PageTotals
from tierd.remote.format.heads import LossMap
from tierd.remote.stores.factory import Bucket

_OVERLAP_SEGMENTS = 3
"""This many known segments are scanned again, because a lost producer snapshot is rebuilt from them."""

_Item = bytes | Page
"""An entry that has not been parsed, or a page that two heads share and that is therefore not read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _OlderOffsets:
    """What is known of a partition apart from its scanned end. *start* and *size_bytes* are those of all of it."""

    start: int | None
    size_bytes: int
    newest_ms: int
    lost: Sequence[Span]
    durable: Sequence[Span]

    def prepend_to(self, tail: PartitionInventory, head: HeadSummary, stop: int) -> PartitionInventory:
        """Return the result for the whole partition. *tail* is that of `_scan_from`, for the offsets from *stop* on."""
        remote = replace(
            tail.view.remote,
            start=self.start,
            log_start=head.log_start,
            size_bytes=self.size_bytes,
            lost=(*intersect(self.lost, head.log_start, stop), *tail.view.remote.lost),
        )
        tail_durable = (span for span in tail.durable_ranges if span[0] < span[1])
        durable = merge_spans([(0, head.released_to), *intersect(self.durable, 0, stop), *tail_durable])
        return replace(
            tail,
            view=replace(tail.view, remote=remote, log_start=head.log_start),
            newest_ms=max(self.newest_ms, tail.newest_ms),
            durable_ranges=tuple(durable),
            head=head,
        )


@dataclass(frozen=True, slots=True)
class TailScan:
    """A scan of the head's last *entries*. The earlier ones are as in *before*, except for *expired*."""

    before: PartitionInventory
    head: HeadSummary
    entries: tuple[HeadEntry, ...]
    expired: Sequence[HeadEntry]

    def run(self, scanner: PartitionScanner, runs_after: RunsAfter) -> PartitionInventory:
        """Update the catalog, and return what a full scan would. Raises RemoteUnavailable."""
        head, start, catalog = self.head, self.entries[0].base, scanner.catalog
        part, tail = PartitionId(head.topic_id, head.partition), _scan_from(scanner, head, self.entries, runs_after)
        expired = [row for e in self.expired if (row := catalog.segment(part, e.base, e.segment_id)) is not None]
        if expired:
            catalog.mark_delete_started(*expired)
            catalog.mark_delete_finished(*(replace(row, state=CopyState.DELETE_STARTED) for row in expired))
        oldest = catalog.oldest_above(part, head.log_start)
        older = _OlderOffsets(
            start=None if oldest is None else oldest.base,
            size_bytes=catalog.bytes_above(part, head.log_start),
            newest_ms=self.before.newest_ms,
            lost=self.before.view.remote.lost,
            durable=self.before.durable_ranges,
        )
        removed = (*(row.remote.segment_id for row in expired), *tail.removed)
        return replace(older.prepend_to(tail, head, start), removed=removed)


def scan_end(
    scanner: PartitionScanner,
    head: HeadSummary,
    runs_after: RunsAfter,
    on_start: Callable[[int], None] = lambda _: None,
) -> PartitionInventory | None:
    """Scan the last segments of a partition, and describe the others from its head.

    *on_start* receives the offset from which it is scanned, before the catalog changes.
    Return None if that could differ from a complete scan. Raises CorruptFile for a page, and RemoteUnavailable.
    """
    entries: list[HeadEntry] = []
    newest_first = head.read_newest_first()
    while sum(entry.size_bytes > 0 for entry in entries) < _OVERLAP_SEGMENTS:
        if (entry := next(newest_first, None)) is None or entry.next_base <= head.log_start:
            return None
        entries.insert(0, entry)
    has_overlaps = sum(block.totals.offsets for block in head.blocks) != sum(stop - at for at, stop in head.spans)
    if has_overlaps or _has_reused_offsets(head, runs_after):
        return None
    on_start(start := entries[0].base)
    tail = _scan_from(scanner, head, tuple(entries), runs_after)
    rows = scanner.catalog.segments_to_reload(PartitionId(head.topic_id, head.partition), start, entries[-1].next_base)
    readable = {row.remote.segment_id for row in rows if row.state is CopyState.COPY_FINISHED}
    if any(entry.segment_id not in readable for entry in entries):
        return None
    live = [block for block in head.blocks if block.overlaps(head.log_start, tail.view.log_end)]
    older = _OlderOffsets(
        start=min(start, next(max(at, head.log_start) for at, stop in head.spans if stop > head.log_start)),
        size_bytes=sum(block.totals.size_bytes for block in live),  # an estimate
        newest_ms=max((block.totals.append_ms or 0 for block in live), default=0),
        lost=uncovered(head.spans, head.log_start, start),
        durable=head.spans,
    )
    return replace(older.prepend_to(tail, head, start), listed_from=start)


def _scan_from(
    scanner: PartitionScanner, head: HeadSummary, entries: tuple[HeadEntry, ...], runs_after: RunsAfter
) -> PartitionInventory:
    """Scan the partition as if it began with the head's last *entries*."""
    part, start = PartitionId(head.topic_id, head.partition), entries[0].base
    listed = list_partition(scanner.bucket, head.topic, part, start)
    log_start = max(start, head.log_start)
    tail_head = replace(head.with_entries(entries), log_start=log_start, begun_at=log_start)
    return scanner.scan(part, listed, tail_head, runs_after, from_base=start)


def _has_reused_offsets(head: HeadSummary, runs_after: RunsAfter) -> bool:
    """Return whether a later run began to append below the head's end, so that any entry may be superseded."""
    end = max(head.log_start, head.copied_to or 0, head.spans[-1][1])
    return any(run.epoch > head.epoch and run.first_append < end for run in runs_after(head.epoch))


def plan_tail_scan(before: PartitionInventory, head: HeadSummary, runs_after: RunsAfter) -> TailScan | None:
    """Return a scan of the tail, or None unless the same writer has only appended segments and applied retention."""
    old = before.head
    if old is None or before.is_provisional or before.listed_from or before.view.awaited or not head.spans:
        return None
    has_same_writer = (old.topic, old.epoch, old.node) == (head.topic, head.epoch, head.node)
    if not has_same_writer or LossMap.of(old).gaps != LossMap.of(head).gaps:
        return None
    if head.erased_end != old.erased_end or head.log_start < old.log_start or head.released_to < old.released_to:
        return None
    if _has_reused_offsets(head, runs_after):
        return None
    shared = _shared_pages(old, head)
    old_items, new_items = _read_items(old, shared), _read_items(head, shared)
    first = bisect_left(old_items, _base(new_items[0]), key=_base)
    kept = old_items[first:]
    if len(kept) <= _OVERLAP_SEGMENTS or kept != new_items[: len(kept)]:
        return None
    expired, entries = _parse_items(old_items[:first]), _parse_items(new_items[len(kept) - _OVERLAP_SEGMENTS :])
    if expired is None or entries is None:
        return None
    if (expired and expired[-1].next_base > head.log_start) or not entries[0].size_bytes:
        return None
    return TailScan(before, head, entries, expired)


def _shared_pages(old: HeadSummary, new: HeadSummary) -> set[Page]:
    """Return the pages that both heads have, except for those with the last entries of *old*, which are scanned."""
    shared, following = set(old.pages) & set(new.pages), 0
    for block in reversed(old.blocks):
        if following > _OVERLAP_SEGMENTS:
            break
        shared.discard(block.page)
        following += block.count
    return shared


def _read_items(head: HeadSummary, shared: Container[Page]) -> list[_Item]:
    items: list[_Item] = []
    for block in head.blocks:
        items += [block.page] if block.page is not None and block.page in shared else block.read_lines()
    return items


def _parse_items(items: Sequence[_Item]) -> tuple[HeadEntry, ...] | None:
    """Return the entries, or None if there is a page among *items*, as in a head whose pages are out of order."""
    lines = [item for item in items if isinstance(item, bytes)]
    return tuple(map(parse_entry, lines)) if len(lines) == len(items) else None


def _base(item: _Item) -> int:
    return item.start if isinstance(item, Page) else parse_entry(item).base


# --- Serves a long partition of which a scan has listed only the end. Blocking.
# The catalog records its older offsets as unloaded pages (catalog/unloaded_pages.py). A read lists those that it needs,
# until a complete scan has loaded them all.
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
