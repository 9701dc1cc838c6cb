"""Routine work on a healthy Kafka cluster, with the settings of `tierd init`. Any alarm is a failure (guarantee 29)."""

import logging
import os
import signal
from abc import abstractmethod
from itertools import count

from simulation import kafka_hosts, readers
from simulation.cluster_hosts import ClusterHosts
from simulation.kafka.cluster import Transaction
from simulation.kafka.groups import GroupCoordinator
from simulation.kernel import Violation, kernel
from simulation.programs import command
from simulation.reads.frozen_archive import parse_document

_SHORTENED_SETTINGS = ("transaction.state.log.num.partitions", "remote.retry.max.ms")
"""Every node of the simulation has these. `init` leaves them at their defaults."""
_DURATION_S = 60 * float(os.environ.get("ROUTINE_MINUTES", "10"))
"""Virtual time. A day takes about 25 minutes of CPU time."""
_EVENT_INTERVAL_S = max(40, _DURATION_S / 300)
"""A long run has about 300 events, because each deleted topic makes the rest of it slower."""
_MARGIN_MS = 300_000
"""What the manual allows a recovery point in addition to its interval."""
_EXPECTED_WARNINGS = ("tierd.tiering.context.tierer_context",)
"""The last seconds of a topic that is deleted under load cannot be verified."""
_MAX_PARTITIONS = 4


