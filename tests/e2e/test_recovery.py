"""One recovery after any loss: what running producers and groups see, and what tierd reports."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack, suppress
from unittest.mock import patch

import confluent_kafka
import pytest

from broker.client import batch
from e2e.disks import connect, sets, tierd
from kit.clients import java_consumer, transactions
from kit.clients.transactions import WAIT_S
from kit.harnesses import daemon_ops
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import commit
from kit.servers.daemon import Daemon, run_tierd
from kit.servers.host import frozen
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode

pytestmark = pytest.mark.e2e

full = pytest.mark.full
SETTINGS = sets(
    remote_wal_interval_ms="1h",
    remote_groups_interval_ms="1h",
    group_initial_rebalance_delay_ms="0",
    offsets_topic_num_partitions="1",
    transaction_state_log_num_partitions="1",
)
"""There is a cut only at a start, at a shutdown, and when a test asks for one."""
OFFSETS = "__consumer_offsets"
WITHOUT_MARKERS_IN_B = """
import runpy
from tierd.broker.transactions.marker_writer import ErrorCode, MarkerWriter
append, failure = MarkerWriter._append, (ErrorCode.KAFKA_STORAGE_ERROR, None)
MarkerWriter._append = lambda self, name, marker: failure if name.topic == "b" else append(self, name, marker)
runpy.run_module("tierd", run_name="__main__")
"""


def copy_sparse(sources, target):
    subprocess.run(["cp", "--archive", "--sparse=always", *sources, target], check=True)


class Host:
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
            self.daemon.run_command("gaps", "accept", topic, "--why", "lost")
        return transactions.values(self.address, topic)

    def list_reports(self):
        rows = (row for row in self.daemon.status()["unverified"] if row["reason"] != "lost directory")
        fields = "reason", "topic", "start", "stop", "groups", "transactions"
        return sorted(tuple(row[name] for name in fields) for row in rows)


@pytest.fixture
def host(tmp_path):
    with ExitStack() as stack:
        yield Host(tmp_path, stack)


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


# --- the logs outrank the coordinator ---------------------------------------------------------------------------------
def test_new_producer_commits_at_once_after_a_rollback(host):
    """The coordinator of the snapshot would issue the epoch that the log has, and the batch would be a duplicate."""
    transactions.write(host.create_producer(), "a", [b"1"], commit=True)
    host.take_snapshot()
    transactions.write(host.create_producer(), "a", [b"2"], commit=True)
    wait_for_markers(host)
    host.cut()
    host.roll_back()
    transactions.write(host.create_producer(), "a", [b"3"], commit=True)
    wait_for_markers(host)
    assert host.read("a") == [b"1", b"2", b"3"]
    assert (host.daemon.status()["problems"], host.list_reports()) == ([], [])


@pytest.mark.parametrize("is_logged", [True, pytest.param(False, marks=full)])
def test_transaction_that_spans_a_rollback_cannot_commit(host, is_logged):
    """If its first part is not logged, the only evidence is the claim of a run that the snapshot does not know."""
    producer = host.create_producer()
    host.take_snapshot()
    begin(producer, b"first part", "a")
    if is_logged:
        host.cut()
    host.roll_back()
    producer.produce("b", b"second part")
    require_fenced(producer)
    assert (host.read("a"), host.read("b")) == ([], [])


@pytest.mark.parametrize("reboots", [False, True])
def test_rollback_that_the_bucket_does_not_show_is_a_recovery(host, reboots):
    """With a reboot, it is the same as a power failure."""
    producer = host.create_producer()
    begin(producer, b"first part", "a")
    host.take_live_snapshot()
    producer.produce("b", b"second part")
    assert producer.flush(WAIT_S) == 0
    if reboots:
        host.reboot()
    host.roll_back()
    require_fenced(producer)
    assert host.list_gaps() == ([] if reboots else [("b", 0, 1)])
    assert ("power failure" in str(host.daemon.status())) is reboots
    assert host.read("a") == []


def test_rollback_that_only_a_later_claim_shows_is_reported(host):
    assert host.daemon.stop() == 0
    host.take_snapshot()
    with connect(host.daemon) as client:
        client.produce("a", batch(1))
    host.reboot()
    host.roll_back()
    assert "later run, so the last records of a-0, b-0, in-0 may be lost" in str(host.daemon.status()["warnings"])


@full
def test_open_transaction_of_a_later_epoch_is_aborted_after_a_rollback(host):
    begin(host.create_producer(), b"in the snapshot", "a")
    host.take_snapshot()
    begin(host.create_producer(), b"in the WAL", "a")
    host.cut()
    host.roll_back()
    transactions.write(host.create_producer(), "a", [b"later"], commit=True)
    wait_for_markers(host)
    assert host.read("a") == [b"later"]


def test_commit_whose_response_is_lost_with_the_host_cannot_be_aborted(host):
    producer = host.create_producer()
    begin(producer, b"committed", "a")
    identity = identify_producer(host)
    assert end_transaction(host, identity) == 0
    wait_for_markers(host)
    host.cut()
    host.replace()
    require_fenced(producer)
    assert host.read("a") == [b"committed"]

    host.lose(host.state)
    host.start()
    with connect(host.daemon) as client:
        resumed = client.call(ApiKey.INIT_PRODUCER_ID, 4, transaction_timeout=60_000, **identity)
    assert resumed.error_code == ErrorCode.PRODUCER_FENCED


def test_only_a_loss_of_logs_fences_producers(host):
    host.replace()
    producer = host.create_producer()
    begin(producer, b"kept", "a", "b")
    host.daemon.kill()
    assert host.start().stop() == 0
    host.reboot()
    host.start().kill()
    host.start()
    host.lose(host.state)
    host.start()
    producer.commit_transaction(WAIT_S)
    wait_for_markers(host)
    assert (host.read("a"), host.read("b"), host.list_reports()) == ([b"kept"], [b"kept"], [])


@full
def test_power_failure_fences_no_producer_if_all_topics_are_flushed(host):
    for topic in ("in", "a", "b"):
        host.daemon.run_command("topics", "alter", topic, "--set", "tierd.acks.durability=disk")
    producer = host.create_producer()
    begin(producer, b"kept", "a")
    host.reboot()
    host.start()
    producer.commit_transaction(WAIT_S)
    wait_for_markers(host)
    assert host.read("a") == [b"kept"]


@pytest.mark.parametrize("is_lost", [True, pytest.param(False, marks=full)])
def test_commit_waits_for_an_offline_partition(host, is_lost):
    def try_commit():
        assert end_transaction(host, identify_producer(host)) == ErrorCode.COORDINATOR_NOT_AVAILABLE

    producer = host.create_producer()
    host.isolate("b")
    begin(producer, b"both", "a", "b")
    assert host.daemon.stop() == 0
    host.run_without_second_disk(try_commit)
    if is_lost:
        host.lose(host.disks[1])
        host.start("--lost", str(host.disks[1]))
        require_fenced(producer)
    else:
        host.start()
        producer.commit_transaction(WAIT_S)
        wait_for_markers(host)
    assert (host.list_gaps(), host.list_reports()) == ([], [])
    assert host.read("a") == host.read("b") == ([] if is_lost else [b"both"])


def decide_commit_without_b(host):
    """Leave the daemon stopped, with a decided commit whose marker is missing in `b`."""
    producer = host.create_producer()
    host.isolate("b")
    begin(producer, b"decided", "a", "b")
    assert host.daemon.stop() == 0
    with patch.object(host.daemon, "program", ("-c", WITHOUT_MARKERS_IN_B)):
        host.start()
    producer.commit_transaction(WAIT_S)
    assert host.daemon.stop() == 0
    return producer


@pytest.mark.parametrize("is_offline", [pytest.param(False, marks=full), True])
def test_recovery_completes_a_decided_commit_in_the_surviving_logs(host, is_offline):
    producer = decide_commit_without_b(host)
    shutil.rmtree(host.disks[0] / "in-0")
    if is_offline:
        host.run_without_second_disk()
    host.start()
    assert (host.read("a"), host.read("b")) == ([b"decided"], [b"decided"])
    assert host.daemon.status()["problems"] == []
    producer.begin_transaction()
    producer.produce("a", b"fenced")
    require_fenced(producer)


@pytest.mark.parametrize(
    ("outcome", "lost"),
    [
        ("commit", ["b"]),
        ("commit", ["b", "__transaction_state"]),
        pytest.param("commit", ["a", "b"], marks=full),
        pytest.param("abort", ["b"], marks=full),
        ("open", ["b"]),
    ],
)
def test_marker_that_awaits_the_bucket_decides_the_lost_logs(host, outcome, lost):
    """The bucket has the transaction's records, but only the surviving logs have its markers."""
    host.daemon.run_command("topics", "alter", "b", "--set", "tierd.acks.durability=bucket")
    producer = host.create_producer()
    begin(producer, b"1", "a")
    commit_input(host, producer, 10)
    host.isolate(*lost)
    begin(producer, b"2", "a", "b")
    send_offset(host, producer, 20)
    host.cut()
    host.daemon.run_command("pause")
    if outcome != "open":
        with pytest.raises(confluent_kafka.KafkaException):
            (producer.commit_transaction if outcome == "commit" else producer.abort_transaction)(0.5)
        until("the markers are written", lambda: host.daemon.partition("a")["last_stable"] == 4)
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    host.daemon.run_command("resume")
    is_committed = outcome == "commit"
    assert host.read("b") == [b"2"] * is_committed
    assert host.read("a") == [b"1", b"2"][: 1 + (is_committed and "a" not in lost)]
    assert transactions.committed_offset(host.address, "in", "g") == (20 if is_committed else 10)
    if lost == ["b"]:
        assert host.list_reports() == []


