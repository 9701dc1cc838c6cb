"""No command writes anything with --dry-run. The commands are discovered, so a new one is covered automatically."""

import shutil
import sqlite3
from contextlib import closing

import pytest
import zstandard

from kit.clients import traffic
from kit.golden import golden
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.command_tree import commands_with_option
from kit.servers.daemon import running
from tierd.base.errors import Exit
from tierd.config.state_files import USAGE

pytestmark = pytest.mark.e2e

IDLE = (
    "local.retention.ms=-1",
    "log.retention.check.interval.ms=1d",
    "remote.sweep.interval.ms=0",
    "remote.wal.interval.ms=0",  # the daemon would repair the damage in the background
)


def arguments(root, address):
    """Argument lists by command. A command that is not listed gets --data only."""
    place, remote = ("--data", root / "data"), ("--remote", f"file:{root / 'bucket'}")
    return place, {
        "init": [(*remote, "--dir", root / "etc")],
        "copy": [(*place, "--wait"), (*place, "--roll")],
        "sweep": [(*place, "--purge-versions")],
        "retention": [place, remote],
        "gaps accept": [("people-0", "--why", "test", *place)],
        "relocate": [(*place, "--remote", f"file:{root / 'copy'}")],
        "restore": [(*remote, "--to", root / "restored")],
        "import": [("--from", root / "kafka", "--state", root / "import", *remote)],
        "export-metadata": [(*remote, "--to", root / "exported", "--partitions", "1")],
        "export": [("orders", *remote, "--format", "jsonl", "--to", root / "records")],
        "replay": [("orders", *remote, "--bootstrap", address, "--to-topic", "replayed")] if address else [],
        "cat": [("orders", *remote, "--thaw")],
        **{command: [(*remote, "--thaw")] for command in ("ls", "groups", "verify")},
        "index": [("orders", *remote)],
        "refetch": [("orders", *place)],
        "erase": [("orders", *place)],
        "topics create": [("new", "--retention", "1d", *place)],
        "topics alter": [("orders", "--retention", "1ms", "--partitions", "2", *place)],
        "topics delete": [("orders", *place)],
        "users add": [("bob", "--password-file", root / "password", *place)],
        "users remove": [("alice", *place)],
    }


def snapshot(root, is_running):
    """The content of every file. Left out: the daemon's log, the request counters, which also count reads, and the
    coverage report, which a running daemon writes periodically."""
    found = {}
    for path in root.rglob("*"):
        if path.name.endswith((".daemon.log", "-wal", "-shm")) or path.name == USAGE:
            continue
        if is_running and "coverage.json" in path.name:
            continue
        if path.suffix == ".sqlite":
            with closing(sqlite3.connect(path)) as database:
                found[path] = list(database.iterdump())
        elif path.is_file():
            rewritten = path.stat().st_mtime_ns if root / "bucket" in path.parents else None
            # Preallocated indexes are mostly zeros, which compress much faster than they hash.
            found[path] = zstandard.compress(path.read_bytes(), 1), rewritten
        else:
            found[path] = None
    return found


def run_all(capsys, root, address=None, *, is_running=True):
    """Return the results of each command. *address* is the target of a replay, if there is one."""
    default, listed = arguments(root, address)
    results, before = {}, snapshot(root, is_running)
    for command in commands_with_option("--dry-run"):
        results[command] = []
        for words in listed.get(command, [default]):
            results[command].append(tierd(capsys, *command.split(), *words, "--dry-run"))
            assert snapshot(root, is_running) == before, f"`tierd {command} --dry-run` wrote something"
    return results


def add_segment(daemon, topic):
    traffic.produce_confluent(daemon.address, topic, traffic.stream(topic, 0, 10, 100))
    daemon_ops.copy(daemon, roll=True)


def damage(bucket):
    """Remove the manifest of an evicted and of a local segment, and the data of an evicted one.

    The oldest segment of each topic stays intact, because the daemon would notice its damage in a periodic check.
    """
    manifests = sorted(bucket.glob("orders-*/0/*.rsm-manifest"))
    manifests[1].unlink()
    manifests[-1].unlink()
    max(bucket.glob("people-*/0/*.log")).unlink()


def test_dry_runs_write_nothing(tmp_path, capsys):
    bucket, key = tmp_path / "bucket", tmp_path / "key.pem"
    shutil.copytree(golden("kafka") / "clean" / "codec-none-0", tmp_path / "kafka" / "codec-none-0")
    (tmp_path / "password").write_text("a password\n")
    assert tierd(capsys, "keys", "add", key).code == 0
    sets = [word for setting in IDLE for word in ("--set", setting)]
    rounds = []
    with running(tmp_path / "data", f"file:{bucket}", *sets) as daemon:
        for topic in ("orders", "people") * 2:
            add_segment(daemon, topic)
        daemon_ops.evict(daemon)
        add_segment(daemon, "orders")
        traffic.produce_confluent(daemon.address, "orders", traffic.stream("orders", 20, 30, 100))
        assert (
            tierd(capsys, "users", "add", "alice", "--password-file", tmp_path / "password", *daemon.location_args).code
            == 0
        )
        daemon.stop()
        shutil.copytree(bucket, tmp_path / "copy")
        rounds.append(run_all(capsys, tmp_path, is_running=False))

        encryption = (f"remote.encryption.key.files={key}", "remote.encryption.key.active=key")
        daemon.extra = [*sets, *(word for setting in encryption for word in ("--set", setting))]
        daemon.start()
        daemon_ops.copy(daemon)
        rounds.append(run_all(capsys, tmp_path, daemon.address))

        damage(bucket)
        rounds.append(run_all(capsys, tmp_path))
        (evicted,) = rounds[-1]["evict"]
        assert evicted.code == Exit.PINNED
        assert evicted.err.count(".rsm-manifest is missing from the bucket") == 1
        assert "would be evicted: 0 segments" in evicted.out

        tierd(capsys, "evict", *daemon.location_args)  # records the losses, so that `gaps accept` has work
        tierd(capsys, "copy", "--wait", *daemon.location_args)
        rounds.append(run_all(capsys, tmp_path))
        daemon.stop()
        rounds.append(run_all(capsys, tmp_path, is_running=False))

    # `refetch` needs a stopped partition of a mirror (see tests/mirror), and `gaps acknowledge` needs displaced records
    # (see test_watch_lost_log_directory.py). `gaps vouch` needs stranded pins (see test_topic_ends.py). --thaw needs
    # storage classes (see test_thaw.py).
    for command in rounds[0].keys() - {"refetch", "gaps acknowledge", "gaps vouch", "cat", "ls", "groups", "verify"}:
        results = [result for round_results in rounds for result in round_results[command]]
        expected = Exit.PINNED if command == "import" else Exit.DONE  # it leaves the active segment
        assert any(result.code == expected for result in results), (command, results)
