"""`tierd restore --kafka`: adds the restored topics to the bootstrap checkpoint of a formatted Kafka directory."""

from collections.abc import Mapping
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import StartRefused
from tierd.broker.partitions.registry import TopicRow
from tierd.config.topic_definitions import BY_NAME
from tierd.remote.status.views import ArchivedTopic
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_meta_properties
from tierd.tiering.restore.generated_partition import EPOCH
from tierd.tiering.restore.journal import RestoreJournal
from tierd.tiering.restore.kraft_bootstrap import BootstrapTopic, with_topics
from tierd.tiering.restore.plan import RestorePlan, TopicPlan

BOOTSTRAP = "bootstrap.checkpoint"
METADATA = "__cluster_metadata-0"
FORMATTED = frozenset({file_names.META_PROPERTIES, BOOTSTRAP, METADATA})
"""The files that `kafka-storage.sh format` creates."""
_NO_RETENTION = {"retention.ms": "-1", "retention.bytes": "-1"}
_OFFSETS_CONFIG = {"cleanup.policy": "compact", "compression.type": "producer", "segment.bytes": "104857600"}
"""The settings with which Kafka creates `__consumer_offsets`."""
_TIERING_PREFIXES = ("tierd.", "remote.", "local.")


def check_formatted(to: Path) -> None:
    """Raise StartRefused unless *to* is formatted and unused. Kafka reads the checkpoint only at its first start."""
    missing = sorted(name for name in FORMATTED - {METADATA} if not (to / name).is_file())
    if missing:
        problem = f"{to} has no {' and no '.join(missing)}"
        raise StartRefused(f"{problem}: format it with kafka-storage.sh first, for a combined broker and controller")
    if list((to / METADATA).glob("*.log")):
        raise StartRefused(f"Kafka was already started on {to} and will not read {BOOTSTRAP} again: format a new one")


def write_bootstrap(disk: Disk, to: Path, plan: RestorePlan, journal: RestoreJournal, groups: TopicRow | None) -> None:
    """Add the restored topics to Kafka's `bootstrap.checkpoint` in *to*, so that Kafka creates them at its first start.

    *groups* is the `__consumer_offsets` topic, which is also added if given. Raise CorruptFile, StartRefused, DiskFull
    or OSError.
    """
    meta_path = to / file_names.META_PROPERTIES
    meta = parse_meta_properties(meta_path.read_bytes(), str(meta_path))
    if meta.node_id is None or meta.directory_id is None:
        raise StartRefused(f"{meta_path} lacks node.id or directory.id: format it with Kafka 3.7 or later")
    path = to / BOOTSTRAP
    topics = [_boot_topic(topic, journal, by_tierd=plan.is_written_by_tierd) for topic in plan.topics]
    if groups is not None:
        epochs = [EPOCH + 1] * groups.partitions
        topics.append(
            BootstrapTopic(name=groups.name, topic_id=groups.id, config=_OFFSETS_CONFIG, leader_epochs=epochs)
        )
    write_atomically(disk, path, with_topics(path.read_bytes(), str(path), meta.node_id, meta.directory_id, topics))


def _boot_topic(plan: TopicPlan, journal: RestoreJournal, *, by_tierd: bool) -> BootstrapTopic:
    return BootstrapTopic(
        name=plan.topic.name,
        topic_id=journal.new_id(plan.topic.topic_id),
        config=kafka_config(plan.topic, by_tierd=by_tierd),
        leader_epochs=[partition.epochs[-1].epoch + 1 if partition.epochs else 0 for partition in plan.partitions],
    )


def kafka_config(topic: ArchivedTopic, *, by_tierd: bool) -> Mapping[str, str]:
    """Return the topic's settings without those for tiering. Retention defaults to unlimited, not to Kafka's week."""
    supported = (name for name in topic.config if name in BY_NAME and not name.startswith(_TIERING_PREFIXES))
    known = {name: topic.config[name] for name in supported}
    return _NO_RETENTION | known if by_tierd else _NO_RETENTION
