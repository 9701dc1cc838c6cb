"""A running daemon, a stopped one and `status --remote` report the same stored problems."""

import json
from pathlib import Path

import pytest

from kit.harnesses import cli, daemon_ops
from kit.servers.daemon import WITHOUT_WAL, running

pytestmark = pytest.mark.e2e

SMALL = ("--set", "segment.bytes=1MiB", "--set", "remote.head.interval.ms=200ms", WITHOUT_WAL)


def test_segment_that_the_bucket_has_lost_is_reported_until_it_is_accepted(tmp_path, capsys):
    url = f"file:{tmp_path / 'bucket'}"
    (tmp_path / "bucket").mkdir()

    def status(*location):
        return json.loads(cli.tierd(capsys, "status", *location, "--json").out)

    def list_losses(document):
        return [(row["kind"], row["topic"], row["partition"], row["offsets"]) for row in document["problems"]]

    with running(tmp_path / "data", url, *SMALL) as daemon:
        daemon_ops.fill(daemon, "t", 3)
        daemon.run_command("copy", "--wait", "--roll")
        daemon.run_command("evict")
        _, lost, following, *_ = sorted(Path(tmp_path / "bucket").glob("t-*/0/*.log"))
        offsets = [int(lost.name[:20]), int(following.name[:20])]
        lost.unlink()
        daemon.run_command("verify", "--heal", expect=1)
        daemon_ops.until("the loss is reported", lambda: daemon.status()["problems"])
        before = daemon.status()
    after = status(*daemon.location_args)
    assert list_losses(before) == [("lost in bucket", "t", 0, offsets)]
    assert (after["running"], after["problems"]) == (False, before["problems"])
    assert after["partitions"][0]["remote_gaps"] == before["partitions"][0]["remote_gaps"] == [offsets]
    assert list_losses(status("--remote", url)) == list_losses(before)
    assert f"t-0: offsets {offsets[0]} to" in cli.tierd(capsys, "status", "--remote", url).out

    with running(tmp_path / "data", url, *SMALL) as daemon:
        daemon.run_command("gaps", "accept", "t-0", "--why", "removed by hand")
        assert daemon.status()["problems"] == []
    assert status(*daemon.location_args)["problems"] == status("--remote", url)["problems"] == []
