"""A mirror follows three real brokers through faults. Then all of them are destroyed, and a new Kafka resumes."""

import json
import random
import re
import shlex
import shutil
import time
from contextlib import closing
from dataclasses import dataclass
from itertools import pairwise, product

import pytest
from confluent_kafka import TopicPartition

from kit.checkers.kafka_responses import LATEST, KafkaConnection
from kit.clients.topic_writer import read_to_end
from kit.fault_injection.tcp_proxy import tcp_proxy_to
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.servers import kafka, kafka_cluster
from kit.servers.daemon import Daemon
from kit.workloads import cluster_workload, disaster_clients
from kit.workloads.disaster_clients import (
    RECORDS_PER_PARTITION,
    UPDATED_KEY,
    WAIT_S,
    new_consumer,
    new_producer,
    part_and_row,
    write,
)
from simulation.kafka.formats import decode_batches
from tierd.remote.format.node_reports import read_nodes

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3, pytest.mark.full]

KILLS = 10
CLEANER = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "500", "log.cleaner.dedupe.buffer.size": "4000000"}
MIRROR = {"tierd.archive.max.age.ms": "3000", "remote.groups.interval.ms": "1s", "remote.retry.max.ms": "2s"}
COMPACTED = {
    "cleanup.policy": "compact",
    "segment.ms": "2000",
    "min.cleanable.dirty.ratio": "0.01",
    "delete.retention.ms": "1000",
}
TOPICS = {
    "busy": (2, {}),
    "payments": (3, {"compression.type": "lz4"}),
    "state": (1, COMPACTED),
    "balances": (1, COMPACTED),
    "recreated": (1, {}),
    "unclean": (1, {"min.insync.replicas": "1"}),
}
"""The partition count and settings of each. `payments` and `balances` have transactions."""
CONSUMED = ["busy", "payments", "state"]
GROUP, STOPPED_GROUP, STOPPED_AT = "billing", "stopped", 10
COMMITTED, UNCOMMITTED = "read_committed", "read_uncommitted"
COMPACTED_AWAY = "some offsets have no record; the topic is or was compacted"
MISSED_TOMBSTONES = "unverified (tombstones)"
NEW = b"new"


def parts_of(*topics):
    return [(topic, number) for topic in topics for number in range(TOPICS[topic][0])]


@dataclass(kw_only=True)
class Loss:
    """What is known of the destroyed cluster. Records are (partition, offset, timestamp, key, value)."""

    bucket: BucketFixture
    held: dict
    """The records that the source finally held, by topic and isolation level."""
    aborted: set
    """The keys of the aborted transactions."""
    earlier: dict
    """By topic, its records before it was re-created or truncated."""
    first_id: str
    """The id of `recreated` before its deletion."""
    group_offsets: dict


