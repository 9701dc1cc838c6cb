"""Segment files and directories disappear, or writes are refused: tierd says so, and reuses no offset."""

import json
import shutil
import subprocess
import urllib.error

import pytest

from broker.client import batch
from e2e.disks import connect, directories, health, read_all, sets, tierd
from kit.clients import transactions
from kit.fault_injection import mounts
from kit.harnesses import daemon_ops
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import WITHOUT_WAL, run_tierd
from tierd.config.topic_settings import MIB
from tierd.protocol.codes import ErrorCode

pytestmark = pytest.mark.e2e

HTTP = sets(http_address="127.0.0.1:0")
BLOCKED = 3


def write_segments(daemon, topic, count):
    """Write *count* batches of ten records, each of which fills a segment."""
    with connect(daemon) as client:
        for _ in range(count):
            assert client.produce(topic, batch(10, size=60_000)).error_code == 0


def create(daemon, *topics, **config):
    for topic in topics:
        daemon_ops.create(daemon, topic, segment_bytes=str(MIB), **config)


def remove(daemon, topic, *bases, suffix="*"):
    for base in bases:
        for path in (daemon.data / f"{topic}-0").glob(f"{base:020d}.{suffix}"):
            path.unlink()


def losses(daemon):
    return {(row["topic"], *row["offsets"]) for row in daemon.status()["problems"] if row["kind"] == "lost"}


def listed(daemon, *, accepted=False):
    rows = json.loads(daemon.run_command("gaps", "list", "--json").stdout)
    return {(row["topic"], row["start"], row["stop"]) for row in rows if row["accepted"] == accepted}


def state_of(daemon):
    try:
        return health(daemon)["status"]
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)["status"]


@pytest.mark.parametrize(
    "while_running", [False, pytest.param(True, marks=pytest.mark.full)], ids=["stopped", "running"]
)
def test_lost_segments_come_from_the_bucket_or_are_gaps(tmp_path, while_running):
    expected = {("first", 0, 10), ("middle", 10, 20), ("only-log", 20, 30), ("several", 10, 30), ("partly", 20, 30)}
    bucket = tmp_path / "bucket"
    with tierd(tmp_path / "data", state=tmp_path / "state", remote=bucket, extra=[*HTTP, WITHOUT_WAL]) as daemon:
        create(daemon, "uploaded", *(topic for topic, _, _ in expected))
        write_segments(daemon, "uploaded", 5)
        write_segments(daemon, "partly", 3)
        daemon_ops.copy(daemon)
        daemon.run_command("pause")
        for topic, _, _ in expected:
            write_segments(daemon, topic, 2 if topic == "partly" else 5)
        if not while_running:
            assert daemon.stop() == 0
        remove(daemon, "uploaded", 0, 20)
        remove(daemon, "partly", 10, 20)
        remove(daemon, "first", 0)
        remove(daemon, "middle", 10)
        remove(daemon, "only-log", 20, suffix="log")
        remove(daemon, "several", 10, 20)
        if not while_running:
            daemon.start()
        assert listed(daemon) == losses(daemon) == expected
        assert state_of(daemon) == "degraded"
        assert "not uploaded yet" in daemon.run_command("gaps", "accept", "middle-0", "--why", "x", expect=2).stderr

        daemon.run_command("resume")
        assert "lost before" in daemon.run_command("copy", "--wait", "--roll", expect=BLOCKED).stderr
        assert "lost before" in daemon.run_command("evict", expect=BLOCKED).stderr
        shown = run_tierd("ls", "--remote", f"file:{bucket}", "--json", env={}, timeout_s=120)
        in_bucket = {
            (topic["name"], gap["start"], gap["stop"])
            for topic in json.loads(shown.stdout)["topics"]
            for partition in topic["partitions"]
            for gap in partition["gaps"]
        }
        assert in_bucket == expected
        assert daemon.stop() == 0
        assert losses(daemon) == expected

        shutil.rmtree(tmp_path / "state")  # only the bucket knows of the gaps now
        daemon.start()
        assert losses(daemon) == expected
        daemon.run_command("copy", "--wait", expect=BLOCKED)
        for topic, _, _ in expected:
            daemon.run_command("gaps", "accept", f"{topic}-0", "--why", "removed by mistake")
        assert listed(daemon, accepted=True) == expected
        assert (listed(daemon), daemon.status()["problems"]) == (set(), [])
        daemon.run_command("copy", "--wait")
        daemon.run_command("evict")
        daemon.run_command("verify", "--deep")
        with connect(daemon) as client:
            for topic, start, stop in (("uploaded", 0, 0), *expected):
                assert read_all(client, topic, 0, 50) == [*range(start), *range(stop, 50)]


def unverified(daemon):
    return {(row["topic"], row["start"], row["stop"], row["reason"]) for row in daemon.status()["unverified"]}


