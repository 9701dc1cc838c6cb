"""Writes the compatibility fixtures of one release: `PYTHONPATH=tests python -m compat.write_release COMMIT`.

The release is taken from git and runs with the current environment's libraries. Watch mode needs Java and Maven.
Run this once per release. Never regenerate the fixtures of an earlier one to make a test pass.
"""

import copy
import json
import lzma
import os
import shutil
import struct
import subprocess
import sys
import tarfile
import tempfile
from datetime import timedelta
from pathlib import Path

import confluent_kafka
import crc32c
from confluent_kafka import admin
from kio.schema.produce.v9 import request as produce

from compat.installation import (
    GROUP,
    PASSWORD,
    RELEASES,
    USER,
    WRITTEN_AT,
    Installation,
    observe_own,
    observe_watch,
    read_records,
    unpack,
)
from kit.checkers.kafka_responses import KafkaConnection
from kit.clients import transactions
from kit.harnesses.daemon_ops import until
from kit.servers import kafka

DAY_MS = 86_400_000
COMMON = """\
state = "state"
http.address = "127.0.0.1:0"
offsets.topic.num.partitions = 1
offsets.retention.minutes = 100000000
transaction.state.log.num.partitions = 1
tierd.disk.reserve.bytes = 0
remote.url = "file:bucket"
remote.head.interval.ms = "100ms"
remote.groups.interval.ms = "100ms"
remote.refresh.interval.ms = "100ms"
remote.encryption.key.files = ["keys/key1.pem"]
"""
OWN = f"""{COMMON}\
data = "data"
authorizer.enable = true
super.users = "User:ANONYMOUS"
listeners.SASL.address = "127.0.0.1:1"
listeners.SASL.security.protocol = "SASL_PLAINTEXT"
listeners.SASL.sasl.enabled.mechanisms = ["SCRAM-SHA-256"]

[defaults]
"local.retention.ms" = -1
"tierd.archive.max.age.ms" = -1
"tierd.delete.delay.ms" = 0
"segment.ms" = "36500d"
"""
WATCH = f"""{COMMON}\
mode = "watch"
watch.kafka.config = "kafka/server.properties"
watch.rescan.interval.ms = "200ms"
"""
TRANSFORMED = ("remote.compression=zstd", "remote.encryption.key.active=key1")
READ_PLAIN = admin.AclBinding(
    admin.ResourceType.TOPIC,
    "plain",
    admin.ResourcePatternType.LITERAL,
    f"User:{USER}",
    "*",
    admin.AclOperation.READ,
    admin.AclPermissionType.ALLOW,
)


class Workload:
    """Writes records, and remembers what a read_committed consumer must get."""

    def __init__(self, address, records=None):
        self.address = address
        self.admin = admin.AdminClient({"bootstrap.servers": address})
        self.records = records or {}

    def create(self, topic, config):
        _wait(self.admin.create_topics([admin.NewTopic(topic, 1, 1, config=config)]))
        self.records[topic] = []

    def write(self, topic, count, *, commit=None):
        """Write one batch, in a transaction unless *commit* is None."""
        if commit is None:
            producer = confluent_kafka.Producer({"bootstrap.servers": self.address, "enable.idempotence": True})
        else:
            producer = transactions.producer(self.address, "writer")
            producer.begin_transaction()
        delivered = []
        for _ in range(count):
            value = f"{os.urandom(4).hex()} {'text ' * 8}"
            producer.produce(topic, value, partition=0, on_delivery=lambda _, message: delivered.append(message))
        assert producer.flush(60) == 0
        assert [message.error() for message in delivered] == [None] * count
        if commit is not None:
            (producer.commit_transaction if commit else producer.abort_transaction)(60)
        if commit is not False:
            self.records[topic] += [[message.offset(), message.value().decode()] for message in delivered]

    def write_without_max_timestamp(self, topic):
        """Write a record of 1971 as Sarama 1.45.0 does, with a max timestamp of -1."""
        partition = produce.PartitionProduceData(index=0, records=_batch_without_max_timestamp(b"of 1971"))
        data = (produce.TopicProduceData(name=topic, partition_data=(partition,)),)
        with KafkaConnection(self.address) as connection:
            response = connection.call(produce.ProduceRequest(acks=-1, timeout=timedelta(seconds=30), topic_data=data))
        (result,) = response.responses[0].partition_responses
        assert result.error_code == 0
        self.records[topic].append([result.base_offset, "of 1971"])

    def commit(self, topic, offset):
        consumer = confluent_kafka.Consumer({"bootstrap.servers": self.address, "group.id": GROUP})
        consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, offset)], asynchronous=False)
        consumer.close()