class Run:
    """The faults. The clients write and consume throughout."""

    def __init__(self, cluster, mirror, clients, s3_link):
        self.cluster, self.mirror, self.clients, self.s3_link = cluster, mirror, clients, s3_link
        self.earlier, self.kills = {}, 0
        self._rng = random.Random(1)

    def wait(self, what, probe):
        print(time.strftime("%X"), "waiting until", what, flush=True)
        until(what, lambda: self.clients.check() or bool(probe()), timeout_s=WAIT_S)

    def read(self, topic, isolation=COMMITTED):
        return read_to_end(self.cluster.bootstrap, topic, TOPICS[topic][0], isolation)

    def create(self, topic):
        return self.cluster.create(topic, TOPICS[topic][0], **TOPICS[topic][1])

    def write(self, topic, key, count):
        producer = new_producer(self.cluster.bootstrap)
        write(producer, parts_of(topic), key, count)
        assert producer.flush(WAIT_S) == 0

    def wait_until_fetched(self, topic, end):
        def has_fetched():
            return any(row["topic"] == topic and row["log_end"] == end for row in self.mirror.status()["partitions"])

        self.wait(f"the mirror has {topic} up to {end}", has_fetched)

    def wait_for_records(self, count):
        consumed = self.clients.consumed
        wanted = {part: len(consumed[part]) + count for part in parts_of(*CONSUMED)}
        self.wait("more is consumed", lambda: all(len(consumed[part]) >= wanted[part] for part in wanted))

    def kill_mirror(self, meanwhile=lambda: None):
        self.wait_for_records(self._rng.randint(1, 15))
        self.mirror.kill()
        self.kills += 1
        meanwhile()
        self.mirror.start(timeout_s=WAIT_S)

    def move_leaders(self):
        for topic, number in parts_of("busy", "payments", "balances"):
            now = self.cluster.partitions(topic)[number]
            self.cluster.move_leader(topic, number, self._rng.choice(sorted(now.in_sync - {now.leader})))

    def outlast_compaction(self):
        """Wait until the source has removed an aborted transaction that is written from now on, and its marker."""
        leader = self.cluster.nodes[self.cluster.partitions("balances")[0].leader]
        with KafkaConnection(leader.address) as connection:
            start = connection.list_offsets("balances", LATEST).offset

        def is_compacted():
            with KafkaConnection(leader.address) as connection:
                batches = decode_batches(connection.fetch("balances", start, 2**24).records)
            return any(later.base - batch.stop > RECORDS_PER_PARTITION for batch, later in pairwise(batches))

        self.wait("the source has compacted what the mirror lacks", is_compacted)

    def recreate_topic(self):
        """The new topic grows longer than the old one while the mirror is down, so only its id tells them apart."""

        def recreate():
            self.cluster.delete("recreated")
            self.wait("the topic is deleted", lambda: not self.cluster.partitions("recreated"))
            self.create("recreated")
            self.write("recreated", b"second", 30)

        self.write("recreated", b"first", 20)
        self.earlier["recreated"] = self.read("recreated")
        self.wait_until_fetched("recreated", 20)
        self.kill_mirror(recreate)

    def elect_unclean(self):
        """A lone leader commits records that the mirror fetches. A stale replica then writes others in their place."""
        cluster, (leader, stale) = self.cluster, (1, 2)
        cluster.reassign("unclean", 0, [leader, stale])
        cluster.move_leader("unclean", 0, leader)
        self.write("unclean", b"kept", 10)
        cluster.nodes[stale].stop()
        self.write("unclean", b"discarded", 5)
        self.earlier["unclean"] = self.read("unclean")
        self.wait_until_fetched("unclean", 15)
        cluster.nodes[leader].kill()
        cluster.nodes[stale].start()
        assert cluster.elect_unclean("unclean", 0).leader == stale
        self.write("unclean", b"replacement", 8)
        cluster.nodes[leader].start()

    def resolve_truncation(self):
        """Run the command that the message has."""

        def find_message():
            return next((row["detail"] for row in self.mirror.status()["problems"] if row["kind"] == "stopped"), None)

        self.wait("the truncation is reported", lambda: "`tierd " in (find_message() or ""))
        self.kill_mirror()
        self.wait("it is reported after a restart", lambda: "`tierd " in (find_message() or ""))
        message = find_message()
        assert "offsets 10 to 14" in message
        assert self.mirror.partition("unclean")["log_end"] == 15
        assert self.mirror.run_command("copy", "--wait", "--roll", expect=None).returncode != 0
        (command,) = re.findall(r"`tierd ([^`]+)`", message)
        self.mirror.run_command(*shlex.split(command))

    def inject_all(self):
        self.kill_mirror()
        self.move_leaders()
        self.kill_mirror(self.move_leaders)
        self.kill_mirror(self.outlast_compaction)
        self.s3_link.cut()
        self.wait("the outage is noticed", lambda: self.mirror.status()["outage"])
        self.recreate_topic()
        self.kill_mirror()
        self.s3_link.restore()
        self.kill_mirror()
        self.elect_unclean()
        self.resolve_truncation()
        while self.kills < KILLS:
            self.kill_mirror()


