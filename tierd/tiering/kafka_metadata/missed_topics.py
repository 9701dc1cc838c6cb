"""The unverified ranges of a deleted topic that only the snapshot of Kafka's settings shows. No I/O."""

from collections.abc import Callable, Iterable, Iterator

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason


def list_missed_ends(
    topics: Iterable[KafkaTopicSettings], is_archived: Callable[[Uuid], bool]
) -> Iterator[UnverifiedOffsets]:
    """Yield a range for each partition of those *topics* that were deleted without having been archived."""
    for topic in topics:
        if topic.deleted_ms is None or topic.topic_id is None or is_archived(topic.topic_id):
            continue
        for number in range(topic.partitions):
            part = PartitionId(topic.topic_id, number)
            yield UnverifiedOffsets(topic.topic, part, 0, None, UnverifiedReason.UNKNOWN_END)
