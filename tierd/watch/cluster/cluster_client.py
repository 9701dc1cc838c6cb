"""Kafka admin client that queries partition leaders, topic settings and end offsets.

End offsets come from the leaders, together with their leader epochs. A former leader rejects the request once it learns
that it was replaced. Until then it responds with its old epoch.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from confluent_kafka import IsolationLevel, KafkaError, KafkaException
from confluent_kafka.admin import BrokerMetadata, ClusterMetadata, ConfigEntry, OffsetSpec, TopicMetadata

from tierd.base.clock import Clock
from tierd.base.files import Disk
from tierd.base.ids import NO_ID, TopicPartition, Uuid
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.kafka_client.admin import TIMEOUT_S, KafkaAdmin, create_admin, describe_names, omit_errors, require
from tierd.remote.format.topic_files import TopicIdFile, TrimmedTopic
from tierd.tiering.interface.options import WatchOptions
from tierd.watch.model.replicas import ClusterTopic, EndOffsets, Placement
from tierd.watch.pins.pin_manager import WatchedLogDirs

TOPIC_DETAILS_TTL_MS: Final = 5 * 60_000
"""How long topic ids and settings are cached. Refreshing them costs CPU time for every topic."""
_SHORT_TTL_MS: Final = 60_000
"""How soon a granted DescribeConfigs permission is noticed, and a topic that is no longer compacted."""
_PIN_MS: Final = 5_000
"""On a busy machine, pinning a segment that is rolled and deleted at once can take this long."""
_VANISHED: Final = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.TOPIC_AUTHORIZATION_FAILED)
"""The errors for a topic that was deleted or hidden from this client after the listing."""

_Assignment = list[int]
"""The number, leader, number of in-sync replicas and in-sync replicas of each partition of a topic, concatenated."""


class _Details(NamedTuple):
    fetched_ms: int
    id: Uuid
    cleanup_policy: CleanupPolicy
    delete_delay_ms: int | None
    """None if this client may not read the topic's settings."""
    delete_retention_ms: int | None
    is_tiered: bool


