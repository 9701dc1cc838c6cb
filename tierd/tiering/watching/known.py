"""What is known of the broker at this moment: its replicas on the disk, and what the cluster said of them last."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId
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

    def _placement(self, replica: Replica) -> Placement | None:
        """None: it is not archived, or the cluster has not this very topic."""
        topic = self.topics.get(replica.name.topic)
        if topic is None or topic.id != replica.id.topic_id or not self.is_wanted(replica):
            return None
        return topic.partitions.get(replica.id.partition)

    def is_wanted(self, replica: Replica) -> bool:
        topic = self.topics.get(replica.name.topic)
        return self.compacted_too or topic is None or topic.id != replica.id.topic_id or not topic.compacted

    def is_leaderless(self, part: PartitionId) -> bool:
        """Whether no leader is known that archives it: it has none, has left this broker, or the cluster is silent."""
        replica = self.replicas.get(part)
        placement = None if replica is None else self._placement(replica)
        return placement is None or placement.leader is None
