"""The requests of `tierd replay` to the target cluster, apart from sending records. Blocking, with time limits."""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing
from typing import Any, TypeVar

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import ConfigEntry, ConfigResource, NewTopic, OffsetSpec

from tierd.base import ids
from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.kafka_client.admin import DENIED, KafkaAdmin, describe_names, require
from tierd.kafka_client.group_offset_client import GroupOffset, GroupOffsetClient
from tierd.remote.status.failures import printable
from tierd.tools.replay.progress import ProgressRecord, target_of
from tierd.tools.replay.target_policy import TargetTopic

K = TypeVar("K")
T = TypeVar("T")
Offsets = dict[str, dict[int, int]]
"""By topic and partition."""

_DEFAULTS = {"client.id": "tierd-replay", "allow.auto.create.topics": "false"}
_SILENT = {"log_level": "0", "log.queue": "true"}
"""librdkafka logs fatal errors at any level. They are raised too, so they go to a queue that is never read."""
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
_PRODUCER = {"acks": "all", "enable.idempotence": "false", "max.in.flight": "1", "compression.type": "none"}
_POLL_S = 0.05
_BATCH = 100
"""The topics or groups in one request, or in one set of concurrent requests."""
_MAX_NEW_PARTITIONS = 5_000
"""A KRaft controller refuses a request that needs 10,000 metadata records."""
_REFUSED = (KafkaError.INVALID_CONFIG, KafkaError.POLICY_VIOLATION)
UNREACHABLE = (KafkaError._TIMED_OUT, KafkaError._TRANSPORT)
_MISCONFIGURED = (KafkaError._AUTHENTICATION, KafkaError._SSL)
_UNKNOWN_TOPIC = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError._UNKNOWN_PARTITION)
_TRANSIENT = (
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

    def __init__(self, servers: str, properties: Mapping[str, str], timeout_s: float, clock: Clock) -> None:
        """Raises UsageError if librdkafka rejects *properties*."""
        self.servers, self.properties, self.timeout_s, self._clock = servers, properties, timeout_s, clock
        self._admin = KafkaAdmin(self._settings({}, {}), timeout_s, "invalid client properties")
        self._client = self._call("connect to the cluster", self._admin.open)
        self.format_error = self._admin.format_error
        self.broker_ids: list[int] = []
        self._producer: Producer | None = None
        self._offsets = GroupOffsetClient(self._admin.properties, timeout_s)

    def _settings(self, defaults: Mapping[str, str], required: Mapping[str, str]) -> dict[str, str]:
        logging = {} if "debug" in self.properties else _SILENT
        return {**_DEFAULTS, **logging, **defaults, **self.properties, **required, "bootstrap.servers": self.servers}

    def new_client(self, kind: Callable[[Any], T], defaults: Mapping[str, str], required: Mapping[str, str]) -> T:
        settings = self._settings(defaults, required)
        return self._call("connect to the cluster", lambda: self._admin.create_client(kind, settings))

    def explain(self, action: str, error: KafkaError) -> TargetError:
        text = f"cannot {action} at {printable(self.servers)}: {self._admin.format_error(error)}"
        if error.code() in DENIED:
            text += "; docs/kafka-connections.md lists the required ACLs, and a tierd accepts writes only in own mode"
        elif (cause := self._admin.find_cause(error)) is not None:
            text += f"; last connection error: {self._admin.format_error(cause)}"
        return TargetError(text, error.code())

    def connect(self) -> str:
        """Wait for a response and return the cluster id. A failed TLS handshake or authentication ends the wait."""
        response = self._client.describe_cluster(request_timeout=self.timeout_s)
        while not wait([response], _POLL_S).done:
            self._admin.poll()
            if (cause := self._admin.connection_error) is not None and cause.code() in _MISCONFIGURED:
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

    def _call(self, action: str, request: Callable[[], T]) -> T:
        """Repeat *request* while it fails with a transient error, until the timeout."""
        results: dict[None, T | KafkaError] = self._call_each([None], lambda _: {None: _attempt(request)})
        result = results[None]
        if isinstance(result, KafkaError):
            raise self.explain(action, result)
        return result

    def _call_each(
        self,
        keys: Iterable[K],
        request: Callable[[list[K]], Mapping[K, T | KafkaError]],
        final: Collection[int] = (),
        size: int = _BATCH,
    ) -> dict[K, T | KafkaError]:
        """Request *size* keys at a time. Repeat those with a transient error that is not *final*, until the timeout."""
        remaining, results = list(keys), dict[K, T | KafkaError]()
        for start in range(0, len(remaining), size):
            pending, deadline_ms = remaining[start : start + size], self._deadline_ms(self.timeout_s)
            while True:
                results |= request(pending)
                errors = {key: error for key in pending if isinstance(error := results[key], KafkaError)}
                pending = [
                    key for key, error in errors.items() if error.code() in _TRANSIENT and error.code() not in final
                ]
                if not pending or self._clock.monotonic_ms() >= deadline_ms:
                    break
                time.sleep(_POLL_S)
            if unanswered := [error for error in errors.values() if error.code() in UNREACHABLE]:
                return results | dict.fromkeys(remaining[start + size :], unanswered[0])
        return results

    def _deadline_ms(self, timeout_s: float) -> float:
        return self._clock.monotonic_ms() + 1000 * timeout_s

    def broker_settings(self) -> dict[str, str]:
        """Return the settings of one broker, or none if they are hidden. Call `connect` first."""
        resource = ConfigResource(ConfigResource.Type.BROKER, str(min(self.broker_ids, default=0)))
        entries = _attempt(lambda: _only(self._client.describe_configs([resource], request_timeout=self.timeout_s)))
        return {} if isinstance(entries, KafkaError) else _values(entries)

    def find_topics(self, names: Iterable[str], *, are_new: bool = False) -> dict[str, TargetTopic]:
        """Omit the topics that do not exist. With *are_new*, wait for them instead."""
        found, absent = {}, () if are_new else _UNKNOWN_TOPIC
        for name, topic in self._call_each(names, self._describe, absent).items():
            if not isinstance(topic, KafkaError):
                found[name] = topic
            elif topic.code() not in absent:
                raise self.explain(f"describe topic {name}", topic)
        return found

    def _describe(self, names: list[str]) -> dict[str, TargetTopic | KafkaError]:
        topics = self._admin.describe_topics(names)
        known = [name for name in names if not isinstance(topics[name], KafkaError)]
        configs = self._admin.describe_configs(known) if known else {}

        def combine(name: str) -> TargetTopic:
            topic = require(topics[name])
            topic_id = None if topic.id == ids.NO_ID else str(topic.id)
            return TargetTopic(name, topic_id, topic.partitions, _values(require(configs[name])))

        return {name: _attempt(combine, name) for name in names}

    def create_topics(self, planned: Sequence[TargetTopic], *, validate_only: bool) -> dict[str, KafkaError]:
        """Create the topics that do not exist, and return the errors of those that a policy or setting prevents."""
        topics = {
            item.name: NewTopic(item.name, item.partitions, config=dict(item.requested or {})) for item in planned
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
            responses = self._client.create_topics(batch, validate_only=validate_only, request_timeout=self.timeout_s)
            return {name: _attempt(check, name, response) for name, response in responses.items()}

        size = max(1, min(_BATCH, _MAX_NEW_PARTITIONS // max((item.partitions for item in planned), default=1)))
        errors = {
            name: error for name, error in self._call_each(topics, request, size=size).items() if error is not None
        }
        for name, error in errors.items():
            if error.code() not in _REFUSED:
                raise self.explain(f"create topic {name}", error)
        return errors

    def start_offsets(self, topics: Sequence[TargetTopic]) -> Offsets:
        return self._list_offsets(topics, OffsetSpec.earliest, IsolationLevel.READ_UNCOMMITTED)

    def end_offsets(self, topics: Sequence[TargetTopic]) -> Offsets:
        return self._list_offsets(topics, OffsetSpec.latest, IsolationLevel.READ_UNCOMMITTED)

    def _stable_offsets(self, topics: Sequence[TargetTopic]) -> Offsets:
        return self._list_offsets(topics, OffsetSpec.latest, IsolationLevel.READ_COMMITTED)

    def _list_offsets(self, topics: Sequence[TargetTopic], spec: Any, isolation: Any) -> Offsets:
        def request(names: list[ids.TopicPartition]) -> Mapping[ids.TopicPartition, Any]:
            _attempt(self._admin.fetch_metadata, topics[0].name if len(topics) == 1 else None)  # refreshes the leaders
            return self._admin.list_offsets(names, spec, isolation)

        partitions = [ids.TopicPartition(topic.name, number) for topic in topics for number in range(topic.partitions)]
        found: Offsets = {topic.name: {} for topic in topics}
        for name, result in self._call_each(partitions, request, size=30 * _BATCH).items():
            if isinstance(result, KafkaError):
                raise self.explain(f"list the offsets of {name.topic}", result)
            found[name.topic][name.partition] = result.offset
        return found

    def await_transactions(
        self, topics: Sequence[TargetTopic], ends: Mapping[str, Mapping[int, int]], timeout_s: float
    ) -> set[str]:
        """Wait until the transactions below *ends* have ended. Return the topics in which one is still open."""
        deadline_ms = self._deadline_ms(timeout_s)
        while True:
            stable = self._stable_offsets(topics)
            topics = [item for item in topics if any(at < ends[item.name][n] for n, at in stable[item.name].items())]
            if not topics or self._clock.monotonic_ms() >= deadline_ms:
                return {topic.name for topic in topics}
            time.sleep(4 * _POLL_S)

    def _read_committed(self, topics: Sequence[TargetTopic], *, first_only: bool = False) -> Iterator[Message]:
        """Yield the committed records at least up to the current last stable offsets, or one of each topic."""
        stable = self._stable_offsets(topics)
        stops = {(name, number): stop for name in stable for number, stop in stable[name].items() if stop}
        if not stops:
            return
        action = f"read {describe_names('topic', stable)}"
        with closing(self.new_client(Consumer, {}, _CONSUMER)) as consumer:
            self._call(action, lambda: consumer.list_topics(topics[0].name, self.timeout_s))
            consumer.assign([TopicPartition(*name, OFFSET_BEGINNING) for name in stops])
            positions, deadline_ms = None, self._deadline_ms(self.timeout_s)
            while stops:
                message = consumer.poll(_POLL_S)
                if message is None or (error := message.error()) is None:
                    yield from () if message is None else (message,)
                    if first_only and message is not None:
                        consumer.pause([TopicPartition(*name) for name in stops if name[0] == message.topic()])
                        stops = {name: stop for name, stop in stops.items() if name[0] != message.topic()}
                elif error.code() == KafkaError._PARTITION_EOF:
                    if (message.offset() or 0) >= stops.get(
                        name := (message.topic() or "", message.partition() or 0), 0
                    ):
                        stops.pop(name, None)
                elif error.code() not in (KafkaError.GROUP_AUTHORIZATION_FAILED, *_TRANSIENT):
                    raise self.explain(action, error)
                if self._clock.monotonic_ms() >= deadline_ms:  # aborted records advance only the position
                    before, positions = positions, [item.offset for item in consumer.position(consumer.assignment())]
                    if positions == before:
                        raise self.explain(action, KafkaError(KafkaError._TIMED_OUT))
                    deadline_ms = self._deadline_ms(self.timeout_s)

    def find_nonempty(self, topics: Sequence[TargetTopic]) -> set[str | None]:
        """Return the names of the topics that have a committed record."""
        return {message.topic() for message in self._read_committed(topics, first_only=True)}

    def read_progress(self, topic: TargetTopic, targets: Iterable[str]) -> dict[str, list[ProgressRecord]]:
        """Return the committed records of the progress topic for each of the *targets*."""
        found: dict[str, list[ProgressRecord]] = {name: [] for name in targets}
        for message in self._read_committed([topic]):
            found.get(target_of(key := message.key() or b""), []).append((key, message.value()))
        return found

    def write_progress(self, topic: str, records: Sequence[ProgressRecord]) -> None:
        """Append *records* to the progress topic without a transaction, and wait until they are stored."""
        if not records:
            return
        if self._producer is None:
            limits = {"message.timeout.ms": str(int(1000 * self.timeout_s)), "queue.buffering.max.messages": "0"}
            self._producer = self.new_client(Producer, {}, _PRODUCER | limits | {"linger.ms": "0"})
        producer, results = self._producer, list[KafkaError | None]()
        try:
            producer.list_topics(topic, self.timeout_s)
            for key, value in records:
                producer.produce(topic, value, key, 0, on_delivery=lambda error, _: results.append(error))
            while len(results) < len(records):
                producer.poll(_POLL_S)
            for result in results:
                require(result)
        except KafkaException as error:
            raise self.explain(f"write to topic {topic}", error.args[0]) from None

    def group_offsets(self, groups: Iterable[str]) -> dict[str, dict[tuple[str, int], int] | TargetError]:
        """Return the offsets that each group has committed, by topic and partition."""

        def convert(result: Sequence[GroupOffset] | KafkaError) -> dict[tuple[str, int], int]:
            return {(item.topic, item.partition): item.offset for item in _without_errors(result) if item.offset >= 0}

        def request(names: list[str]) -> dict[str, dict[tuple[str, int], int] | KafkaError]:
            return {group: _attempt(convert, result) for group, result in self._offsets.fetch(names).items()}

        return self._explain_each("read the offsets", self._call_each(groups, request))

    def have_members(self, groups: Iterable[str]) -> dict[str, bool | TargetError]:
        def convert(response: Future[Any]) -> bool | KafkaError:
            if isinstance(group := _attempt(response.result), KafkaError):
                return False if group.code() == KafkaError.GROUP_ID_NOT_FOUND else group
            return bool(group.members)

        def request(names: list[str]) -> dict[str, bool | KafkaError]:
            responses = self._client.describe_consumer_groups(names, request_timeout=self.timeout_s)
            return {group: convert(response) for group, response in responses.items()}

        return self._explain_each("describe the group", self._call_each(groups, request))

    def commit_group_offsets(
        self, commits: Mapping[tuple[str, str], Mapping[int, tuple[int, str]]]
    ) -> dict[tuple[str, str], TargetError]:
        """Commit offsets and their metadata, given by group and topic and then by partition. Return the failures.

        The cluster refuses this for a group with members.
        """

        def start(group: str, topic: str) -> Any:
            partitions = [TopicPartition(topic, number, *item) for number, item in commits[group, topic].items()]
            request = [ConsumerGroupTopicPartitions(group, partitions)]
            return self._client.alter_consumer_group_offsets(request, request_timeout=self.timeout_s)

        def request(names: list[tuple[str, str]]) -> dict[tuple[str, str], object]:
            started = {name: start(*name) for name in names}
            return {
                name: _attempt(lambda item: _without_errors(_only(item).topic_partitions), started[name])
                for name in names
            }

        results = self._explain_each("commit the offsets", self._call_each(commits, request))
        return {name: error for name, error in results.items() if isinstance(error, TargetError)}

    def _explain_each(self, action: str, results: Mapping[K, T | KafkaError]) -> dict[K, T | TargetError]:
        return {
            key: self.explain(action, item) if isinstance(item, KafkaError) else item for key, item in results.items()
        }


def _attempt(function: Callable[..., T], *arguments: object) -> T | KafkaError:
    try:
        return function(*arguments)
    except KafkaException as failure:
        error: KafkaError = failure.args[0]
        return error


def _values(entries: Mapping[str, ConfigEntry]) -> dict[str, str]:
    return {name: entry.value for name, entry in entries.items() if entry.value is not None}


def _only(responses: Mapping[Any, Future[Any]]) -> Any:
    (response,) = responses.values()
    return response.result()


def _without_errors(
    result: Sequence[GroupOffset | TopicPartition] | KafkaError,
) -> Sequence[GroupOffset | TopicPartition]:
    """Return the partitions of a group. Raise KafkaException if the group or one of them has an error."""
    partitions = require(result)
    for item in partitions:
        if item.error is not None:
            raise KafkaException(item.error)
    return partitions
