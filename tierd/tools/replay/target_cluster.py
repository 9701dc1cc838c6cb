"""The admin and consumer requests of `tierd replay` to the target cluster. Blocking; every call has a time limit."""

import time
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing
from functools import partial
from typing import Any, TypeVar

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)
from confluent_kafka.admin import NewTopic, OffsetSpec

from tierd.base import ids
from tierd.base.clock import Clock
from tierd.base.errors import StartRefused, TierdError
from tierd.kafka_client.admin import DENIED, KafkaAdmin, require
from tierd.kafka_client.group_offset_client import GroupOffset, GroupOffsetClient
from tierd.remote.status.failures import printable
from tierd.tools.replay.progress import key_prefix
from tierd.tools.replay.target_policy import TargetTopic

T = TypeVar("T")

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
_POLL_S = 0.05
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
            cluster_id = str(response.result().cluster_id)
        except KafkaException as error:
            failure = self.explain("connect to the cluster", error.args[0])
            if self._admin.connection_error is not None:
                raise failure from None
            # librdkafka does not report that a listener has closed the connection.
            protocol = self.properties.get("security.protocol", "PLAINTEXT")
            hint = f"check that this is a Kafka listener for security.protocol={protocol}; -X debug=broker has details"
            raise TargetError(f"{failure}; {hint}", failure.code) from None
        self._admin.connection_error = None
        return cluster_id

    def _call(self, action: str, request: Callable[[], T], final: Collection[int] = ()) -> T:
        """Repeat *request* while it fails with a transient error that is not in *final*, until the timeout."""
        deadline_ms = self._deadline_ms(self.timeout_s)
        while True:
            try:
                return request()
            except KafkaException as error:
                code = error.args[0].code()
                if code in final or code not in _TRANSIENT or self._clock.monotonic_ms() >= deadline_ms:
                    raise self.explain(action, error.args[0]) from None
            time.sleep(_POLL_S)

    def _deadline_ms(self, timeout_s: float) -> float:
        return self._clock.monotonic_ms() + 1000 * timeout_s

    def find_topic(self, name: str) -> TargetTopic | None:
        try:
            return self._call(f"describe topic {name}", lambda: self._describe(name), _UNKNOWN_TOPIC)
        except TargetError as error:
            if error.code in _UNKNOWN_TOPIC:
                return None
            raise

    def _describe(self, name: str) -> TargetTopic:
        topic = require(self._admin.describe_topics([name])[name])
        entries = require(self._admin.describe_configs([name])[name])
        settings = {key: entry.value for key, entry in entries.items() if entry.value is not None}
        return TargetTopic(name, None if topic.id == ids.NO_ID else str(topic.id), topic.partitions, settings)

    def create_topic(
        self, name: str, partitions: int, candidates: Sequence[Mapping[str, str]], *, dry_run: bool = False
    ) -> TargetTopic:
        """Create the topic with the first settings that the cluster accepts. Raises StartRefused if there are none."""
        for settings in candidates:
            request = NewTopic(name, partitions, config=dict(settings))
            try:
                self._call(f"create topic {name}", partial(self._create, request, dry_run=dry_run))
                break
            except TargetError as error:
                if error.code not in (KafkaError.INVALID_CONFIG, KafkaError.POLICY_VIOLATION):
                    raise
                if settings is candidates[-1]:
                    raise StartRefused(f"{error}; create the topic yourself") from None
        if dry_run:
            return TargetTopic(name, None, partitions, settings)
        return self._call(f"describe the new topic {name}", lambda: self._describe(name))

    def _create(self, topic: NewTopic, *, dry_run: bool) -> None:
        try:
            _only(self._client.create_topics([topic], validate_only=dry_run, request_timeout=self.timeout_s))
        except KafkaException as error:
            if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                raise
            self._describe(topic.topic)  # a transient error while a ZooKeeper cluster is still deleting the topic

    def start_offsets(self, topic: TargetTopic) -> dict[int, int]:
        return self._list_offsets(topic, OffsetSpec.earliest, IsolationLevel.READ_UNCOMMITTED)

    def end_offsets(self, topic: TargetTopic) -> dict[int, int]:
        return self._list_offsets(topic, OffsetSpec.latest, IsolationLevel.READ_UNCOMMITTED)

    def stable_offsets(self, topic: TargetTopic) -> dict[int, int]:
        return self._list_offsets(topic, OffsetSpec.latest, IsolationLevel.READ_COMMITTED)

    def _list_offsets(self, topic: TargetTopic, spec: Any, isolation: Any) -> dict[int, int]:
        def request() -> dict[int, int]:
            self._admin.fetch_metadata(topic.name)  # refreshes the leaders
            names = [ids.TopicPartition(topic.name, number) for number in range(topic.partitions)]
            responses = self._admin.list_offsets(names, spec, isolation)
            return {name.partition: require(response).offset for name, response in responses.items()}

        return self._call(f"list the offsets of {topic.name}", request)

    def await_transactions(self, topic: TargetTopic, ends: Mapping[int, int], timeout_s: float) -> bool:
        """Wait until the transactions below *ends* have ended, and return whether they have."""
        deadline_ms = self._deadline_ms(timeout_s)
        while any(stable < ends[number] for number, stable in self.stable_offsets(topic).items()):
            if self._clock.monotonic_ms() >= deadline_ms:
                return False
            time.sleep(4 * _POLL_S)
        return True

    def read_committed(self, topic: TargetTopic) -> Generator[Message, None, None]:
        """Yield the committed records, at least up to the current last stable offsets."""
        stops = {number: stop for number, stop in self.stable_offsets(topic).items() if stop}
        if not stops:
            return
        action = f"read topic {topic.name}"
        with closing(self.new_client(Consumer, {}, _CONSUMER)) as consumer:
            self._call(action, lambda: consumer.list_topics(topic.name, self.timeout_s))
            consumer.assign([TopicPartition(topic.name, number, OFFSET_BEGINNING) for number in stops])
            positions, deadline_ms = None, self._deadline_ms(self.timeout_s)
            while stops:
                message = consumer.poll(_POLL_S)
                if message is None or (error := message.error()) is None:
                    yield from () if message is None else (message,)
                elif error.code() == KafkaError._PARTITION_EOF:
                    if (message.offset() or 0) >= stops.get(number := message.partition() or 0, 0):
                        stops.pop(number, None)
                elif error.code() not in (KafkaError.GROUP_AUTHORIZATION_FAILED, *_TRANSIENT):
                    raise self.explain(action, error)
                if self._clock.monotonic_ms() >= deadline_ms:  # aborted records advance only the position
                    before, positions = positions, [item.offset for item in consumer.position(consumer.assignment())]
                    if positions == before:
                        raise self.explain(action, KafkaError(KafkaError._TIMED_OUT))
                    deadline_ms = self._deadline_ms(self.timeout_s)

    def read_checkpoints(self, topic: TargetTopic, target: str) -> list[tuple[bytes, bytes | None]]:
        """Return the keys and values of the committed checkpoints for *target* in the progress topic."""
        prefix = key_prefix(target)
        with closing(self.read_committed(topic)) as messages:
            return [(key, item.value()) for item in messages if (key := item.key() or b"").startswith(prefix)]

    def group_offsets(self, group: str, topic: str, partitions: Iterable[int]) -> dict[int, int]:
        """Return the offsets that the group has committed in these partitions."""
        names = [(topic, number) for number in partitions]
        found = self._call("read the offsets", lambda: _without_errors(self._offsets.fetch([group], names)[group]))
        return {item.partition: item.offset for item in found if item.offset >= 0}

    def has_members(self, group: str) -> bool:
        try:
            described = self._call(
                "describe the group",
                lambda: _only(self._client.describe_consumer_groups([group], request_timeout=self.timeout_s)),
            )
        except TargetError as error:
            if error.code == KafkaError.GROUP_ID_NOT_FOUND:
                return False
            raise
        return bool(described.members)

    def commit_group_offsets(self, group: str, topic: str, offsets: Mapping[int, tuple[int, str]]) -> None:
        """Commit an offset and its metadata for each partition. The cluster refuses this if the group has members."""
        partitions = [TopicPartition(topic, number, *committed) for number, committed in offsets.items()]
        request = [ConsumerGroupTopicPartitions(group, partitions)]

        def commit() -> None:
            responses = self._client.alter_consumer_group_offsets(request, request_timeout=self.timeout_s)
            _without_errors(_only(responses).topic_partitions)

        self._call("commit the offsets", commit)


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
