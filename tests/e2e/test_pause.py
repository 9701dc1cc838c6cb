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
    tmp_path: Path, capsys: pytest.CaptureFixture[str], remotely: BucketFixture
) -> None:
    def verb(*args: str, code: int = 0) -> cli.CliResult:
        ended = cli.tierd(capsys, *args, "--data", tierd.data)
        assert ended.code == code, ended
        return ended

    with running(tmp_path / "data", remotely.url, *remotely.sets, *SMALL) as tierd:
        sent = daemon_ops.fill(tierd, "t", 3)
        verb("copy", "--wait")
        verb("evict")
        copied = remotely.named("t-*.rsm-manifest")
        assert "would be paused" in verb("pause", "--dry-run").out
        assert json.loads(verb("resume", "--json").out)["changed"] is False
        response = json.loads(verb("pause", "--why", "network maintenance", "--json").out)
        assert (response["paused"], response["changed"], response["why"]) == (True, True, "network maintenance")
        more = daemon_ops.fill(tierd, "t", 3, start=3 * daemon_ops.PER_MIB)
        tierd.kill()
        tierd.start()
        daemon_ops.read_back(tierd, "t", [*sent, *more])
        left = verb("copy", "--wait", code=3)
        assert "uploads are paused by `tierd pause`" in left.err
        assert remotely.named("t-*.rsm-manifest") == copied
        assert "bucket: uploads are paused by `tierd pause`" in verb("status").out
        assert "tierd resume" in verb("why", "t-0").out
        assert "resumed" in verb("resume").out
        verb("copy", "--wait")
        assert len(remotely.named("t-*.rsm-manifest")) > len(copied)
        assert "bucket: uploads are paused" not in verb("status").out
