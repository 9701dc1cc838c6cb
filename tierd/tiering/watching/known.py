"""What is known of the broker at this moment: its replicas on the disk, and what the cluster said of them last."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.tiering.watching.scan import Look
from tierd.tiering.watching.values import ClusterTopic, Placement, Replica


@dataclass(slots=True)
class Known:
    """`Keeping` and `Asking` replace its parts, each as a whole; all questions are pure."""

    node: int | None
    """The broker."""
    compacted_too: bool
    """Compacted topics are archived."""
    wants: Callable[[str], bool] = lambda _: True
    """Whether a topic is archived, by its name."""
    look: Look = field(default_factory=Look)
    topics: Mapping[str, ClusterTopic] = field(default_factory=dict)
    assigned_ids: Mapping[Uuid, Uuid] = field(default_factory=dict)
    """The id under which a replica is archived, by each of its `local_topic_ids` (see `assigned_ids`)."""

    @property
    def replicas(self) -> Mapping[PartitionId, Replica]:
        return self.look.replicas.by_id

    def leads(self, replica: Replica) -> bool:
        """Whether the broker leads it now."""
        placement = self._placement(replica)
        return placement is not None and placement.leader == self.node

    def is_current(self, replica: Replica) -> bool:
        """Whether no other replica is known to be ahead of it."""
        placement = self._placement(replica)
        return placement is not None and (placement.leader is None or self.node in placement.in_sync)

    def is_in_sync(self, replica: Replica) -> bool:
        """Whether it is to be archived and the cluster lists it as in sync, even if its id is still provisional."""
        placement = self.get_placement(replica)
        return placement is not None and self.node in placement.in_sync and self.is_wanted(replica)

    def get_placement(self, replica: Replica) -> Placement | None:
        """None if the cluster does not have this partition."""
        topic = self._get_topic(replica)
        return None if topic is None else topic.partitions.get(replica.id.partition)

    def _placement(self, replica: Replica) -> Placement | None:
        """None also if the replica is not archived, or cannot be yet."""
        return self.get_placement(replica) if self.is_wanted(replica) and not replica.is_provisional else None

    def _get_topic(self, replica: Replica) -> ClusterTopic | None:
        """Topics are matched by name, and by id if both the cluster and the directory have one."""
        topic = self.topics.get(replica.name.topic)
        if topic is None or (topic.id != NO_ID and replica.kafka_topic_id not in (None, topic.id)):
            return None
        return topic

    def is_wanted(self, replica: Replica) -> bool:
        topic = self._get_topic(replica)
        return self.compacted_too or topic is None or not topic.compacted

    def is_leaderless(self, part: PartitionId) -> bool:
        """Whether no leader is known that archives it: it has none, has left this broker, or the cluster is silent."""
        replica = self.replicas.get(part)
        placement = None if replica is None else self._placement(replica)
        return placement is None or placement.leader is None
