"""A real three-broker Kafka cluster on loopback, with replication factor 3 and `min.insync.replicas=2`.

It takes about ten seconds to start, so the tests of a module share one.
"""

import os
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from kio.schema.alter_partition_reassignments.v0 import request as move
from kio.schema.elect_leaders.v2 import request as election
from kio.schema.metadata.v12 import request as metadata
from kio.schema.types import BrokerId, TopicName
from kio.static.primitive import i8, i32

from kit.checkers.kafka_responses import KafkaConnection
from kit.harnesses.daemon_ops import until
from kit.ports import free_ports
from kit.servers.kafka import FLAGS, START_S, VOTERS, Kafka
from tierd.base.ids import Uuid
from tierd.storage.format import file_names

PREFERRED, UNCLEAN = 0, 1
_SETTINGS = {
    "default.replication.factor": "3",
    "min.insync.replicas": "2",
    "offsets.topic.replication.factor": "3",
    "offsets.topic.num.partitions": "3",
    "transaction.state.log.replication.factor": "3",
    "transaction.state.log.num.partitions": "3",
    "transaction.state.log.min.isr": "2",
    "broker.session.timeout.ms": "6000",  # with a shorter timeout, a busy broker would be fenced too
    "broker.heartbeat.interval.ms": "1000",
    "initial.broker.registration.timeout.ms": f"{START_S * 1000}",
    "auto.create.topics.enable": "false",
}


@dataclass(frozen=True, slots=True)
class Partition:
    """The metadata of a partition."""

    leader: int
    """-1: none."""
    leader_epoch: int
    replicas: tuple[int, ...]
    in_sync: frozenset[int]


@dataclass(frozen=True, slots=True)
class Cluster:
    """The brokers by node id, starting at 1. Each can be stopped, killed and started individually."""

    nodes: Mapping[int, Kafka]

    @property
    def bootstrap(self) -> str:
        return ",".join(node.address for node in self.nodes.values())

    def start(self, *nodes: int) -> Cluster:
        """Start these brokers, or all, concurrently, because the first one waits for a quorum."""
        self._all(Kafka.start, nodes)
        return self

    def kill(self) -> None:
        self._all(Kafka.kill)

    def _all(self, what: Callable[[Kafka], object], nodes: Collection[int] = ()) -> None:
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            list(threads.map(what, (self.nodes[node] for node in nodes or self.nodes)))

    # --- topics ------------------------------------------------------------------------------------------------------
    def create(self, topic: str, partitions: int = 1, **config: object) -> Uuid:
        """Return its id, once all replicas are in sync. *config*: topic settings, `_` for a dot."""
        settings = {key.replace("_", "."): str(value) for key, value in config.items()}
        admin = self._admin()
        admin.create_topics([NewTopic(topic, partitions, config=settings)])[topic].result(START_S)
        until(f"{topic} is fully replicated", lambda: self.is_fully_replicated(topic), timeout_s=START_S)
        return self.topic_id(topic)

    def alter(self, topic: str, **config: object) -> None:
        """Change these settings, `_` for a dot."""
        entries = [
            ConfigEntry(key.replace("_", "."), str(value), incremental_operation=AlterConfigOpType.SET)
            for key, value in config.items()
        ]
        resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)
        admin = self._admin()
        admin.incremental_alter_configs([resource])[resource].result(START_S)

    def delete(self, topic: str) -> None:
        admin = self._admin()
        admin.delete_topics([topic])[topic].result(START_S)

    def _admin(self) -> AdminClient:
        """Keep a reference to the client until its response has arrived."""
        return AdminClient({"bootstrap.servers": self.bootstrap, "log_level": 0})

    def topic_id(self, topic: str) -> Uuid:
        return Uuid(self._described(topic).topic_id.bytes)

    def partitions(self, topic: str) -> dict[int, Partition]:
        """Return the partitions' metadata. It is empty while the queried broker does not know the topic."""
        return {
            one.partition_index: Partition(
                one.leader_id, one.leader_epoch, tuple(one.replica_nodes), frozenset(one.isr_nodes)
            )
            for one in self._described(topic).partitions
        }

    def is_fully_replicated(self, topic: str) -> bool:
        """Whether every partition has a leader and all its replicas in sync."""
        found = self.partitions(topic).values()
        return bool(found) and all(one.leader >= 0 and one.in_sync == set(one.replicas) for one in found)

    def _described(self, topic: str) -> Any:
        named = (metadata.MetadataRequestTopic(topic_id=None, name=TopicName(topic)),)
        request = metadata.MetadataRequest(topics=named, include_topic_authorized_operations=False)
        return self._send(request).topics[0]

    # --- leadership and assignment -----------------------------------------------------------------------------------
    def move_leader(self, topic: str, partition: int, node: int) -> Partition:
        """Make *node*, an in-sync replica, the leader of the partition."""
        replicas = self.partitions(topic)[partition].replicas
        self.reassign(topic, partition, [node, *(other for other in replicas if other != node)])
        return self._elect(topic, partition, PREFERRED, lambda now: now.leader == node)

    def elect_unclean(self, topic: str, partition: int) -> Partition:
        """Elect an out-of-sync replica for a partition whose leader is dead. Records that it lacks are lost."""
        dead = self.partitions(topic)[partition].leader  # the controller may not have fenced it yet
        return self._elect(topic, partition, UNCLEAN, lambda now: now.leader not in {-1, dead})

    def _elect(self, topic: str, partition: int, how: int, done: Callable[[Partition], bool]) -> Partition:
        which = (election.TopicPartitions(topic=TopicName(topic), partitions=(i32(partition),)),)

        def elected() -> Partition | None:
            self._send(election.ElectLeadersRequest(election_type=i8(how), topic_partitions=which))
            now = self.partitions(topic)[partition]
            return now if done(now) else None

        return until(f"{topic}-{partition} has its new leader", elected, timeout_s=START_S)

    def reassign(self, topic: str, partition: int, replicas: Sequence[int]) -> None:
        """Reassign the partition to *replicas*, the preferred leader first, and wait for completion."""
        wanted = move.ReassignablePartition(partition_index=i32(partition), replicas=tuple(map(BrokerId, replicas)))
        topics = (move.ReassignableTopic(name=TopicName(topic), partitions=(wanted,)),)
        answer = self._send(move.AlterPartitionReassignmentsRequest(topics=topics))
        assert not answer.responses[0].partitions[0].error_code, answer

        def moved() -> bool:
            now = self.partitions(topic)[partition]
            return now.replicas == tuple(replicas) and now.in_sync == set(replicas)

        until(f"{topic}-{partition} is on {replicas}", moved, timeout_s=START_S)

    def _send(self, request: Any) -> Any:
        """Send *request* to any running broker, which forwards it to the controller if necessary."""
        running = next(node for node in self.nodes.values() if node.is_running)
        with KafkaConnection(running.address, START_S) as connection:
            return connection.call(request)


