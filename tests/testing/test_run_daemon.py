"""`tierd.testing`, used as an application's tests would use it."""

import json
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import tierd
from kit.clients import traffic, transactions
from kit.paths import REPOSITORY
from kit.servers import minio
from tierd.base.errors import UsageError
from tierd.testing import CommandFailed, Daemon, S3Bucket, ServerStartFailed, run_daemon, run_minio

MESSAGES = list(traffic.stream("testing", 0, 50, 100))


def is_listening(address):
    host, port = address.removeprefix("http://").split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def check_records_are_served_from_the_bucket(daemon):
    traffic.produce_confluent(daemon.bootstrap_servers, "orders", MESSAGES)
    daemon.force_remote()
    assert [path.stat().st_size for path in daemon.config_file.parent.glob("data/orders-0/*.log")] == [0]
    assert traffic.consume_confluent(daemon.bootstrap_servers, "orders", 0, 50) == MESSAGES
    with tierd.open_archive(config=daemon.config_file) as archive:
        assert [record.offset for record in archive.read("orders")] == list(range(50))


@pytest.mark.e2e
def test_manual_example_passes(tmp_path):
    (example,) = re.findall(r"```python\n(.*?)```", (REPOSITORY / "docs/modes/own-mode.md").read_text(), re.DOTALL)
    (tmp_path / "test_example.py").write_text(example)
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
    assert "1 passed" in result.stdout


@pytest.mark.e2e
def test_directory_bucket_survives_a_kill_and_is_removed_at_the_end(monkeypatch):
    monkeypatch.setenv("TIERD_NUM_PARTITIONS", "0")  # invalid, but must not apply
    with run_daemon(settings={"local.retention.ms": "2h", "auto.create.topics.enable": True}) as daemon:
        address = daemon.bootstrap_servers
        check_records_are_served_from_the_bucket(daemon)
        daemon.stop(kill=True)
        assert not is_listening(address)
        daemon.start()
        assert traffic.consume_confluent(address, "orders", 0, 50) == MESSAGES
        assert json.loads(daemon.run("status", "--json"))["running"]

        producer = transactions.producer(address, "writer")
        producer.begin_transaction()
        producer.produce("payments", b"uncommitted")
        assert producer.flush(30) == 0
        daemon.force_remote("orders")
        with pytest.raises(CommandFailed, match=r"payments-0: .*transaction"):
            daemon.force_remote()
        producer.commit_transaction(30)
        daemon.force_remote("payments")

        with pytest.raises(CommandFailed, match="unknown topic 'ordres'"):
            daemon.force_remote("ordres")
        with pytest.raises(UsageError, match="argument of its own"):
            daemon.force_remote(["orders"])
        with pytest.raises(CommandFailed, match="`tierd why` exited with 2"):
            daemon.run("why", "--no-such-option", 3)
    assert not is_listening(address)
    assert not daemon.config_file.parent.exists()


@pytest.mark.s3
@pytest.mark.full
def test_minio_bucket(monkeypatch, tmp_path):
    if minio.command() is None:
        pytest.skip("needs MinIO")
    monkeypatch.setenv("PATH", str(Path(minio.command()).parent), prepend=":")
    with run_daemon("minio", directory=tmp_path) as daemon:
        check_records_are_served_from_the_bucket(daemon)
    assert not is_listening(daemon.bucket.endpoint)
    assert daemon.bucket.secret_access_key not in daemon.log_file.read_text() + repr(daemon.bucket)


@pytest.mark.e2e
def test_missing_bucket_fails_the_start(moto_endpoint, monkeypatch):
    monkeypatch.setenv("AWS_PROFILE", "unknown")  # must not apply
    bucket = S3Bucket(name="absent", endpoint=moto_endpoint, access_key_id="id", secret_access_key="secret")
    with pytest.raises(ServerStartFailed, match=r"cannot use the bucket.*absent"), run_daemon(bucket):
        pytest.fail("it started")


def test_invalid_setting_fails_the_start_with_its_message():
    with pytest.raises(ServerStartFailed, match=r"num\.partitions"), run_daemon(settings={"num.partitions": 0}):
        pytest.fail("it started")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"bucket": "s3"}, "bucket must be"),
        ({"settings": {"remote.url": "file:other"}}, "sets remote.url itself"),
        ({"settings": {"remote": {"compression": "zstd"}}}, "dotted names"),
        ({"directory": REPOSITORY}, "is not empty"),
    ],
)
def test_invalid_arguments_are_rejected(arguments, message):
    with pytest.raises(UsageError, match=message), run_daemon(**arguments):
        pytest.fail("it started")


def test_missing_minio_is_reported(tmp_path):
    with pytest.raises(UsageError, match="put MinIO on PATH"), run_minio(tmp_path / "minio"):
        pytest.fail("it started")


def test_command_timeout_raises_command_failed(tmp_path):
    with pytest.raises(CommandFailed, match="`tierd status` did not finish"):
        Daemon(tmp_path, None, {}, timeout_s=0.001).run("status")
