"""The current state of the watched broker: its replicas on disk and the latest cluster metadata."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.tiering.context.source_policies import DeleteRetentionHistory
from tierd.tiering.upload.segment_slice import KafkaLog
from tierd.watch.log_dir_scanner import ScanResult
from tierd.watch.model.replicas import ChangeFeed, ClusterTopic, EndOffsets, Placement, Replica


@dataclass(slots=True)
class BrokerState:
    """The watched Kafka broker's replicas on disk, and the latest cluster metadata.

    `PinManager` and `ClusterPoller` each replace whole fields. The methods do no I/O.
    """

    node: int | None
    """The broker id."""
    is_selected: Callable[[str], bool] = lambda _: True
    """Returns whether a topic name is selected for archiving."""
    is_included: Callable[[str], bool] = lambda _: True
    is_tiered: Callable[[str], bool] = lambda _: True
    """Returns tierd's `remote.storage.enable` for a topic."""
    last_scan: ScanResult = field(default_factory=ScanResult)
    topics: Mapping[str, ClusterTopic] = field(default_factory=dict)
    assigned_ids: Mapping[Uuid, Uuid] = field(default_factory=dict)
    """The id under which a replica is archived, by each of its `local_topic_ids` (see `topic_id_resolver`)."""
    changes: ChangeFeed = field(default_factory=ChangeFeed)

    @property
    def replicas(self) -> Mapping[PartitionId, Replica]:
        return self.last_scan.replicas.by_id

    def set_scan(self, scan: ScanResult) -> None:
        self.last_scan = scan
        self.changes.mark(*(replica.id for replica in (*scan.replicas.changed, *scan.replicas.gone)))

    def set_topics(self, topics: Mapping[str, ClusterTopic]) -> None:
        """Replace the cluster's metadata, and mark the replicas that the differences concern."""
        if topics == self.topics:
            return
        before, self.topics = self.topics, topics
        for name, parts in self.last_scan.replicas.by_topic.items():
            old, new = before.get(name), topics.get(name)
            if old == new:
                continue
            if (
                old
                and new
                and (old.id, old.compacted, len(old.partitions)) == (new.id, new.compacted, len(new.partitions))
            ):
                moved = (p for p in parts if old.partitions.get(p.partition) != new.partitions.get(p.partition))
                self.changes.mark(*moved)
            else:
                self.changes.mark(*parts)

    def leads(self, replica: Replica) -> bool:
        placement = self._placement(replica)
        return placement is not None and placement.leader == self.node

    def find_led(self) -> list[Replica]:
        return list(filter(self.leads, self.replicas.values()))

    def is_current(self, replica: Replica) -> bool:
        """Return whether no other replica is known to be ahead of this one."""
        placement = self._placement(replica)
        return placement is not None and (placement.leader is None or self.node in placement.in_sync)

    def is_in_sync(self, replica: Replica) -> bool:
        """Whether the cluster lists the replica as in sync, even if its id is provisional."""
        placement = self.get_placement(replica)
        return placement is not None and self.node in placement.in_sync

    def get_placement(self, replica: Replica) -> Placement | None:
        """Return the partition's leader and in-sync replicas, or None if the cluster does not have this partition."""
        topic = self._get_topic(replica)
        return None if topic is None else topic.partitions.get(replica.id.partition)

    def _placement(self, replica: Replica) -> Placement | None:
        """Like `get_placement`, but also None if the replica cannot be archived yet."""
        return None if replica.is_provisional else self.get_placement(replica)

    def _get_topic(self, replica: Replica) -> ClusterTopic | None:
        """Return the cluster's metadata for the replica's topic, or None.

        Topics are matched by name, and by id if both the cluster and the directory have one.
        """
        topic = self.topics.get(replica.name.topic)
        if topic is None or (topic.id != NO_ID and replica.kafka_topic_id not in (None, topic.id)):
            return None
        return topic

    def needs_pins(self, replica: Replica) -> bool:
        """Return False if the replica's topic is not archived, so that its pins would never be released."""
        return self.is_tiered(replica.name.topic)

    def would_archive(self, topic: KafkaTopicSettings) -> bool:
        """Return whether a topic with these archived settings is selected. This broker need not have a replica."""
        return self.is_selected(topic.topic) and self.is_tiered(topic.topic)

    def skips_as_unlisted(self, name: str) -> bool:
        """Return whether the cluster does not list a topic that no include pattern asks for, which is no failure.

        That is `_schemas`, if the Kafka user may describe only the included topics.
        """
        return name not in self.topics and not self.is_included(name)

    def describe_log(self, topic: str, part: PartitionId, history: DeleteRetentionHistory) -> KafkaLog:
        """Return what is known of the partition's compaction. This broker need not have a replica."""
        replica = self.replicas.get(part)
        found = self.topics.get(topic) if replica is None else self._get_topic(replica)
        return KafkaLog(
            directory=None if replica is None else replica.directory,
            may_be_compacted=found is None or found.may_be_compacted,
            is_compacted=found is not None and found.compacted,
            delete_retention_ms=None if found is None else found.delete_retention_ms,
            find_earlier_retention_ms=partial(history.find_lowest_ms, part.topic_id),
        )

    def find_tiered_only(self, replica: Replica, ends: EndOffsets | None) -> Span | None:
        """Return the offsets that the broker, as their leader, serves only from Kafka's own tiered storage."""
        topic = self._get_topic(replica)
        if topic is None or ends is None or not topic.may_be_tiered or ends.log_start >= replica.bases[0]:
            return None
        return ends.log_start, replica.bases[0]

    def is_led_elsewhere(self, topic: str, part: PartitionId) -> bool:
        """Return whether the cluster has the partition, with another leader. This broker need not have a replica."""
        found = self.topics.get(topic)
        if found is None or (placement := found.partitions.get(part.partition)) is None:
            return False
        if found.id == NO_ID:  # only a directory can show that the name was reused
            local = self.last_scan.replicas.by_topic.get(topic, ())
            is_same_topic = all(other.topic_id == part.topic_id for other in local)
        else:
            is_same_topic = part.topic_id in (found.id, self.assigned_ids.get(found.id))
        return is_same_topic and placement.leader not in (None, self.node)

    def is_leaderless(self, part: PartitionId) -> bool:
        """Return whether no known leader archives the partition: it has none, left this broker, or has no metadata."""
        replica = self.replicas.get(part)
        placement = None if replica is None else self._placement(replica)
        return placement is None or placement.leader is None
