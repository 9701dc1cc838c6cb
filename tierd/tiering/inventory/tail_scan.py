"""Rescans only the end of a partition whose head has grown, so that the cost does not depend on its length. Blocking.

Watch mode can add a segment to a partition every minute. Damage to its older objects is found by the daily full scan.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import merge_spans
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import Head
from tierd.tiering.catalog.overlap_resolution import RunStart
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_loader import list_segments
from tierd.tiering.inventory.partition_scanner import PartitionInventory, PartitionScanner

_OVERLAP_SEGMENTS = 3
"""This many known segments are scanned again, because a lost producer snapshot is rebuilt from them."""


@dataclass(frozen=True, slots=True)
class TailScan:
    """A scan of the segments from offset *start* on. The earlier ones are as in *before*, except for *expired*."""

    before: PartitionInventory
    head: Head
    start: int
    expired: Sequence[HeadEntry]

    def run(self, scanner: PartitionScanner, runs: Sequence[RunStart]) -> PartitionInventory:
        """Update the catalog, and return what a full scan would. Raises RemoteUnavailable."""
        head, start, store, keys = self.head, self.start, scanner.bucket.store, scanner.bucket.keys
        part, catalog = PartitionId(head.topic_id, head.partition), scanner.catalog
        folder = keys.partition_folder(head.topic, head.topic_id, head.partition)
        listed = list_segments(store, keys, folder, start_after=f"{folder}{start:020}")
        log_start = max(start, head.log_start)
        entries = head.entries[_index(head.entries, start) :]
        tail_head = replace(head, entries=entries, log_start=log_start, begun_at=log_start)
        tail = scanner.scan(part, listed, tail_head, runs, from_base=start)
        expired = [row for e in self.expired if (row := catalog.segment(part, e.base, e.segment_id)) is not None]
        if expired:
            catalog.mark_delete_started(*expired)
            catalog.mark_delete_finished(*(replace(row, state=CopyState.DELETE_STARTED) for row in expired))
        oldest = catalog.oldest_above(part, head.log_start)
        lost = [(max(first, head.log_start), min(stop, start)) for first, stop in self.before.view.remote.lost]
        remote = replace(
            tail.view.remote,
            start=None if oldest is None else oldest.base,
            log_start=head.log_start,
            size_bytes=catalog.bytes_above(part, head.log_start),
            lost=(*(span for span in lost if span[0] < span[1]), *tail.view.remote.lost),
        )
        durable = [(first, min(stop, start)) for first, stop in self.before.durable_ranges if first < start]
        tail_durable = [span for span in tail.durable_ranges if span[0] < span[1]]
        return replace(
            tail,
            view=replace(tail.view, remote=remote, log_start=head.log_start),
            newest_ms=max(self.before.newest_ms, tail.newest_ms),
            removed=(*(row.remote.segment_id for row in expired), *tail.removed),
            rearranged=tail.rearranged or bool(expired),
            durable_ranges=tuple(merge_spans([(0, head.released_to), *durable, *tail_durable])),
            head=head,
        )


def plan_tail_scan(before: PartitionInventory, head: Head) -> TailScan | None:
    """Return a scan of the tail, or None unless the same leader has only appended segments and applied retention."""
    old = before.head
    if old is None or head.node is None or before.is_provisional or before.view.awaited or not head.entries:
        return None
    if (old.topic, old.epoch, old.node, old.gaps) != (head.topic, head.epoch, head.node, head.gaps):
        return None
    if head.log_start < old.log_start or head.released_to < old.released_to:
        return None
    first = _index(old.entries, head.entries[0].base)
    expired, kept = old.entries[:first], old.entries[first:]
    if len(kept) <= _OVERLAP_SEGMENTS or kept != head.entries[: len(kept)]:
        return None
    if (expired and expired[-1].next_base > head.log_start) or not kept[-_OVERLAP_SEGMENTS].size_bytes:
        return None
    return TailScan(before, head, kept[-_OVERLAP_SEGMENTS].base, expired)


def _index(entries: Sequence[HeadEntry], offset: int) -> int:
    return bisect_left(entries, offset, key=lambda entry: entry.base)
