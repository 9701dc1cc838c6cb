"""Kafka admin client that reads group offsets, topic settings, ACLs, quotas and user names for the archive.

It has its own connections, because a broker answers the requests of one connection in order and end offset queries must
not wait for these.
"""

import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final, NamedTuple

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AclOperation, ClusterMetadata, ConfigEntry, ConfigSource

from tierd.base.ids import NO_ID, TopicPartition, Uuid
from tierd.kafka_client.admin import DENIED, TIMEOUT_S, DescribedTopic, add_admin_defaults, create_admin, omit_errors
from tierd.kafka_client.cluster_requests import (
    AccessResponses,
    ClusterRequests,
    GroupListing,
    UnsupportedLogin,
    classify_failure,
    try_request,
)
from tierd.kafka_client.group_offset_client import GroupOffsetClient, GroupResult, OffsetFetchEntry
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.remote.format.kafka_snapshots import ReadState

log = logging.getLogger(__name__)

_ALWAYS_RECORDED: Final = ("cleanup.policy", "retention.ms", "retention.bytes")


class Unreadable(Enum):
    """Why a topic or a group could not be read. No reason says whether it exists."""

    DENIED = auto()
    FAILED = auto()
    UNSUPPORTED = auto()
    UNSUPPORTED_LOGIN = auto()

    @property
    def state(self) -> ReadState:
        return ReadState[self.name]


class HighWatermark(NamedTuple):
    offset: int
    leader_epoch: int | None


class TopicDescription(NamedTuple):
    kafka_id: Uuid | None
    partitions: int
    replication_factor: int


class TopicConfig(NamedTuple):
    overrides: Mapping[str, str]
    inherited: Mapping[str, str]


class FetchedOffset(NamedTuple):
    offset: int
    leader_epoch: int | None
    metadata: str


Commits = Mapping[TopicPartition, FetchedOffset]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterListing:
    cluster_id: str | None
    brokers: Collection[int] = ()
    topics: Mapping[str, int]
    """The partition count of each topic."""
    led: Collection[TopicPartition] = ()
    """The partitions that have a leader."""
    groups: Collection[str] = ()
    """Those that commit offsets. Never known to be complete: Kafka omits those of a broker that is down."""
    may_list_all_groups: bool = True
    """Without the Describe permission on the cluster, Kafka silently lists only the groups that the user may read."""
    group_errors: Collection[str] = ()
    """The errors of the brokers that did not list their groups."""
    typed: GroupListing = field(default_factory=lambda: GroupListing({}))
    """The groups of every type. librdkafka, which supports more logins, lists only the consumer groups."""


