"""Decides whether compaction may have changed a result that ends before its archive does. Blocking.

Compaction removes a record for a later one with its key. If that happened before the upload, and the result leaves out
the later record, the result has an outdated value for the key or none.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.records.events import UNREADABLE
from tierd.archive.records.not_covered import NotCovered, NotCoveredKind, name_partitions
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.records.plan import may_match
from tierd.archive.records.selection import Selection
from tierd.archive.segments.segment_objects import SegmentObjects
from tierd.base.offset_ranges import uncovered
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.store_factory import Bucket


def may_lack_values(
    bucket: Bucket,
    rows: Iterable[CatalogSegment],
    losses: LossMap,
    *,
    compacted_below: int,
    stop: int | None,
    until_ms: int | None,
    selected_to: int = 0,
) -> bool:
    """Return whether that can apply to the ascending *rows* if they are read up to *stop* and *until_ms*.

    If timestamps are out of order, the read continues after later records, up to offset *selected_to*. The record
    counts decide, and a manifest is read wherever records are left out. Raises RemoteUnavailable.
    """
    compacted: RemoteSegment | None = None
    included_ms = 0  # the records that are left out were appended after this time
    for row in rows:
        segment = row.remote
        # The timestamps of removed records are unknown, so only an offset can rule them out.
        is_unselected = until_ms is None and stop is not None and stop <= segment.base
        if not is_unselected and segment.base < compacted_below and _lacks_records(row, losses):
            compacted = segment
        is_cut_by_offset = stop is not None and stop < segment.next_base
        is_cut_by_time = until_ms is not None and until_ms <= (segment.largest_timestamp_ms or 0)
        if is_cut_by_offset or is_cut_by_time:
            if compacted is not None and not _was_uploaded_before(bucket, compacted, included_ms):
                return True
            if is_cut_by_offset or selected_to <= segment.next_base:
                return False
            compacted = None
        included_ms = segment.append_ms
    return False


def find_selected_end(log: PartitionLog, start: int, selection: Selection) -> int:
    """Return the end of the last segment from *start* on whose timestamps are known to overlap *selection*, or 0."""
    if selection.until_ms is None:
        return 0
    wanted = partial(may_match, selection=selection)
    segments = (row.remote for row in log.segments.rows(start, log.log_end, wanted))
    dated = (segment for segment in segments if segment.smallest_timestamp_ms is not None)
    return max((segment.next_base for segment in filter(wanted, dated)), default=0)


def describe_compacted_state(topic: str, partitions: Sequence[int]) -> NotCovered:
    message = (
        f"{name_partitions(topic, partitions)}: compaction may have removed records before they were archived, so "
        "keys that were written again after the selected range may be missing or outdated"
    )
    return NotCovered(kind=NotCoveredKind.COMPACTED_STATE, topic=topic, partitions=tuple(partitions), message=message)


def _lacks_records(row: CatalogSegment, losses: LossMap) -> bool:
    segment = row.remote
    records = row.records if segment.size_bytes else 0
    offsets = sum(stop - start for start, stop in uncovered(losses.recorded, segment.base, segment.next_base))
    return records is not None and records < offsets


def _was_uploaded_before(bucket: Bucket, segment: RemoteSegment, time_ms: int) -> bool:
    if not segment.size_bytes or time_ms <= segment.append_ms:
        return False
    try:
        return SegmentObjects(bucket, segment).manifest().written_ms < time_ms
    except UNREADABLE:
        return False