@pytest.mark.parametrize("while_running", [False, True], ids=["stopped", "running"])
def test_evicted_records_stay_aborted_after_the_loss_of_the_first_local_segment(tmp_path, while_running):
    """The abort marker, its index entry and the only local snapshot of the open transaction are lost together."""
    bucket = tmp_path / "bucket"
    with tierd(tmp_path / "data", state=tmp_path / "state", remote=bucket, extra=[WITHOUT_WAL]) as daemon:
        create(daemon, "t")
        transactions.write(transactions.producer(daemon.address, "one"), "t", [bytes(700_000)] * 2, commit=False)
        until("the abort marker", lambda: daemon.partition("t")["last_stable"] == 3)
        daemon_ops.copy(daemon)
        daemon_ops.evict(daemon)
        daemon.run_command("pause")
        write_segments(daemon, "t", 1)
        assert daemon.stop() == 0
        if while_running:
            daemon.start()
        remove(daemon, "t", 1)
        if not while_running:
            daemon.start()
        until("the gap", lambda: listed(daemon) == {("t", 1, 3)})
        daemon.run_command("resume")
        daemon.run_command("copy", "--wait", "--roll", expect=BLOCKED)
        shown = run_tierd("cat", "t", "--remote", f"file:{bucket}", "--json", env={}, timeout_s=120)
        assert [json.loads(line)["offset"] for line in shown.stdout.splitlines()] == list(range(3, 13))
        assert unverified(daemon) == {("t", 0, 1, "transaction outcome")}


@pytest.mark.parametrize("is_clean", [False, True], ids=["crash", "clean"])
def test_end_of_a_lost_directory_is_unverified_unless_a_shutdown_has_recorded_it(tmp_path, is_clean):
    with tierd(tmp_path / "data", state=tmp_path / "state", remote=tmp_path / "bucket") as daemon:
        create(daemon, "t", "intact")
        assert daemon.stop() == 0
        daemon.start()
        write_segments(daemon, "t", 1)
        daemon_ops.copy(daemon, roll=True)
        (daemon.stop if is_clean else daemon.kill)()
        shutil.rmtree(daemon.data / "t-0")
        daemon.forget_runtime_files()
        for _ in range(2):  # the second start adds no range
            daemon.start()
            write_segments(daemon, "t", 1)
            daemon_ops.copy(daemon)
            assert unverified(daemon) == (set() if is_clean else {("t", 10, 11, "lost directory")})
            daemon.kill()


@pytest.mark.parametrize("knows_topic", [False, True])
def test_topic_that_returns_after_a_rollback_of_its_deletion_is_unverified(tmp_path, knows_topic):
    state, bucket = tmp_path / "state", tmp_path / "bucket"
    with tierd(tmp_path / "data", state=state, remote=bucket) as daemon:
        create(daemon, "t", "intact")
        daemon_ops.copy(daemon)
        assert daemon.stop() == 0
        shutil.copytree(state, tmp_path / "old-state")
        daemon.start()
        write_segments(daemon, "t", 1)
        (topic_file,) = bucket.glob("tierd/topics/t-*")
        before_deletion = topic_file.read_bytes()
        daemon_ops.delete(daemon, "t")
        assert daemon.stop() == 0
        topic_file.write_bytes(before_deletion)
        shutil.rmtree(state)
        if knows_topic:
            (tmp_path / "old-state").rename(state)
        daemon.start()
        assert unverified(daemon) == {("t", 10, 11, "lost directory")}


def test_lost_directory_without_a_bucket_is_a_note(tmp_path):
    with tierd(tmp_path / "data", state=tmp_path / "state") as daemon:
        create(daemon, "t")
        assert daemon.stop() == 0
        daemon.start()
        daemon.kill()
        shutil.rmtree(daemon.data / "t-0")
        daemon.start()
        assert "the directory of t-0 was missing" in daemon.run_command("status").stdout
        assert daemon.status()["epoch"] == 2


def test_transaction_is_aborted_if_its_coordinator_is_lost_before_any_checkpoint(tmp_path):
    extra = [*sets(transaction_state_log_num_partitions="1"), WITHOUT_WAL]
    with tierd(tmp_path / "data", state=tmp_path / "state", remote=tmp_path / "bucket", extra=extra) as daemon:
        create(daemon, "t")
        producer = transactions.producer(daemon.address, "open")
        producer.begin_transaction()
        producer.produce("t", b"never committed")
        assert producer.flush(60) == 0
        daemon.kill()
        shutil.rmtree(daemon.data / "__transaction_state-0")
        daemon.start()
        daemon_ops.copy(daemon, roll=True)
        assert "lost the latest changes in __transaction_state-0" in daemon.run_command("status").stdout


def test_acceptance_before_archiving_reaches_the_bucket(tmp_path):
    with tierd(tmp_path / "data", state=tmp_path / "state", remote=tmp_path / "bucket") as daemon:
        create(daemon, "t", remote_storage_enable="false")
        write_segments(daemon, "t", 3)
        remove(daemon, "t", 10)
        until("the gap", lambda: listed(daemon) == {("t", 10, 20)})
        daemon.run_command("gaps", "accept", "t-0", "--why", "x")
        assert losses(daemon) == set()
        daemon_ops.alter(daemon, "t", remote_storage_enable="true")
        daemon.run_command("copy", "--wait", "--roll")
        assert (losses(daemon), listed(daemon), listed(daemon, accepted=True)) == (set(), set(), {("t", 10, 20)})
        assert [(gap["start"], gap["stop"]) for gap in daemon_ops.head(tmp_path / "bucket", "t")["gaps"]] == [(10, 20)]
        daemon.run_command("verify", "--deep")