@full
def test_outdated_decision_does_not_commit_a_later_transaction(host):
    producer = decide_commit_without_b(host)
    (state_log,) = host.root.glob("*/__transaction_state-0")
    copy_sparse([state_log], host.root / "saved")
    host.start()
    begin(producer, b"open", "a", "b")
    assert host.daemon.stop() == 0
    shutil.rmtree(state_log)
    (host.root / "saved").rename(state_log)
    host.start()
    assert (host.read("a"), host.read("b")) == ([b"decided"], [b"decided"])
    require_fenced(producer)


@full
def test_coordinator_that_is_offline_during_a_recovery_is_fenced_when_it_returns(host):
    producer = host.create_producer()
    host.isolate("__transaction_state")
    begin(producer, b"half lost", "a", "b")
    host.kill()
    shutil.rmtree(host.disks[0] / "a-0")
    host.run_without_second_disk()
    host.start()
    require_fenced(producer)
    assert host.read("b") == []


# --- running clients --------------------------------------------------------------------------------------------------
def test_idempotent_producer_continues_after_its_last_batches_are_lost(host):
    config = {"bootstrap.servers": host.address, "enable.idempotence": True, "reconnect.backoff.max.ms": 200}
    producer = confluent_kafka.Producer(config)

    def send(value):
        producer.produce("a", value)
        assert producer.flush(WAIT_S) == 0

    send(b"logged")
    host.cut()
    send(b"lost")
    host.replace()
    host.daemon.kill()
    host.start()
    send(b"later")
    assert host.read("a") == [b"logged", b"later"]


