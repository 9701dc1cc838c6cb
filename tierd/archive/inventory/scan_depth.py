"""Decides which partitions a scan lists only at their end. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.listing.request_plan import PAGE_SEGMENTS
from tierd.base.ids import PartitionId


@dataclass(frozen=True, slots=True, kw_only=True)
class ScanDepth:
    """A partition is *long* if its head has more than *partition_entries*, and all heads more than *total_entries*."""

    partition_entries: int
    total_entries: int = 0
    is_serving: bool = False
    """Whether the catalog records the older offsets of long partitions as unloaded, and later scans continue this one.

    Otherwise the caller lists those offsets itself, and claims are read on demand too.
    """
    lists_deleted: bool = False
    """Whether a partition with deleted offsets is never long, because its head may not name all of their objects."""
    reads_all_pages: bool = False
    """Whether `ArchiveContents` reads all claims and pages at once, so that it finds the damaged ones."""

    def find_long(
        self, heads: Mapping[PartitionId, HeadSummary], all_heads: Iterable[HeadSummary]
    ) -> dict[PartitionId, HeadSummary]:
        if sum(head.entry_count for head in all_heads) <= self.total_entries:
            return {}
        long = ((part, head) for part, head in heads.items() if head.entry_count > self.partition_entries)
        return {part: head for part, head in long if not (self.lists_deleted and head.log_start)}


FOR_READING = ScanDepth(partition_entries=64)
FOR_LISTING = ScanDepth(partition_entries=PAGE_SEGMENTS, total_entries=3_000)
FOR_TABLES = ScanDepth(partition_entries=PAGE_SEGMENTS, total_entries=3_000, reads_all_pages=True)
FOR_SERVING = ScanDepth(partition_entries=64, total_entries=3_000, is_serving=True)
