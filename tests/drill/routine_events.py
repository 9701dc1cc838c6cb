"""Routine work on a real cluster, none of which is an outage."""

import time
from itertools import count

from confluent_kafka import ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import NewPartitions, NewTopic

from drill import clusters
from drill.clients import read_topics
from drill.clusters import WAIT_S
from kit.harnesses.daemon_ops import until

_DAY_MS = 86_400_000
_KEYS = 3
_MAX_PARTITIONS = 8
_QUICK_SEGMENTS = {"segment.ms": "1000"}
_TOPICS = {
    "growing": {},
    "idle": {},
    "table": {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01", **_QUICK_SEGMENTS},
    "expiring": {"retention.ms": "60000", **_QUICK_SEGMENTS},
}


class Administrator:
    """Each public method but `check_recovery` is an event."""

    def __init__(self, site, rng):
        self._site = site
        self._cluster = site.cluster
        self._rng = rng
        self._admin = clusters.connect_admin(site.endpoint)
        self._serial = count()
        self._ledger = {}
        """The values in each live topic."""
        self._deleted = set()
        for name, config in _TOPICS.items():
            self._create(name, config)
            self._produce(name)

    def check_recovery(self, endpoint):
        """The recovered cluster must have the live topics with their records, and no deleted one."""
        client = clusters.connect_admin(endpoint)
        names = client.list_topics(timeout=WAIT_S).topics.keys()
        assert names & {*self._ledger, *self._deleted} == self._ledger.keys()
        recovered = read_topics(endpoint, list(self._ledger))
        for topic, values in self._ledger.items():
            found = sorted((record.value for record in recovered[topic]), key=int)
            if topic == "table":  # watch mode may have uploaded it after a compaction
                found, values = found[-_KEYS:], values[-_KEYS:]
            assert found == values, topic

    def restart_brokers(self):
        for node, broker in self._cluster.nodes.items():
            broker.stop()
            self._cluster.start(node)
            self._admin = clusters.connect_admin(self._site.endpoint)  # the old one may wait forever for a coordinator
            until("all replicas are in sync", self._is_in_sync, timeout_s=WAIT_S)

    def elect_leader(self):
        topic = self._rng.choice(["payments", "growing", "table"])
        partition = self._cluster.partitions(topic)[0]
        self._cluster.move_leader(topic, 0, self._rng.choice(sorted(partition.in_sync - {partition.leader})))

    def reassign_partition(self):
        """The broker that loses its replica may be the leader."""
        topic = self._rng.choice(["payments", "growing", "table"])
        nodes = self._rng.sample(sorted(self._cluster.nodes), len(self._cluster.nodes))
        self._cluster.reassign(topic, 0, nodes[1:])
        time.sleep(self._rng.choice([0, 5]))
        self._cluster.reassign(topic, 0, nodes)

    def add_partition(self):
        number = len(self._cluster.partitions("growing"))
        if number < _MAX_PARTITIONS:
            self._admin.create_partitions([NewPartitions("growing", number + 1)])["growing"].result(WAIT_S)
            self._produce("growing", partition=number)

    def use_topic_briefly(self):
        name = self._rng.choice(["staging", f"test{next(self._serial)}"])
        self._create(name)
        time.sleep(self._rng.choice([0, 4]))
        if self._rng.random() < 0.7:
            self._produce(name)
        time.sleep(self._rng.choice([0, 4]))
        self._delete(name)

    def replace_topic(self):
        if "jobs" in self._ledger:
            self._delete("jobs")
        self._create("jobs")
        self._produce("jobs")

    def compact_and_expire(self):
        for _ in range(2):  # the second round closes the segments
            self._produce("table")
            self._produce("expiring")
            time.sleep(1.1)

    def write_wrong_timestamps(self):
        """Kafka accepts at most an hour in the future."""
        for skew_ms in (-400 * _DAY_MS, 1_800_000):
            self._produce("growing", timestamp=int(time.time() * 1000) + skew_ms)

    def change_settings(self):
        self._cluster.alter("growing", retention_ms=self._rng.randrange(500, 900) * _DAY_MS)

    def reset_offsets(self):
        offsets = [TopicPartition("growing", 0, self._rng.randrange(10))]
        self._admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions("audit", offsets)])["audit"].result(
            WAIT_S
        )

    def change_password(self):
        password = f"secret-{next(self._serial)}"
        clusters.set_passwords(self._site.endpoint, ["tierd"], password)
        self._site.endpoint.write_client_config(self._site.applications.home, "tierd", password)

    def _create(self, name, config=None):
        self._admin.create_topics([NewTopic(name, 1, config=config or {})])[name].result(WAIT_S)
        self._ledger[name] = []

    def _delete(self, name):
        self._cluster.delete(name)
        del self._ledger[name]
        self._deleted.add(name)

    def _produce(self, topic, partition=0, **fields):
        """A new producer has no outdated metadata."""
        until(f"{topic}-{partition} exists", lambda: partition in self._cluster.partitions(topic), timeout_s=WAIT_S)
        producer = Producer({"bootstrap.servers": self._site.endpoint.plaintext, "log_level": 0})
        for number in range(10):
            self._ledger[topic].append(value := str(next(self._serial)))
            producer.produce(topic, value, f"key{number % _KEYS}", partition, **fields)
        assert producer.flush(WAIT_S) == 0

    def _is_in_sync(self):
        topics = self._admin.list_topics(timeout=WAIT_S).topics.values()
        return all(len(one.isrs) == len(one.replicas) for topic in topics for one in topic.partitions.values())


_ANY_CLUSTER = (
    Administrator.add_partition,
    *[Administrator.use_topic_briefly] * 3,
    *[Administrator.replace_topic] * 2,
    Administrator.compact_and_expire,
    Administrator.write_wrong_timestamps,
    Administrator.change_settings,
    Administrator.reset_offsets,
    Administrator.change_password,
)
_REPLICATED_CLUSTER = (
    *_ANY_CLUSTER * 2,
    Administrator.restart_brokers,
    *[Administrator.elect_leader] * 2,
    *[Administrator.reassign_partition] * 2,
)


def choose_events(rng, brokers, number):
    """Every kind of event occurs once before any round is repeated."""
    events = _ANY_CLUSTER if brokers == 1 else _REPLICATED_CLUSTER
    rounds = (rng.sample(events, len(events)) for _ in range(number // len(events) + 1))
    return [event for one in rounds for event in one][:number]
