"""The requests of `tierd replay` about the share groups of the target cluster. Blocking, with time limits."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from confluent_kafka import KafkaError

from tierd.base.ids import TopicPartition
from tierd.kafka_client.cluster_requests import NO_START_OFFSET, ClusterRequests, ErrorResponse
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.tools.replay.target_cluster import UNREACHABLE, TargetCluster, TargetError
from tierd.tools.replay.target_requests import TargetRequests


class TargetShareGroups:
    """Like `TargetGroups`, for start offsets, which have no metadata. It raises TargetError for an outage."""

    def __init__(self, cluster: TargetCluster) -> None:
        self._requests = TargetRequests(cluster)

    def fetch_offsets(self, groups: Iterable[str]) -> dict[str, dict[tuple[str, int], int] | TargetError]:
        return {group: self._call("read the share offsets", partial(_fetch, group)) for group in groups}

    def have_members(self, groups: Iterable[str]) -> dict[str, bool | TargetError]:
        return dict.fromkeys(self._requests.find_active(groups), True)

    def commit_offsets(
        self, commits: Mapping[tuple[str, str], Mapping[int, tuple[int, str]]]
    ) -> dict[tuple[str, str], TargetError]:
        errors = {}
        for (group, topic), partitions in commits.items():
            offsets = {TopicPartition(topic, number): offset for number, (offset, _) in partitions.items()}
            if error := self._call("set the share offsets", partial(_alter, group, offsets)):
                errors[group, topic] = error
        return errors

    def _call[T](self, action: str, request: Callable[[ClusterRequests], T]) -> T | TargetError:
        try:
            return self._requests.call(action, request)
        except TargetError as error:
            if error.code in UNREACHABLE:
                raise
            return error


def _fetch(group: str, client: ClusterRequests) -> dict[tuple[str, int], int]:
    found = client.describe_share_offsets([group])[group]
    if isinstance(found, RequestFailed):
        raise found
    return {(name.topic, name.partition): offset for name, offset in found.items() if offset != NO_START_OFFSET}


def _alter(group: str, offsets: Mapping[TopicPartition, int], client: ClusterRequests) -> None:
    """The group coordinator responds, but the share coordinator stores the offsets, so they are read back."""
    client.alter_share_offsets(group, offsets)
    stored = _fetch(group, client)
    if any(stored.get((name.topic, name.partition)) != offset for name, offset in offsets.items()):
        hint = "check that the cluster has at least share.coordinator.state.topic.replication.factor brokers"
        raise ErrorResponse(KafkaError.COORDINATOR_NOT_AVAILABLE, f"they were not stored; {hint}")