def test_every_batch_in_flight_is_recognized_after_a_recovery(host):
    """The bucket's producer snapshot has only the last one. Clients take the error for an acknowledgment."""

    def send(count):
        with connect(host.daemon) as client:
            batches = (batch(1, producer_id=7, producer_epoch=0, base_sequence=first) for first in range(count))
            return [client.produce("a", one).error_code for one in batches]

    send(3)
    host.cut()
    host.replace()
    assert send(4) == [ErrorCode.DUPLICATE_SEQUENCE_NUMBER, ErrorCode.DUPLICATE_SEQUENCE_NUMBER, 0, 0]
    assert len(host.read("a")) == 4


def test_only_the_first_batch_of_a_lost_log_may_skip_sequence_numbers(host):
    def send(topic, sequence):
        with connect(host.daemon) as client:
            return client.produce(topic, batch(1, producer_id=7, producer_epoch=0, base_sequence=sequence)).error_code

    refused = ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert [send("a", 0), send("b", 0)] == [0, 0]
    host.isolate("a")
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    assert [send("b", 5), send("a", 5), send("a", 9)] == [refused, 0, refused]
    host.daemon.kill()
    host.start()
    assert [send("a", 9), send("a", 6)] == [refused, 0]


@pytest.mark.parametrize("reboots", [False, pytest.param(True, marks=full)])
def test_group_does_not_skip_the_next_records_of_a_lost_log(host, reboots):
    commit(host.address, "g", {"in": 100})
    host.isolate("in")
    with connect(host.daemon) as client:
        client.produce("in", batch(10))
    commit(host.address, "g", {"in": 110})
    if reboots:
        host.reboot()
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    assert transactions.committed_offset(host.address, "in", "g") == host.daemon.partition("in")["log_end"]
    if not reboots:
        assert host.list_gaps() == [("in", 100, 110)]
    assert [row["reason"] for row in host.daemon.status()["unverified"]] == ["lost directory"] * reboots