def _batch_without_max_timestamp(value):
    record = b"\0\0\0\x01" + bytes([2 * len(value)]) + value + b"\0"
    body = struct.pack(">hiqqqhii", 0, 0, 400 * DAY_MS, -1, -1, -1, -1, 1) + bytes([2 * len(record)]) + record
    return struct.pack(">qiibI", 0, len(body) + 9, 0, 2, crc32c.crc32c(body)) + body


def _wait(futures):
    return [future.result(60) for future in futures.values()]


def _install(mode, checkout, config):
    root = WRITTEN_AT / mode
    (root / "keys").mkdir(parents=True)
    (root / "bucket").mkdir()
    (root / "tierd.toml").write_text(config)
    installation = Installation(root, checkout)
    assert installation.run("keys", "add", root / "keys" / "key1.pem").code == 0
    return installation


def _write_round(workload, topics):
    for topic in topics:
        workload.write(topic, 10)
    workload.write("transactions", 5, commit=True)
    workload.write("transactions", 5, commit=False)


def _accept_gap(installation, workload):
    """Accept the loss of offsets 10 to 19 of the topic `gap`, once the daemon has found it."""
    accept = ("gaps", "accept", "gap-0", "--offsets", "10-19", "--why", "deleted for the test", "--who", "test")
    until("the gap is accepted", lambda: installation.run(*accept, *installation.config).code == 0, timeout_s=400)
    workload.records["gap"] = [record for record in workload.records["gap"] if not 10 <= record[0] < 20]


def _write_and_erase(installation, workload):
    """Erase the archived offsets 0 to 9 of a new topic, and write ten more records."""
    workload.create("erased", {"max.message.bytes": "2000000"})
    workload.write("erased", 10)
    installation.json("copy", "--wait", "--roll")
    installation.json("erase", "erased", "--yes")
    workload.records["erased"] = []
    workload.write("erased", 10)


def write_own(checkout):
    """Plain and transformed segments in the bucket only, in both tiers and on disk only; a group, a user and an ACL."""
    installation = _install("own", checkout, OWN)
    assert installation.run("users", "add", USER, *installation.config, stdin=PASSWORD).code == 0
    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        for topic in ("plain", "transactions", "gap", "no-max-timestamp"):
            workload.create(topic, {"max.message.bytes": "2000000"})
        workload.write_without_max_timestamp("no-max-timestamp")
        _write_and_erase(installation, workload)
        for _ in range(2):
            _write_round(workload, ("plain", "gap"))
            installation.json("copy", "--wait", "--roll")
    with installation.serve(*TRANSFORMED) as daemon:
        workload = Workload(daemon.address, workload.records)
        _write_round(workload, ("plain", "gap"))
        installation.json("copy", "--wait", "--roll")
        installation.json("evict")
        for path in (installation.root / "bucket").glob(f"gap-*/0/{10:020}-*"):
            path.unlink()
        installation.run("verify", "--heal", *installation.config, *(f"--set={one}" for one in TRANSFORMED))
        _accept_gap(installation, workload)
        _write_round(workload, ("plain",))
        workload.write_without_max_timestamp("no-max-timestamp")
        workload.commit("plain", 25)
        _wait(workload.admin.create_acls([READ_PLAIN]))
        installation.json("copy", "--wait", "--roll")
        archived = copy.deepcopy(workload.records)
        _write_round(workload, ("plain",))
        assert read_records(daemon.address, workload.records) == workload.records
    return {"records": workload.records, "archived": archived}


