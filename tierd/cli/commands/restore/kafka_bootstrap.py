"""`tierd restore --kafka`: the metadata that a new Kafka needs for the restored directories."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import StartRefused
from tierd.broker.partitions.registry import TopicRow
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_meta_properties
from tierd.tools.restore.access_policy import AccessPlan
from tierd.tools.restore.generated_partition import EPOCH
from tierd.tools.restore.journal import RestoreJournal
from tierd.tools.restore.kraft_bootstrap import BootstrapTopic, FormattedCluster, parse_formatted, with_topics
from tierd.tools.restore.partition_directory import RestoredPartition
from tierd.tools.restore.plan import RestorePlan
from tierd.tools.restore.share_group_records import SHARE_STATE_TOPIC
from tierd.tools.restore.topic_settings import SettingsPlan

BOOTSTRAP = "bootstrap.checkpoint"
METADATA = "__cluster_metadata-0"
FORMATTED = frozenset({file_names.META_PROPERTIES, BOOTSTRAP, METADATA})
"""The files that `kafka-storage.sh format` creates."""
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


def check_formatted(to: Path) -> None:
    """Raise StartRefused unless *to* is formatted and unused. Kafka reads the checkpoint only at its first start."""
    missing = sorted(name for name in FORMATTED - {METADATA} if not (to / name).is_file())
    if missing:
        problem = f"{to} has no {' and no '.join(missing)}"
        raise StartRefused(f"{problem}: format it with kafka-storage.sh first, for a combined broker and controller")
    if list((to / METADATA).glob("*.log")):
        raise StartRefused(f"Kafka was already started on {to} and will not read {BOOTSTRAP} again: format a new one")


def read_formatted(to: Path) -> FormattedCluster:
    """Raise CorruptFile or OSError."""
    path = to / BOOTSTRAP
    return parse_formatted(path.read_bytes(), str(path))


def write_bootstrap(
    disk: Disk, to: Path, topics: Sequence[BootstrapTopic], first_producer_id: int, access: AccessPlan | None
) -> None:
    """Add *topics* and *access* to Kafka's `bootstrap.checkpoint` in *to*, which Kafka reads at its first start.

    Raise CorruptFile, StartRefused, DiskFull or OSError.
    """
    meta_path = to / file_names.META_PROPERTIES
    meta = parse_meta_properties(meta_path.read_bytes(), str(meta_path))
    if meta.node_id is None or meta.directory_id is None:
        raise StartRefused(f"{meta_path} lacks node.id or directory.id: format it with Kafka 3.7 or later")
    path = to / BOOTSTRAP
    raw = with_topics(path.read_bytes(), str(path), meta.node_id, meta.directory_id, topics, first_producer_id, access)
    write_atomically(disk, path, raw)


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