@pytest.mark.parametrize("is_evicted", [pytest.param(False, marks=full), True])
@pytest.mark.kafka
def test_consumers_reach_the_end_of_a_log_that_ends_with_a_gap(host, is_evicted):
    host.take_live_snapshot()
    with connect(host.daemon) as client:
        client.produce("in", batch(10))
    host.roll_back()
    assert len(host.read("in")) == 100
    if is_evicted:
        daemon_ops.copy(host.daemon, roll=True)
        daemon_ops.evict(host.daemon)
        host.kill()
        host.start()
        assert len(host.read("in")) == 100
    assert len(java_consumer.consume(host.address, ["in"], limit_s=3_600).records) == 100


def test_groups_do_not_wait_for_the_members_of_a_snapshot(host):
    """After the reboot, nothing shows which logs are outdated."""
    protocols = "classic", "consumer"
    with ExitStack() as members:
        for protocol in protocols:
            config = {"bootstrap.servers": host.address, "group.id": protocol, "group.protocol": protocol}
            consumer = confluent_kafka.Consumer(config | {"auto.offset.reset": "earliest"})
            members.callback(consumer.close)
            consumer.subscribe(["in"])
            assert consumer.poll(WAIT_S).offset() == 0
        host.take_live_snapshot()
    host.reboot()
    host.roll_back()
    with connect(host.daemon) as client:
        states = {group.group_id: group.group_state for group in client.call(ApiKey.LIST_GROUPS, 4).groups}
    assert states == dict.fromkeys(protocols, "Empty")


# --- partitions and groups agree --------------------------------------------------------------------------------------
def process_across_a_cut(host, isolated, disk=1):
    """The second transaction has its records at offset 2 before the cut, and commits after it."""
    producer = host.create_producer()
    begin(producer, b"1", "a", "b")
    commit_input(host, producer, 10)
    host.isolate(isolated, disk=disk)
    begin(producer, b"2", "a", "b")
    host.cut()
    commit_input(host, producer, 20)
    wait_for_markers(host)
    return producer


def test_results_that_a_group_will_repeat_are_reported_until_acknowledged(host):
    process_across_a_cut(host, OFFSETS)
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    assert transactions.committed_offset(host.address, "in", "g") == 10
    assert host.read("a") == [b"1", b"2"]
    assert host.list_reports() == [("kept tail", topic, 2, 4, ["g"], ["app"]) for topic in ("a", "b")]
    for output in (host.daemon.log.read_text(), host.daemon.run_command("status").stdout):
        assert "(groups: g; transactions: app)" in " ".join(output.split())

    host.daemon.run_command("gaps", "acknowledge", "a", "--why", "checked")
    host.daemon.kill()
    host.start()
    assert host.list_reports() == [("kept tail", "b", 2, 4, ["g"], ["app"])]


@pytest.mark.parametrize(
    "offline", [pytest.param("never", marks=full), "at a start", pytest.param("running", marks=full)]
)
def test_input_whose_results_are_lost_is_reported(host, offline):
    """While the disk is offline, the cuts continue without it."""
    process_across_a_cut(host, "b")
    if offline == "running":
        shutil.rmtree(host.disks[1])
        until("it is offline", lambda: "offline" in [row["state"] for row in host.daemon.status()["directories"]])
    else:
        host.lose(host.disks[1])
    if offline == "at a start":
        host.start()
    if offline != "never":
        assert host.daemon.stop() == 0
    host.start("--lost", str(host.disks[1]))
    assert (host.read("a"), host.read("b")) == ([b"1", b"2"], [b"1"])
    assert host.list_reports() == [
        ("group ahead", "in", 10, 20, ["g"], ["app"]),
        ("kept tail", "a", 2, 4, ["g"], ["app"]),
        ("transaction outcome", "b", 2, 4, [], []),
    ]


@pytest.mark.parametrize(
    ("isolated", "offline"),
    [
        ("b", "running"),
        pytest.param("b", "at a start", marks=full),
        (OFFSETS, "running"),
        pytest.param(OFFSETS, "at a start", marks=full),
    ],
)
def test_host_that_is_lost_while_a_disk_is_offline_has_no_common_cut(host, isolated, offline):
    process_across_a_cut(host, isolated)
    if offline == "running":
        shutil.rmtree(host.disks[1])
        until("it is offline", lambda: "offline" in [row["state"] for row in host.daemon.status()["directories"]])
    else:
        host.lose(host.disks[1])
        host.start()
    host.cut()
    host.disks[1].mkdir(exist_ok=True)
    host.replace()
    assert host.list_gaps() == [("b", 3, 4)] * (isolated == "b")
    assert "recovered a-0, b-0 without a common cut" in str(host.daemon.status()["warnings"])


