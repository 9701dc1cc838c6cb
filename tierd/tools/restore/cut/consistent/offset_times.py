"""Dates an offset whose record is not in the bucket, so that a cut can move before it. Blocking.

The result must never be too late, or the cut would still need the record. So it uses only a snapshot's high watermark
and a marker's timestamp, and no producer's.
"""

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.store_factory import Bucket
from tierd.tiering.download.segment_prefix import producers_after
from tierd.tools.restore.cut.consistent.end_offset_history import EndOffsetHistory
from tierd.tools.restore.cut.transaction_scan import TransactionScan
from tierd.tools.restore.plan import PartitionRestorePlan


def find_time_before(bucket: Bucket, history: EndOffsetHistory, plan: PartitionRestorePlan, offset: int) -> int | None:
    """Return the last time at which the log is known to have had no record at *offset*, or None."""
    snapshot_ms = _find_snapshot_time(history, plan, offset)
    marker_ms = _find_marker_time(bucket, plan, offset)
    return max((time_ms for time_ms in (snapshot_ms, marker_ms) if time_ms is not None), default=None)


def _find_snapshot_time(history: EndOffsetHistory, plan: PartitionRestorePlan, offset: int) -> int | None:
    for snapshot in history:
        end = snapshot.of(plan.source)
        if end is not None and end <= offset:
            # A cut uses this snapshot's offsets only from `time_ms` on, and removes the commits just before it anyway.
            return min(snapshot.time_ms, snapshot.requested_ms + MAX_CLOCK_SKEW_MS)
    return None


def _find_marker_time(bucket: Bucket, plan: PartitionRestorePlan, offset: int) -> int | None:
    """Return the time of the last marker that the producer state before *offset* shows, if that is readable."""
    earlier = range(len(plan.prefixes) - len(plan.prefixes.after(offset)))
    if (last := next((index for index in reversed(earlier) if plan.prefixes[index].size_bytes), None)) is None:
        return None
    try:
        producers = producers_after(bucket, plan.prefixes, last).entries()
    except NotFound, CorruptFile:
        return None
    marker_ms = TransactionScan(plan.source).load(producers).last_marker_ms
    return marker_ms if marker_ms >= 0 else None
