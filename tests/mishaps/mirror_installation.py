"""An installation in mirror mode, whose source is the simulation's model of Kafka. That has no consumer groups."""

import random

from mishaps.installation import Installation
from mishaps.ledger import Record
from simulation import kafka_hosts
from simulation.kafka.cluster import Cluster, Transaction
from simulation.kernel import kernel
from simulation.snapshots import Snapshot
from simulation.source_client import Network, connect_source

_KEYS = [b"first-key", b"other-key"]
_SETTINGS = {"defaults.internal.segment.bytes": 350, "mirror.refresh.interval.ms": 1_000}
"""A segment has three batches."""
_CONFIG = """
[topics.orders]
retention.ms = "1d"

[topics.expiring]
retention.ms = "30s"
"""
_FETCH_S = 0.6
"""Longer than the model takes to answer a waiting Fetch request."""


class MirrorInstallation(Installation):
    """The source has deleted the records from before the snapshot `running`, except those of the erased topic."""

    mode_flags = ("--mode", "mirror", "--bootstrap", "127.0.0.1:9092", "--set=listener.allow.anonymous=true")

    def __init__(self, root):
        super().__init__(root)
        self.node.settings |= _SETTINGS
        self.node.config_file.write_text(self.node.config_file.read_text() + _CONFIG)
        rng = random.Random(0)
        self._cluster = Cluster(rng, lambda: kernel.now_ms, root, brokers=1)
        self._source_files = None
        connect_source(self._cluster, Network(max_batches=1), rng)
        kafka_hosts.connect(self._cluster, lambda: None, has_inotify=False)

    def prepare(self):
        self.create_topic("orders")
        for name in ("expiring", "payments", "erased"):
            self.create_topic(name, 1)
        self.require_start()
        self._write_everywhere()
        self.upload()
        self._write_everywhere()
        self.node.stop()
        self.take_snapshot("stopped")

        self.require_start()
        self._write_everywhere()
        self.upload()
        self.wait_for_maintenance()
        self.take_snapshot("running")

        self._delete_in_source()
        self.require("erase", "erased", "--yes")
        self.ledger.delete_records("erased", "an erasure")
        self.create_topic("later", 1)
        self._write_everywhere()
        self.upload()
        self.require("evict")
        self._write_everywhere()
        self.upload()
        self.require("pause")
        self._write_everywhere(batches=7)
        self.wait_for_maintenance()
        self.take_snapshot("recent")
        self._write_everywhere(batches=1)
        self.wait_for_maintenance()
        self.note_copies()
        self.node.stop()
        self._source_files = Snapshot(self._cluster.brokers[1].files.path)

    def reset(self):
        super().reset()
        self._source_files.restore()

    def write(self):
        self._write_everywhere(batches=1)
        return []

    def create_topic(self, name, partitions=2):
        self._cluster.create_topic(name, partitions)
        self.ledger.topics[name] = partitions

    def _delete_in_source(self):
        for partition in self._cluster.partitions:
            if partition.topic.name != "erased":
                self._cluster.delete_records(partition, partition.leader.end)
                for record in self.ledger.of(partition.topic.name, partition.number):
                    record.is_in_source = False

    def _write_everywhere(self, batches=3):
        for partition in self._cluster.partitions:
            for number in range(batches):
                self._produce(partition, commit=number % 2 == 1)
        kernel.sleep(_FETCH_S)

    def _produce(self, partition, *, commit):
        topic = partition.topic.name
        transaction = Transaction(100, 0) if topic == "payments" else None
        self._cluster.produce(partition, _KEYS, transaction)
        if transaction is not None:
            self._cluster.end_transaction(transaction, commit=commit)
        for item in partition.written[-len(_KEYS) :]:
            offset, _, key, value = item.record
            record = Record(topic, partition.number, offset, key, value, kernel.now_us, is_in_source=True)
            record.is_aborted = not item.is_committed
            record.marker_offset = None if transaction is None else partition.leader.end - 1
            record.may_be_removed = topic == "expiring"
            self.ledger.records.append(record)
