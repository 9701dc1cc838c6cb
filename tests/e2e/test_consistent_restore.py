"""A plain `restore` of a running Kafka's archive, checked against a ledger that the clients write."""

import json
import struct
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from threading import Event, Lock

import pytest
from confluent_kafka import KafkaException, TopicPartition

from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import create, until
from kit.servers import kafka
from kit.servers.watch_daemon import WatchDaemon
from kit.workloads.disaster_clients import WAIT_S, new_consumer, new_producer
from tierd.remote.format.group_offsets import read_kafka_group_offsets
from tierd.remote.format.kafka_snapshots import list_snapshots
from tierd.remote.format.node_reports import read_nodes
from tierd.remote.object_keys import KafkaSeries
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3, pytest.mark.timeout(900)]

SKEWS_MS = {"ahead": 3_000, "exact": 0, "behind": -3_000}
"""The topics of the clients' output, and the error of its timestamps."""
TOPICS = ["input", "orders", "stock", *SKEWS_MS, *(f"receipts-{name}" for name in SKEWS_MS)]
SETTINGS = {
    "tierd.archive.max.age.ms": "3s",
    "remote.groups.interval.ms": "500ms",
    "remote.head.interval.ms": "1s",
    "watch.rescan.interval.ms": "1s",
}


def now_ms():
    return int(time.time() * 1000)


@dataclass
class Restored:
    document: dict
    group_offset: int

    def has(self, topic, offset):
        """Whether a `read_committed` consumer gets the record. Each topic has one producer."""
        ends = [row["log_end"] for row in self.document["partitions"] if row["topic"] == topic]
        aborted = [row["first_offset"] for row in self.document["dropped_transactions"] if row["topic"] == topic]
        return offset < min([*ends, *aborted])


class Cluster:
    """A broker with its tierd, its clients and their ledger."""

    def __init__(self, broker, bucket, home):
        self.address, self.bucket, self.home = broker.address, bucket, home
        self.causes = {}
        """The records that were acknowledged before each effect was sent. A record is a topic and an offset."""
        self.outputs = defaultdict(list)
        """By input offset."""
        self.restores = count()
        self.ordering = Lock()
        """Holding it pauses the orders of `traffic`."""
        self.plain, self.transactional = new_producer(self.address), new_producer(self.address, "shop")
        self.transactional.init_transactions(WAIT_S)
        until("the group coordinator has loaded", self.is_coordinator_loaded, timeout_s=WAIT_S)

    def is_coordinator_loaded(self):
        with closing(new_consumer(self.address, "app", "earliest")) as consumer, suppress(KafkaException):
            return consumer.committed([TopicPartition("input", 0)], 10)[0].error is None
        return False

    def send(self, producer, skews_ms):
        acknowledged = []
        for topic, skew_ms in skews_ms.items():
            producer.produce(topic, b"v", timestamp=now_ms() + skew_ms, on_delivery=lambda *a: acknowledged.append(a))
        assert producer.flush(WAIT_S) == 0
        assert [error for error, _ in acknowledged] == [None] * len(skews_ms)
        return [(message.topic(), message.offset()) for _, message in acknowledged]

    def order(self, clocks=tuple(SKEWS_MS)):
        self.transactional.begin_transaction()
        order = self.send(self.transactional, {"orders": 0, "stock": 0})
        self.transactional.commit_transaction(WAIT_S)
        receipts = self.send(self.plain, {f"receipts-{name}": SKEWS_MS[name] for name in clocks})
        self.causes |= dict.fromkeys(receipts, order)

    def process(self, stopping):
        """An at-least-once application."""
        producer = new_producer(self.address)
        with closing(new_consumer(self.address, "app", "earliest")) as consumer:
            consumer.assign([TopicPartition("input", 0)])
            while not stopping.is_set():
                if (message := consumer.poll(0.1)) is not None:
                    outputs = self.outputs[message.offset()] = self.send(producer, SKEWS_MS)
                    self.causes |= {output: [("input", message.offset())] for output in outputs}
                    with suppress(KafkaException):  # the next commit makes up for a failed one
                        consumer.commit(message, asynchronous=False)

    @contextmanager
    def traffic(self, *, orders=True):
        stopping, source = Event(), new_producer(self.address)

        def repeat(step):
            while not stopping.wait(0.1):
                step()

        def order():
            with self.ordering:
                self.order()

        with ThreadPoolExecutor(3) as threads:
            steps = [lambda: self.send(source, {"input": 0}), *([order] if orders else [])]
            futures = [threads.submit(self.process, stopping), *(threads.submit(repeat, step) for step in steps)]
            try:
                before = len(self.outputs)
                until("input is processed", lambda: len(self.outputs) > before + 10, timeout_s=WAIT_S)
                yield
            finally:
                stopping.set()
            for future in futures:
                future.result()

    def wait_for_group_snapshot(self):
        """Wait until the bucket has a group offset that was committed after this call, and return a lower bound of it.

        Recovery points do not imply such a snapshot, because the offsets are archived independently of the logs.
        """
        progress, bucket = len(self.outputs), self.bucket.bucket

        def is_archived():
            file = read_kafka_group_offsets(bucket.store, bucket.keys)
            return file is not None and any(group.offsets[0].offset > progress for group in file.groups)

        until("the group's offset is archived", is_archived, timeout_s=WAIT_S)
        return progress

    def wait_until_archived(self, time_ms):
        def is_archived():
            reports = read_nodes(self.bucket.bucket.store, self.bucket.bucket.keys)
            passed = {point.topic for report in reports for point in report.recovery_points if point.time_ms > time_ms}
            return passed >= set(TOPICS)

        until("the recovery points have passed", is_archived, timeout_s=WAIT_S)

    def restore(self, capsys, *arguments, dry_run=True):
        """A dry run has the same cut, and does not take longer as the traffic goes on."""
        to = self.home / f"restored-{next(self.restores)}"
        words = ("--remote", self.bucket.url, *self.bucket.set_args, "--to", to, "--json", *map(str, arguments))
        result = tierd(capsys, "restore", *words, *["--dry-run"] * dry_run)
        assert result.code == 0, result
        document = json.loads(result.out)
        if document["groups"] is None or document["groups"]["reset_to_log_start"]:
            return Restored(document, 0)
        if dry_run:
            bucket = self.bucket.bucket
            (group,) = read_kafka_group_offsets(bucket.store, bucket.keys, document["groups"]["taken_ms"]).groups
            return Restored(document, group.offsets[0].offset)
        (raw,) = (path.read_bytes() for path in to.glob("__consumer_offsets-*/*.log"))
        (commit,) = (record for _, header in iter_batches(raw) for record in iter_records(raw, header))
        return Restored(document, struct.unpack_from(">hq", commit.value)[1])

    def find_faults(self, restored):
        processed = (output for offset in range(restored.group_offset) for output in self.outputs[offset])
        kept = ((effect, causes) for effect, causes in self.causes.copy().items() if restored.has(*effect))
        faults = {
            "never written": [output for output in processed if not restored.has(*output)],
            "without cause": [effect for effect, causes in kept if not all(restored.has(*one) for one in causes)],
            "reset": (restored.document["groups"] or {}).get("reset_to_log_start"),
            "limits": restored.document["consistent"]["limits"],
        }
        return {name: found for name, found in faults.items() if found}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, minio_bucket):
    home = tmp_path_factory.mktemp("consistent")
    bucket = minio_bucket.with_prefix(home.name)
    sets = [*bucket.set_args, *(f"--set={name}={value}" for name, value in SETTINGS.items())]
    with kafka.running(home / "kafka") as broker, pytest.MonkeyPatch.context() as patch:
        for name, value in bucket.env.items():
            patch.setenv(name, value)
        for topic in TOPICS:
            create(broker, topic)
        watcher = WatchDaemon(
            home / "tierd", bucket.url, home / "state", sets, dict(bucket.env), kafka_config=broker.configuration
        )
        try:
            watcher.start()
            yield Cluster(broker, bucket, home)
        finally:
            watcher.kill()