class Scenario(ClusterHosts):
    """A subclass sets `nodes`."""

    interval_ms = None
    """By the settings, how long a record may stay out of the bucket."""

    def __init__(self, rng, root):
        super().__init__(rng, root, brokers=3)
        self.cluster.delete_retention_ms = 86_400_000
        for broker in self.cluster.brokers.values():
            broker.files.delete_delay_ms = 60_000
        self._groups = GroupCoordinator(self.cluster)
        self._orders = self.cluster.create_topic("orders", 2)
        self._table = self.cluster.create_topic("table", 1, is_compacted=True)
        self._serial = count()
        self._checked_lines = 0
        self._point_ms = 0
        kafka_hosts.connect(self.cluster, self._delay_kafka_request, has_inotify=True)

    @abstractmethod
    def start_node(self, node): ...

    def fail_over(self, node):
        raise AssertionError("tierd has no faults in this scenario")

    def start_nodes(self):
        self.checkpoint()
        for node in self.nodes:
            for name in _SHORTENED_SETTINGS:
                node.settings.pop(name, None)
            self.start_node(node)
            assert node.wait_until_ready(), node.daemon.err

    def run(self):
        signal.alarm(signal.alarm(0) + int(_DURATION_S / 10))  # the seed's limit in real time
        self.start_nodes()
        kernel.sleep(130)  # for the first node reports
        actors = [self.repeat(_EVENT_INTERVAL_S / 4, self._write), self.repeat(5, self.checkpoint)]
        actors.append(self.repeat(_EVENT_INTERVAL_S / 2, self._check_health))
        end_ms = kernel.now_ms + 1000 * _DURATION_S
        while kernel.now_ms < end_ms:
            event = self.rng.choice(EVENTS)
            kernel.count(f"routine: {event.__name__}")
            kernel.record("kafka", event.__name__)
            event(self)
            for delay_s in (self.rng.uniform(0, 15), self.rng.uniform(0, 2 * _EVENT_INTERVAL_S)):
                kernel.sleep(delay_s)
                self._check_recovery_point()
        self.stop_faults(actors)
        self._check_recovery()

    # --- clients -----------------------------------------------------------------------------------------------------
    def _write(self):
        self._produce(self._orders.partitions[0])
        transaction = Transaction(next(self._serial), 0)
        for partition in self.rng.sample([*self._orders.partitions, *self._table.partitions], 2):
            self._produce(partition, transaction)
        self.cluster.end_transaction(transaction, commit=self.rng.random() < 0.9)
        self.replicate()
        self._groups.commit("billing", self._orders.partitions[0], self._orders.partitions[0].leader.last_stable)

    def _produce(self, partition, transaction=None, records=1):
        self.cluster.produce(partition, self.rng.choices([b"a", b"b", b"c"], k=records), transaction, roll_bytes=20_000)
        self.replicate([partition])

    def replicate(self, partitions=None):
        for partition in partitions or self.cluster.all_partitions:
            for follower in [*self.cluster.brokers] * 2:  # the second fetch brings the high watermark
                self.cluster.fetch(partition, follower, roll_bytes=20_000)

    def checkpoint(self):
        for broker in self.cluster.brokers.values():
            if broker.is_running:
                self.cluster.checkpoint(broker)

    # --- events ------------------------------------------------------------------------------------------------------
    def restart_brokers(self):
        for broker in self.cluster.brokers.values():
            for partition in self.cluster.all_partitions:
                if partition.state.leader == broker.id:
                    self.cluster.elect(partition, self.rng.choice(sorted(partition.state.in_sync - {broker.id})))
            self.cluster.stop(broker, is_clean=True)
            for partition in self.cluster.all_partitions:
                self.cluster.shrink_in_sync(partition, broker.id)
            kernel.sleep(self.rng.uniform(5, 30))
            self.cluster.reconnect(broker)
            self.replicate()
            kernel.sleep(self.rng.uniform(1, 10))

    def elect_leaders(self):
        for partition in self.cluster.all_partitions:
            self.cluster.elect(partition, self.rng.choice(sorted(partition.state.in_sync)))

    def reassign_partition(self):
        partition = self.rng.choice(self.cluster.partitions)
        follower = self.rng.choice(sorted(partition.state.in_sync - {partition.state.leader}))
        self._produce(partition)
        self.cluster.replace_replica(partition, self.cluster.brokers[follower])
        kernel.sleep(self.rng.uniform(0, 10))
        self.replicate()

    def add_partition(self):
        if len(self._orders.partitions) < _MAX_PARTITIONS:
            self.cluster.add_partitions(self._orders, 1)
            self._produce(self._orders.partitions[-1])

    def use_topic_briefly(self):
        """Its name is often that of an earlier one."""
        rng = self.rng
        topic = self.cluster.create_topic(rng.choice(["staging", f"test{next(self._serial)}"]), rng.randint(1, 2))
        for _ in range(rng.choice([0, 1, 1, 2])):
            kernel.sleep(rng.choice([0.05, 4, 30]))
            self._produce(rng.choice(topic.partitions), records=10)
        kernel.sleep(rng.choice([0.05, 4, 30]))
        self.cluster.delete_topic(topic)

    def replace_topic(self):
        """The new one lives until the next such event, and is busy only at first."""
        for topic in [topic for topic in self.cluster.topics if topic.name == "jobs" and not topic.is_deleted]:
            self.cluster.delete_topic(topic)
        self._produce(self.cluster.create_topic("jobs", 1).partitions[0])

    def compact_and_expire(self):
        for broker in self.cluster.brokers:
            self.cluster.clean(self._table.partitions[0], broker, segment_bytes=2**30, pause=lambda: None)
            partition = self._orders.partitions[0]
            self.cluster.apply_retention(partition, broker, partition.leader.end // 2)

    def reset_offsets(self):
        self._groups.commit("billing", self._orders.partitions[0], self._orders.partitions[0].leader.log_start)

    # --- checks ------------------------------------------------------------------------------------------------------
    def _check_health(self):
        node = self.rng.choice(self.nodes)
        code, status = node.command("status", "--check")
        if code != 0:
            raise Violation(f"29: {node.name} has the health {status['health']}, and the problems {status['problems']}")
        lines, self._checked_lines = kernel.trace[self._checked_lines :], len(kernel.trace)
        for _, actor, record, _ in (line for line in lines if line[3] == "log"):
            if record.levelno >= logging.WARNING and record.name not in _EXPECTED_WARNINGS:
                raise Violation(f"29: {actor} logs a warning: {record.name}: {record.getMessage()}")

    def _check_recovery_point(self):
        """No event may take away a recovery that was possible."""
        point = readers.status(self.bucket)["recovery_point"]
        if point["state"] != "available" or point["age_ms"] > self.interval_ms + _MARGIN_MS:
            raise Violation(f"29: the recovery point is {point}")
        if point["time_ms"] < self._point_ms - _MARGIN_MS:
            raise Violation(f"29: the recovery point has moved back from {self._point_ms} to {point}")
        self._point_ms = max(self._point_ms, point["time_ms"])

    def _check_recovery(self):
        target = self.root / "restored"
        where = "--remote", self.bucket.snapshot().url, "--to", target, "--zookeeper-broker", 1
        process = command("reader/restore", "restore", *where, "--json")
        cut = parse_document(process).get("consistent")
        if process.exit_code != 0:
            raise Violation(f"29: the documented restore exits with {process.exit_code}: {process.err} {cut}")
        cut_ms = cut["end_ms"]
        for partition in self._orders.partitions:
            restored = {record.value for record in readers.read_committed(target / str(partition))}
            for item in partition.written:
                if item.is_committed and item.appended_ms < cut_ms - 1_000 and item.record.value not in restored:
                    raise Violation(f"29: the restore to {cut_ms} lacks {item.record} of {partition}")


EVENTS = (
    Scenario.restart_brokers,
    Scenario.elect_leaders,
    Scenario.reassign_partition,
    Scenario.add_partition,
    *[Scenario.use_topic_briefly] * 3,
    Scenario.replace_topic,
    Scenario.compact_and_expire,
    Scenario.reset_offsets,
)
