"""The requests of `tierd replay` about the consumer groups of the target cluster. Blocking, with time limits."""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition

from tierd.base.ids import TopicPartition as PartitionName
from tierd.kafka_client.admin import attempt, require
from tierd.kafka_client.cluster_requests import NO_START_OFFSET, ClusterRequests, ErrorResponse
from tierd.kafka_client.group_offset_client import GroupOffsetClient, OffsetFetchEntry
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.recovery.replay.target_cluster import UNREACHABLE, TargetCluster, TargetError, TargetRequests, only_result

log = logging.getLogger(__name__)

_Commits = Mapping[tuple[str, str], Mapping[int, tuple[int, str]]]


class TargetGroups:
    """Each method requests many groups at once, and returns their errors instead of raising them."""

    def __init__(self, cluster: TargetCluster, streams_groups: Collection[str]) -> None:
        """librdkafka cannot describe the *streams_groups*, which use the Streams protocol."""
        self._streams_groups = streams_groups
        self._cluster, self._offsets = cluster, GroupOffsetClient(cluster.admin_properties, cluster.timeout_s)

    def fetch_offsets(self, groups: Iterable[str]) -> dict[str, dict[tuple[str, int], int] | TargetError]:
        """Return the offsets that each group has committed, by topic and partition."""

        def convert(result: Sequence[OffsetFetchEntry] | KafkaError) -> dict[tuple[str, int], int]:
            if isinstance(result, KafkaError) and result.code() == KafkaError.GROUP_ID_NOT_FOUND:
                return {}  # Apache Kafka reports no error for an unknown group
            return {(item.topic, item.partition): item.offset for item in _without_errors(result) if item.offset >= 0}

        def request(names: list[str]) -> dict[str, dict[tuple[str, int], int] | KafkaError]:
            return {group: attempt(convert, result) for group, result in self._offsets.fetch(names).items()}

        return self._explain_each("read the offsets", self._cluster.call_each(groups, request))

    def have_members(self, groups: Iterable[str]) -> dict[str, bool | TargetError]:
        def convert(response: Future[Any]) -> bool | KafkaError:
            if isinstance(group := attempt(response.result), KafkaError):
                return False if group.code() == KafkaError.GROUP_ID_NOT_FOUND else group
            return bool(group.members)

        def request(names: list[str]) -> dict[str, bool | KafkaError]:
            responses = self._cluster.admin_client.describe_consumer_groups(
                names, request_timeout=self._cluster.timeout_s
            )
            return {group: convert(response) for group, response in responses.items()}

        described = self._explain_each("describe the group", self._cluster.call_each(groups, request))
        active = TargetRequests(self._cluster).find_active(described.keys() & self._streams_groups)
        return described | dict.fromkeys(active, True)

    def commit_offsets(self, commits: _Commits) -> dict[tuple[str, str], TargetError]:
        """Commit offsets and their metadata, given by group and topic and then by partition. Return the failures.

        The cluster refuses this for a group with members.
        """
        with_metadata = {
            name: offsets for name, offsets in commits.items() if any(text for _, text in offsets.values())
        }
        results = self._commit_with_exact_metadata(with_metadata)
        remaining = {name: offsets for name, offsets in commits.items() if name not in results}
        results |= self._commit_with_librdkafka(remaining)
        explained = self._explain_each("commit the offsets", results)
        return {name: error for name, error in explained.items() if isinstance(error, TargetError)}

    def _commit_with_exact_metadata(self, commits: _Commits) -> dict[tuple[str, str], object]:
        """Return nothing if only librdkafka can send the request."""
        requests = TargetRequests(self._cluster)

        def request(names: list[tuple[str, str]]) -> dict[tuple[str, str], object]:
            (name,) = names
            return {name: attempt(requests.send_once, lambda client: client.commit_offsets(*name, commits[name]))}

        results = self._cluster.call_each(commits, request, size=1)
        for result in results.values():
            if isinstance(result, KafkaError) and result.code() == KafkaError._UNSUPPORTED_FEATURE:
                log.warning(
                    "librdkafka commits the group offsets and appends a NUL to their metadata, "
                    "so Kafka Streams will not recover its stream time: %s",
                    result.str(),
                )
                return {}
        return results

    def _commit_with_librdkafka(self, commits: _Commits) -> dict[tuple[str, str], object]:
        def start(group: str, topic: str) -> Any:
            partitions = [_to_partition(topic, number, *item) for number, item in commits[group, topic].items()]
            request = [ConsumerGroupTopicPartitions(group, partitions)]
            return self._cluster.admin_client.alter_consumer_group_offsets(
                request, request_timeout=self._cluster.timeout_s
            )

        def request(names: list[tuple[str, str]]) -> dict[tuple[str, str], object]:
            started = {name: start(*name) for name in names}
            return {
                name: attempt(lambda item: _without_errors(only_result(item).topic_partitions), started[name])
                for name in names
            }

        return self._cluster.call_each(commits, request)

    def _explain_each[K, T](self, action: str, results: Mapping[K, T | KafkaError]) -> dict[K, T | TargetError]:
        return {
            key: self._cluster.explain(action, item) if isinstance(item, KafkaError) else item
            for key, item in results.items()
        }


def _to_partition(topic: str, number: int, offset: int, metadata: str) -> TopicPartition:
    """confluent-kafka rejects a NUL in the metadata, and appends one even to empty metadata."""
    text = metadata.partition("\0")[0]
    return TopicPartition(topic, number, offset, text) if text else TopicPartition(topic, number, offset)


def _without_errors(
    result: Sequence[OffsetFetchEntry | TopicPartition] | KafkaError,
) -> Sequence[OffsetFetchEntry | TopicPartition]:
    """Return the partitions of a group. Raise KafkaException if the group or one of them has an error."""
    partitions = require(result)
    for item in partitions:
        if item.error is not None:
            raise KafkaException(item.error)
    return partitions


# --- The requests of `tierd replay` about the share groups of the target cluster. Blocking, with time limits.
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
            offsets = {PartitionName(topic, number): offset for number, (offset, _) in partitions.items()}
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


def _alter(group: str, offsets: Mapping[PartitionName, int], client: ClusterRequests) -> None:
    """The group coordinator responds, but the share coordinator stores the offsets, so they are read back."""
    client.alter_share_offsets(group, offsets)
    stored = _fetch(group, client)
    if any(stored.get((name.topic, name.partition)) != offset for name, offset in offsets.items()):
        hint = "check that the cluster has at least share.coordinator.state.topic.replication.factor brokers"
        raise ErrorResponse(KafkaError.COORDINATOR_NOT_AVAILABLE, f"they were not stored; {hint}")