@contextmanager
def running(home: Path, settings: Mapping[str, str] | None = None, flags: Sequence[str] = FLAGS) -> Iterator[Cluster]:
    """Run a new cluster in *home* and kill it at the end. *settings* and the JVM *flags* apply to all brokers.

    In a setting's value, `{node}` stands for the node id.
    """
    cluster = formatted(home, settings or {}, flags)
    try:
        yield cluster.start()
    finally:
        cluster.kill()


def formatted(home: Path, settings: Mapping[str, str], flags: Sequence[str] = FLAGS) -> Cluster:
    """Return a new cluster that is not started."""
    ports = free_ports(6)
    nodes = range(1, 4)
    voters = ",".join(f"{node}@127.0.0.1:{port}" for node, port in zip(nodes, ports[3:], strict=True))
    made = {
        node: Kafka(
            home / f"node-{node}",
            {**_SETTINGS, **_for_node(settings, node), VOTERS: voters, "node.id": str(node)},
            flags,
            ports[node - 1],
            ports[node + 2],
        )
        for node in nodes
    }
    first, *others = made.values()
    first.format()
    for other in others:
        _format_like(first, other)
    return Cluster(made)


def _for_node(settings: Mapping[str, str], node: int) -> dict[str, str]:
    return {key: value.replace("{node}", str(node)) for key, value in settings.items()}


def _format_like(first: Kafka, other: Kafka) -> None:
    """Copy the formatted directory of *first* and change its ids, which saves starting a JVM."""
    other.configure()
    shutil.copytree(first.data, other.data)
    path = other.data / file_names.META_PROPERTIES
    own = {"node.id": other.settings["node.id"], "directory.id": str(Uuid(b"\x01" + os.urandom(15)))}
    lines = [line.split("=", 1) for line in path.read_text().splitlines() if "=" in line]
    path.write_text("".join(f"{key}={own.get(key, value)}\n" for key, value in lines))
