"""A replacement for `confluent_kafka.admin.AdminClient` that answers from the model."""

import base64
import struct
from collections.abc import Callable, Collection
from types import SimpleNamespace
from typing import Any

import confluent_kafka
from confluent_kafka import IsolationLevel, KafkaError, KafkaException
from confluent_kafka.admin import AclOperation, ConfigSource

from simulation.kafka.cluster import Broker, Cluster, Topic

_EARLIEST, _EARLIEST_LOCAL = -2, -4


class _Response:
    """A completed future."""

    def __init__(self, read: Callable[..., Any], *arguments: Any) -> None:
        self._value = self._error = None
        try:
            self._value = read(*arguments)
        except KafkaException as error:
            self._error = error

    def result(self) -> Any:
        if self._error is not None:
            raise self._error
        return self._value

    def exception(self) -> KafkaException | None:
        return self._error


class AdminClient:
    """A client on the host of broker *host*. If that broker is isolated, the client reaches no other.
    With any other number, it has a host of its own.

    *wait* is called before each request takes effect and before its response arrives. With *bootstrap*, only these
    brokers respond with metadata. It names broker N `broker-N`, and gives *host* as its port.
    """

    def __init__(
        self, cluster: Cluster, host: int, wait: Callable[[], None] = lambda: None, bootstrap: Collection[int] = ()
    ) -> None:
        self._cluster, self._host, self._wait = cluster, cluster.brokers.get(host), wait
        self._bootstrap = bootstrap or cluster.brokers.keys()
        self._addresses = {node: SimpleNamespace(host=f"broker-{node}", port=host) for node in cluster.brokers}

    def poll(self, timeout: float) -> None:
        pass

    def list_topics(self, topic: None = None, timeout: float = -1) -> Any:
        return self._request(lambda: _Response(self._read_metadata)).result()

    def describe_cluster(self, **_: Any) -> _Response:
        return self._request(lambda: _Response(self._describe_cluster))

    def list_consumer_groups(self, **_: Any) -> _Response:
        groups = sorted({group for partition in self._cluster.partitions for group in partition.group_offsets})
        return _Response(lambda: SimpleNamespace(valid=[SimpleNamespace(group_id=one) for one in groups], errors=[]))

    def fetch_group_offsets(self, groups: Collection[str]) -> dict[str, list[tuple[str, int, int, None]]]:
        """Return the topic, partition, offset and leader epoch of each commit. Raises KafkaException."""
        return self._request(lambda: {group: self._read_group(group) for group in groups})

    def describe_topics(self, topics: Any, **_: Any) -> dict[str, _Response]:
        return self._request(lambda: {name: _Response(self._describe_topic, name) for name in topics.topic_names})

    def describe_configs(self, resources: Any, **_: Any) -> dict[Any, _Response]:
        return self._request(lambda: {item: _Response(self._describe_config, item.name) for item in resources})

    def list_offsets(self, specs: Any, isolation_level: IsolationLevel | None = None, **_: Any) -> dict[Any, _Response]:
        return self._request(
            lambda: {name: _Response(self._find_end, name, specs[name], isolation_level) for name in specs}
        )

    def _request(self, respond: Callable[[], Any]) -> Any:
        self._wait()
        response = respond()
        self._wait()
        return response

    def _list_reachable(self) -> list[Broker]:
        if self._host is not None and self._host.is_isolated:
            return [self._host] if self._host.is_running else []
        return [broker for broker in self._cluster.brokers.values() if broker.is_connected]

    def _connect(self) -> Broker:
        if not (reachable := [broker for broker in self._list_reachable() if broker.id in self._bootstrap]):
            raise KafkaException(KafkaError(KafkaError._TRANSPORT))
        return reachable[0]

    def _find_topic(self, name: str) -> Topic:
        if self._cluster.is_hidden(name):
            raise KafkaException(KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED))
        if (topic := self._connect().topics.get(name)) is None:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
        return topic

    def _read_metadata(self) -> Any:
        broker, brokers, topics = self._connect(), self._cluster.brokers, {}
        for topic in broker.topics.values():
            if self._cluster.is_hidden(topic.name):
                continue
            topics[topic.name] = SimpleNamespace(error=None, partitions={})
            for partition in topic.partitions:
                leader, _, in_sync = partition.known[broker.id]
                leader = leader if brokers[leader].is_running or broker.is_isolated else -1
                topics[topic.name].partitions[partition.number] = SimpleNamespace(leader=leader, isrs=sorted(in_sync))
        live = {node: at for node, at in self._addresses.items() if brokers[node].is_connected or broker.is_isolated}
        return SimpleNamespace(cluster_id=self._cluster.id, orig_broker_id=broker.id, brokers=live, topics=topics)

    def _read_group(self, group: str) -> list[tuple[str, int, int, None]]:
        if not self._connect().is_connected:
            raise KafkaException(KafkaError(KafkaError.COORDINATOR_NOT_AVAILABLE))
        partitions = (partition for partition in self._cluster.partitions if group in partition.group_offsets)
        return [(one.topic.name, one.number, one.group_offsets[group], None) for one in partitions]

    def _describe_cluster(self) -> Any:
        self._connect()
        return SimpleNamespace(cluster_id=self._cluster.id, authorized_operations=[AclOperation.DESCRIBE])

    def _describe_topic(self, name: str) -> Any:
        topic, placement = self._find_topic(name), SimpleNamespace(replicas=list(self._cluster.brokers))
        topic_id = confluent_kafka.Uuid(*struct.unpack(">qq", base64.urlsafe_b64decode(f"{topic.id}==")))
        return SimpleNamespace(topic_id=topic_id, partitions=[placement] * len(topic.partitions))

    def _describe_config(self, name: str) -> Any:
        settings = {
            **self._find_topic(name).settings,
            "delete.retention.ms": str(self._cluster.delete_retention_ms),
            "file.delete.delay.ms": str(self._cluster.delete_delay_ms),
        }
        source = ConfigSource.DYNAMIC_TOPIC_CONFIG.value
        return {k: SimpleNamespace(name=k, value=v, source=source, is_sensitive=False) for k, v in settings.items()}

    def _find_end(self, name: Any, spec: Any, isolation: IsolationLevel | None) -> Any:
        partitions = self._find_topic(name.topic).partitions
        if name.partition >= len(partitions):  # the topic was created again with fewer
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
        partition = partitions[name.partition]
        state = partition.known[self._connect().id]
        if self._cluster.brokers[state.leader] not in self._list_reachable():
            raise KafkaException(KafkaError(KafkaError._TRANSPORT))
        replica = partition.replicas[state.leader]
        if replica.high_watermark < replica.epochs[-1][1]:  # KIP-207
            raise KafkaException(KafkaError(KafkaError.OFFSET_NOT_AVAILABLE))
        offset = replica.last_stable if isolation == IsolationLevel.READ_COMMITTED else replica.high_watermark
        offset = {_EARLIEST: replica.log_start, _EARLIEST_LOCAL: replica.local_start}.get(spec._value, offset)
        return SimpleNamespace(offset=offset, leader_epoch=state.epoch)
