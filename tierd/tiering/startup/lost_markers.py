"""Detects local logs that have ended a transaction at an offset that another owner has recorded as lost. Blocking.

Such a marker is never uploaded, and the log would not write another one, so readers of the bucket would take the
transaction as committed. The log therefore counts as diverged, as it would if that owner had uploaded its own marker.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.head_end import END_SEGMENTS
from tierd.archive.catalog.segment_totals import HAS_RECORDS
from tierd.archive.segments.producer_state import load_seed
from tierd.archive.segments.transaction_history import list_open
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import subtract
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import log_file
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.view import PartitionView


def find_lost_markers(bucket: Bucket, catalog: Catalog, views: Iterable[PartitionView]) -> dict[PartitionId, int]:
    """Return the offset of the first such marker of each partition. Raises RemoteUnavailable, OSError."""
    offsets = {view.id: _find_lost_marker(bucket, catalog, view) for view in views}
    return {part: offset for part, offset in offsets.items() if offset is not None}


def _find_lost_marker(bucket: Bucket, catalog: Catalog, view: PartitionView) -> int | None:
    lost = catalog.never_uploaded.spans(view.id)
    if not lost or (last := catalog.last(view.id)) is None:
        return None
    end = last.remote.next_base
    lost_at_end = [(start, end) for start, stop in lost if start < end <= stop]
    markers = [marker for span in subtract(lost_at_end, view.lost) for marker in _read_markers(view, *span)]
    if not markers:
        return None
    segments = catalog.find_last(view.id, condition=HAS_RECORDS, limit=END_SEGMENTS)
    producers = parse_snapshot(load_seed(bucket, segments).snapshot)
    still_open = {transaction.producer_id for transaction in list_open(producers)}
    return next((marker.base_offset for marker in markers if marker.producer_id in still_open), None)


def _read_markers(view: PartitionView, start: int, stop: int) -> Iterator[BatchHeader]:
    """Yield the headers of the local control batches at offsets [start, stop). *view* may list deleted segments."""
    closed = ((segment.base, segment.next_base, segment.size_bytes) for segment in view.closed)
    for base, next_base, size_bytes in (*closed, (view.active_base, view.log_end, view.active_bytes)):
        if size_bytes and base < stop and start < next_base:
            with suppress(FileNotFoundError), (view.directory / log_file(base)).open("rb", buffering=0) as file:
                headers = (header for _, header in scan_segment(file.fileno(), size_bytes, base))
                yield from (header for header in headers if header.control and start <= header.base_offset < stop)
