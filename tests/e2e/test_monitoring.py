"""/health and /metrics of a running daemon. test_bucket_ownership.py covers an unresponsive tierer."""

import json
import os
import re
import signal
from pathlib import Path

import pytest

from kit.checkers.promtool import promtool
from kit.clients import traffic
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import copy, create, http, until
from kit.servers import seaweedfs
from kit.servers.daemon import Daemon, StartupFailed, running

pytestmark = pytest.mark.e2e


def test_health_and_metrics_cover_both_tiers(tmp_path: Path) -> None:
    sets = ("--set", "http.address=127.0.0.1:0", "--set", "segment.bytes=1MiB")
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *sets) as tierd:
        traffic.produce_confluent(tierd.address, "seen", traffic.stream("seen", 0, 3000, 1000))
        tierd.run_command("copy", "--wait")
        health = json.loads(http(tierd, "/health"))
        assert (health["status"], health["claim"]) == ("ok", "held")
        metrics = http(tierd, "/metrics")
        row = tierd.partition("seen")
        for name, value in (("log_end_offset", row["log_end"]), ("copied_to_offset", row["copied_to"])):
            assert f'tierd_{name}{{partition="0",topic="seen"}} {float(value)}' in metrics
        assert 'tierd_claim{state="held"} 1.0' in metrics
        assert re.search(r'tierd_requests_total\{api="PRODUCE"\} [1-9]', metrics)
        assert re.search(r"tierd_produced_bytes_total [1-9]", metrics)
        assert re.search(r"tierd_disk_free_bytes\{.*\} [1-9]", metrics)
        assert 'tierd_oldest_unarchived_seconds{partition="0",topic="seen"}' in metrics
        assert json.loads(tierd.run_command("why", "seen-0", "--json").stdout)["oldest_unarchived_ms"] is not None
        create(tierd, "scratch", remote_storage_enable="false")
        assert [(row["topic"], row["reason"]) for row in tierd.status()["excluded_topics"]] == [("scratch", "untiered")]
        until("it is logged", lambda: "(remote.storage.enable=false): scratch" in tierd.log.read_text() or None)
        assert json.loads(http(tierd, "/health"))["status"] == "ok"


@pytest.mark.s3
def test_startup_logs_the_bucket_capabilities(tmp_path: Path, weed_server: seaweedfs.SeaweedServer) -> None:
    remote = f"s3://{weed_server.bucket('probed')}/tier/"
    sets = ("--set", f"remote.s3.endpoint={weed_server.endpoint}", "--set", "remote.s3.region=us-east-1")
    with running(tmp_path / "data", remote, *sets, env=weed_server.env) as tierd:
        tierd.run_command("copy", "--wait")
        tierd.stop()
        log_text = tierd.log.read_text()
    for capability in ("create if absent", "compare and swap", "multipart", "CRC-32C of parts"):
        assert f"bucket: {capability}: yes" in log_text


def value_of(metrics: str, series: str) -> float:
    found = re.search(rf"^{re.escape(series)} (\S+)$", metrics, re.MULTILINE)
    return float(found[1]) if found else 0


@pytest.mark.s3
@pytest.mark.programs
def test_s3_metrics_outlast_the_tierer_and_the_log_is_json(tmp_path: Path, minio_bucket: BucketFixture) -> None:
    bucket, puts = (
        minio_bucket.with_prefix("monitored"),
        'tierd_s3_request_duration_seconds_count{operation="PutObject"}',
    )
    sets = ("http.address=127.0.0.1:0", "log.format=json", "log.level=debug")
    extra = (*bucket.set_args, *(f"--set={setting}" for setting in sets))
    with running(tmp_path / "data", bucket.url, *extra, env=bucket.env) as tierd:
        traffic.produce_confluent(tierd.address, "seen", traffic.stream("seen", 0, 1000, 1000))
        copy(tierd, roll=True)
        assert "tierd_last_verify_success_timestamp_seconds" not in http(tierd, "/metrics")
        tierd.run_command("verify")
        before = http(tierd, "/metrics")
        assert value_of(before, puts) >= 3
        assert value_of(before, "tierd_last_verify_success_timestamp_seconds") > 1e9
        checked = promtool("check", "metrics", stdin=before)
        assert checked.stdout + checked.stderr == ""

        os.kill(tierd.tierer_pids()[0], signal.SIGKILL)
        until("the tierer has restarted", lambda: "tierd_tierer_starts_total 2.0" in http(tierd, "/metrics"))
        until("it is ready", lambda: "tierd_tierer_up 1.0" in http(tierd, "/metrics"))
        after = http(tierd, "/metrics")
        for series in (puts, "tierd_last_verify_success_timestamp_seconds"):
            assert value_of(after, series) >= value_of(before, series)

        refused = Daemon(tierd.data, bucket.url, extra=extra, env=bucket.env)
        with pytest.raises(StartupFailed):
            refused.start()
        tierd.stop()
    text = tierd.log.read_text()
    lines = [json.loads(line) for line in text.splitlines()]
    assert {"broker", "tierer"} <= {line["process"] for line in lines}
    assert [line["fields"] for line in lines if "is in use" in line["message"]] == [{"exit": 1}]
    assert bucket.env["AWS_SECRET_ACCESS_KEY"] not in text
