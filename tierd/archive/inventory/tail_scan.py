"""Scans only the end of a partition, so that the cost does not depend on its length. Blocking.

Watch mode can add a segment to a partition every minute. Damage to its older objects is found by the daily full scan.
The older offsets are described by an earlier complete scan (`TailScan`), or else by the head alone (`scan_end`).
"""

from bisect import bisect_left
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace

from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.segment_loader import list_segments
from tierd.archive.inventory.head_summary import HeadSummary, parse_entry
from tierd.archive.inventory.partition_scanner import PartitionInventory, PartitionScanner, RunsAfter
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect, merge_spans, uncovered
from tierd.remote.metadata.head_pages import HeadEntry, Page
from tierd.remote.metadata.loss_map import LossMap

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
    start, store, keys = entries[0].base, scanner.bucket.store, scanner.bucket.keys
    folder = keys.partition_folder(head.topic, head.topic_id, head.partition)
    listed = list_segments(store, keys, folder, start_after=f"{folder}{start:020}")
    log_start = max(start, head.log_start)
    tail_head = replace(head.with_entries(entries), log_start=log_start, begun_at=log_start)
    return scanner.scan(PartitionId(head.topic_id, head.partition), listed, tail_head, runs_after, from_base=start)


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
