"""The daemon on several real disks, of which one fails, is not mounted, or is lost."""

import json
from pathlib import Path
from typing import Any

import pytest

from broker.client import batch
from e2e.disks import connect, directories, health, read_all, sets, tierd
from kit.clients import kafka_tools, traffic
from kit.fault_injection import mounts
from kit.harnesses import daemon_ops
from kit.servers.daemon import StartupFailed
from tierd.protocol.codes import ErrorCode

pytestmark = pytest.mark.e2e


# Disk failures.


def test_disk_failure_takes_only_its_partitions_offline(tmp_path: Path) -> None:
    options = [*sets(http_address="127.0.0.1:0", segment_bytes="1MiB")]
    good, state = tmp_path / "good", tmp_path / "state"
    with (
        mounts.ext4(tmp_path / "bad") as disk,
        tierd(good, disk.path / "data", state=state, remote=tmp_path / "bucket", extra=options) as daemon,
    ):
        with connect(daemon) as client:
            client.create("t", 4)
            for number in range(4):
                assert client.produce("t", batch(20, size=5000), number).error_code == 0
            rows = daemon.status()["partitions"]
            bad = [row["partition"] for row in rows if row["directory"] == str(disk.path / "data")]
            assert len(bad) == 2
            disk.fail()
            for number in bad:
                assert client.produce("t", batch(), number).error_code == ErrorCode.KAFKA_STORAGE_ERROR
                assert client.fetch("t", 0, number).error_code == ErrorCode.KAFKA_STORAGE_ERROR
            for number in set(range(4)) - set(bad):
                assert client.produce("t", batch(), number).base_offset == 20
        shown = directories(daemon)
        assert (shown["data"]["state"], shown["good"]["state"]) == ("offline", "online")
        assert "Input/output error" in shown["data"]["reason"]
        assert {row["partition"] for row in daemon.status()["partitions"] if row["offline"]} == set(bad)
        metrics = daemon_ops.http(daemon, "/metrics")
        assert f'tierd_directory_offline{{directory="{disk.path / "data"}"}} 1.0' in metrics
        assert f'tierd_directory_offline{{directory="{good}"}} 0.0' in metrics
        report = health(daemon)
        assert (report["status"], len(report["reasons"])) == (
            "degraded",
            1 + len(bad),
        )  # the directory and its partitions
        for number in bad:
            assert any(reason.startswith(f"t-{number}: the partition is offline") for reason in report["reasons"])
        assert 'tierd_archiving_failures{operation="archive"} 2.0' in metrics
        assert "the partition is offline" in daemon.run_command("copy", "--wait", expect=3).stderr
        with connect(daemon) as client:
            client.create("erased")
        report = daemon.run_command("erase", "erased", "--yes", expect=1).stdout
        assert f"NOT ERASED: {disk.path / 'data'}: this data directory is offline" in report
        assert "you must repeat the command" in report
        daemon_ops.delete(daemon, "erased")
        assert daemon.stop() == 0

        daemon.start()  # the disk is still dead
        assert directories(daemon)["data"]["state"] == "offline"
        with connect(daemon) as client:
            assert client.produce("t", batch(), bad[0]).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert daemon.stop() == 0

        disk.unmount()
        daemon.start()  # the mount point is empty
        assert "is its disk mounted?" in directories(daemon)["data"]["reason"]
        assert not (disk.path / "data").exists()
        with connect(daemon) as client:
            client.create("other", 2)
        assert daemon.stop() == 0

        disk.mount()
        daemon.start()
        assert {row["state"] for row in daemon.status()["directories"]} == {"online"}
        lost = {row["partition"]: row["offsets"] for row in daemon.status()["problems"] if row["kind"] == "lost"}
        assert lost.keys() <= set(bad)  # only unflushed records on the failed disk
        with connect(daemon) as client:
            for number in range(4):
                end = client.produce("t", batch(), number).base_offset
                assert end == (20 if number in bad else 23)
                _, first = lost.get(number, (0, 0))
                assert read_all(client, "t", number, end + 3) == list(range(first, end + 3))
        if lost:
            daemon.run_command("gaps", "accept", "t", "--why", "not flushed")
        daemon_ops.copy(daemon, roll=True)
        assert daemon.stop() == 0


def test_read_error_takes_the_directory_offline(tmp_path: Path) -> None:
    with (
        mounts.ext4(tmp_path / "bad") as disk,
        tierd(tmp_path / "good", disk.path / "data", state=tmp_path / "state") as daemon,
        connect(daemon) as client,
    ):
        client.create("t", 2)
        for number in range(2):
            assert client.produce("t", batch(40, size=20_000), number).error_code == 0
        (bad,) = (row["partition"] for row in daemon.status()["partitions"] if "bad" in row["directory"])
        disk.fail()
        for _ in range(10):  # the first may close the connection, because its length prefix was already sent
            try:
                with connect(daemon) as reader:
                    answer = reader.fetch("t", 0, bad, max_wait=100)
            except ConnectionError:
                continue
            if answer.error_code == ErrorCode.KAFKA_STORAGE_ERROR:
                break
        assert answer.error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert directories(daemon)["data"]["state"] == "offline"


