"""`status`, `plan`, `cost` and `doctor` with a daemon that writes a write-ahead log to a versioned MinIO bucket."""

import json
import os
import signal
from urllib.request import urlopen

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.harnesses.doctor import doctor
from kit.ports import free_ports
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.s3]


@pytest.fixture
def bucket(minio_server, request):
    return in_s3(minio_server, f"wal-reports-{abs(hash(request.node.name))}")


@pytest.fixture
def address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
def daemon(tmp_path, monkeypatch, bucket, address):
    """It has 1 MiB of `orders` in the WAL, and no segment in the bucket."""
    store = bucket.bucket.store
    store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": "Enabled"})
    env = bucket.env | {"TIERD_REMOTE_WAL_INTERVAL_MS": "200", "TIERD_REMOTE_S3_ENDPOINT": store.endpoint_url}
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    with running(tmp_path / "data", bucket.url, "--set", f"http.address={address}", env=env) as daemon:
        daemon_ops.fill(daemon, "orders", 1)
        daemon_ops.until("the WAL has everything", lambda: daemon.status()["wal"]["at_risk_ms"] == 0)
        yield daemon


def get(address, path):
    with urlopen(f"http://{address}{path}", timeout=30) as response:
        return response.read().decode()


def test_records_of_a_new_topic_are_at_risk_before_the_next_cut(tmp_path, capsys):
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", "--set", "remote.wal.interval.ms=1m") as daemon:
        daemon_ops.until("the first cut", lambda: daemon.status()["wal"]["at_risk_ms"] == 0)
        assert "Recovery point: none (no topic is archived)" in tierd(capsys, "status", *daemon.location_args).out
        daemon_ops.fill(daemon, "orders", 1)
        wal = daemon.status()["wal"]
        assert wal["at_risk_ms"] > 0 or wal["last_cut_ms"] is not None


def test_every_report_knows_the_wal(daemon, bucket, address, capsys):
    def run(*words):
        return tierd(capsys, *words, *daemon.location_args).out

    def check_logged(row):
        assert (row["logged_to"], row["logged_bytes"], row["at_risk_ms"]) == (row["log_end"], row["local_bytes"], 0)

    assert daemon.partition("orders")["oldest_unarchived_ms"] is not None
    check_logged(daemon.partition("orders"))
    assert "write-ahead log: every 200ms, last object" in get(address, "/")
    assert "\ntierd_wal_at_risk_seconds " in get(address, "/metrics")
    assert "until the sweep deletes old versions" in doctor(capsys, *daemon.location_args).text("wal")
    assert "write-ahead log every 200ms" in run("plan", "--per-day", "1GiB")
    assert "until the sweep deletes old versions" in run("cost")
    cost = json.loads(run("cost", "--json"))
    assert cost["total"]["stored_bytes"] == cost["wal"]["stored_bytes"] > 1000, "the records compress well"

    assert daemon.stop() == 0
    assert "Recovery point: now" in run("status")
    check_logged(json.loads(run("status", "--json"))["partitions"][0])
    assert "write-ahead log: last object" in tierd(capsys, "status", "--remote", bucket.url).out

    store = bucket.bucket.store
    store.delete([info.key for info in store.list(bucket.bucket.keys.wal_folder)])
    damaged = json.loads(run("status", "--json"))
    assert [row["kind"] for row in damaged["problems"]] == ["wal"]
    assert damaged["wal"]["behind"] == [{"topic": "orders", "partition": 0}]


@pytest.mark.full
def test_hung_tierer_stalls_the_wal(daemon, address):
    (pid,) = daemon.tierer_pids()
    os.kill(pid, signal.SIGSTOP)
    try:
        daemon_ops.fill(daemon, "orders", 1)
        daemon_ops.until("the stall is reported", lambda: "write-ahead log" in get(address, "/health"), timeout_s=50)
        assert 'tierd_problems{kind="wal"} 1' in get(address, "/metrics")
        assert daemon.status()["wal"]["at_risk_ms"] > 10_000
    finally:
        os.kill(pid, signal.SIGCONT)
    daemon_ops.until("the WAL has caught up", lambda: daemon.status()["health"]["status"] == "ok")