class MetadataClient:
    """All calls block for up to a few request timeouts. Use it from one thread at a time."""

    def __init__(
        self, properties: Mapping[str, str], timeout_s: float = TIMEOUT_S, *, keeps_epochs: bool = True
    ) -> None:
        """Without *keeps_epochs*, results have no leader epochs. A mirror stamps its own on the batches."""
        self._keeps_epochs = keeps_epochs
        self._admin = create_admin(properties, timeout_s)
        self._offsets = GroupOffsetClient(self._admin.properties, timeout_s)
        self._requests = ClusterRequests(properties, timeout_s)
        self._has_warned_of_metadata = False

    def change_properties(self, properties: Mapping[str, str]) -> None:
        """Use these valid *properties* from the next call on. Any thread may call this, and it does not block."""
        self._admin.change_properties(properties)
        self._offsets = GroupOffsetClient(add_admin_defaults(properties), self._admin.timeout_s)
        requests = ClusterRequests(properties, self._admin.timeout_s)
        requests.cluster_id = self._requests.cluster_id
        self._requests = requests

    def list_cluster(self, *, reconnect: bool) -> ClusterListing:
        """Raises ClusterUnavailable.

        Pass *reconnect* after a failure. Once a group's coordinator has restarted, librdkafka's requests for that group
        can time out indefinitely.
        """
        if reconnect:
            self._admin.close()
            self._offsets.close()
        try:
            client, timeout_s = self._admin.open(), self._admin.timeout_s
            self._admin.poll()
            metadata = self._admin.fetch_metadata()
            cluster = client.describe_cluster(include_authorized_operations=True, request_timeout=timeout_s)
            groups = client.list_consumer_groups(request_timeout=timeout_s).result()
            operations = cluster.result().authorized_operations or ()
        except KafkaException as error:
            raise self._admin.explain_unavailable(error.args[0]) from error
        self._requests.cluster_id = metadata.cluster_id
        typed = try_request(self._requests.list_groups)
        if isinstance(typed, RequestFailed):
            typed = GroupListing({}, [typed])
        committing = {name for name, group in typed.groups.items() if group.commits_offsets}
        committing.update(group.group_id for group in groups.valid)
        return ClusterListing(
            cluster_id=metadata.cluster_id,
            brokers=set(metadata.brokers),
            topics=_count_partitions(metadata),
            led=_list_led_partitions(metadata),
            # librdkafka cannot query the empty group id, which only obsolete clients use.
            groups=committing - {""},
            typed=typed,
            may_list_all_groups=AclOperation.DESCRIBE in operations,
            group_errors=[e.str() for e in groups.errors if e.code() != KafkaError.CLUSTER_AUTHORIZATION_FAILED],
        )

    def refresh_partitions(self, listing: ClusterListing) -> ClusterListing:
        """Return *listing* with the current topics and leaders. Raises ClusterUnavailable."""
        try:
            metadata = self._admin.fetch_metadata()
        except KafkaException as error:
            raise self._admin.explain_unavailable(error.args[0]) from error
        return replace(listing, topics=_count_partitions(metadata), led=_list_led_partitions(metadata))

    def describe_topics(self, names: Collection[str]) -> dict[str, TopicDescription | Unreadable | None]:
        """Return an entry for each name, which is None if Kafka states that the topic does not exist."""
        return {name: _to_description(topic) for name, topic in self._admin.describe_topics(names).items()}

    def describe_configs(self, names: Collection[str]) -> dict[str, TopicConfig | Unreadable]:
        return {
            name: _classify(entries) if isinstance(entries, KafkaError) else to_topic_config(entries.values())
            for name, entries in self._admin.describe_configs(names).items()
        }

    def fetch_offsets(self, groups: Collection[str]) -> dict[str, Commits | Unreadable]:
        """Return each group's committed offsets. A group that does not exist has none.

        Kafka omits the offsets of topics that the user may not describe, and those of open transactions.
        """
        results = self._offsets.fetch(groups)
        with_metadata = [group for group, result in results.items() if _has_metadata(result)]
        if with_metadata:
            results |= self._fetch_with_exact_metadata(with_metadata)
        return {group: self._to_commits(result) for group, result in results.items()}

    def fetch_share_offsets(self, groups: Collection[str]) -> dict[str, Commits | Unreadable]:
        """Like `fetch_offsets`, for the start offsets of share groups. These may be NO_START_OFFSET."""
        results = try_request(lambda: self._requests.describe_share_offsets(groups))
        return {name: _to_starts(results if isinstance(results, RequestFailed) else results[name]) for name in groups}

    def describe_access(self) -> AccessResponses:
        return self._requests.describe_access()

    def fetch_high_watermarks(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, HighWatermark]:
        """Query all leaders at once. Partitions without a response are omitted."""
        ends = omit_errors(self._admin.list_offsets(partitions))
        return {
            name: HighWatermark(end.offset, end.leader_epoch if self._keeps_epochs else None)
            for name, end in ends.items()
            if end.offset >= 0
        }

    def _fetch_with_exact_metadata(self, groups: Collection[str]) -> dict[str, GroupResult]:
        """Return nothing if only librdkafka can log in."""
        results = try_request(lambda: self._requests.fetch_offsets(groups))
        if isinstance(results, UnsupportedLogin):
            if not self._has_warned_of_metadata:
                log.warning("the metadata of group offsets may end in stray bytes in the snapshots: %s", results)
            self._has_warned_of_metadata = True
            return {}
        return {name: _to_result(results if isinstance(results, RequestFailed) else results[name]) for name in groups}

    def _to_commits(self, result: GroupResult) -> Commits | Unreadable:
        if isinstance(result, KafkaError):
            return {} if result.code() == KafkaError.GROUP_ID_NOT_FOUND else _classify(result)
        if any(entry.error is not None for entry in result):
            return Unreadable.FAILED
        return {
            TopicPartition(entry.topic, entry.partition): FetchedOffset(
                entry.offset, entry.leader_epoch if self._keeps_epochs else None, entry.metadata or ""
            )
            for entry in result
            if entry.offset >= 0
        }


def to_topic_config(entries: Collection[ConfigEntry]) -> TopicConfig:
    overrides, inherited = dict[str, str](), dict[str, str]()
    for entry in sorted(entries, key=lambda entry: entry.name):
        if entry.is_sensitive or entry.value is None:
            continue
        source = ConfigSource(entry.source)
        if source is ConfigSource.DYNAMIC_TOPIC_CONFIG:
            overrides[entry.name] = entry.value
        elif source is not ConfigSource.DEFAULT_CONFIG or entry.name in _ALWAYS_RECORDED:
            inherited[entry.name] = entry.value
    return TopicConfig(overrides, inherited)


def _count_partitions(metadata: ClusterMetadata) -> dict[str, int]:
    return {name: len(topic.partitions) for name, topic in metadata.topics.items()}


def _list_led_partitions(metadata: ClusterMetadata) -> list[TopicPartition]:
    return [
        TopicPartition(name, number)
        for name, topic in metadata.topics.items()
        for number, partition in topic.partitions.items()
        if partition.leader >= 0
    ]


def _to_description(topic: DescribedTopic | KafkaError) -> TopicDescription | Unreadable | None:
    if isinstance(topic, KafkaError):
        return None if topic.code() == KafkaError.UNKNOWN_TOPIC_OR_PART else _classify(topic)
    return TopicDescription(None if topic.id == NO_ID else topic.id, topic.partitions, topic.replication_factor)


def _classify(error: KafkaError) -> Unreadable:
    return Unreadable.DENIED if error.code() in DENIED else Unreadable.FAILED


def _has_metadata(result: GroupResult) -> bool:
    return not isinstance(result, KafkaError) and any(entry.metadata for entry in result)


def _to_result(result: list[OffsetFetchEntry] | RequestFailed) -> GroupResult:
    return KafkaError(KafkaError._FAIL, str(result)) if isinstance(result, RequestFailed) else result


def _to_starts(result: Mapping[TopicPartition, int] | RequestFailed) -> Commits | Unreadable:
    if isinstance(result, RequestFailed):
        return next((reason for reason in Unreadable if reason.state is classify_failure(result)), Unreadable.FAILED)
    return {name: FetchedOffset(offset, None, "") for name, offset in result.items()}
