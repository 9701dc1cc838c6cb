"""Lists only the end of each long partition, which is all that a cut reads and changes. Blocking.

The older offsets that a head lists count as present. The new owner lists them after it has started, and reports what is
lost, as after any recovery. Their pages stay in the head as they are.
"""

from collections.abc import Mapping
from itertools import islice

from tierd.archive.catalog.head_end import END_SEGMENTS
from tierd.archive.inventory.archive_contents import ArchiveContents
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.inventory.scan_depth import FOR_READING, FOR_TABLES
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId


def scan_recent(inventory: BucketInventory, since_ms: int, offsets: Mapping[PartitionId, int]) -> ArchiveContents:
    """Return a scan whose tables have at least the segments that were appended from *since_ms* on, and those from each
    partition's offset in *offsets* on. If a page of these is corrupt, the tables are complete.
    """

    def find_start(head: HeadSummary) -> int:
        return _find_start(head, since_ms, offsets.get(PartitionId(head.topic_id, head.partition), head.end_offset))

    try:
        contents = ArchiveContents(inventory, depth=FOR_READING)
        contents.load_tables(contents.live.values(), find_start=find_start)
    except CorruptFile:
        return ArchiveContents(inventory, depth=FOR_TABLES)
    return contents


def _find_start(head: HeadSummary, since_ms: int, offset: int) -> int:
    """Include some earlier segments, because their producer snapshots give the state at the start."""

    def is_recent(append_ms: int | None) -> bool:
        return append_ms is None or append_ms >= since_ms

    live = (block for block in head.blocks if block.overlaps(head.log_start, offset))
    blocks = (block for block in live if is_recent(block.totals.append_ms))
    entries = (entry for block in blocks for entry in block.read_entries() if entry.next_base > head.log_start)
    recent = next((entry.base for entry in entries if entry.size_bytes and is_recent(entry.append_ms)), offset)
    start = min(recent, offset)
    earlier = (entry.base for entry in head.read_backwards(start) if entry.size_bytes and entry.next_base <= start)
    return next(islice(earlier, END_SEGMENTS - 1, None), 0)
