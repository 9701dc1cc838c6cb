"""Reports the partitions that cannot be uploaded, because they are offline, have failed or have no topic id."""

from collections.abc import Iterator

from tierd.base.ids import TopicPartition
from tierd.broker.partitions.manager import PartitionManager
from tierd.remote.status.failures import Failure, Operation


def unarchived_partitions(partitions: PartitionManager) -> Iterator[Failure]:
    """Yield a failure for each tiered partition that is offline, has failed or has no topic id.

    Without a bucket, no topic is tiered, so nothing is yielded. Event loop thread only.
    """
    for topic in partitions.topics():
        if topic.settings.remote_storage_enable:
            for number, outage in topic.offline.items():
                yield _failure(TopicPartition(topic.name, number), f"the partition is offline: {outage.reason}")
            for partition in topic.partitions.values():
                if partition.log.failed is not None and partition.tiered:
                    yield _failure(partition.name, f"the log has failed: {partition.log.failed}; restart tierd")
    for directory in partitions.directories:
        for name, path in directory.unidentified.items():
            if _has_tiered_records(partitions, name, opened=name in directory.read_only):
                yield _failure(name, f"{path} has no topic id; stop tierd and run `tierd assign-ids`")


def _has_tiered_records(partitions: PartitionManager, name: TopicPartition, *, opened: bool) -> bool:
    """Return whether the partition is tiered and has records. One that was not *opened* is assumed to have some."""
    partition = partitions.get(name.topic, name.partition) if opened else None
    if partition is not None and partition.log.log_end == partition.log.log_start:
        return False
    return partitions.defaults.resolve(name.topic, adopted=True).remote_storage_enable


def _failure(name: TopicPartition, reason: str) -> Failure:
    return Failure(operation=Operation.ARCHIVE, error=reason, topic=name.topic, partition=name.partition)