class ClusterClient:
    """A Kafka admin client that queries partition leaders, topic settings and end offsets.

    All calls block, so run them in threads. `ends` may be called concurrently.
    """

    def __init__(self, properties: Mapping[str, str], clock: Clock, timeout_s: float = TIMEOUT_S) -> None:
        """*properties* include `bootstrap.servers`. Raises UsageError if they are rejected."""
        self._admin = create_admin(properties, timeout_s)
        with suppress(KafkaException):  # missing credentials are an outage, which each request reports
            self._admin.open()
        self._peers = PeerClient(properties, timeout_s)
        self._placement_peers = PeerClient(properties, timeout_s)
        self.responder: int | None = None
        """The broker that responded in the last successful call of `topics`, if that is known."""
        self._addresses: Mapping[int, str] = {}
        self._clock = clock
        self.led_by: Mapping[int | None, frozenset[TopicPartition]] = {}
        """All partitions of the cluster by leader, as of the last successful call of `topics`."""
        self.offsets_placements: Mapping[int, Placement] = {}
        """The partitions of `__consumer_offsets`, as of the same call."""
        self._details: dict[str, _Details] = {}
        self._assignments: dict[str, _Assignment] = {}
        self._placements: dict[str, Mapping[int, Placement]] = {}

    def change_properties(self, properties: Mapping[str, str]) -> None:
        """Use these valid *properties* from the next call on. This does not block."""
        self._admin.change_properties(properties)
        self._peers.properties = self._placement_peers.properties = properties

    def topics(self, on_disk: Mapping[str, Uuid | None], stale: Collection[str] = ()) -> dict[str, ClusterTopic]:
        """Return the topics of *on_disk* that exist in the cluster. Raises ClusterUnavailable. Ids and settings are
        refreshed after TOPIC_DETAILS_TTL_MS, or at once if a topic is in *stale* or its id on disk differs."""
        try:
            cluster = self._fetch_metadata()
            metadata = cluster.topics
            existing = {name: metadata[name] for name in on_disk if name in metadata and metadata[name].error is None}
            due = [name for name in existing if name in stale or self._needs_refresh(name, on_disk[name])]
            self._fetch_details(due)
        except KafkaException as error:
            raise self._admin.explain_unavailable(error.args[0]) from error
        self._addresses = {node: _format_address(broker) for node, broker in cluster.brokers.items()}
        self.responder = cluster.orig_broker_id if cluster.orig_broker_id in cluster.brokers else None
        self._update_placements(metadata)
        self._details = {name: details for name, details in self._details.items() if name in existing}
        for name in self._details.keys() - self._placements.keys():
            self._placements[name] = _placements(existing[name])
        return {
            name: ClusterTopic(
                id=cached.id,
                compacted=cached.cleanup_policy.is_compacted,
                is_policy_known=cached.cleanup_policy is not CleanupPolicy.UNKNOWN,
                partitions=self._placements[name],
                delete_retention_ms=cached.delete_retention_ms,
                is_tiered=cached.is_tiered,
            )
            for name, cached in self._details.items()
        }

    def _fetch_metadata(self) -> ClusterMetadata:
        """librdkafka keeps choosing a frozen broker for a minute, but never completes a new connection to it."""
        try:
            return self._admin.fetch_metadata()
        except KafkaException as error:
            if error.args[0].code() != KafkaError._TIMED_OUT or len(self._addresses) < 2:
                raise
        self._admin.reconnect(self._addresses.values())
        return self._admin.fetch_metadata()

    def _update_placements(self, metadata: Mapping[str, TopicMetadata]) -> None:
        """Discard what was derived from the topics that have changed. Keeping the rest makes it cheap to compare."""
        before, self._assignments = self._assignments, {name: _assignment(topic) for name, topic in metadata.items()}
        if self._assignments != before:
            self.led_by = _group_by_leader(metadata)
            self.offsets_placements = _placements(metadata[OFFSETS_TOPIC]) if OFFSETS_TOPIC in metadata else {}
            self._placements = {
                name: placements
                for name, placements in self._placements.items()
                if self._assignments.get(name) == before[name]
            }

    @property
    def live_brokers(self) -> Collection[int]:
        """The ids of the brokers in the last metadata."""
        return self._addresses.keys()

    @property
    def has_peers(self) -> bool:
        """Whether the last metadata lists more than one live broker."""
        return len(self._addresses) > 1

    def confirm_led(self, node: int | None) -> frozenset[TopicPartition]:
        """Return the partitions that *node* leads according to another broker, or none if no other responds.

        Call `topics` first. Calls must not overlap.
        """
        metadata = self._peers.fetch_metadata(node, self._addresses)
        return frozenset() if metadata is None else _group_by_leader(metadata.topics).get(node, frozenset())

    def fetch_peer_placements(self, node: int | None, names: Collection[str]) -> dict[str, dict[int, Placement]] | None:
        """Return the partitions of these topics according to a broker other than *node*, or None if none responds.

        Call `topics` first. Calls must not overlap.
        """
        metadata = self._placement_peers.fetch_metadata(node, self._addresses)
        if metadata is None:
            return None
        return {name: _placements(topic) for name, topic in metadata.topics.items() if name in names}

    def fetch_cluster_id(self) -> str:
        """Raises ClusterUnavailable."""
        try:
            return str(self._admin.fetch_metadata().cluster_id)
        except KafkaException as error:
            raise self._admin.explain_unavailable(error.args[0]) from error

    def look_up_topics(self, names: Collection[str]) -> TopicLookup:
        """Request topics by name. Unlike a listing, the response distinguishes a topic that does not exist from one
        that this client may not describe. Raises ClusterUnavailable."""
        topic_ids: dict[str, Uuid | None] = {}
        errors: dict[str, str] = {}
        partition_counts: dict[str, int] = {}
        for name, topic in self._admin.describe_topics(names).items():
            if not isinstance(topic, KafkaError):
                topic_ids[name], partition_counts[name] = topic.id, topic.partitions
            elif topic.code() == KafkaError.UNKNOWN_TOPIC_OR_PART:
                topic_ids[name] = None
            else:
                errors[name] = self._admin.format_error(topic)
        try:
            client = self._admin.open()
            cluster = client.describe_cluster(request_timeout=self._admin.timeout_s).result()
        except KafkaException as error:
            raise self._admin.explain_unavailable(error.args[0]) from error
        return TopicLookup(str(cluster.cluster_id), topic_ids, errors, partition_counts)

    def is_denied(self, topic: str) -> bool:
        """Return whether Kafka states that this client may not describe *topic*."""
        response = self._admin.describe_topics([topic])[topic]
        return isinstance(response, KafkaError) and response.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED

    def find_trimmed(self, names: Collection[str]) -> list[TrimmedTopic]:
        """Return the partitions of these topics that are not known to start at offset 0. Raises ClusterUnavailable."""
        described = {}
        for name, topic in self._admin.describe_topics(names).items():
            if not isinstance(topic, KafkaError):
                described[name] = topic
            elif topic.code() not in _VANISHED:
                raise self._admin.explain_unavailable(topic)
        led = (led for leader, led in self.led_by.items() if leader is not None and leader >= 0)
        queried = [name for partitions in led for name in partitions if name.topic in described]
        starts = omit_errors(self._admin.list_offsets(sorted(queried), OffsetSpec.earliest))
        found = []
        for name, topic in described.items():
            responses = [starts.get(TopicPartition(name, number)) for number in range(topic.partitions)]
            trimmed = tuple(number for number, start in enumerate(responses) if start is not None and start.offset)
            doubtful = tuple(number for number, start in enumerate(responses) if start is None)
            kafka_id = None if topic.id == NO_ID else topic.id
            if trimmed or doubtful:
                found.append(TrimmedTopic(topic=name, kafka_topic_id=kafka_id, partitions=trimmed, doubtful=doubtful))
        return found

    def _needs_refresh(self, name: str, on_disk: Uuid | None) -> bool:
        cached = self._details.get(name)
        if cached is None or (cached.id != NO_ID and on_disk not in (None, cached.id)):
            return True
        may_be_compacted = cached.cleanup_policy.may_be_compacted
        ttl_ms = _SHORT_TTL_MS if may_be_compacted else TOPIC_DETAILS_TTL_MS
        return self._clock.monotonic_ms() - cached.fetched_ms >= ttl_ms

    def _fetch_details(self, names: Sequence[str]) -> None:
        """Refresh the ids and settings of the topics."""
        if not names:
            return
        described, settings = self._admin.describe_topics(names), self._admin.describe_configs(names)
        for name in names:
            before = self._details.pop(name, None)
            try:
                topic_id = require(described[name]).id
                policy, delay_ms, retention_ms = _read_settings(settings[name])
            except KafkaException as error:
                if error.args[0].code() not in _VANISHED:
                    raise
                continue
            is_same_topic = before is not None and before.id == topic_id != NO_ID
            if policy is CleanupPolicy.UNKNOWN and before and is_same_topic and before.cleanup_policy.is_compacted:
                policy, delay_ms = before.cleanup_policy, before.delete_delay_ms  # the permission was revoked
            self._details[name] = _Details(
                self._clock.monotonic_ms(), topic_id, policy, delay_ms, retention_ms, _is_tiered(settings[name])
            )

    def notes(self) -> Iterator[str]:
        """Yield warnings about topic settings that put records at risk or cannot be read."""
        delays = {name: details.delete_delay_ms for name, details in self._details.copy().items()}
        if at_risk := [name for name, delay_ms in delays.items() if delay_ms is not None and delay_ms < _PIN_MS]:
            topics = describe_names("topic", at_risk)
            yield f"{topics}: Kafka may delete a segment before it is pinned; raise file.delete.delay.ms"
        if denied := [name for name, delay_ms in delays.items() if delay_ms is None]:
            topics = describe_names("topic", denied)
            yield f"{topics}: the settings are not archived, because the DescribeConfigs permission is missing"

    def ends(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, EndOffsets]:
        """Query the end offsets in three rounds of requests. Omit the partitions without a responding leader."""
        query, committed = self._admin.list_offsets, IsolationLevel.READ_COMMITTED
        stable = omit_errors(query(partitions, isolation=committed))
        if len(stable) < len(partitions) and self._refresh_leaders():
            stable |= omit_errors(query([name for name in partitions if name not in stable], isolation=committed))
        # Queried second, so that the high watermark is not below the last stable offset.
        readable = omit_errors(query(stable))
        starts = omit_errors(query(readable, OffsetSpec.earliest))
        return {
            name: EndOffsets(
                high_watermark=end.offset,
                last_stable=stable[name].offset,
                leader_epoch=end.leader_epoch,
                log_start=starts[name].offset,
            )
            for name, end in readable.items()
            if name in starts and end.leader_epoch is not None and end.leader_epoch == stable[name].leader_epoch
        }

    def _refresh_leaders(self) -> bool:
        try:
            self._admin.fetch_metadata()
        except KafkaException:
            return False
        return True