def read_recovery_point(bucket):
    """Return the earliest recovery point, or 0 if a topic has none."""
    times = dict.fromkeys(parts_of(*TOPICS), 0)
    for report in read_nodes(bucket.bucket.store, bucket.bucket.keys):
        for point in report.recovery_points or ():
            for part in ((point.topic, number) for number in point.partitions):
                times[part] = max(times[part], point.time_ms)
    return min(times.values())


def read_group_offsets(address):
    with closing(new_consumer(address, GROUP, "error")) as consumer:
        found = consumer.committed([TopicPartition(*part) for part in parts_of(*CONSUMED)], WAIT_S)
    return {(entry.topic, entry.partition): entry.offset for entry in found}


def finish(run, bucket):
    """End the open transactions, archive everything, and return the source's records and group offsets."""
    bootstrap = run.cluster.bootstrap
    for name in ("first", "second", "third"):
        new_producer(bootstrap, name).init_transactions(WAIT_S)
    run.write("payments", b"last", 1)
    run.write("balances", b"last", 1)

    def read_stable():
        held = {(topic, level): run.read(topic, level) for topic in TOPICS for level in (COMMITTED, UNCOMMITTED)}
        last = [record for topic in ("payments", "balances") for record in held[topic, COMMITTED] if b"last" in record]
        return held if len(last) == len(parts_of("payments", "balances")) else None

    held, group_offsets = until("all is stable", read_stable, timeout_s=WAIT_S), read_group_offsets(bootstrap)
    run.mirror.run_command("copy", "--wait", "--roll")
    assert run.mirror.status()["problems"] == []
    entries = ArchivedMetadata(bucket.bucket).entries(GROUP)
    assert {(entry.topic, entry.partition): entry.offset for entry in entries} == group_offsets
    end_ms = time.time() * 1000 + 2_000  # a consistent restore allows for clock differences
    until("the recovery points have passed the end", lambda: read_recovery_point(bucket) > end_ms, timeout_s=WAIT_S)
    return held, group_offsets


@pytest.fixture(scope="module")
def loss(tmp_path_factory, minio_bucket):
    home = tmp_path_factory.mktemp("cluster")
    bucket = minio_bucket.with_prefix(f"mirror-{home.name}")
    with kafka_cluster.running(home, CLEANER) as cluster, tcp_proxy_to(bucket.settings["remote.s3.endpoint"]) as link:
        words = "--mode", "mirror", "--bootstrap", cluster.bootstrap, *bucket.via_proxy(link.endpoint).set_args
        settings = (f"--set={key}={value}" for key, value in MIRROR.items())
        mirror = Daemon(home / "mirror", bucket.url, home / "mirror.state", [*words, *settings], bucket.env, warm=True)
        try:
            with disaster_clients.running(cluster.bootstrap) as clients:
                run = Run(cluster, mirror, clients, link)
                ids = {topic: run.create(topic) for topic in TOPICS}
                clients.start_group(GROUP, CONSUMED)
                clients.start_producer(parts_of("busy", "state"))
                clients.start_transactions("first", parts_of("payments"))
                clients.start_transactions("second", parts_of("payments"))
                clients.start_transactions("third", parts_of("balances"))
                mirror.start(timeout_s=WAIT_S)
                run.wait_for_records(STOPPED_AT + 1)
                commit(cluster.bootstrap, STOPPED_GROUP, {"busy": STOPPED_AT})
                run.inject_all()
                clients.check()
            held, group_offsets = finish(run, bucket)
        finally:
            mirror.kill()
    shutil.rmtree(home)
    return Loss(
        bucket=bucket,
        held=held,
        aborted=clients.aborted,
        earlier=run.earlier,
        first_id=str(ids["recreated"]),
        group_offsets=group_offsets,
    )


