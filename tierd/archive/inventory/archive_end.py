"""Through which time a partition is archived, and whether its uploads have stopped. Scan with `reads_coverage`."""

from collections.abc import Collection

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.base.ids import PartitionId
from tierd.remote.metadata.node_reports import StoppedTopic, is_future_time
from tierd.remote.status.views import ArchivedTopic


def find_end_ms(inventory: BucketInventory, topic: ArchivedTopic, number: int) -> int:
    """Return the time before which everything that was appended to the partition is known to be in the bucket, or 0."""
    part = PartitionId(topic.topic_id, number)
    point_ms, last = inventory.coverage.recovery_points.get(part), inventory.catalog.last(part)
    if last is None:  # only tierd's own topics have a creation time that no record precedes
        return point_ms or (topic.created_ms if topic.topic_id in inventory.created_topics else 0)
    # A part of a Kafka segment has the append time of the whole file, so its largest timestamp is the better bound.
    segment_ms = last.remote.view.age_anchor_ms
    if is_future_time(segment_ms, inventory.bucket.store.now_ms()):
        return point_ms or 0
    return max(point_ms or 0, segment_ms)


def find_stop(inventory: BucketInventory, topic: ArchivedTopic, numbers: Collection[int] = ()) -> StoppedTopic | None:
    """Return the report that the topic's uploads have stopped, unless they have resumed since.

    They have if all the partitions with these *numbers*, by default all, are archived through a later time.
    """
    stopped = inventory.coverage.stopped_topics.get(topic.topic_id)
    ends_ms = (find_end_ms(inventory, topic, number) for number in numbers or range(len(topic.partitions)))
    return stopped if stopped is not None and stopped.seen_ms >= min(ends_ms, default=0) else None