def test_gap_without_a_bucket_is_listed_and_accepted(tmp_path):
    with tierd(tmp_path / "data", state=tmp_path / "state") as daemon:
        create(daemon, "t")
        write_segments(daemon, "t", 3)
        remove(daemon, "t", 0)
        until("the periodic check", lambda: losses(daemon) == {("t", 0, 10)})
        daemon.run_command("gaps", "accept", "t-0", "--why", "x", "--dry-run")
        assert listed(daemon) == {("t", 0, 10)}
        daemon.run_command("gaps", "accept", "t-0", "--why", "x")
        assert (listed(daemon), listed(daemon, accepted=True), losses(daemon)) == (set(), {("t", 0, 10)}, set())
        assert daemon.stop() == 0
        assert daemon.status()["problems"] == []


@pytest.mark.parametrize("is_idle", [False, pytest.param(True, marks=pytest.mark.full)], ids=["new topic", "idle"])
def test_unmounted_disk_goes_offline_and_its_mount_point_stays_empty(tmp_path, is_idle):
    with (
        mounts.ext4(tmp_path / "second") as disk,
        tierd(tmp_path / "first", disk.path, state=tmp_path / "state", extra=HTTP) as daemon,
    ):
        with connect(daemon) as client:
            client.create("old", 2)
            assert [client.produce("old", batch(10), number).error_code for number in range(2)] == [0, 0]
            subprocess.run(["umount", "-l", disk.path], check=True)
            if is_idle:
                until("the periodic check", lambda: state_of(daemon) == "degraded")
            client.create("new", 2)
            assert [client.produce("new", batch(100), number).error_code for number in range(2)] == [0, 0]
            assert client.produce("old", batch(), 1).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert "unmounted" in directories(daemon)["second"]["reason"]
        assert state_of(daemon) == "degraded"
        assert daemon.stop() == 0
        assert list(disk.path.iterdir()) == []

        disk.mount()
        daemon.start()
        assert (state_of(daemon), daemon.status()["problems"]) == ("ok", [])
        with connect(daemon) as client:
            for topic, end in (("old", 10), ("new", 100)):
                assert [read_all(client, topic, number, end) for number in range(2)] == [list(range(end))] * 2


def test_removed_partition_directory_rejects_writes_and_its_offsets_are_not_reused(tmp_path):
    with tierd(tmp_path / "data", state=tmp_path / "state", remote=tmp_path / "bucket", extra=HTTP) as daemon:
        with connect(daemon) as client:
            client.create("t")
            client.produce("t", batch(10))
            shutil.rmtree(daemon.data / "t-0")
            until("a refusal", lambda: client.produce("t", batch()).error_code == ErrorCode.KAFKA_STORAGE_ERROR)
            end = client.list_offsets("t", -1).offset
        assert "was removed" in health(daemon)["reasons"][0]
        assert daemon.run_command("copy", "--wait", "--roll", expect=None).returncode != 0
        daemon.kill()
        daemon.start()
        assert losses(daemon) == {("t", 0, end)}
        with connect(daemon) as client:
            assert client.produce("t", batch()).base_offset == end


def test_daemon_exits_when_its_state_directory_is_unmounted(tmp_path):
    with mounts.ext4(tmp_path / "state") as disk, tierd(tmp_path / "data", state=disk.path) as daemon:
        daemon_ops.create(daemon, "t")
        subprocess.run(["umount", "-l", disk.path], check=True)
        assert daemon.wait(120) == 1
        assert "was unmounted, removed or replaced" in daemon.log.read_text()
        assert list(disk.path.iterdir()) == []


def test_health_fails_while_writes_are_refused(tmp_path):
    large = batch(10, size=60_000)
    with (
        mounts.ext4(tmp_path / "disk", 16 * MIB, "-N", "64") as disk,
        tierd(disk.path / "data", state=tmp_path / "state", extra=HTTP) as daemon,
        connect(daemon) as client,
    ):
        create(daemon, "t")
        assert client.produce("t", large).error_code == 0
        filler = mounts.fill(disk.path)
        with filler.open("r+b") as file:
            file.truncate(filler.stat().st_size - MIB - 300_000)  # a little more than the reserve
        assert state_of(daemon) == "ok"
        assert client.produce("t", large).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.produce("t", batch()).error_code == 0
        assert state_of(daemon) == "failing"
        filler.unlink()
        until("free space", lambda: state_of(daemon) == "ok")

        folder = mounts.use_all_inodes(disk.path)
        assert client.produce("t", large).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.produce("t", batch()).error_code == 0
        assert state_of(daemon) == "failing"
        shutil.rmtree(folder)
        until("free inodes", lambda: state_of(daemon) == "ok")
        assert client.produce("t", large).error_code == 0
        assert not list(daemon.data.glob("tierd-probe-*"))
