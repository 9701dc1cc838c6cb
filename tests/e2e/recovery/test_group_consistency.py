"""After a recovery, the partitions agree with the groups' offsets, or tierd reports the difference."""

import shutil

import pytest

from broker.client import batch
from e2e.disks import connect, sets, tierd
from kit.clients import transactions
from kit.clients.transactions import WAIT_S
from kit.harnesses import daemon_ops
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.recovery_host import begin, commit_input, copy_sparse, require_fenced, wait_for_markers
from kit.servers.daemon import run_tierd

pytestmark = pytest.mark.e2e

full = pytest.mark.full
OFFSETS = "__consumer_offsets"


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
    assert "recovered a-0, b-0 to different times" in str(host.daemon.status()["warnings"])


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
    for path in host.disks[0].glob("tierd-journal-?"):  # it would repair the logs
        path.unlink()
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
