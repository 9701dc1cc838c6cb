"""Retention for partitions without remote storage. That of the others is in `tierd.tiering.retention`."""

from tierd.base.clock_verdict import TRUSTED_CLOCK, ClockVerdict
from tierd.storage.retention import SegmentRemoval, plan_total_retention
from tierd.storage.view import PartitionView


def expired_segments(
    view: PartitionView, now_ms: int, until_ms: int | None = None, verdict: ClockVerdict = TRUSTED_CLOCK
) -> list[SegmentRemoval]:
    """Return the oldest segments that exceed retention; as in Kafka, even those above the last stable offset."""
    return plan_total_retention(view, (), now_ms=now_ms, until_ms=until_ms, below=view.log_end, verdict=verdict)


def log_start_after_retention(view: PartitionView, now_ms: int, verdict: ClockVerdict = TRUSTED_CLOCK) -> int:
    expired = expired_segments(view, now_ms, verdict=verdict)
    return expired[-1].segment.next_base if expired else view.log_start
