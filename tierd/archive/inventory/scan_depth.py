"""Decides which partitions a scan lists only at their end. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.listing.request_plan import PAGE_SEGMENTS
from tierd.base.ids import PartitionId


@dataclass(frozen=True, slots=True, kw_only=True)
class ScanDepth:
    """A partition is *long* if its head has more than *partition_entries*, and all heads more than *total_entries*."""

    partition_entries: int
    total_entries: int = 0
    is_lazy: bool
    """Whether claims, pages and the older segments of long partitions are left to be loaded on demand.

    Otherwise an earlier scan has loaded them, and they are assumed to be unchanged unless the head has changed.
    """

    def find_long(self, heads: Mapping[PartitionId, HeadSummary]) -> dict[PartitionId, HeadSummary]:
        if sum(head.entry_count for head in heads.values()) <= self.total_entries:
            return {}
        return {part: head for part, head in heads.items() if head.entry_count > self.partition_entries}


FOR_READING = ScanDepth(partition_entries=64, is_lazy=True)
FOR_LISTING = ScanDepth(partition_entries=PAGE_SEGMENTS, total_entries=3_000, is_lazy=True)
FOR_REFRESH = ScanDepth(partition_entries=64, is_lazy=False)
