"""A stand-in for watch mode's Kafka admin client, which reports what the test tells it."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from kit.builders.kafka_log_dirs import CLUSTER_ID
from tierd.base.ids import NO_ID, TopicPartition, Uuid
from tierd.remote.format.topic_files import TrimmedTopic
from tierd.watch.cluster.cluster_client import TopicLookup
from tierd.watch.model.replicas import ClusterTopic, EndOffsets, Placement


@dataclass
class FakeClusterClient:
    leaders: dict[TopicPartition, int] = field(default_factory=dict)
    end_offsets: dict[TopicPartition, EndOffsets] = field(default_factory=dict)
    in_sync: frozenset[int] = frozenset({1, 2})
    has_peers: bool = False
    live_brokers: frozenset[int] = frozenset({1, 2})
    metadata_requests: int = 0
    responder: int | None = None
    queried: list[TopicPartition] = field(default_factory=list)
    """The partitions of all end offset requests so far."""
    led_by: Mapping[int | None, frozenset[TopicPartition]] = field(default_factory=dict)
    cluster_id: str = CLUSTER_ID
    topic_ids: dict[str, Uuid] = field(default_factory=dict)
    settings: dict[str, object] = field(default_factory=dict)
    """Fields of every `ClusterTopic`."""
    _disk_ids: dict[str, Uuid | None] = field(default_factory=dict)

    def lead(self, name: TopicPartition, end: int, *, node: int = 1, epoch: int = 0) -> None:
        self.leaders[name] = node
        self.end_offsets[name] = EndOffsets(high_watermark=end, last_stable=end, leader_epoch=epoch)

    def topics(self, on_disk: Mapping[str, Uuid | None], stale: Collection[str] = ()) -> dict[str, ClusterTopic]:
        self.metadata_requests += 1
        self._disk_ids |= {topic: topic_id for topic, topic_id in on_disk.items() if topic_id is not None}
        placements: dict[str, dict[int, Placement]] = {topic: {} for topic in on_disk}
        for name, node in self.leaders.items():
            placements.get(name.topic, {})[name.partition] = Placement(node, self.in_sync)
        self.led_by = {
            node: frozenset(name for name, leader in self.leaders.items() if leader == node) for node in self.in_sync
        }
        return {
            topic: ClusterTopic(
                id=on_disk[topic] or NO_ID, partitions=partitions, **{"compacted": False} | self.settings
            )
            for topic, partitions in placements.items()
        }

    def confirm_led(self, node: int | None) -> frozenset[TopicPartition]:
        return frozenset(name for name, leader in self.leaders.items() if leader == node)

    def fetch_peer_placements(self, node: int | None, names: Collection[str]) -> dict[str, dict[int, Placement]]:
        placements: dict[str, dict[int, Placement]] = {}
        for name, leader in self.leaders.items():
            placements.setdefault(name.topic, {})[name.partition] = Placement(leader, self.in_sync)
        return placements

    def ends(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, EndOffsets]:
        self.queried += partitions
        return {name: self.end_offsets[name] for name in partitions if name in self.end_offsets}

    def find_trimmed(self, names: Collection[str]) -> list[TrimmedTopic]:
        trimmed = [name for name, ends in self.end_offsets.items() if name.topic in names and ends.log_start]
        return [
            TrimmedTopic(
                topic=topic,
                kafka_topic_id=self._disk_ids.get(topic),
                partitions=tuple(name.partition for name in trimmed if name.topic == topic),
            )
            for topic in {name.topic for name in trimmed}
        ]

    def look_up_topics(self, names: Collection[str]) -> TopicLookup:
        counts = {topic: sum(name.topic == topic for name in self.leaders) for topic in names}
        ids = {
            topic: (self._disk_ids | self.topic_ids).get(topic, NO_ID) if count else None
            for topic, count in counts.items()
        }
        return TopicLookup(self.cluster_id, ids, {}, counts)

    def notes(self) -> Iterator[str]:
        yield from ()