def test_rollback_past_a_recovery_needs_no_flag(host):
    """The snapshot has a record that the recovery has lost, and whose offset it has assigned again."""
    host.isolate("a")
    transactions.write(host.create_producer(), "a", [b"lost"], commit=True)
    host.take_live_snapshot()
    host.reboot()
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    transactions.write(host.create_producer(), "a", [b"later"], commit=True)
    wait_for_markers(host)
    host.cut()
    host.roll_back()
    assert host.read("a") == [b"later"]
    assert any(b"lost" in path.read_bytes() for path in host.state.glob("set-aside/**/*.log"))


@pytest.mark.parametrize("keeps_runtime_file", [pytest.param(True, marks=full), False])
def test_disk_that_is_lost_with_the_state_directory_is_reported(host, keeps_runtime_file):
    process_across_a_cut(host, "b", disk=0)
    host.lose(host.disks[0], host.state)
    if not keeps_runtime_file:
        shutil.rmtree(host.runtime)
    host.follow_advice()
    assert ("group ahead", "in", 10, 20, ["g"], ["app"]) in host.list_reports()
    assert host.list_gaps() == [("b", 3, 4)] * keeps_runtime_file


def test_groups_keep_their_partitions_if_the_last_one_is_lost_with_the_state_directory(tmp_path):
    groups = [f"group{number}" for number in range(6)]
    options = sets(offsets_topic_num_partitions="4", remote_wal_interval_ms="1h")
    with tierd(tmp_path / "data", state=tmp_path / "state", remote=tmp_path / "bucket", extra=options) as daemon:
        with connect(daemon) as client:
            client.create("in")
            client.produce("in", batch(10))
        for group in groups:
            commit(daemon.address, group, {"in": 5})
        assert daemon.stop() == 0
        for path in (daemon.state, *daemon.data.glob(f"{OFFSETS}-[13]")):
            shutil.rmtree(path)
        daemon.start()
        assert {transactions.committed_offset(daemon.address, "in", group) for group in groups} == {5}


@pytest.mark.parametrize("loss", ["snapshot", pytest.param("another disk", marks=full)])
def test_commits_after_the_cut_that_have_lost_nothing_are_not_reported(host, loss):
    producer = process_across_a_cut(host, "in")
    if loss == "snapshot":
        host.take_live_snapshot()
        begin(producer, b"3", "a", "b")
        commit_input(host, producer, 30)
        host.roll_back()
    else:
        host.lose(host.disks[1])
        host.start("--lost", str(host.disks[1]))
    assert host.read("a") == host.read("b") == [b"1", b"2"]
    assert transactions.committed_offset(host.address, "in", "g") == 20
    assert host.list_reports() == []


@pytest.mark.parametrize("outdated", [["b"], ["b", "__transaction_state"]], ids="+".join)
def test_later_commit_that_one_log_has_lost_is_reported(host, outdated):
    producer = process_across_a_cut(host, "in")
    host.take_live_snapshot()
    begin(producer, b"3", "a", "b")
    commit_input(host, producer, 30)
    wait_for_markers(host)
    host.kill()
    for topic in outdated:
        shutil.rmtree(host.disks[0] / f"{topic}-0")
        copy_sparse(host.root.glob(f"snapshot/*/{topic}-0"), host.disks[0])
    host.start()
    assert ("kept tail", "a", 2, 6, ["g"], ["app"]) in host.list_reports()


@full
def test_disk_that_returns_leaves_nothing_to_report(host):
    process_across_a_cut(host, "b")
    host.daemon.kill()
    host.run_without_second_disk()
    host.start()
    assert (host.read("b"), host.list_reports()) == ([b"1", b"2"], [])
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    assert (host.read("b"), host.list_reports()) == ([b"1", b"2"], [])


def test_disk_that_returns_after_it_was_declared_lost_does_not_rewind_its_groups(host):
    """Its log is longer than the one that has replaced it."""
    host.isolate(OFFSETS)
    for offset in range(1, 11):
        commit(host.address, "g", {"in": offset})
    host.kill()
    old_disk = host.disks[1].rename(host.root / "old")
    host.start("--lost", str(host.disks[1]))
    commit(host.address, "g", {"in": 50})
    producer = host.create_producer()
    begin(producer, b"open", "a")
    assert host.daemon.stop() == 0
    shutil.rmtree(host.disks[1])
    old_disk.rename(host.disks[1])
    host.follow_advice()
    assert transactions.committed_offset(host.address, "in", "g") == 50
    require_fenced(producer)


