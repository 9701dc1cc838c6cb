"""The connection of `tierd replay` to the target cluster, and its requests about topics. Blocking, with time limits."""

import math
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing
from functools import partial
from types import MappingProxyType
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigEntry, ConfigResource, ConfigSource, NewTopic, OffsetSpec

from tierd.base import ids
from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.text import printable
from tierd.kafka_client.admin import DENIED, KafkaAdmin, attempt, describe_names, require
from tierd.kafka_client.cluster_requests import ClusterRequests, ErrorResponse, ListedGroup, UnsupportedLogin
from tierd.kafka_client.java_login import JAAS
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed, UnsupportedRequest
from tierd.recovery.replay.progress import ProgressRecord, target_of
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.storage.format.records import Record

Offsets = dict[str, dict[int, int]]
"""By topic and partition."""

_DEFAULTS = {"client.id": "tierd-replay", "allow.auto.create.topics": "false"}
_SILENT = {"log_level": "0", "log.queue": "true"}
"""librdkafka logs fatal errors at any level. They are raised too, so they go to a queue that is never read."""
POLL_S = 0.05
_BATCH = 100
"""The topics or groups in one request, or in one set of concurrent requests."""
_MAX_NEW_PARTITIONS = 5_000
"""A KRaft controller refuses a request that needs 10,000 metadata records."""
_PARTITION_QUOTA = "the target's quota on new partitions (controller_mutation_rate)"
_LONG_THROTTLE_S = 0.5
_QUOTA_RETRY_S = 1.0
_MAX_QUOTA_REFUSAL_S = 900
"""MSK Serverless counts new partitions over five minutes."""
_IAM_RETRY_S = 3.0
"""MSK reports too many new connections as a failed IAM login, with the error code of wrong credentials."""
UNREACHABLE = (KafkaError._TIMED_OUT, KafkaError._TRANSPORT)
REFUSED_SETTINGS = (KafkaError.INVALID_CONFIG, KafkaError.POLICY_VIOLATION, KafkaError.INVALID_REQUEST)
"""MSK Express is reported to use the last one."""
_MISCONFIGURED = (KafkaError._AUTHENTICATION, KafkaError._SSL)
_UNKNOWN_TOPIC = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError._UNKNOWN_PARTITION)
TRANSIENT = (
    *_UNKNOWN_TOPIC,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.OFFSET_NOT_AVAILABLE,
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError._TRANSPORT,
)


