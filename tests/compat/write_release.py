"""Writes the compatibility fixtures of one release: `PYTHONPATH=tests python -m compat.write_release COMMIT`.

The release is taken from git and runs with the current environment's libraries. Watch mode needs Java and Maven.
Run this once per release. Never regenerate the fixtures of an earlier one to make a test pass.
"""

import copy
import json
import lzma
import os
import re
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
    EXPORT_JSONL,
    EXPORT_PARQUET,
    GROUP,
    IMPORT,
    INDEX,
    OBSERVERS,
    PASSWORD,
    RELEASES,
    REPLAY,
    RESTORE,
    USER,
    VERIFY,
    WRITTEN_AT,
    Installation,
    corrupted,
    read_records,
    stopped_topics,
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
MIRROR = f"""{COMMON}\
mode = "mirror"
data = "data"
mirror.bootstrap = "127.0.0.1:1"
"""
LOWERED_LIMITS = {
    "remote/metadata/head_pages.py": {"MAX_PAGE_ENTRIES": 2},
    "tierd/tools/replay/progress.py": {"_HEADER_ENTRIES": 0},
    "tierd/tools/replay/topic_writer.py": {"_MAX_STORED_ENTRIES": 1, "_MIN_PARTITION_ENTRIES": 1},
}
"""Constants that are changed in the release, so that small fixtures have head pages and a summary of a replay."""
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
        self.admin = admin.AdminClient({"bootstrap.servers": address, "log_level": 0})  # it outlives the broker
        self.records = records or {}

    def create(self, topic, config):
        _wait(self.admin.create_topics([admin.NewTopic(topic, 1, 1, config=config)]))
        self.records[topic] = []

    def write(self, topic, count, *, commit=None):
        """Write one batch, in a transaction unless *commit* is None. A record's key is the first word of its value."""
        if commit is None:
            producer = confluent_kafka.Producer({"bootstrap.servers": self.address, "enable.idempotence": True})
        else:
            producer = transactions.producer(self.address, "writer")
            producer.begin_transaction()
        delivered = []
        for _ in range(count):
            value = f"{os.urandom(4).hex()} {'text ' * 8}"
            producer.produce(topic, value, value[:8], 0, on_delivery=lambda _, message: delivered.append(message))
        assert producer.flush(60) == 0
        assert [message.error() for message in delivered] == [None] * count
        if commit is not None:
            (producer.commit_transaction if commit else producer.abort_transaction)(60)
        producer.close()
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


def _leave_transactions_undecided(workload, topic):
    """Commit one transaction and abort one. A third stays open, so that a mirror cannot fetch their markers."""
    producers = {name: transactions.producer(workload.address, name) for name in ("committed", "aborted", "open")}
    for name, producer in producers.items():
        producer.begin_transaction()
        producer.produce(topic, name)
        assert producer.flush(60) == 0
    producers["committed"].commit_transaction(60)
    producers["aborted"].abort_transaction(60)


