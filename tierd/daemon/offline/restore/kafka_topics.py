"""The topics and the next producer id that a new Kafka cluster needs for the restored directories."""

from collections.abc import Iterable

from tierd.broker.partitions.registry import TopicRow
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.tools.restore.generated_partition import EPOCH
from tierd.tools.restore.journal import RestoreJournal
from tierd.tools.restore.kraft_bootstrap import BootstrapTopic
from tierd.tools.restore.partition_directory import RestoredPartition
from tierd.tools.restore.plan import RestorePlan
from tierd.tools.restore.share_group_records import SHARE_STATE_TOPIC
from tierd.tools.restore.topic_settings import SettingsPlan

_COORDINATOR_CONFIG = {"compression.type": "producer", "segment.bytes": "104857600"}
_INTERNAL_CONFIGS = {
    OFFSETS_TOPIC: {"cleanup.policy": "compact", **_COORDINATOR_CONFIG},
    SHARE_STATE_TOPIC: {
        "cleanup.policy": "delete",
        "retention.ms": "-1",
        "retention.bytes": "-1",
        **_COORDINATOR_CONFIG,
    },
}
"""The settings that Kafka's coordinators need for their topics."""


def kafka_topics(
    plan: RestorePlan, settings: SettingsPlan, journal: RestoreJournal, internal: Iterable[TopicRow]
) -> list[BootstrapTopic]:
    """Return the topics that Kafka must know, with the *internal* ones of its coordinators."""
    topics = [
        BootstrapTopic(
            name=planned.topic.name,
            topic_id=journal.new_id(planned.topic.topic_id),
            config=settings.topics[planned.topic.name].applied,
            leader_epochs=[part.epochs[-1].epoch + 1 if part.epochs else 0 for part in planned.partitions],
        )
        for planned in plan.topics
    ]
    for row in internal:
        config, epochs = _INTERNAL_CONFIGS[row.name], [EPOCH + 1] * row.partitions
        topics.append(BootstrapTopic(name=row.name, topic_id=row.id, config=config, leader_epochs=epochs))
    return topics


def next_producer_id(restored: Iterable[RestoredPartition], now_ms: int) -> int:
    """Return an id above all that the source cluster has assigned. A new producer with the id of an old one would be
    fenced, or its first batch would be dropped as a duplicate.

    The snapshots lack the producers that have expired or were never archived. The current time is above those too,
    even if the source was itself restored, because no cluster assigns a thousand ids per second for long.
    """
    return max([now_ms, *(item.largest_producer_id + 1 for item in restored if item.largest_producer_id is not None)])
