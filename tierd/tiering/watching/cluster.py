"""What a Kafka cluster says of its partitions: who leads them, and how far they may be read.

The ends come from the leaders themselves, with the epoch in which each one leads. Who has been told that it leads no
longer refuses to answer; until then it gives its old epoch.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from confluent_kafka import IsolationLevel, KafkaError, KafkaException, TopicCollection
from confluent_kafka import TopicPartition as KafkaPartition
from confluent_kafka import Uuid as KafkaUuid
from confluent_kafka.admin import AdminClient, ConfigResource, ListOffsetsResultInfo, OffsetSpec, TopicMetadata

from tierd.base.clock import Clock
from tierd.base.errors import TierdError, Usage
from tierd.base.ids import NO_ID, TopicPartition, Uuid
from tierd.remote.failures import Failure, Operation
from tierd.tiering.watching.values import ClusterTopic, Ends, Placement

TIMEOUT_S: Final = 10.0
"""Longest wait for one answer."""
DETAILS_MS: Final = 5 * 60_000
"""How long ids and settings of topics are believed: half a millisecond each."""
_PIN_MS: Final = 5_000
"""A segment that is closed and deleted in one go is pinned within this time on a busy machine."""
_OWN: Final = {"client.id": "tierd", "log_level": "0"}


class ClusterSilent(TierdError):
    """No broker of the cluster has answered; asking again may help."""


class _Details(NamedTuple):
    asked_ms: int
    id: Uuid
    compacted: bool
    delete_delay_ms: int


class Cluster:
    """A client of the cluster. Every call waits for answers: for threads, `ends` in several at a time."""

    def __init__(self, properties: Mapping[str, str], clock: Clock, timeout_s: float = TIMEOUT_S) -> None:
        """*properties* are librdkafka's, `bootstrap.servers` among them. Raises Usage for those that it refuses."""
        self._where = properties["bootstrap.servers"]
        self._clock = clock
        self._timeout_s = timeout_s
        self._complaint = ""
        self.denied: Collection[str] = ()
        """Topics whose settings this client may not read."""
        self.led_by: Mapping[int | None, frozenset[TopicPartition]] = {}
        """All partitions of the cluster by leader, as of the last successful call of `topics`."""
        self._details: dict[str, _Details] = {}
        settings: dict[str, Any] = {**_OWN, **properties, "error_cb": self._complained}
        try:
            self._client = AdminClient(settings)
        except KafkaException as error:
            raise Usage(f"watch.client: {_text(error)}") from error

    def _complained(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._complaint = error.str()

    # --- topics ------------------------------------------------------------------------------------------------------
    def topics(self, on_disk: Mapping[str, Uuid | None], doubted: Collection[str] = ()) -> dict[str, ClusterTopic]:
        """Those of *on_disk* that the cluster has. Raises ClusterSilent.

        Ids and settings are asked for again after DETAILS_MS, at once where they are *doubted* or the id is another.
        """
        try:
            named = self._client.list_topics(timeout=self._timeout_s).topics
            there = {name: named[name] for name in on_disk if name in named and named[name].error is None}
            due = [name for name in there if name in doubted or self._must_ask(name, on_disk[name])]
            self.denied = frozenset(self._ask_details(due))
        except KafkaException as error:
            raise self._explain(error) from error
        self.led_by = _group_by_leader(named)
        self._details = {name: details for name, details in self._details.items() if name in there}
        return {
            name: ClusterTopic(id=known.id, compacted=known.compacted, partitions=_placements(there[name]))
            for name, known in self._details.items()
        }

    def fetch_cluster_id(self) -> str:
        """Raises ClusterSilent."""
        try:
            return str(self._client.list_topics(timeout=self._timeout_s).cluster_id)
        except KafkaException as error:
            raise self._explain(error) from error

    def _explain(self, error: KafkaException) -> ClusterSilent:
        self._client.poll(0)  # delivers connection errors to `_complained`
        return ClusterSilent(f"no answer from the Kafka cluster at {self._where}: {self._complaint or _text(error)}")

    def _must_ask(self, name: str, on_disk: Uuid | None) -> bool:
        known = self._details.get(name)
        if known is None or (known.id != NO_ID and on_disk not in (None, known.id)):
            return True
        return self._clock.monotonic_ms() - known.asked_ms >= DETAILS_MS

    def _ask_details(self, names: Sequence[str]) -> list[str]:
        """Gives those about which it may not ask."""
        denied: list[str] = []
        if not names:
            return denied
        described = self._client.describe_topics(TopicCollection(list(names)), request_timeout=self._timeout_s)
        resources = [ConfigResource(ConfigResource.Type.TOPIC, name) for name in names]
        settings = self._client.describe_configs(resources, request_timeout=self._timeout_s)
        for name, resource in zip(names, resources, strict=True):
            self._details.pop(name, None)
            try:
                topic_id = _uuid(described[name].result().topic_id)
                found = settings[resource].result()
            except KafkaException as error:
                if error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                    denied.append(name)
                elif error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:  # deleted meanwhile
                    raise
                continue
            policy, delay_ms = found["cleanup.policy"].value, int(found["file.delete.delay.ms"].value)
            self._details[name] = _Details(self._clock.monotonic_ms(), topic_id, "compact" in policy, delay_ms)
        return denied

    def list_failures(self) -> list[Failure]:
        reason = "the Kafka user in watch.client lacks the DescribeConfigs permission on this topic"
        return [Failure(operation=Operation.ARCHIVE, error=reason, topic=topic) for topic in sorted(self.denied)]

    def notes(self) -> Iterator[str]:
        """What puts records of some topics at risk, in sentences."""
        if hasty := [name for name, one in self._details.copy().items() if one.delete_delay_ms < _PIN_MS]:
            yield f"{_some(hasty)}: Kafka may delete a segment before it is pinned; raise file.delete.delay.ms"

    # --- ends --------------------------------------------------------------------------------------------------------
    def ends(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, Ends]:
        """Two requests to each leader. Those are missing that nobody leads now, or whose leader has not answered."""
        stable = self._ask_ends(partitions, IsolationLevel.READ_COMMITTED)
        if len(stable) < len(partitions) and self._learn_leaders():
            missing = [one for one in partitions if one not in stable]
            stable |= self._ask_ends(missing, IsolationLevel.READ_COMMITTED)
        readable = self._ask_ends(stable, IsolationLevel.READ_UNCOMMITTED)  # later: not below the other one
        return {
            one: Ends(high_watermark=end.offset, last_stable=stable[one].offset, leader_epoch=end.leader_epoch)
            for one, end in readable.items()
            if end.leader_epoch is not None and end.leader_epoch == stable[one].leader_epoch
        }

    def _learn_leaders(self) -> bool:
        """The client goes on asking a leader that it knows, whatever that answers, until it is told of a new one."""
        try:
            self._client.list_topics(timeout=self._timeout_s)
        except KafkaException:
            return False
        return True

    def _ask_ends(
        self, partitions: Collection[TopicPartition], isolation: IsolationLevel
    ) -> dict[TopicPartition, ListOffsetsResultInfo]:
        if not partitions:
            return {}
        asked = {KafkaPartition(one.topic, one.partition): OffsetSpec.latest() for one in partitions}
        answers = self._client.list_offsets(asked, isolation_level=isolation, request_timeout=self._timeout_s)
        return {
            TopicPartition(one.topic, one.partition): answer.result()
            for one, answer in answers.items()
            if answer.exception() is None
        }


def _some(names: Sequence[str]) -> str:
    return f"topic {names[0]}" + (f" and {len(names) - 1} more" if names[1:] else "")


def _group_by_leader(topics: Mapping[str, TopicMetadata]) -> dict[int | None, frozenset[TopicPartition]]:
    led: dict[int, list[TopicPartition]] = defaultdict(list)
    for name, topic in topics.items():
        for number, partition in topic.partitions.items():
            led[partition.leader].append(TopicPartition(name, number))
    return {leader: frozenset(partitions) for leader, partitions in led.items()}


def _placements(topic: TopicMetadata) -> dict[int, Placement]:
    return {
        number: Placement(one.leader if one.leader >= 0 else None, frozenset(one.isrs))
        for number, one in topic.partitions.items()
    }


def _uuid(found: KafkaUuid) -> Uuid:
    return Uuid.parse(str(found))


def _text(error: KafkaException) -> str:
    return str(error.args[0].str())