def write_mirror(checkout):
    """Plain and transformed segments, a gap, group offsets, topic settings and the earlier histories of two topics.

    The mirror also has records on its disk only, a stopped partition, and transactions whose topic the source deletes
    before their markers are fetched.
    """
    installation = _install("mirror", checkout, MIRROR)
    source_files, earlier_files = installation.root / "source", WRITTEN_AT / "earlier-source"
    source_files.mkdir()
    transformed, truncated = [f"--set={setting}" for setting in TRANSFORMED], ("refetched", "truncated")
    with installation.source() as source:
        workload = Workload(source.address)
        for topic in ("plain", "transactions", "gap", "recreated", "deleted", *truncated):
            workload.create(topic, {"max.message.bytes": "2000000"})
        workload.create("table", {"cleanup.policy": "compact"})
        with installation.mirror(source.address):
            _write_round(workload, ("plain", "gap", "table", "recreated", *truncated))
            installation.json("copy", "--wait", "--roll")
        histories = {"recreated": workload.records["recreated"]}
        _wait(workload.admin.delete_topics(["recreated"]))
        workload.create("recreated", {})
        workload.write("gap", 10)
        _wait(workload.admin.delete_records([confluent_kafka.TopicPartition("gap", 0, 20)]))
        workload.commit("plain", 25)
        with installation.mirror(source.address, *transformed):
            for _ in range(2):
                _write_round(workload, ("plain", "gap", "recreated"))
                installation.json("copy", "--wait", "--roll")
            _accept_gap(installation, workload)
            installation.json("evict")

    shutil.copytree(source_files, earlier_files)
    with installation.source() as source, installation.mirror(source.address):
        lost = Workload(source.address, copy.deepcopy(workload.records))
        for topic in truncated:
            lost.write(topic, 5)
        installation.json("copy", "--wait", "--roll")
    shutil.rmtree(source_files)
    earlier_files.rename(source_files)

    with installation.source() as source:
        workload = Workload(source.address, workload.records)
        for topic in truncated:
            workload.write(topic, 10)
        with installation.mirror(source.address) as mirror:
            until("both truncations are found", lambda: stopped_topics(mirror) == set(truncated))
            installation.json("refetch", "refetched")
            installation.json("copy", "--wait", "--roll", code=3)  # it reports the other stopped partition
            histories["refetched"] = lost.records["refetched"]
            archived = copy.deepcopy(workload.records) | {"truncated": lost.records["truncated"]}
            workload.write("plain", 10)
            _leave_transactions_undecided(workload, "deleted")
            ends = {"plain": len(workload.records["plain"]), "deleted": 2}
            until("all is fetched", lambda: all(mirror.partition(t)["log_end"] == end for t, end in ends.items()))
        _wait(workload.admin.delete_topics(["deleted"]))
        _wait(workload.admin.delete_records([confluent_kafka.TopicPartition("plain", 0, ends["plain"])]))
    del workload.records["deleted"], archived["deleted"]
    return {"records": workload.records, "archived": archived, "histories": histories, "group_offset": 25}


def write_tools(checkout):
    """What commands store in order to be continued. The last ten records are archived after their last run."""
    installation = _install("tools", checkout, OWN)
    progress, run = installation.root / "progress", installation.run_checked
    (progress / "parquet").mkdir(parents=True)
    (progress / "ends.json").write_text('{"partitions": [{"topic": "keyed", "partition": 0, "offset": 40}]}')

    def archive(workload):
        workload.write("keyed", 10)
        workload.commit("keyed", len(workload.records["keyed"]) - 5)
        installation.json("copy", "--wait", "--roll")

    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        for topic in ("keyed", "copy"):
            workload.create(topic, {})
        for _ in range(2):
            archive(workload)
            run(REPLAY, daemon.address)
    with installation.serve(*TRANSFORMED) as daemon:
        workload = Workload(daemon.address, workload.records)
        for _ in range(3):  # the second one writes a summary
            archive(workload)
            run(REPLAY, daemon.address)
        for command in (INDEX, EXPORT_JSONL, EXPORT_PARQUET):
            run(command)
        archive(workload)
    run(f"{VERIFY} --budget-requests 20")
    (segment,) = (installation.root / "bucket").glob(f"keyed-*/0/{10:020}-*.log")
    with corrupted([segment]):
        run(RESTORE, code=1)
    shutil.copytree(installation.root / "data" / "keyed-0", progress / "logs" / "keyed-0")
    (progress / "logs" / "keyed-0" / "partition.metadata").unlink()
    run(IMPORT)
    return {"records": workload.records["keyed"]}


WRITERS = {"own": write_own, "watch": write_watch, "mirror": write_mirror, "tools": write_tools}


def _lower_limits(checkout):
    for name, limits in LOWERED_LIMITS.items():
        source = (checkout / name).read_text()
        for constant, value in limits.items():
            source, count = re.subn(rf"(?m)^{constant} = .*", f"{constant} = {value}", source)
            assert count == 1, f"{name} does not define {constant}"
        (checkout / name).write_text(source)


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
            _lower_limits(checkout)
            expected = {}
            for mode, write in WRITERS.items():
                expected[mode] = write(checkout)
                _pack(mode, target)
                expected[mode]["output"] = OBSERVERS[mode](unpack(commit, mode, Path(name) / mode, checkout=checkout))
            describe = [sys.executable, Path(__file__).with_name("interface.py")]
            env = os.environ | Installation(checkout, checkout).env
            expected["interface"] = json.loads(subprocess.check_output(describe, env=env))
    finally:
        shutil.rmtree(WRITTEN_AT)
    (target / "expected.json.xz").write_bytes(lzma.compress(json.dumps(expected, indent=1).encode()))


if __name__ == "__main__":
    main(sys.argv[1])
