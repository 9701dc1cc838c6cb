"""Through which time a partition is archived, and whether its uploads have stopped. Scan with `reads_coverage`."""

from collections.abc import Collection

from tierd.base.ids import PartitionId
from tierd.reader.catalog.overlap_resolution import last_epoch
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.node_reports import StoppedTopic, is_future_time
from tierd.remote.format.views import ArchivedTopic


def find_end_ms(inventory: BucketInventory, topic: ArchivedTopic, number: int) -> int:
    """Return the time before which everything that was appended to the partition is known to be in the bucket, or 0.

    That takes a recovery point, unless tierd was the broker. Clients choose the timestamps, and the append time of
    another broker's segment may be that of a later fetch, copy or upload.
    """
    part = PartitionId(topic.topic_id, number)
    point_ms = _find_point_ms(inventory, part, topic.partitions[number].log_end)
    if topic.topic_id not in inventory.created_topics:
        return point_ms
    last = inventory.catalog.last(part)
    if last is None:
        return point_ms or topic.created_ms
    return max(point_ms, _find_append_ms(inventory, last)) if _is_appended_by_uploader(inventory, last) else point_ms


def find_stop(inventory: BucketInventory, topic: ArchivedTopic, numbers: Collection[int] = ()) -> StoppedTopic | None:
    """Return the report that the topic's uploads have stopped, unless they have resumed since.

    They have if all the partitions with these *numbers*, by default all, have a later recovery point or segment.
    """
    stopped = inventory.coverage.stopped_topics.get(topic.topic_id)
    if stopped is None:
        return None
    times_ms = (_find_activity_ms(inventory, topic, number) for number in numbers or range(len(topic.partitions)))
    return stopped if stopped.seen_ms >= min(times_ms, default=0) else None


def _find_point_ms(inventory: BucketInventory, part: PartitionId, log_end: int) -> int:
    """A point of a mirror's write-ahead log counts if the segments, which end at *log_end*, have all of its records."""
    logged = inventory.coverage.wal_points.get(part)
    reached_ms = logged.time_ms if logged is not None and logged.end <= log_end else 0
    return max(inventory.coverage.recovery_points.get(part, 0), reached_ms)


def _find_activity_ms(inventory: BucketInventory, topic: ArchivedTopic, number: int) -> int:
    last = inventory.catalog.last(PartitionId(topic.topic_id, number))
    return max(find_end_ms(inventory, topic, number), 0 if last is None else _find_append_ms(inventory, last))


def _is_appended_by_uploader(inventory: BucketInventory, row: CatalogSegment) -> bool:
    """Return False if the segment may be from a restore, or from a mirror that was promoted since."""
    head = inventory.heads.get(row.remote.part)
    writer_epoch = head.epoch if row.owner_epoch is None and head is not None else row.owner_epoch
    return last_epoch(row) == writer_epoch


def _find_append_ms(inventory: BucketInventory, row: CatalogSegment) -> int:
    """Return a time that is not after the segment's last append, or 0 if the writer's clock was ahead."""
    stored_ms = inventory.stored_ms(row.remote.part) or inventory.bucket.store.now_ms()
    was_clock_ahead = is_future_time(row.remote.append_ms, stored_ms)
    return 0 if was_clock_ahead else row.remote.view.age_anchor_ms
