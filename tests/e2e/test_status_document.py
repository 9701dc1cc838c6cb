"""`tierd status` with a real daemon in each mode, running and stopped."""

import asyncio
import json
from contextlib import closing

import pytest

from compat.installation import RELEASES, unpack
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import running
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import REGISTRY
from tierd.mirror.saved_state import SavedState

pytestmark = pytest.mark.e2e


def list_key_differences(first, second, path=""):
    """Yield the paths at which two documents have different keys. An unknown value may be null."""
    if isinstance(first, dict) and isinstance(second, dict):
        yield from (f"{path}.{key}" for key in first.keys() ^ second.keys())
        for key in first.keys() & second.keys():
            yield from list_key_differences(first[key], second[key], f"{path}.{key}")
    elif isinstance(first, list) and isinstance(second, list):
        for pair in zip(first, second, strict=False):
            yield from list_key_differences(*pair, f"{path}[]")


def compare_with_stopped(capsys, daemon, mode):
    """Stop the daemon, and return its status from before and after."""
    before = json.loads(tierd(capsys, "status", "--json", *daemon.location_args).out)
    assert daemon.stop() == 0
    after = json.loads(tierd(capsys, "status", "--json", *daemon.location_args).out)
    assert (before["running"], after["running"], before["mode"], after["mode"]) == (True, False, mode, mode)
    assert before["partitions"]
    assert after["partitions"]
    assert list(list_key_differences(before, after)) == []
    assert tierd(capsys, "status", *daemon.location_args).out.startswith("STOPPED: ")
    return before, after


def test_own_and_archive_mode_have_the_same_keys_when_stopped(tmp_path, capsys):
    url = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", url) as daemon:
        daemon_ops.create(daemon, "keyed", cleanup_policy="compact")
        for topic in ("orders", "old"):
            daemon_ops.fill(daemon, topic, 1)
            assert daemon.partition(topic)["oldest_unarchived_ms"] is not None
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.delete(daemon, "old")
        (deleted,) = daemon_ops.until("the deletion is known", lambda: daemon.status()["deleted_topics"] or None)
        assert (deleted["topic"], deleted["due_ms"] - deleted["deleted_ms"]) == ("old", 86_400_000)
        lines = tierd(capsys, "status", *daemon.location_args).out.splitlines()
        assert lines[0].startswith("OK: ")
        assert lines[1] == "Recovery point: now (nothing is waiting for upload)"
        assert [(line.split()[0], line.split()[-1]) for line in lines[5:8]] == [
            ("keyed", "ok"),
            ("orders", "ok"),
            ("old", "deleting"),
        ]
        before, after = compare_with_stopped(capsys, daemon, "own")
        assert before["deleted_topics"] == after["deleted_topics"]
        assert (after["bucket"], after["health"], after["partitions"][0]["compaction"]) == (None, None, None)
    archive = ArchiveDaemon(tmp_path / "archive", url, tmp_path / "state")
    try:
        compare_with_stopped(capsys, archive.start(), "archive")
    finally:
        archive.kill()


def test_watch_mode_has_the_same_keys_when_stopped(tmp_path, capsys):
    release = min(path.name for path in RELEASES.iterdir() if (path / "watch.tar.xz").exists())
    with unpack(release, "watch", tmp_path, capsys).watch() as daemon:
        daemon_ops.until("its topics are served", lambda: daemon.status()["partitions"] or None)
        compare_with_stopped(capsys, daemon, "watch")


def test_mirror_never_reports_that_it_has_everything_without_its_source(tmp_path, capsys):
    def topic_line():
        lines = tierd(capsys, "status", *mirror.location_args).out.splitlines()
        return lines[0].partition(":")[0], *lines[lines.index("") + 2].split()[-2:]

    with running(tmp_path / "source", None) as source:
        daemon_ops.fill(source, "orders", 1)
        mirror = MirrorDaemon(tmp_path / "data", f"file:{tmp_path / 'bucket'}", bootstrap=source.address)
        try:
            daemon_ops.copy(mirror.start(), roll=True)
            assert topic_line() == ("OK", "none", "ok")
            source.kill()
            daemon_ops.until("the outage is noticed", lambda: mirror.status()["source"]["error"])
            verdict, lag, state = topic_line()
            assert (verdict, lag != "none", state) == ("OK", True, "blocked"), "it is within its grace period"
            why = tierd(capsys, "why", "orders-0", *mirror.location_args).out
            assert "reason: cannot fetch from the source cluster since" in why
            before, _ = compare_with_stopped(capsys, mirror, "mirror")
        finally:
            mirror.kill()
    assert topic_line() == ("STOPPED", "-", "unknown")
    with closing(Registry.open(mirror.control.parent / REGISTRY)) as registry:
        state = SavedState(registry)
        state.stopped[str(PartitionId(Uuid.parse(before["partitions"][0]["topic_id"]), 0))] = "run `tierd refetch`"
        asyncio.run(state.save())
    assert "orders-0: fetching has stopped: run `tierd refetch`" in tierd(capsys, "status", *mirror.location_args).out