def test_offline_groups_are_not_mistaken_for_a_damaged_wal(host):
    process_across_a_cut(host, OFFSETS)
    host.cut()
    host.lose(host.disks[1])
    host.start()
    host.cut()
    assert host.daemon.stop() == 0
    host.start("--lost", str(host.disks[1]))
    assert transactions.committed_offset(host.address, "in", "g") == 20
    assert host.list_reports() == []
    assert "missing or corrupt" not in str(host.daemon.status())


@pytest.mark.parametrize("is_committed", [True, pytest.param(False, marks=full)])
def test_copy_whose_segments_have_commits_after_its_wal_is_reported(host, is_committed):
    """A segment without a commit may precede its cut, so it shows no loss."""
    producer = host.create_producer()
    begin(producer, b"1", "a", "b")
    producer.commit_transaction(WAIT_S)
    wait_for_markers(host)
    host.cut()
    copy = shutil.copytree(host.bucket, host.root / "copy")
    begin(producer, b"2", "a", "b")
    (producer.commit_transaction if is_committed else producer.abort_transaction)(WAIT_S)
    until("it has ended", lambda: host.daemon.partition("a")["last_stable"] == 4)
    host.cut()
    daemon_ops.copy(host.daemon, roll=True)
    (segments,) = host.bucket.glob("a-*")
    shutil.copytree(segments, copy / segments.name)

    host.daemon.remote = f"file:{copy}"
    for command in (["verify"], ["restore", "--to", str(host.root / "restored")]):
        done = run_tierd(*command, "--remote", host.daemon.remote, env={}, timeout_s=WAIT_S)
        assert done.returncode == int(is_committed), done.stdout + done.stderr
    host.replace()
    assert (("wal end", "b", 2, 3, [], []) in host.list_reports()) is is_committed


# --- refusals ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("lost", "flags", "advised"),
    [
        ("both disks", "", "--lost"),
        pytest.param("both disks", "--recover --take-over", "--lost", marks=full),
        ("host", "", "--recover"),
        pytest.param("host", "--recover", "--take-over", marks=full),
        pytest.param("host", "--take-over", "--recover", marks=full),
        pytest.param("host", "--lost /mnt/old", "--recover", marks=full),
        pytest.param("first disk and state", "", "--take-over", marks=full),
        pytest.param("nothing", "--recover --apply-retention", "--data", marks=full),
    ],
)
def test_refused_start_prints_a_command_that_works(host, lost, flags, advised):
    directories = {
        "both disks": host.disks,
        "host": [*host.disks, host.state],
        "first disk and state": [host.disks[0], host.state],
        "nothing": [],
    }
    with connect(host.daemon) as client:
        client.create("wide", 4)
    transactions.write(host.create_producer(), "wide", [b"v"] * 4, commit=True, partitions=4)
    wait_for_markers(host)
    commit(host.address, "g", {"in": 50})
    host.cut()
    host.lose(*directories[lost])
    assert advised in host.follow_advice(*flags.split())
    assert host.daemon.stop() == 0
    host.start()
    assert transactions.values(host.address, "wide", partitions=4) == [b"v"] * 4
    assert transactions.committed_offset(host.address, "in", "g") == 50
    assert host.daemon.status()["problems"] == []


def test_transaction_that_is_aborted_after_lost_offsets_stays_aborted_after_a_failback(host):
    """The host is lost before the head has its empty segment for those offsets. The failback adds that segment."""
    host.take_live_snapshot()
    begin(host.create_producer(), "aborted", "a")
    host.cut()
    with connect(host.daemon) as client:
        client.produce("a", batch(1))
    host.roll_back()
    until("the empty segment is in the catalog", lambda: host.daemon.partition("a")["copied_to"] == 2)
    begin(producer := host.create_producer(), "committed", "a")
    producer.commit_transaction(WAIT_S)
    wait_for_markers(host)
    host.cut()
    shutil.rmtree(host.root / "snapshot")
    host.take_live_snapshot()
    host.kill()
    next(host.bucket.glob("tierd/partitions/a-*/0.json")).unlink()
    host.replace()
    host.roll_back("--take-over")
    assert host.read("a") == [b"committed"]
    assert host.daemon.stop() == 0
    host.replace()
    assert host.read("a") == [b"committed"]
    host.daemon.run_command("verify", "--deep")
