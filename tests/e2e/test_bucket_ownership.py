"""A bucket has a single writer. Any other daemon is refused with exit code 4, or fenced."""

import json
import os
import re
import shutil
import signal
import time
from pathlib import Path

import confluent_kafka
import pytest

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import BucketFixture
from kit.servers.daemon import Daemon, running

pytestmark = pytest.mark.e2e


def test_second_daemon_on_the_same_data_is_refused(tmp_path: Path) -> None:
    bucket = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", bucket):
        assert ".lock" in daemon_ops.expect_startup_refused(Daemon(tmp_path / "data", bucket, tmp_path / "other-state"))


def test_empty_data_directory_is_refused_on_an_existing_archive(tmp_path: Path) -> None:
    bucket = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", bucket) as tierd:
        traffic.produce_confluent(tierd.address, "t", traffic.stream("t", 0, 100, 100))
        daemon_ops.copy(tierd, roll=True)
        tierd.stop()
    assert str(tmp_path / "bucket") in daemon_ops.expect_startup_refused(Daemon(tmp_path / "new", bucket))


def test_changing_the_remote_is_refused(tmp_path: Path, remote_bucket: BucketFixture) -> None:
    first_url, second_url = remote_bucket.with_prefix("one").url, remote_bucket.with_prefix("two").url
    with running(tmp_path / "data", first_url, *remote_bucket.set_args) as tierd:
        tierd.stop()
    output = daemon_ops.expect_startup_refused(Daemon(tmp_path / "data", second_url, extra=remote_bucket.set_args))
    assert first_url in output
    assert second_url in output
    assert first_url in daemon_ops.expect_startup_refused(Daemon(tmp_path / "data"))


def test_cloned_host_is_refused(tmp_path: Path) -> None:
    bucket = f"file:{tmp_path / 'bucket'}"
    sent = list(traffic.stream("t", 0, 3000, 1000))
    with running(tmp_path / "data", bucket, "--set", "segment.bytes=1MiB") as tierd:
        traffic.produce_confluent(tierd.address, "t", sent[:2000])
        tierd.stop()
        (tmp_path / "copy").mkdir()
        shutil.copytree(tmp_path / "data", tmp_path / "copy" / "data")
        shutil.copytree(tmp_path / "data.tierd", tmp_path / "copy" / "data.tierd")
        tierd.start()
        output = daemon_ops.expect_startup_refused(Daemon(tmp_path / "copy" / "data", bucket))
        assert "claim" in output
        traffic.produce_confluent(tierd.address, "t", sent[2000:])
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        assert traffic.digest(traffic.consume_confluent(tierd.address, "t", 0, 3000)) == traffic.digest(sent)
        assert tierd.status()["claim"] == "held"


def test_refused_bucket_is_not_remembered(tmp_path: Path, remote_bucket: BucketFixture) -> None:
    taken, right = remote_bucket.with_prefix("taken"), remote_bucket.with_prefix("right")
    with running(tmp_path / "other", taken.url, *taken.set_args) as tierd:
        traffic.produce_confluent(tierd.address, "t", traffic.stream("t", 0, 10, 100))
        tierd.stop()
    with taken.assert_unchanged():
        assert taken.url in daemon_ops.expect_startup_refused(
            Daemon(tmp_path / "data", taken.url, extra=taken.set_args)
        )
    with running(tmp_path / "data", right.url, *right.set_args) as tierd:
        assert tierd.status()["claim"] == "held"


def test_hung_tierer_fails_commands_and_degrades_health(tmp_path: Path) -> None:
    sets = ("--set", "http.address=127.0.0.1:0", "--set", "segment.bytes=1MiB")
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *sets) as tierd:
        sent = list(traffic.stream("t", 0, 100, 100))
        traffic.produce_confluent(tierd.address, "t", sent[:50])
        (tierer,) = tierd.tierer_pids()
        os.kill(tierer, signal.SIGSTOP)
        try:
            assert tierd.partition("t")["waiting"]["reason"] == "unknown"
            # the command times out, or fails at once if the tierer is already known to hang
            assert tierd.run_command("copy", "--wait", "--timeout", "1", expect=None, timeout_s=60).returncode in (1, 5)
            assert "the tierer has not responded for" in tierd.run_command("evict", expect=5, timeout_s=60).stderr
            assert "the tierer has not responded for" in tierd.run_command("status").stdout
            health = json.loads(daemon_ops.http(tierd, "/health"))
            assert health["status"] == "degraded"
            assert any("the tierer has not responded for" in reason for reason in health["reasons"])
            metrics = daemon_ops.http(tierd, "/metrics")
            assert "tierd_tierer_up 0.0" in metrics
            assert re.search(r"tierd_tierer_silent_seconds (?!0\.0\n)", metrics)
            traffic.produce_confluent(tierd.address, "t", sent[50:])
            assert traffic.digest(traffic.consume_confluent(tierd.address, "t", 0, 100)) == traffic.digest(sent)
        finally:
            os.kill(tierer, signal.SIGCONT)
        daemon_ops.until("health", lambda: json.loads(daemon_ops.http(tierd, "/health"))["status"] == "ok")
        assert tierd.stop() == 0


def test_previous_owner_commits_nothing_after_a_takeover(tmp_path: Path) -> None:
    remote, small = f"file:{tmp_path / 'bucket'}", ("--set", "segment.bytes=1MiB")
    with running(tmp_path / "data", remote, *small) as tierd:
        daemon_ops.fill(tierd, "t", 2)
        daemon_ops.copy(tierd)
        tierd.stop()
        for name in ("data", "data.tierd"):
            shutil.copytree(tmp_path / name, tmp_path / "copy" / name)
        tierd.start()
        with running(tmp_path / "copy" / "data", remote, *small, "--take-over"):
            started_s = time.monotonic()
            daemon_ops.until("the second in which it may still commit", lambda: time.monotonic() - started_s > 1)
            before = set((tmp_path / "bucket").rglob("*.rsm-manifest"))
            producer = confluent_kafka.Producer({"bootstrap.servers": tierd.address, "retries": 0, "log_level": 0})
            for _ in range(3 * daemon_ops.PER_MIB):  # three segments, or fewer if it is fenced in the meantime
                producer.produce("t", bytes(daemon_ops.RECORD_BYTES), partition=0)
            producer.flush(30)
            daemon_ops.until("the claim is lost", lambda: tierd.status()["claim"] == "lost")
            assert set((tmp_path / "bucket").rglob("*.rsm-manifest")) == before
        assert tierd.stop() == 0