class TargetError(TierdError):
    """A request to the target has failed. `code` is librdkafka's."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


class TargetCluster:
    """A client of the Kafka cluster that the records are produced to. All methods raise TargetError."""

    def __init__(
        self,
        servers: str,
        properties: Mapping[str, str],
        timeout_s: float,
        clock: Clock,
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Raises UsageError if librdkafka rejects *properties*."""
        self.servers, self.properties, self.timeout_s, self.clock = servers, properties, timeout_s, clock
        self._warn = warn
        self._throttled_until_ms = clock.monotonic_ms()
        self._admin = KafkaAdmin(self._settings({}, {}), timeout_s, "invalid client properties")
        self.call("connect to the cluster", self._admin.open)
        self.format_error = self._admin.format_error
        self.broker_ids: list[int] = []
        self.admin_properties = self._admin.properties

    @property
    def admin_client(self) -> AdminClient:
        """The admin client of the target. It is replaced after a certificate has been renewed."""
        return self.call("connect to the cluster", self._admin.open)

    def _settings(self, defaults: Mapping[str, str], required: Mapping[str, str]) -> dict[str, str]:
        logging = {} if "debug" in self.properties else _SILENT
        return {**_DEFAULTS, **logging, **defaults, **self.properties, **required, "bootstrap.servers": self.servers}

    def new_client[T](self, kind: Callable[[Any], T], defaults: Mapping[str, str], required: Mapping[str, str]) -> T:
        settings = self._settings(defaults, required)
        return self.call("connect to the cluster", lambda: self._admin.create_client(kind, settings))

    def explain(self, action: str, error: KafkaError) -> TargetError:
        text = f"cannot {action} at {printable(self.servers)}: {self._admin.format_error(error)}"
        if error.code() in DENIED:
            text += "; docs/setup/kafka-connections.md lists the ACLs, and a tierd accepts writes only in own mode"
        elif (cause := self._admin.find_cause(error)) is not None:
            text += f"; last connection error: {self._admin.format_error(cause)}"
        return TargetError(text, error.code())

    def connect(self) -> str:
        """Wait for a response and return the cluster id. A failed TLS handshake or authentication ends the wait."""
        response = self.admin_client.describe_cluster(request_timeout=self.timeout_s)
        retry_until_ms = self.deadline_ms(_IAM_RETRY_S if JAAS in self.admin_properties else 0)
        while not wait([response], POLL_S).done:
            self._admin.poll()
            cause = self._admin.connection_error
            if cause is not None and cause.code() in _MISCONFIGURED and self.clock.monotonic_ms() >= retry_until_ms:
                raise self.explain("connect to the cluster", cause)
        try:
            cluster = response.result()
        except KafkaException as error:
            failure = self.explain("connect to the cluster", error.args[0])
            if self._admin.connection_error is not None:
                raise failure from None
            # librdkafka does not report that a listener has closed the connection.
            protocol = self.properties.get("security.protocol", "PLAINTEXT")
            hint = f"check that this is a Kafka listener for security.protocol={protocol}; -X debug=broker has details"
            raise TargetError(f"{failure}; {hint}", failure.code) from None
        self._admin.connection_error = None
        self.broker_ids = [node.id for node in cluster.nodes]
        return str(cluster.cluster_id)

    def call[T](self, action: str, request: Callable[[], T]) -> T:
        """Repeat *request* while it fails with a transient error, until the timeout."""
        results: dict[None, T | KafkaError] = self.call_each([None], lambda _: {None: attempt(request)})
        result = results[None]
        if isinstance(result, KafkaError):
            raise self.explain(action, result)
        return result

    def call_each[K, T](
        self,
        keys: Iterable[K],
        request: Callable[[list[K]], Mapping[K, T | KafkaError]],
        final: Collection[int] = (),
        size: int = _BATCH,
    ) -> dict[K, T | KafkaError]:
        """Request *size* keys at a time. Repeat those with a transient error that is not *final*, until the timeout."""
        remaining, results = list(keys), dict[K, T | KafkaError]()
        for start in range(0, len(remaining), size):
            pending, deadline_ms = remaining[start : start + size], self.deadline_ms(self.timeout_s)
            while True:
                results |= request(pending)
                errors = {key: error for key in pending if isinstance(error := results[key], KafkaError)}
                pending = [
                    key for key, error in errors.items() if error.code() in TRANSIENT and error.code() not in final
                ]
                if not pending or self.clock.monotonic_ms() >= deadline_ms:
                    break
                time.sleep(POLL_S)
            if unanswered := [error for error in errors.values() if error.code() in UNREACHABLE]:
                return results | dict.fromkeys(remaining[start + size :], unanswered[0])
        return results

    def deadline_ms(self, timeout_s: float) -> float:
        return self.clock.monotonic_ms() + 1000 * timeout_s

    def broker_settings(self) -> dict[str, str]:
        """Return the settings of one broker, or none if they are hidden. Call `connect` first."""
        resource = ConfigResource(ConfigResource.Type.BROKER, str(min(self.broker_ids, default=0)))
        entries = attempt(
            lambda: only_result(self.admin_client.describe_configs([resource], request_timeout=self.timeout_s))
        )
        return {} if isinstance(entries, KafkaError) else _values(entries)

    def list_topics(self) -> set[str]:
        """Return the names of those that the user may describe."""
        return set(self.call("list the topics", self._admin.fetch_metadata).topics)

    def find_topics(self, names: Iterable[str], *, are_new: bool = False) -> dict[str, TargetTopic]:
        """Omit the topics that do not exist. With *are_new*, wait for them instead."""
        return {name: unless_error(topic) for name, topic in self.describe_topics(names, are_new=are_new).items()}

    def describe_topics(self, names: Iterable[str], *, are_new: bool = False) -> dict[str, TargetTopic | TargetError]:
        """Like `find_topics`, but return the error of a single topic, such as a missing ACL."""
        found, absent = dict[str, TargetTopic | TargetError](), () if are_new else _UNKNOWN_TOPIC
        for name, topic in self.call_each(names, self._describe, absent).items():
            if not isinstance(topic, KafkaError):
                found[name] = topic
            elif topic.code() not in absent:
                found[name] = failure = self.explain(f"describe topic {name}", topic)
                if failure.code in UNREACHABLE:
                    raise failure
        return found

    def _describe(self, names: list[str]) -> dict[str, TargetTopic | KafkaError]:
        topics = self._admin.describe_topics(names)
        known = [name for name in names if not isinstance(topics[name], KafkaError)]
        configs = self._admin.describe_configs(known) if known else {}

        def combine(name: str) -> TargetTopic:
            topic = require(topics[name])
            topic_id = None if topic.id == ids.NO_ID else str(topic.id)
            entries = require(configs[name])
            overridden = frozenset(key for key, entry in entries.items() if _is_topic_setting(entry))
            return TargetTopic(
                name,
                topic_id,
                topic.partitions,
                _values(entries),
                replicas=topic.replication_factor,
                overridden=overridden,
            )

        return {name: attempt(combine, name) for name in names}

    def create_topics(self, planned: Sequence[TargetTopic], *, validate_only: bool) -> dict[str, KafkaError]:
        """Create the topics that do not exist, and return the errors of those that the cluster refuses.

        It waits for a quota on new partitions, which Kafka also charges for a validation.
        """
        topics = {
            item.name: NewTopic(
                item.name, item.partitions, item.requested_replicas or -1, config=dict(item.requested or {})
            )
            for item in planned
        }

        def check(name: str, response: Future[None]) -> None:
            try:
                response.result()
            except KafkaException as error:
                if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                    raise
                require(self._describe([name])[name])  # a transient error while a ZooKeeper cluster is deleting it

        def request(names: list[str]) -> dict[str, KafkaError | None]:
            batch = [topics[name] for name in names]
            self._await_throttle()
            responses = self.admin_client.create_topics(
                batch, validate_only=validate_only, request_timeout=self.timeout_s
            )
            wait(responses.values())
            self._note_throttle()
            return {name: attempt(check, name, response) for name, response in responses.items()}

        size = max(1, min(_BATCH, _MAX_NEW_PARTITIONS // max((item.partitions for item in planned), default=1)))
        results = self.call_each(topics, partial(self._repeat_over_quota, request), size=size)
        return self._select_refusals("create", results)

    def _select_refusals(self, action: str, results: Mapping[str, KafkaError | None]) -> dict[str, KafkaError]:
        """Return the errors by topic, but raise one that shows the cluster to be unreachable."""
        errors = {name: error for name, error in results.items() if error is not None}
        for name, error in errors.items():
            if error.code() in UNREACHABLE:
                raise self.explain(f"{action} topic {name}", error)
        return errors

    def _note_throttle(self) -> None:
        """A broker ignores a connection that has exceeded the quota, although only the next creation has to wait."""
        self._admin.poll()
        delay_s, self._admin.throttle_s = self._admin.throttle_s, 0.0
        self._throttled_until_ms = self.clock.monotonic_ms() + math.ceil(1000 * delay_s)
        if delay_s >= _LONG_THROTTLE_S:
            self._admin.close()

    def _await_throttle(self) -> None:
        delay_s = (self._throttled_until_ms - self.clock.monotonic_ms()) / 1000
        if delay_s >= _LONG_THROTTLE_S:
            self._warn(f"waiting {math.ceil(delay_s)} s for {_PARTITION_QUOTA}")
        if delay_s > 0:
            time.sleep(delay_s)

    def _repeat_over_quota(
        self, request: Callable[[list[str]], dict[str, KafkaError | None]], names: list[str]
    ) -> dict[str, KafkaError | None]:
        """Repeat *request* for the topics that a quota refuses, until none has been accepted for a long time."""
        results, deadline_ms = request(names), self.deadline_ms(_MAX_QUOTA_REFUSAL_S)
        while refused := [name for name in names if _is_over_quota(results[name])]:
            if len(refused) < len(names):
                names, deadline_ms = refused, self.deadline_ms(_MAX_QUOTA_REFUSAL_S)
            elif self.clock.monotonic_ms() >= deadline_ms:
                break
            self._warn(f"waiting for {_PARTITION_QUOTA}")
            time.sleep(_QUOTA_RETRY_S)
            results |= request(names)
        return results

    def alter_settings(
        self, changes: Mapping[str, Mapping[str, str | None]], *, validate_only: bool
    ) -> dict[str, KafkaError]:
        """Apply the *changes* of each topic, and return the errors of those that the cluster refuses."""

        def request(names: list[str]) -> dict[str, KafkaError | None]:
            return self._admin.alter_configs({name: changes[name] for name in names}, validate_only=validate_only)

        return self._select_refusals("alter", self.call_each(changes, request))

    def start_offsets(self, topics: Sequence[TargetTopic]) -> Offsets:
        return self._list_offsets(topics, OffsetSpec.earliest, IsolationLevel.READ_UNCOMMITTED)

    def end_offsets(self, topics: Sequence[TargetTopic]) -> Offsets:
        return self._list_offsets(topics, OffsetSpec.latest, IsolationLevel.READ_UNCOMMITTED)

    def stable_offsets(self, topics: Sequence[TargetTopic]) -> Offsets:
        return self._list_offsets(topics, OffsetSpec.latest, IsolationLevel.READ_COMMITTED)

    def _list_offsets(self, topics: Sequence[TargetTopic], spec: Any, isolation: Any) -> Offsets:
        def request(names: list[ids.TopicPartition]) -> Mapping[ids.TopicPartition, Any]:
            attempt(self._admin.fetch_metadata, topics[0].name if len(topics) == 1 else None)  # refreshes the leaders
            return self._admin.list_offsets(names, spec, isolation)

        partitions = [ids.TopicPartition(topic.name, number) for topic in topics for number in range(topic.partitions)]
        found: Offsets = {topic.name: {} for topic in topics}
        for name, result in self.call_each(partitions, request, size=30 * _BATCH).items():
            if isinstance(result, KafkaError):
                raise self.explain(f"list the offsets of {name.topic}", result)
            found[name.topic][name.partition] = result.offset
        return found

    def await_transactions(
        self, topics: Sequence[TargetTopic], ends: Mapping[str, Mapping[int, int]], timeout_s: float
    ) -> set[str]:
        """Wait until the transactions below *ends* have ended. Return the topics in which one is still open."""
        deadline_ms, delay_s = self.deadline_ms(timeout_s), POLL_S / 10
        while True:
            stable = self.stable_offsets(topics)
            topics = [item for item in topics if any(stable[item.name][n] < at for n, at in ends[item.name].items())]
            if not topics or self.clock.monotonic_ms() >= deadline_ms:
                return {topic.name for topic in topics}
            time.sleep(delay_s := min(2 * delay_s, 4 * POLL_S))

    def await_steady_ends(
        self, topics: Sequence[TargetTopic], ends: Mapping[str, Mapping[int, int]], steady_s: float, timeout_s: float
    ) -> Offsets:
        """Return the end offsets once they have not changed for *steady_s*, or after the timeout. They were *ends*."""
        deadline_ms = self.deadline_ms(timeout_s)
        while True:
            time.sleep(steady_s)
            current = self.end_offsets(topics)
            if current == ends or self.clock.monotonic_ms() >= deadline_ms:
                return current
            ends = current


def unless_error[T](outcome: T | TierdError) -> T:
    """Return one topic's result of a request about many, or raise its error."""
    if isinstance(outcome, TierdError):
        raise outcome
    return outcome


def _is_over_quota(error: KafkaError | None) -> bool:
    return error is not None and error.code() == KafkaError.THROTTLING_QUOTA_EXCEEDED


def _values(entries: Mapping[str, ConfigEntry]) -> dict[str, str]:
    return {name: entry.value for name, entry in entries.items() if entry.value is not None}


def _is_topic_setting(entry: ConfigEntry) -> bool:
    # confluent-kafka returns the number, which another service may take from outside the enum.
    return entry.source in (ConfigSource.DYNAMIC_TOPIC_CONFIG, ConfigSource.DYNAMIC_TOPIC_CONFIG.value)


def only_result(responses: Mapping[Any, Future[Any]]) -> Any:
    (response,) = responses.values()
    return response.result()


# --- Sends the target cluster the requests that librdkafka lacks, with the retries and errors of the others. Blocking.
_STATES_WITHOUT_MEMBERS = ("Empty", "Dead", "")


class TargetRequests:
    """A client for the requests to the target that librdkafka lacks. It connects on first use."""

    def __init__(self, cluster: TargetCluster) -> None:
        self._cluster = cluster
        self._client = ClusterRequests({**cluster.properties, "bootstrap.servers": cluster.servers}, cluster.timeout_s)

    def call[T](self, action: str, request: Callable[[ClusterRequests], T]) -> T:
        """Like `TargetCluster.call`. Raises TargetError."""
        return self._cluster.call(action, lambda: self.send_once(request))

    def send_once[T](self, request: Callable[[ClusterRequests], T]) -> T:
        """Raises KafkaException."""
        try:
            return request(self._client)
        except RequestFailed as failure:
            raise KafkaException(KafkaError(_find_code(failure), str(failure))) from None

    def list_groups(self) -> Mapping[str, ListedGroup]:
        """Return the groups of every type. Raises TargetError unless all brokers respond."""

        def list_all(client: ClusterRequests) -> Mapping[str, ListedGroup]:
            listing = client.list_groups()
            if listing.failures:
                raise listing.failures[0]
            return listing.groups

        return self.call("list the groups", list_all)

    def find_active(self, groups: Iterable[str]) -> set[str]:
        """Return those that are known to have members. The cluster refuses to set their offsets in any case."""
        names = set(groups)
        try:
            listed = self.list_groups() if names else {}
        except TargetError:
            return set()
        return {name for name in names & listed.keys() if listed[name].state not in _STATES_WITHOUT_MEMBERS}


def _find_code(failure: RequestFailed) -> int:
    if isinstance(failure, ErrorResponse):
        return failure.code
    if isinstance(failure, UnsupportedRequest | UnsupportedLogin):
        return KafkaError._UNSUPPORTED_FEATURE
    return KafkaError._AUTHENTICATION if isinstance(failure, AuthenticationFailed) else KafkaError._TRANSPORT


# --- Reads the committed records of the target cluster, and writes progress records that belong to no transaction.
# Blocking, with time limits. Everything here raises TargetError.
_EOF = KafkaError._PARTITION_EOF
_MARKER_WAIT_S = 5
_CONSUMER = {
    "group.id": "tierd-replay",  # required by the client, but never joined
    "enable.auto.commit": "false",
    "enable.partition.eof": "true",
    "isolation.level": "read_committed",
    "auto.offset.reset": "earliest",
    "fetch.wait.max.ms": "10",
    "fetch.queue.backoff.ms": "10",
    "queued.max.messages.kbytes": "8192",
    "fetch.max.bytes": "8388608",
}
_PRODUCER = {
    "acks": "all",
    "enable.idempotence": "false",
    "max.in.flight": "1",
    "compression.type": "none",
    "linger.ms": "0",
    "queue.buffering.max.messages": "0",
}


def find_nonempty(
    cluster: TargetCluster, topics: Sequence[TargetTopic], below: Mapping[tuple[str, int], int] = MappingProxyType({})
) -> set[str]:
    """Return the names of the topics that have a committed record. *below* limits the offsets of some partitions."""
    found = set()
    for message in _read_committed(cluster, topics, first_only=True):
        topic = message.topic() or ""
        stop = below.get((topic, message.partition() or 0))
        if stop is None or (message.offset() or 0) < stop:
            found.add(topic)
    return found


def find_with_records_from(
    cluster: TargetCluster, topics: Sequence[TargetTopic], starts: Mapping[tuple[str, int], int]
) -> set[str]:
    """Return the names of the topics that have a committed record at or after one of the offsets *starts*."""
    return {message.topic() or "" for message in _read_committed(cluster, topics, starts, first_only=True)}


def read_records(cluster: TargetCluster, topic: TargetTopic) -> list[tuple[int, bytes | None, bytes | None]]:
    """Return the offset, key and value of each committed record of a small topic."""
    return [(message.offset() or 0, message.key(), message.value()) for message in _read_committed(cluster, [topic])]


def read_from(cluster: TargetCluster, topic: TargetTopic, starts: Mapping[int, int]) -> Iterator[tuple[int, Record]]:
    """Yield the partition and each committed record from the offsets *starts* on, without its headers."""
    for item in _read_committed(cluster, [topic], {(topic.name, number): start for number, start in starts.items()}):
        yield item.partition() or 0, Record(item.offset() or 0, item.timestamp()[1], item.key(), item.value())


def pass_markers(
    cluster: TargetCluster, topics: Sequence[TargetTopic], span_ends: Offsets, committed: Container[tuple[str, int]]
) -> Offsets:
    """Return *span_ends*, moved past the markers and the aborted records that follow them.

    *committed* has the partitions whose last span this run has written in a transaction. If one offset follows it, that
    is its marker, and need not be read. The offsets stay as they are if the topics cannot be read.
    """
    if committed:  # a commit returns before its markers are written
        cluster.await_transactions(topics, span_ends, _MARKER_WAIT_S)
    stable, ends = cluster.stable_offsets(topics), cluster.end_offsets(topics)
    passed = {name: {n: max(at, stable[name][n]) for n, at in row.items()} for name, row in span_ends.items()}
    unknown = {
        (name, number): start
        for name, row in span_ends.items()
        for number, start in row.items()
        if start < stable[name][number] and not ((name, number) in committed and ends[name][number] == start + 1)
    }
    try:
        for message in _read_committed(cluster, topics, unknown, first_only=True) if unknown else ():
            row, number = passed[message.topic() or ""], message.partition() or 0
            row[number] = min(row[number], message.offset() or 0)
    except TargetError:  # resuming must not need the permission to read the target
        for (name, number), start in unknown.items():
            passed[name][number] = start
    return passed


def find_final_marker(cluster: TargetCluster, topic: TargetTopic, partition: int) -> int | None:
    """Return the last offset of a partition that is not empty, unless it is that of a committed record."""
    last_offset = cluster.end_offsets([topic])[topic.name][partition] - 1
    if last_offset < cluster.start_offsets([topic])[topic.name][partition]:
        return None
    return None if list(read_from(cluster, topic, {partition: last_offset})) else last_offset


def read_progress(
    cluster: TargetCluster, topic: TargetTopic, targets: Iterable[str]
) -> dict[str, list[ProgressRecord]]:
    """Return the committed records of the progress topic for each of the *targets*, as compaction would leave them."""
    found: dict[str, dict[bytes, bytes]] = {name: {} for name in targets}
    for message in _read_committed(cluster, [topic]):
        latest = found.get(target_of(key := message.key() or b""), {})
        latest.pop(key, None)  # the order of the last writes decides what a restart discards
        if (value := message.value()) is not None:
            latest[key] = value
    return {name: list(latest.items()) for name, latest in found.items()}


def _read_committed(
    cluster: TargetCluster,
    topics: Sequence[TargetTopic],
    starts: Mapping[tuple[str, int], int] | None = None,
    *,
    first_only: bool = False,
) -> Iterator[Message]:
    """Yield the committed records at least up to the current last stable offsets, or the first of each partition.

    *starts* selects the partitions and their first offsets. By default, all are read from the beginning.
    """
    stable = cluster.stable_offsets(topics)
    stops = {(name, number): stop for name in stable for number, stop in stable[name].items() if stop}
    starts = dict.fromkeys(stops, OFFSET_BEGINNING) if starts is None else starts
    stops = {name: stop for name, stop in stops.items() if name in starts and starts[name] < stop}
    if not stops:
        return
    action = f"read {describe_names('topic', stable)}"
    with closing(cluster.new_client(Consumer, {}, _CONSUMER)) as consumer:
        cluster.call(action, lambda: consumer.list_topics(topics[0].name, cluster.timeout_s))
        consumer.assign([TopicPartition(*name, starts[name]) for name in stops])
        positions, deadline_ms = None, cluster.deadline_ms(cluster.timeout_s)
        while stops:
            if (message := consumer.poll(POLL_S)) is not None:
                topic, number, error = message.topic() or "", message.partition() or 0, message.error()
                if error is None:
                    yield message
                    if first_only:
                        consumer.pause([TopicPartition(topic, number)])
                        stops.pop((topic, number), None)
                elif error.code() == _EOF and (message.offset() or 0) >= stops.get((topic, number), 0):
                    stops.pop((topic, number), None)
                elif error.code() not in (_EOF, KafkaError.GROUP_AUTHORIZATION_FAILED, *TRANSIENT):
                    raise cluster.explain(action, error)
            if cluster.clock.monotonic_ms() >= deadline_ms:  # aborted records advance only the position
                before, positions = positions, [item.offset for item in consumer.position(consumer.assignment())]
                if positions == before:
                    raise cluster.explain(action, KafkaError(KafkaError._TIMED_OUT))
                deadline_ms = cluster.deadline_ms(cluster.timeout_s)


class ProgressAppender:
    """Appends to the progress topic without a transaction. It connects on first use."""

    def __init__(self, cluster: TargetCluster, topic: str) -> None:
        self._cluster, self._topic = cluster, topic
        self._producer: Producer | None = None

    def append(self, records: Sequence[ProgressRecord]) -> None:
        """Wait until the *records* are stored."""
        if not records:
            return
        cluster, topic = self._cluster, self._topic
        if self._producer is None:
            timeout = {"message.timeout.ms": str(int(1000 * cluster.timeout_s))}
            self._producer = cluster.new_client(Producer, {}, _PRODUCER | timeout)
        producer, results = self._producer, list[KafkaError | None]()
        try:
            producer.list_topics(topic, cluster.timeout_s)
            for key, value in records:
                producer.produce(topic, value, key, 0, on_delivery=lambda error, _: results.append(error))
            while len(results) < len(records):
                producer.poll(POLL_S)
            for result in results:
                require(result)
        except KafkaException as error:
            raise cluster.explain(f"write to topic {topic}", error.args[0]) from None
