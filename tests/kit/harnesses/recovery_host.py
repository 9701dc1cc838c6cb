"""A host that loses its disks or is rolled back, and the steps of the transactional application that runs on it."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import uuid
from contextlib import suppress
from unittest.mock import patch

import confluent_kafka
import pytest

from broker.client import batch
from e2e.disks import connect, sets
from kit.clients import transactions
from kit.clients.transactions import WAIT_S
from kit.harnesses import daemon_ops
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import Daemon
from kit.servers.host import frozen
from tierd.protocol.codes import ApiKey

SETTINGS = sets(
    remote_wal_interval_ms="1h",
    remote_groups_interval_ms="1h",
    group_initial_rebalance_delay_ms="0",
    offsets_topic_num_partitions="1",
    transaction_state_log_num_partitions="1",
)
"""There is a cut only at a start, at a shutdown, and when a test asks for one."""


def copy_sparse(sources, target):
    subprocess.run(["cp", "--archive", "--sparse=always", *sources, target], check=True)


class RecoveryHost:
    """A daemon with two disks at one address. It has the topics `in`, `a` and `b`."""

    def __init__(self, root, stack):
        self.root, self.bucket = root, root / "bucket"
        self.disks = [root / "first disk", root / "second"]
        self.state = root / "state"
        self._options = [*SETTINGS, "--data", str(self.disks[1])]
        self.runtime = root / "run"
        self.daemon = Daemon(self.disks[0], f"file:{self.bucket}", self.state)
        self.daemon.env["RUNTIME_DIRECTORY"] = str(self.runtime)
        stack.callback(self.daemon.kill)
        self.address = self.start().address
        with connect(self.daemon) as client:
            for topic in ("in", "a", "b"):
                client.create(topic)
            client.create("cuts", tierd_acks_durability="bucket")
            client.produce("in", batch(100))
        self.cut()

    def start(self, *flags):
        self.daemon.extra = [*self._options, *flags]
        return self.daemon.start()

    def follow_advice(self, *flags):
        """Expect a start with *flags* to be refused, and run the command that it prints."""
        self.daemon.extra = [*self._options, *flags]
        output = daemon_ops.expect_startup_refused(self.daemon)
        words = shlex.split(re.findall("`(tierd serve.*?)`", output)[-1])
        with patch.object(self.daemon, "command", lambda: [sys.executable, "-m", *words]):
            assert self.daemon.start().address == self.address
        return words

    def cut(self):
        with connect(self.daemon) as client:
            assert client.produce("cuts", batch(1), timeout=60_000).error_code == 0

    def isolate(self, *topics, disk=1):
        """Restart with only these topics on the *disk*."""
        assert self.daemon.stop() == 0
        for path in [path for directory in self.disks for path in directory.glob("*-0")]:
            path.rename(self.disks[disk if path.name.removesuffix("-0") in topics else 1 - disk] / path.name)
        self.start()
        self.cut()

    def kill(self):
        """Kill the tierer too, which would otherwise close its files a moment later."""
        with suppress(FileNotFoundError):  # it is not running
            for pid in self.daemon.tierer_pids():
                os.kill(pid, signal.SIGKILL)
        self.daemon.kill()

    def lose(self, *directories):
        self.kill()
        for directory in directories:
            for path in directory.iterdir():  # a data directory keeps its inode, like a mount point
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    def add_cached_topic(self):
        """A reboot then counts as a loss of records."""
        with connect(self.daemon) as client:
            client.create("cached", tierd_acks_durability="cache")
        self.cut()

    def reboot(self):
        self.kill()
        shutil.rmtree(self.runtime, ignore_errors=True)
        self.daemon.env["BOOT_ID"] = uuid.uuid4().hex

    def run_without_second_disk(self, action=lambda: None):
        unmounted = self.disks[1].rename(self.root / "unmounted")
        self.start()
        action()
        assert self.daemon.stop() == 0
        unmounted.rename(self.disks[1])

    def replace(self):
        self.lose(*self.disks, self.state)
        self.start("--recover", "--take-over")

    def take_snapshot(self):
        self.kill()
        self._copy_to_snapshot()
        self.start()

    def take_live_snapshot(self):
        with frozen(self.daemon):
            self._copy_to_snapshot()

    def _copy_to_snapshot(self):
        (self.root / "snapshot").mkdir()
        copy_sparse([*self.disks, self.state], self.root / "snapshot")

    def roll_back(self, *flags):
        self.lose(*self.disks, self.state)
        copy_sparse((self.root / "snapshot").iterdir(), self.root)
        self.start(*flags)

    def create_producer(self):
        """librdkafka hangs in `send_offsets_to_transaction` after it has bootstrapped again."""
        config = {"reconnect.backoff.max.ms": 200, "metadata.recovery.strategy": "none"}
        return transactions.producer(self.address, "app", **config)

    def list_gaps(self):
        rows = json.loads(self.daemon.run_command("gaps", "list", "--json", expect=None).stdout)
        return [(row["topic"], row["start"], row["stop"]) for row in rows]

    def read(self, topic):
        self.cut()
        if any(row["kind"] == "lost" and row["topic"] == topic for row in self.daemon.status()["problems"]):
            accept = ("gaps", "accept", topic, "--why", "lost")  # refused until the earlier offsets are uploaded
            until("the gap is accepted", lambda: self.daemon.run_command(*accept, expect=None).returncode == 0)
        return transactions.values(self.address, topic)

    def list_reports(self):
        rows = (row for row in self.daemon.status()["unverified"] if row["reason"] != "lost directory")
        fields = "reason", "topic", "start", "stop", "groups", "transactions"
        return sorted(tuple(row[name] for name in fields) for row in rows)


def begin(producer, value, *topics):
    producer.begin_transaction()
    for topic in topics:
        producer.produce(topic, value)
    assert producer.flush(WAIT_S) == 0


def send_offset(host, producer, offset):
    """Add an offset of the group `g` in the topic `in` to the open transaction."""
    consumer = confluent_kafka.Consumer({"bootstrap.servers": host.address, "group.id": "g"})
    position = [confluent_kafka.TopicPartition("in", 0, offset)]
    producer.send_offsets_to_transaction(position, consumer.consumer_group_metadata(), WAIT_S)
    consumer.close()


def commit_input(host, producer, offset):
    send_offset(host, producer, offset)
    producer.commit_transaction(WAIT_S)


def describe_transaction(host):
    with connect(host.daemon) as client:
        return client.call(ApiKey.DESCRIBE_TRANSACTIONS, 0, transactional_ids=["app"]).transaction_states[0]


def identify_producer(host):
    txn = describe_transaction(host)
    return {"transactional_id": "app", "producer_id": txn.producer_id, "producer_epoch": txn.producer_epoch}


def end_transaction(host, identity):
    with connect(host.daemon) as client:
        return client.call(ApiKey.END_TXN, 3, committed=True, **identity).error_code


def wait_for_markers(host):
    until("the markers are written", lambda: describe_transaction(host).transaction_state == "CompleteCommit")


def require_fenced(producer):
    with pytest.raises(confluent_kafka.KafkaException) as raised:
        producer.commit_transaction(WAIT_S)
    assert raised.value.args[0].fatal()
