"""Histories that end in a mirror: by `tierd refetch` after a truncation, and by a deletion in the source."""

import json
import shutil
from contextlib import ExitStack

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import Daemon
from kit.servers.mirror_daemon import MirrorDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.full]


def test_archive_has_both_histories_after_a_truncation(tmp_path, capsys):
    with ExitStack() as stack:
        source = Daemon(tmp_path / "source" / "data", warm=True)
        source.data.parent.mkdir()
        stack.callback(source.kill)
        daemon_ops.create(source.start(), "orders")
        kept = daemon_ops.fill(source, "orders", 1)
        source.stop()
        shutil.copytree(tmp_path / "source", tmp_path / "earlier")
        lost = daemon_ops.fill(source.start(), "orders", 1, start=len(kept))
        mirror = MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=source.address, warm=True)
        stack.callback(mirror.kill)
        daemon_ops.copy(mirror.start(), roll=True)
        daemon_ops.evict(mirror)
        assert "nothing to resolve" in tierd(capsys, "refetch", "orders", *mirror.location_args).err
        mirror.kill()

        source.stop()
        shutil.rmtree(tmp_path / "source")
        shutil.move(tmp_path / "earlier", tmp_path / "source")
        # With the default timestamps, these would equal the lost records, and so continue the log.
        new = daemon_ops.fill(source.start(), "orders", 2, start=len(kept), timestamp_ms=lost[-1].timestamp_ms + 1)
        refused = tierd(capsys, "copy", "--wait", "--roll", *mirror.start().location_args)
        assert refused.code != 0
        assert f"offsets {len(kept)} to {len(kept) + len(lost) - 1}" in refused.out + refused.err

        planned = json.loads(tierd(capsys, "refetch", "orders", "--dry-run", "--json", *mirror.location_args).out)
        assert [(row["state"], row["new_start"]) for row in planned["partitions"]] == [("stopped", 0)]
        assert mirror.partition("orders")["source"]["state"] == "stopped"
        assert tierd(capsys, "refetch", "orders", *mirror.location_args).code == 0
        daemon_ops.copy(mirror, roll=True)
        daemon_ops.read_back(mirror, "orders", [*kept, *new])
        for name, records in (("orders", [*kept, *new]), (f"orders.{planned['topic_id']}", [*kept, *lost])):
            read = tierd(capsys, "cat", name, "--remote", mirror.remote, "--json")
            assert [json.loads(line)["offset"] for line in read.out.splitlines()] == [r.offset for r in records]
        assert tierd(capsys, "verify", "--remote", mirror.remote).code == 0


def test_offsets_that_the_source_deletes_with_their_topic_are_a_gap_in_the_archive(tmp_path, capsys):
    with ExitStack() as stack:
        source = Daemon(tmp_path / "source", warm=True)
        stack.callback(source.kill)
        daemon_ops.create(source.start(), "orders")
        stop = len(daemon_ops.fill(source, "orders", 3))
        slow = ("--set", "mirror.fetch.bytes.per.second=1024")
        remote = f"file:{tmp_path / 'bucket'}"
        mirror = MirrorDaemon(tmp_path / "mirror", remote, extra=slow, bootstrap=source.address, warm=True)
        stack.callback(mirror.kill)
        mirror.start()
        daemon_ops.until("a batch is fetched", lambda: any(row["log_end"] for row in mirror.status()["partitions"]))
        daemon_ops.delete(source, "orders")
        daemon_ops.until("the topic is retired", lambda: "orders" not in daemon_ops.topics(mirror))

        archived = len(tierd(capsys, "cat", "orders", "--remote", remote, "--json").out.splitlines())
        listed = tierd(capsys, "gaps", "list", "--json", *mirror.location_args)
        assert [(gap["start"], gap["stop"]) for gap in json.loads(listed.out)] == [(archived, stop)]
        assert tierd(capsys, "verify", "--remote", remote).code == 1
        accepted = tierd(capsys, "gaps", "accept", "orders-0", "--why", "deleted", *mirror.location_args)
        assert accepted.code == 0, accepted
        assert tierd(capsys, "verify", "--remote", remote).code == 0
