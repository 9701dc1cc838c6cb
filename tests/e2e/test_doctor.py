"""`tierd doctor` next to real daemons."""

import resource
import shutil
import sqlite3
from contextlib import closing

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.doctor import doctor
from kit.servers.daemon import running
from tierd.checks.doctor import bucket as bucket_checks

pytestmark = pytest.mark.e2e


def test_daemon_limits_and_bucket_owner(tmp_path, capsys):
    remote = ("--remote", f"file:{tmp_path / 'bucket'}")
    with running(tmp_path / "data", remote[1]) as daemon:
        daemon_ops.create(daemon, "orders")
        assert doctor(capsys, *daemon.location_args).problems == {}
        for limit, status in ((512, "warn"), (128, "fail")):
            resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE, (limit, limit))
            found = doctor(capsys, *daemon.location_args)
            assert found.text("open files").startswith(f"{status} limit {limit} (the running daemon) for 1 partition")
        assert daemon.status()["claim"] == "held"
        daemon.stop()
    assert doctor(capsys, "--state", tmp_path / "data.tierd").problems == {}

    def owner_failure(*words):
        found = doctor(capsys, *words)
        assert found.problems["archive"] == "fail"
        return found.text("archive")

    for name in ("data", "data.tierd", "bucket"):
        shutil.copytree(tmp_path / name, tmp_path / "copy" / name)
    assert "--recover" in owner_failure("--data", tmp_path / "new", *remote)
    assert "--take-over" in owner_failure("--data", tmp_path / "copy" / "data", *remote)
    moved = doctor(capsys, *daemon.location_args, "--remote", f"file:{tmp_path / 'copy' / 'bucket'}")
    assert "relocate" in moved.text("configuration")
    shutil.rmtree(tmp_path / "bucket")
    assert "holds no archive" in owner_failure(*daemon.location_args)
    shutil.rmtree(tmp_path / "data")
    assert "mount its disk" in doctor(capsys, *daemon.location_args).text("state")


@pytest.mark.parametrize("next_step", ["read_archive", "check_archive"])
def test_first_start_during_the_checks_is_not_another_owner(tmp_path, capsys, monkeypatch, next_step):
    url, step = f"file:{tmp_path / 'bucket'}", getattr(bucket_checks, next_step)

    def start_and_go_on(*arguments):
        with running(tmp_path / "data", url) as daemon:
            daemon.stop()
        return step(*arguments)

    (tmp_path / "bucket").mkdir()
    monkeypatch.setattr(bucket_checks, next_step, start_and_go_on)
    assert doctor(capsys, "--data", tmp_path / "data", "--remote", url).problems == {}


def test_archive_of_an_interrupted_first_start_is_not_another_owner(tmp_path, capsys):
    """The state is that between the creation of the archive and the record that it exists."""
    url = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", url) as daemon:
        daemon.stop()
    for name in ("registry.sqlite", "catalog.sqlite"):
        with closing(sqlite3.connect(tmp_path / "data.tierd" / name)) as db, db:
            assert db.execute("DELETE FROM meta WHERE key = 'archive_id'").rowcount == 1
    assert doctor(capsys, *daemon.location_args).problems == {}