def check_records(address, loss):
    """Assert that *address* has every record that the source finally held, and only records that it has held."""
    for (topic, level), held in loss.held.items():
        found = read_to_end(address, topic, TOPICS[topic][0], level)
        assert held
        if topic not in ("state", "balances"):
            assert found == held, (topic, level)
        assert set(held) <= set(found), (topic, level)
        keys = {record[3] for record in found}
        assert level == UNCOMMITTED or not keys & loss.aborted, topic
        if topic == "state":  # the producer alternates between two kinds of keys
            assert all(key == (UPDATED_KEY if at % 2 else b"key-%d" % (at // 2)) for _, at, _, key, _ in found)
        if (topic, level) == ("balances", COMMITTED):  # compaction keeps the second record of each transaction
            kept = {(at, key) for _, at, _, key, _ in held}
            assert all((at, key) in kept or (at + 1, key) in kept for _, at, _, key, _ in found)


def test_archive_has_the_records_of_the_source(loss, tmp_path):
    assert loss.aborted & {record[3] for record in loss.held["payments", UNCOMMITTED]}
    assert [record[3] for record in loss.held["unclean", COMMITTED]] == [b"kept"] * 10 + [b"replacement"] * 8
    with cluster_workload.archive(tmp_path, loss.bucket) as archive:
        check_records(archive.address, loss)
        assert read_to_end(archive.address, f"recreated.{loss.first_id}") == loss.earlier["recreated"]


def test_archive_verifies(loss):
    report = cluster_workload.verify(loss.bucket)
    findings = {
        (row["topic"], reason) for row in report["partitions"] for found in row["ranges"] for reason in found["reasons"]
    }
    # The mirror was down for longer than `delete.retention.ms`, until the source had compacted `balances`.
    assert ("balances", MISSED_TOMBSTONES) in findings
    assert findings <= set(product(("state", "balances"), (COMPACTED_AWAY, MISSED_TOMBSTONES)))
    others = [(row["topic"], row["reason"]) for row in report["unverified"] if row["reason"] != "tombstones"]
    assert others == [("recreated", "unknown end")]  # it was deleted while the mirror was down
    assert (report["problems"], len(report["warnings"])) == ([], len(report["unverified"]))


def test_groups_resume_after_a_consistent_restore(loss, tmp_path):
    with kafka.formatted(tmp_path / "restored") as broker:
        words = "restore", "--to", str(broker.data), "--kafka", "--json"
        summary = json.loads(cluster_workload.run_command(loss.bucket, *words))
        assert summary["consistent"]["guaranteed"], summary["consistent"]
        check_records(broker.start().address, loss)
        producer = new_producer(broker.address)
        write(producer, parts_of(*CONSUMED), NEW, 1)
        assert producer.flush(WAIT_S) == 0
        for group, offsets in ((GROUP, loss.group_offsets), (STOPPED_GROUP, {("busy", 0): STOPPED_AT})):
            assert min(offsets.values()) >= STOPPED_AT
            resumed = resume(broker.address, group, offsets)
            for (topic, number), start in offsets.items():
                records = read_to_end(broker.address, topic, TOPICS[topic][0], COMMITTED)
                assert resumed[topic, number] == [at for n, at, *_ in records if n == number and at >= start]
        broker.kill()


def resume(address, group, parts):
    """Return the offsets that the group consumes, up to the record that was written after the restore."""
    rows = {part: [] for part in parts}

    def has_reached_end():
        for message in consumer.consume(100_000, 0.1):
            assert message.error() is None, message.error()
            part, row = part_and_row(message)
            rows[part].append(row)
        return all(found and found[-1].key == NEW for found in rows.values())

    with closing(new_consumer(address, group, "error")) as consumer:
        if group == GROUP:
            consumer.subscribe(CONSUMED)
        else:
            consumer.assign([TopicPartition(*part) for part in parts])
        until(f"{group} reaches the end", has_reached_end, timeout_s=WAIT_S)
    return {part: [row.offset for row in found] for part, found in rows.items()}