def test_startup_is_refused_if_the_only_directory_is_unusable(tmp_path: Path) -> None:
    with mounts.ext4(tmp_path / "bad") as disk:
        disk.fail()
        with pytest.raises(StartupFailed) as refused, tierd(disk.path / "data", state=tmp_path / "state"):
            pass
        assert refused.value.exit_code == 4
        assert "no data directory can be used" in refused.value.output


def test_daemon_exits_when_its_last_disk_fails(tmp_path: Path) -> None:
    with (
        mounts.ext4(tmp_path / "bad") as disk,
        tierd(disk.path / "data", state=tmp_path / "state") as daemon,
        connect(daemon) as client,
    ):
        client.create("t")
        disk.fail()
        assert client.produce("t", batch()).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert daemon.wait(60) == 1
        assert "is offline" in daemon.log.read_text()


# Adding, removing and losing directories.


def refused(*data: Path, state: Path, remote: Path | None = None) -> str:
    with pytest.raises(StartupFailed) as caught, tierd(*data, state=state, remote=remote):
        pass
    assert caught.value.exit_code == 4, caught.value.output
    return caught.value.output


def test_directory_can_be_added_and_an_empty_one_omitted(tmp_path: Path) -> None:
    a, b, state = tmp_path / "a", tmp_path / "b", tmp_path / "state"
    with tierd(a, state=state) as daemon, connect(daemon) as client:
        client.create("t", 2)
        client.produce("t", batch(3))
        daemon.stop()
    with tierd(a, b, state=state) as daemon, connect(daemon) as client:
        client.create("u", 2)
        assert {row["directory"] for row in daemon.status()["partitions"] if row["topic"] == "u"} == {str(b)}
        assignments = [{"name": "t", "partitions": (0, 1)}]
        answer = client.call(34, 2, dirs=[{"path": str(b), "topics": assignments}])
        assert [p.error_code for p in answer.results[0].partitions] == [0, 0]
        while directories(daemon)["a"]["partitions"]:
            client.fetch("t", 3, max_wait=100)
        daemon.stop()
    assert str(b) in refused(a, state=state)
    with tierd(b, state=state) as daemon, connect(daemon) as client:
        assert read_all(client, "t", 0, 3) == [0, 1, 2]
        assert list(directories(daemon)) == ["b"]


@pytest.mark.parametrize("again", [True, False], ids=["a new disk in its place", "left out"])
def test_partitions_of_a_lost_directory_continue_from_the_bucket(tmp_path: Path, again: bool) -> None:
    a, b, state, bucket = tmp_path / "a", tmp_path / "b", tmp_path / "state", tmp_path / "bucket"
    with tierd(a, b, state=state, remote=bucket) as daemon, connect(daemon) as client:
        client.create("t", 4)
        for number in range(4):
            client.produce("t", batch(10, size=500), number)
        daemon_ops.copy(daemon, roll=True)
        (lost, *_) = (row["partition"] for row in daemon.status()["partitions"] if row["directory"] == str(a))
        assert daemon.stop() == 0
    (tmp_path / "a").rename(tmp_path / "broken")
    stderr = refused(b, state=state, remote=bucket)
    assert str(a) in stderr
    assert "--lost" in stderr
    data = [b, a] if again else [b]
    with tierd(*data, state=state, remote=bucket, extra=["--lost", str(a)]) as daemon, connect(daemon) as client:
        for number in range(4):
            assert client.produce("t", batch(3), number).base_offset == 10
            assert read_all(client, "t", number, 13) == list(range(13))
        daemon_ops.copy(daemon, roll=True)
        assert daemon.stop() == 0
    with tierd(*data, state=state, remote=bucket) as daemon, connect(daemon) as client:
        assert read_all(client, "t", lost, 13) == list(range(13))