@pytest.mark.parametrize("rounds", [1, pytest.param(4, marks=pytest.mark.full)])
def test_restore_under_traffic_skips_no_input_and_keeps_no_effect_without_its_cause(cluster, capsys, rounds):
    restores = []
    with cluster.traffic():
        for _ in range(rounds):
            with cluster.ordering:  # a restore skips a snapshot that was taken during a commit
                progress = cluster.wait_for_group_snapshot()
                cluster.order()  # the cut moves back no further than the last commit that it keeps
            cluster.wait_until_archived(now_ms() + 3_000)
            restores.append((progress, restored := cluster.restore(capsys)))
            restores.append((1, cluster.restore(capsys, "--until", restored.document["consistent"]["time_ms"] - 700)))
    assert [cluster.find_faults(restored) for _, restored in restores] == [{}] * len(restores)
    assert all(restored.group_offset >= progress // 2 for progress, restored in restores)


@pytest.mark.full
def test_receipt_does_not_outlive_a_commit_just_before_the_cut(cluster, capsys):
    cluster.wait_until_archived(now_ms())
    cluster.order()
    until_ms = now_ms() + 100
    cluster.wait_until_archived(until_ms + 2_000)
    assert cluster.find_faults(cluster.restore(capsys, "--until", until_ms, dry_run=False)) == {}
    restored = cluster.restore(capsys)
    assert all(restored.has(*effect) for effect in cluster.causes)


@pytest.mark.full
def test_group_offsets_from_before_a_distant_cut_are_not_pruned(cluster, capsys):
    """An open transaction holds the recovery point back while the snapshots are pruned twice."""

    def last_sequence():
        return list_snapshots(cluster.bucket.bucket.store, cluster.bucket.bucket.keys, KafkaSeries.GROUPS)[-1].sequence

    with cluster.traffic(orders=False):
        progress = cluster.wait_for_group_snapshot()
        cluster.wait_until_archived(now_ms() + 3_000)
        cluster.transactional.begin_transaction()
        cluster.send(cluster.transactional, {"orders": 0})
        sequence = last_sequence()
        until("the snapshots are pruned", lambda: last_sequence() > sequence + 45, timeout_s=WAIT_S)
        restored = cluster.restore(capsys)
        cluster.transactional.abort_transaction(WAIT_S)
    assert cluster.find_faults(restored) == {}
    assert restored.group_offset >= progress