def _format_address(broker: BrokerMetadata) -> str:
    return f"[{broker.host}]:{broker.port}" if ":" in str(broker.host) else f"{broker.host}:{broker.port}"


def _read_settings(response: Mapping[str, ConfigEntry] | KafkaError) -> tuple[CleanupPolicy, int | None, int | None]:
    """Return the topic's cleanup policy, delete delay and delete retention, or None for each if access is denied."""
    if isinstance(response, KafkaError) and response.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
        return CleanupPolicy.UNKNOWN, None, None
    found: Mapping[str, Any] = require(response)
    retention_ms = int(found["delete.retention.ms"].value) if "delete.retention.ms" in found else None
    return CleanupPolicy.parse(found["cleanup.policy"].value), int(found["file.delete.delay.ms"].value), retention_ms


def _is_tiered(response: Mapping[str, ConfigEntry] | KafkaError) -> bool:
    entry = None if isinstance(response, KafkaError) else response.get("remote.storage.enable")
    return entry is not None and entry.value == "true"


def _group_by_leader(topics: Mapping[str, TopicMetadata]) -> dict[int | None, frozenset[TopicPartition]]:
    led: dict[int, list[TopicPartition]] = defaultdict(list)
    for name, topic in topics.items():
        for number, partition in topic.partitions.items():
            led[partition.leader].append(TopicPartition(name, number))
    return {leader: frozenset(partitions) for leader, partitions in led.items()}


