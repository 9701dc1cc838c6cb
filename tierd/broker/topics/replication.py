"""Validates the replication that a client requests for new partitions. tierd always keeps one replica."""

from collections.abc import Sequence
from dataclasses import dataclass

from tierd.broker.partitions.registry import Registry
from tierd.broker.topics.manager import TopicError
from tierd.config.model import Settings
from tierd.wire.errors import ErrorCode

_REMEDY = "tierd keeps one replica; set tierd.accept.any.replication.factor=true to accept such requests."
_REPLACES_KAFKA = "replaces.kafka"


def accept_cluster_factors(registry: Registry) -> None:
    """Record that this broker replaces a Kafka cluster, whose applications keep their replication factors."""
    registry.put(_REPLACES_KAFKA, "true")


def replaces_kafka(registry: Registry) -> bool:
    return bool(registry.get(_REPLACES_KAFKA))


@dataclass(frozen=True, slots=True)
class ReplicaPolicy:
    """Accepts one replica on this node or, with *accepts_any*, whatever a large enough Kafka cluster would accept."""

    node_id: int
    accepts_any: bool

    @classmethod
    def of(cls, settings: Settings, registry: Registry) -> ReplicaPolicy:
        return cls(settings.node_id, settings.accept_any_replication_factor or replaces_kafka(registry))

    def check(self, factor: int, assignments: Sequence[Sequence[int]]) -> None:
        """Raise TopicError if the request is refused. A *factor* of -1 means the default."""
        if factor < 1 and factor != -1:
            reason = "Replication factor must be larger than 0, or -1 to use the default value."
            raise TopicError(ErrorCode.INVALID_REPLICATION_FACTOR, reason)
        if factor > 1 and not self.accepts_any:
            reason = f"Replication factor: {factor} larger than available brokers: 1. {_REMEDY}"
            raise TopicError(ErrorCode.INVALID_REPLICATION_FACTOR, reason)
        for replicas in assignments:
            if not replicas or min(replicas) < 0 or len(set(replicas)) < len(replicas):
                reason = "Each partition needs at least one replica, with distinct node ids that are not negative."
            elif list(replicas) != [self.node_id] and not self.accepts_any:
                reason = f"Replicas can only be assigned to node {self.node_id}. {_REMEDY}"
            elif len(replicas) != len(assignments[0]):
                reason = "All partitions must have the same number of replicas."
            else:
                continue
            raise TopicError(ErrorCode.INVALID_REPLICA_ASSIGNMENT, reason)
