"""The topic ids under which an import archives its partitions. Blocking."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tierd.base.ids import Uuid
from tierd.remote.open import Bucket
from tierd.tiering.id_assignment import TopicIdResolution, resolve_topic_id
from tierd.tiering.importing.source import Notice, SourcePartition


@dataclass(frozen=True, slots=True)
class SourceTopic:
    name: str
    kafka_topic_id: Uuid | None
    partitions: Sequence[SourcePartition]

    def resolve_id(self, bucket: Bucket, now_ms: int, *, dry_run: bool) -> TopicIdResolution:
        """Raises RemoteUnavailable, CorruptFile, OSError."""
        return resolve_topic_id(
            bucket,
            self.name,
            {partition.name.partition: partition.directory for partition in self.partitions},
            now_ms=now_ms,
            cluster_id=self.partitions[0].cluster_id,
            kafka_topic_id=self.kafka_topic_id,
            dry_run=dry_run,
        )

    def new_history_warning(self, resolution: TopicIdResolution) -> list[Notice]:
        if not resolution.is_new or resolution.reason is None:
            return []
        return [Notice(self.partitions[0].name, f"the topic is archived under a new id because {resolution.reason}")]


def group_by_topic(partitions: Iterable[SourcePartition]) -> list[SourceTopic]:
    """As in `serve`, a partition without an id takes that of the other partitions if they agree."""
    by_name: dict[str, dict[Uuid | None, list[SourcePartition]]] = {}
    for partition in partitions:
        by_name.setdefault(partition.name.topic, {}).setdefault(partition.kafka_topic_id, []).append(partition)
    for by_id in by_name.values():
        if len(by_id) == 2 and (without_id := by_id.pop(None, None)):
            next(iter(by_id.values())).extend(without_id)
    return [SourceTopic(name, topic_id, group) for name, by_id in by_name.items() for topic_id, group in by_id.items()]
