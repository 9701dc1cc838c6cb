"""Adds the group offsets of an import's `__consumer_offsets` directories to those in the bucket.

Each broker has only some partitions of that topic, and several have copies of the same one. The newest copy of a
partition decides the offsets of its groups.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.ids import TopicPartition, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.recovery.importing.source_logs import Notice
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupOffset,
    GroupOffsets,
    KafkaGroupFile,
    LogPosition,
    encode_kafka_groups,
    parse_kafka_groups,
)
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.kafka_series import SnapshotSeries


@dataclass(frozen=True, slots=True)
class OffsetsPartition:
    """The state of one copy of a `__consumer_offsets` partition."""

    name: TopicPartition
    position: LogPosition
    groups: Mapping[str, Sequence[GroupOffset]]
    """The offsets in the selected topics, with Kafka's topic ids. A group that the log shows as deleted has none."""


@dataclass(frozen=True, slots=True)
class SourceOffsets:
    partitions: Sequence[OffsetsPartition] = ()
    is_selected: Callable[[str], bool] = lambda _: True
    errors: Sequence[Notice] = ()
    warnings: Sequence[Notice] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportedTopics:
    """The ids under which this import and earlier ones have archived topics."""

    all_ids: Collection[Uuid] = ()
    by_name: Mapping[str, Uuid] = field(default_factory=dict)
    """The topic that currently has each name."""
    by_kafka_id: Mapping[Uuid, Uuid] = field(default_factory=dict)

    def bind(self, entry: GroupOffset) -> GroupOffset:
        """Give *entry* the id under which its topic is archived, if that is known."""
        if entry.topic_id is None:
            return replace(entry, topic_id=self.by_name.get(entry.topic))
        return replace(entry, topic_id=self.by_kafka_id.get(entry.topic_id, entry.topic_id))

    def is_replaced(self, entry: GroupOffset) -> bool:
        """Whether *entry* belongs to an archived topic whose name has been reused."""
        return entry.topic_id in self.all_ids and entry.topic_id != self.by_name.get(entry.topic)


def count_offsets(partitions: Iterable[OffsetsPartition]) -> tuple[int, int]:
    """Return the number of groups and of offsets."""
    sizes = [len(offsets) for partition in partitions for offsets in partition.groups.values() if offsets]
    return len(sizes), sum(sizes)


def merge_offsets(
    archived: KafkaGroupFile | None, source: SourceOffsets, topics: ImportedTopics
) -> tuple[KafkaGroupFile | None, list[OffsetsPartition]]:
    """Return the new file, and the partitions of *source* that are not older than what the bucket has. Pure."""
    if archived is not None and archived.imported is None:
        return archived, []  # watch mode has read the running cluster
    positions = dict(archived.imported or {}) if archived else {}
    groups: dict[str, list[GroupOffset]] = {}
    for group in archived.offsets.groups if archived else ():
        groups.setdefault(group.group, []).extend(map(topics.bind, group.offsets))
    accepted = [p for p in source.partitions if p.position >= positions.get(p.name.partition, p.position)]
    for partition in (partition for partition in accepted if partition.groups):
        positions[partition.name.partition] = partition.position
        for name, offsets in partition.groups.items():
            kept = (e for e in groups.get(name, ()) if not source.is_selected(e.topic) or topics.is_replaced(e))
            groups[name] = list({_key(entry): entry for entry in (*kept, *map(topics.bind, offsets))}.values())
    merged = [GroupOffsets(name, tuple(sorted(groups[name], key=_key))) for name in sorted(groups) if groups[name]]
    if archived is None and not positions:
        return None, accepted
    taken_ms = max((entry.commit_ms for group in merged for entry in group.offsets), default=0)
    return KafkaGroupFile(GroupFile(taken_ms, tuple(merged)), positions), accepted


def _key(entry: GroupOffset) -> tuple[str, str, int]:
    return entry.topic, str(entry.topic_id), entry.partition


def archive_offsets(
    bucket: Bucket, catalog: Catalog, source: SourceOffsets, topics: ImportedTopics
) -> list[OffsetsPartition]:
    """Write the merged offsets if they differ from the bucket's, and return the partitions that were not outdated.

    Blocking. Raises the bucket's errors.
    """
    series = SnapshotSeries(bucket, catalog, KafkaSeries.GROUPS, parse_kafka_groups, encode_kafka_groups)
    loaded = series.load()
    merged, accepted = merge_offsets(loaded.content, source, topics)
    before = None if loaded.content is None or loaded.is_damaged else encode_kafka_groups(loaded.content)
    if merged is not None and encode_kafka_groups(merged) != before:
        series.write(loaded, merged)
    return accepted
