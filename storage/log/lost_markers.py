"""Writes the abort markers again that a closed segment has lost (ENGINE.md, "Lost files"). Event loop thread only.

The transaction index still has their entries, but that is not enough. A consumer needs the marker to see where the
aborted records end, and a segment without batches is uploaded without its indexes.
"""

from collections.abc import Callable
from contextlib import closing, suppress

from tierd.base.errors import CorruptFile
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.recovery.changed_files import reopen_segment
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.recovery.gap_markers import encode_markers
from tierd.storage.recovery.txn_index_rebuild import load_producers_at
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.log_context import LogContext


def write_lost_markers(
    context: LogContext, segments: SegmentList, segment: Segment, stop: int, epoch_at: Callable[[int], int | None]
) -> None:
    """Durably append the indexed markers that follow the last batch of *segment*, which is validated and ends at
    *stop*. The call can be repeated. Raises CorruptFile, RepairInProgress, DiskFull, OSError."""
    end = measure_segment(SegmentFiles(segment.directory, segment.base)).next_offset
    entries = list(context.indexes.aborted(segment, stop).since(end))
    if not entries:
        return
    producers: list[ProducerEntry] = []
    with suppress(CorruptFile):  # no reader compares the epochs of a stored marker
        producers = load_producers_at(segment.directory, stop).entries()
    largest = segment.largest_timestamp()
    timestamp_ms = segment.append_ms if largest is None else largest[0]
    markers = b"".join(encode_markers(entries, producers, timestamp_ms, epoch_at))
    with closing(context.disk.open(segment.handle.path)) as file:
        file.pwrite(markers, segment.size_bytes)
        context.disk.set_mtime(segment.handle.path, segment.append_ms)
        file.fsync()
    reopen_segment(context, segments, segment, segment.size_bytes + len(markers), has_txn_index=True)