def test_records_of_a_returning_disk_are_uploaded_and_stay_authoritative(tmp_path: Path) -> None:
    """They are older than the run without that disk. A rebuilt catalog must not mistake them for a diverged log."""
    a, b, state, bucket = tmp_path / "a", tmp_path / "b", tmp_path / "state", tmp_path / "bucket"
    with tierd(a, b, state=state, remote=bucket) as daemon, connect(daemon) as client:
        client.create("t", 2)
        for number in range(2):
            client.produce("t", batch(10, size=500), number)
        daemon_ops.copy(daemon, roll=True)
        for number in range(2):
            client.produce("t", batch(10, size=500), number)  # only on the disks
        (unplugged,) = (row["partition"] for row in daemon.status()["partitions"] if row["directory"] == str(b))
        assert daemon.stop() == 0
    b.rename(tmp_path / "unplugged")
    with tierd(a, b, state=state, remote=bucket) as daemon, connect(daemon) as client:
        assert client.produce("t", batch(10), unplugged).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.produce("t", batch(10), 1 - unplugged).base_offset == 20
        assert daemon.stop() == 0
    (tmp_path / "unplugged").rename(b)
    with tierd(a, b, state=state, remote=bucket) as daemon:
        daemon_ops.copy(daemon, roll=True)
        assert daemon.partition("t", unplugged)["copied_to"] == 20
        assert daemon.stop() == 0
    for file in state.glob("catalog.sqlite*"):
        file.unlink()
    with tierd(a, b, state=state, remote=bucket) as daemon, connect(daemon) as client:
        row = daemon.partition("t", unplugged)
        assert (row["copied_to"], row["log_end"]) == (20, 20)
        daemon_ops.evict(daemon)
        assert daemon.partition("t", unplugged)["local_start"] == 20
        assert read_all(client, "t", unplugged, 20) == list(range(20))


def test_partition_moves_between_directories_under_load(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    options = sets(segment_bytes="1MiB", tierd_archive_max_age_ms="1d")
    sent = list(traffic.stream("t", 0, 6000, 1000))
    with tierd(a, b, state=tmp_path / "state", remote=tmp_path / "bucket", extra=options) as daemon:
        traffic.produce_confluent(daemon.address, "t", sent[:3000])
        for turn in range(4):
            with connect(daemon) as client:
                target = b if daemon.partition("t")["directory"] == str(a) else a
                assignments = [{"name": "t", "partitions": (0,)}]
                answer = client.call(34, 2, dirs=[{"path": str(target), "topics": assignments}])
                assert answer.results[0].partitions[0].error_code == 0
                traffic.produce_confluent(daemon.address, "t", sent[3000 + turn * 750 : 3750 + turn * 750])
                while daemon.partition("t")["directory"] != str(target):
                    client.fetch("t", 0, max_wait=100)
        daemon_ops.copy(daemon, roll=True)
        bases = [path.name[:20] for path in (tmp_path / "bucket").rglob("*.rsm-manifest")]
        # an attempt that a move interrupts leaves a `.log` object
        assert len(bases) == len(set(bases)), "nothing was committed twice"
        assert traffic.digest(traffic.consume_confluent(daemon.address, "t", 0, 6000)) == traffic.digest(sent)
        daemon_ops.evict(daemon)
        assert traffic.digest(traffic.consume_kafka_python(daemon.address, "t", 0, 6000)) == traffic.digest(sent)
        assert not list(tmp_path.glob("?/*-future"))


# Kafka's own tools.


@pytest.mark.kafka
@pytest.mark.timeout(240)
def test_kafka_tools_describe_and_move_partitions(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    with (
        tierd(a, b, state=tmp_path / "state") as daemon,
        connect(daemon) as client,
        kafka_tools.running(daemon.address, tmp_path) as kafkas,
    ):
        client.create("t", 2)
        for number in range(2):
            client.produce("t", batch(10), number)
        shown = _log_dirs(kafkas)
        assert {Path(row["logDir"]).name: [p["partition"] for p in row["partitions"]] for row in shown} == {
            "a": ["t-0"],
            "b": ["t-1"],
        }
        assert all(p["size"] > 0 and p["offsetLag"] == 0 for row in shown for p in row["partitions"])
        wish = [{"topic": "t", "partition": 0, "replicas": [1], "log_dirs": [str(b)]}]
        plan = tmp_path / "plan.json"
        plan.write_text(json.dumps({"version": 1, "partitions": wish}))
        reassign = ("reassign.ReassignPartitionsCommand", "--reassignment-json-file", str(plan))
        output = _tool(kafkas, *reassign, "--execute")
        assert f"log directory to {b} for replica t-0 with broker 1" in output
        done = "Reassignment of replica t-0-1 completed successfully"
        daemon_ops.until("the move", lambda: done in _tool(kafkas, *reassign, "--verify"))
        shown = _log_dirs(kafkas)
        assert {Path(row["logDir"]).name: len(row["partitions"]) for row in shown} == {"a": 0, "b": 2}
        assert read_all(client, "t", 0, 10) == list(range(10))


def _tool(kafkas: kafka_tools.ToolRunner, name: str, *arguments: str) -> str:
    output = kafkas.run(name, *arguments)
    assert output.status == 0, output
    return output.text


def _log_dirs(kafkas: kafka_tools.ToolRunner) -> list[dict[str, Any]]:
    output = _tool(kafkas, "LogDirsCommand", "--describe", "--topic-list", "t")
    document = json.loads(output[output.index("{") :])
    rows: list[dict[str, Any]] = document["brokers"][0]["logDirs"]
    return rows
