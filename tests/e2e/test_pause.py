"""`tierd pause` and `tierd resume` against a running daemon."""

import json
from pathlib import Path

import pytest

from kit.harnesses import cli, daemon_ops
from kit.harnesses.bucket import BucketFixture
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e

SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1")


def test_reads_continue_while_paused_and_pause_survives_a_kill(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], remote_bucket: BucketFixture
) -> None:
    def run_command(*args: str, code: int = 0) -> cli.CliResult:
        ended = cli.tierd(capsys, *args, "--data", tierd.data)
        assert ended.code == code, ended
        return ended

    with running(tmp_path / "data", remote_bucket.url, *remote_bucket.set_args, *SMALL) as tierd:
        sent = daemon_ops.fill(tierd, "t", 3)
        run_command("copy", "--wait")
        run_command("evict")
        copied = remote_bucket.glob("t-*.rsm-manifest")
        assert "would be paused" in run_command("pause", "--dry-run").out
        assert json.loads(run_command("resume", "--json").out)["changed"] is False
        response = json.loads(run_command("pause", "--why", "network\nwork", "--json").out)
        assert (response["paused"], response["changed"], response["why"]) == (True, True, "network\nwork")
        more = daemon_ops.fill(tierd, "t", 3, start=3 * daemon_ops.PER_MIB)
        tierd.kill()
        tierd.start()
        daemon_ops.read_back(tierd, "t", [*sent, *more])
        left = run_command("copy", "--wait", code=3)
        assert "uploads are paused by `tierd pause`" in left.err
        assert remote_bucket.glob("t-*.rsm-manifest") == copied
        assert run_command("status").out.splitlines()[1].startswith("uploads paused since ")
        for command in (("status",), ("why", "t-0")):
            assert r"network\nwork" in run_command(*command).out
        assert "tierd resume" in run_command("why", "t-0").out
        assert "resumed" in run_command("resume").out
        run_command("copy", "--wait")
        assert len(remote_bucket.glob("t-*.rsm-manifest")) > len(copied)
        assert "paused" not in run_command("status").out