def _assignment(topic: TopicMetadata) -> _Assignment:
    values: _Assignment = []
    for number, partition in topic.partitions.items():
        values += (number, partition.leader, len(partition.isrs), *partition.isrs)
    return values


def _placements(topic: TopicMetadata) -> dict[int, Placement]:
    return {
        number: Placement(partition.leader if partition.leader >= 0 else None, frozenset(partition.isrs))
        for number, partition in topic.partitions.items()
    }


# --- Asks the other brokers for their view of the cluster. Blocking, and not thread-safe.
# A broker that is cut off from its cluster keeps reporting itself as the leader, with its last end offsets.
_ATTEMPTS: Final = 3
"""librdkafka chooses the broker that responds. A new client starts with one of its bootstrap servers."""


class PeerClient:
    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        self.properties = properties
        """Any thread may replace them."""
        self._timeout_s = timeout_s
        self._admin: KafkaAdmin | None = None
        self._admin_properties: Mapping[str, str] = {}

    def fetch_metadata(self, node: int | None, addresses: Mapping[int, str]) -> ClusterMetadata | None:
        """Return the metadata of a broker other than *node*, or None if none responds. *addresses* are by broker id."""
        servers = ",".join(address for broker, address in sorted(addresses.items()) if broker != node)
        if not servers:
            return None
        wanted = {**self.properties, "bootstrap.servers": servers}
        if self._admin is None or wanted != self._admin_properties:
            if self._admin is not None:
                self._admin.close()
            self._admin = create_admin(wanted, self._timeout_s)
            self._admin_properties = wanted
        for _ in range(_ATTEMPTS):
            try:
                metadata = self._admin.fetch_metadata()
            except KafkaException:
                self._admin.close()  # librdkafka would keep choosing a frozen broker
                return None
            if metadata.orig_broker_id != node:
                return metadata
            self._admin.close()
        return None


# --- Decides whether Kafka has deleted an archived topic. No I/O.
# Only a statement by the cluster is evidence. A topic that is absent from a listing may be hidden by a missing
# permission, and one that is absent from this broker may be on another.
@dataclass(frozen=True, slots=True)
class TopicLookup:
    """A cluster's response to a request for topics by name."""

    cluster_id: str
    topic_ids: Mapping[str, Uuid | None]
    """None if the cluster states that there is no such topic, and NO_ID if it has no topic ids."""
    errors: Mapping[str, str]
    """The error for each other name, such as a missing permission."""
    partition_counts: Mapping[str, int] = field(default_factory=dict)


def is_deleted(topic_id: Uuid, assigned: TopicIdFile, lookup: TopicLookup) -> bool:
    """Return whether *lookup* proves the deletion of the topic that is archived under *topic_id*.

    *assigned* has the ids that tierd assigned to topics of its name. The caller must have checked that the lookup is
    from the archived cluster.
    """
    if assigned.topic not in lookup.topic_ids:
        return False
    kafka_id: Uuid | None = topic_id
    for history in assigned.histories:
        if history.topic_id == topic_id:
            if not history.watched or history.cluster_id != lookup.cluster_id:
                return False
            # A newer history proves nothing: tierd also starts one when it cannot recognize a log.
            kafka_id = history.kafka_topic_id
    current_id = lookup.topic_ids[assigned.topic]
    return current_id is None or (kafka_id is not None and current_id not in (NO_ID, kafka_id))


def is_superseded(topic_id: Uuid, assigned: TopicIdFile) -> bool:
    """Return whether watch mode has given a later id to the name, so that *topic_id* gets no further records."""
    watched = [history.topic_id for history in assigned.histories if history.watched]
    return topic_id in watched[:-1]


# --- Opens the two sources of information about the watched Kafka broker: its log directories and its cluster.
@dataclass(frozen=True, slots=True)
class BrokerAccess:
    log_dirs: WatchedLogDirs
    cluster: ClusterClient


def open_broker_access(options: WatchOptions, node_id: int, disk: Disk, clock: Clock) -> BrokerAccess:
    """Open the Kafka broker's log directories and create the admin client for its cluster.

    Blocking. Raises what the constructors of `WatchedLogDirs` and `ClusterClient` raise.
    """
    pin_dirs = dict(zip(options.log_dirs, options.pin_dirs, strict=True))
    log_dirs = WatchedLogDirs(pin_dirs, node_id, disk, by_links=options.pin_by_links)
    return BrokerAccess(log_dirs, ClusterClient(options.client, clock))
