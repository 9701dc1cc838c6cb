"""Retention for partitions without remote storage. The tierer plans the retention of tiered partitions."""

from tierd.storage.retention import Going, total_going
from tierd.storage.view import PartitionView


def going(view: PartitionView, now_ms: int, until_ms: int | None = None) -> list[Going]:
    """Return the oldest segments that exceed retention; as in Kafka, even those above the last stable offset."""
    return total_going(view, (), now_ms=now_ms, until_ms=until_ms, below=view.log_end)


def released(view: PartitionView, now_ms: int) -> int:
    expired = going(view, now_ms)
    return expired[-1].segment.next_base if expired else view.log_start
