"""An S3 outage during an upload, simulated by a proxy in front of SeaweedFS."""

from pathlib import Path

import pytest

from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses import bucket, daemon_ops
from kit.servers.daemon import running
from kit.servers.seaweedfs import SeaweedServer
from tierd.config.topic_settings import MIB

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

SETS = (
    *("--set", "segment.bytes=12MiB"),
    *("--set", "remote.part.bytes=5MiB"),
    *("--set", "local.retention.bytes=1"),
    *("--set", "log.retention.check.interval.ms=200"),
    *("--set", "remote.request.timeout.ms=3000"),
    *("--set", "remote.retry.max.ms=1000"),
)


@pytest.mark.full
def test_upload_resumes_after_an_outage(tmp_path: Path, weed_server: SeaweedServer, s3_link: TcpProxy) -> None:
    remote_bucket = bucket.in_s3(weed_server, "outage")
    sets = (*SETS, "--set", f"remote.s3.endpoint={s3_link.endpoint}", "--set", "remote.s3.region=us-east-1")
    with running(tmp_path / "data", remote_bucket.url, *sets, env=remote_bucket.env) as tierd:
        sent = daemon_ops.fill(tierd, "cut", 13)
        first = daemon_ops.until("one segment is copied", lambda: tierd.partition("cut")["copied_to"])
        daemon_ops.until("the segment is evicted", lambda: tierd.partition("cut")["local_start"] == first)

        s3_link.cut_after(7 * MIB)  # inside the second part of the next segment
        sent += daemon_ops.fill(tierd, "cut", 12, start=len(sent))
        daemon_ops.until("the connection is cut", lambda: s3_link.is_cut)
        daemon_ops.until("the copy is tried again", lambda: daemon_ops.wait_reason(tierd, "cut") == "retrying")
        assert tierd.run_command("copy", "--wait", "--json", expect=5).stdout.startswith("{")
        for command in (("copy", "--wait"), ("evict",), ("status",), ("why", "cut-0")):
            ended = tierd.run_command(*command, expect=None)
            text = " ".join((ended.stdout + ended.stderr).split())
            assert (text.count(f"cannot reach {s3_link.endpoint} since "), text.count(s3_link.endpoint)) == (1, 1), text
            assert "; 1 partition waits; retrying" in text
            assert ended.returncode == (5 if command[0] in ("copy", "evict") else 0)
        (reason,) = tierd.status()["health"]["reasons"]
        assert reason.startswith("cannot reach ")
        assert "upload" in [row["operation"] for row in tierd.status()["failures"]]
        sent += daemon_ops.fill(tierd, "cut", 1, start=len(sent))
        row = tierd.partition("cut")
        assert row["copied_to"] == row["local_start"] == first, "segments that are not uploaded must stay on disk"
        assert tierd.status()["claim"] == "held"
        daemon_ops.read_back(tierd, "cut", sent[first:])

        s3_link.restore()
        daemon_ops.until("uploads resume", lambda: tierd.partition("cut")["copied_to"] > first)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        row = tierd.partition("cut")
        assert row["copied_to"] == row["local_start"] == row["log_end"] == len(sent)
        daemon_ops.read_back(tierd, "cut", sent)
        committed = bucket.ranges(daemon_ops.state_dir_of(tierd), "cut")
        assert [base for base, _ in committed] == [0, *(stop for _, stop in committed[:-1])]
        assert committed[-1][1] == len(sent)
        assert bucket.find_orphans(remote_bucket, daemon_ops.state_dir_of(tierd)) == []
        assert tierd.stop() == 0
        _, during = tierd.log.read_text().split("bucket unreachable: ")
        during, _ = during.split("bucket reachable again after ")
        assert "upload failed" not in during