def write_watch(checkout):
    """Plain, transformed and partial segments, a gap, group offsets, and records that only the pins still hold."""
    installation = _install("watch", checkout, WATCH)
    with kafka.running(installation.root / "kafka", {"log.retention.check.interval.ms": "500"}) as broker:
        workload = Workload(broker.address)
        topics = ("plain", "transactions", "gap")
        for topic in topics:  # each batch gets a segment
            workload.create(topic, {"segment.ms": "1", "file.delete.delay.ms": "0"})

        def active_base(topic):
            return max(int(path.stem) for path in (broker.data / f"{topic}-0").glob("*.log"))

        def is_archived():
            rows = installation.json("status")["partitions"]
            return {row["topic"]: row["copied_to"] for row in rows} == {topic: active_base(topic) for topic in topics}

        def write_and_archive():
            _write_round(workload, ("plain", "plain", "gap", "gap"))
            workload.write("transactions", 1)  # closes the segment with the last marker
            until("all closed segments are archived", is_archived, timeout_s=300)
            installation.json("copy", "--wait")

        def delete_closed_segments(topic):
            _wait(workload.admin.delete_records([confluent_kafka.TopicPartition(topic, 0, active_base(topic))]))
            files = broker.data / f"{topic}-0"
            until("Kafka has deleted them", lambda: len(list(files.glob("*.log*"))) == 1, timeout_s=300)

        with installation.watch():
            write_and_archive()
        workload.write("gap", 10)
        delete_closed_segments("gap")
        shutil.rmtree(broker.data.with_name("data.tierd-pins") / "gap")  # the pin of its active segment has the records
        with installation.watch(*TRANSFORMED):
            write_and_archive()
            _accept_gap(installation, workload)
            workload.create("deleted", {"max.message.bytes": "2000000", "file.delete.delay.ms": "0"})
            workload.write("deleted", 5)
            workload.commit("plain", 25)
            installation.json("copy", "--wait", "--roll")
            archived = copy.deepcopy(workload.records)
            installation.json("pause", "--why", "keep segments in the pins")
            workload.write("deleted", 5)
            tail = broker.data.with_name("data.tierd-pins") / "deleted"
            until(
                "its tail is confirmed",
                lambda: any(f.read_text().startswith("0 10 ") for f in tail.glob("*/confirmed")),
            )
            _wait(workload.admin.delete_topics(["deleted"]))
            workload.write("plain", 10)
            workload.write("plain", 10)
            last_closed = f" {active_base('plain')} "
            pins = broker.data.with_name("data.tierd-pins") / "plain"
            until("the pins are stable", lambda: any(last_closed in f.read_text() for f in pins.glob("*/stable")))
            delete_closed_segments("plain")
            pinned_to = active_base("plain")
    return {"records": workload.records, "archived": archived, "pinned_to": pinned_to, "group_offset": 25}


def _pack(mode, target):
    def anonymize(member):
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return None if member.name.endswith((".daemon.log", "/broker.log")) else member

    with tarfile.open(target / f"{mode}.tar.xz", "w:xz") as archive:
        archive.add(WRITTEN_AT / mode, ".", filter=anonymize)


def main(commit):
    os.environ.update(AWS_ENDPOINT_URL="http://127.0.0.1:1", AWS_EC2_METADATA_DISABLED="true")
    target = RELEASES / commit
    target.mkdir()
    WRITTEN_AT.mkdir()
    try:
        with tempfile.TemporaryDirectory() as name:
            checkout = Path(name) / "source"
            subprocess.run(["git", "archive", "--prefix=source/", "-o", f"{name}/source.tar", commit], check=True)
            subprocess.run(["tar", "-xf", "source.tar"], cwd=name, check=True)
            expected = {"own": write_own(checkout), "watch": write_watch(checkout)}
            for mode in expected:
                _pack(mode, target)
            for mode, observe in (("own", observe_own), ("watch", observe_watch)):
                expected[mode]["output"] = observe(unpack(commit, mode, Path(name) / mode, checkout=checkout))
            describe = [sys.executable, Path(__file__).with_name("interface.py")]
            env = os.environ | Installation(checkout, checkout).env
            expected["interface"] = json.loads(subprocess.check_output(describe, env=env))
    finally:
        shutil.rmtree(WRITTEN_AT)
    (target / "expected.json.xz").write_bytes(lzma.compress(json.dumps(expected, indent=1).encode()))


if __name__ == "__main__":
    main(sys.argv[1])
