"""The daemons of each mode, with a producer and a consumer group. Kafka has no faults, so the ledger is exact."""

from itertools import count, cycle

from simulation import kafka_client, kafka_hosts
from simulation.kafka.cluster import Cluster
from simulation.kafka.formats import Batch, Record
from simulation.kafka.groups import GroupCoordinator
from simulation.kernel import kernel
from simulation.key_erasing import KeyEraser
from simulation.ledger import Entry
from simulation.programs import Node
from simulation.source_client import Network, connect_source
from simulation.watch_scenario import Watcher

GROUP = "billing"
_SEGMENT_BYTES = 200


def _choose_log_settings(rng):
    return {
        "defaults.segment.index.bytes": 4096,
        "defaults.internal.segment.bytes": _SEGMENT_BYTES,
        "defaults.local.retention.ms": rng.choice([1, 3_600_000]),
    }


def _cycle_keys():
    return cycle([b"key"] if KeyEraser.rng is None else [b"k0", b"k1", b"k2"])


class OwnDeployment:
    """`produce` and `commit` raise OSError."""

    owns_topics = True

    def __init__(self, rng, bucket, ledger, settings):
        self._ledger = ledger
        self._node = Node("a", bucket.root, bucket, settings | _choose_log_settings(rng))
        self._node.settings["auto.create.topics.enable"] = "false"
        self._serial, self._keys = count(), _cycle_keys()
        self.nodes = [self._node]

    def set_up(self):
        self.start(self._node)
        self._node.wait_until_ready()
        for topic, partitions in self._ledger.topics.items():
            self._node.command("topics", "create", topic, "--partitions", partitions)

    def start(self, node):
        node.start()

    def produce(self, topic, partition):
        entry = self._ledger.add(Entry(topic, partition, next(self._keys), b"a%d" % next(self._serial), kernel.now_ms))
        entry.appended_ms, entry.node = kernel.now_ms, self._node.name
        record = Record(0, entry.timestamp_ms, entry.key, entry.value)
        batch = Batch(base=0, stop=1, leader_epoch=0, records=(record,), max_timestamp_ms=entry.timestamp_ms)
        entry.offset = kafka_client.produce(self._node, topic, partition, batch)
        entry.acknowledged_ms = kernel.now_ms
        return entry

    def commit(self, topic, partition, offset):
        kafka_client.commit_offset(self._node, GROUP, topic, partition, offset)


class _KafkaDeployment:
    owns_topics = False

    def __init__(self, rng, root, ledger, brokers):
        self._ledger = ledger
        self._keys = _cycle_keys()
        self.cluster = Cluster(rng, lambda: kernel.now_ms, root, brokers=brokers, delete_delay_ms=1_000)
        self._topics = {name: self.cluster.create_topic(name, count) for name, count in ledger.topics.items()}
        self._coordinator = GroupCoordinator(self.cluster)
        kafka_hosts.connect(self.cluster, lambda: kernel.sleep(0.002), has_inotify=True)

    def set_up(self):
        self._replicate()
        for node in self.nodes:
            self.start(node)
            node.wait_until_ready()

    def produce(self, topic, partition):
        place = self._topics[topic].partitions[partition]
        (item,) = self.cluster.produce(place, [next(self._keys)], roll_bytes=_SEGMENT_BYTES)
        self._replicate()
        offset, timestamp_ms, key, value = item.record
        entry = Entry(topic, partition, key, value, timestamp_ms, offset, acknowledged_ms=kernel.now_ms)
        entry.appended_ms = kernel.now_ms
        return self._ledger.add(entry)

    def commit(self, topic, partition, offset):
        self._coordinator.commit(GROUP, self._topics[topic].partitions[partition], offset)
        self._replicate()

    def _replicate(self):
        for partition in self.cluster.all_partitions:
            for follower in [*self.cluster.brokers] * 2:
                self.cluster.fetch(partition, follower)
        for broker in self.cluster.brokers.values():
            self.cluster.checkpoint(broker)


class MirrorDeployment(_KafkaDeployment):
    def __init__(self, rng, bucket, ledger, settings):
        super().__init__(rng, bucket.root, ledger, brokers=1)
        connect_source(self.cluster, Network(), rng)
        self.nodes = [Node("m", bucket.root, bucket, settings | _choose_log_settings(rng))]

    def start(self, node):
        node.start("--mode", "mirror", "--bootstrap", "127.0.0.1:9092")


class WatchDeployment(_KafkaDeployment):
    def __init__(self, rng, bucket, ledger, settings):
        super().__init__(rng, bucket.root, ledger, brokers=rng.choice([1, 2]))
        settings = settings | {"watch.rescan.interval.ms": 5_000, "remote.refresh.interval.ms": 10_000}
        self.nodes = [Watcher(broker, bucket.root, bucket, settings) for broker in self.cluster.brokers.values()]

    def start(self, node):
        node.start()
