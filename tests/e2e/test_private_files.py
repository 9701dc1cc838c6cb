"""With a usual umask and no option, nothing that tierd writes shows a record of an encrypted archive to other users."""

import os
import stat
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from broker.client import batch
from e2e.disks import connect
from kit.harnesses.cli import tierd
from kit.marks import needs_root
from kit.servers.daemon import Daemon, StartupFailed, running
from tierd.storage.fs.posix_disk import PosixDisk, choose_file_mode, make_directory

pytestmark = pytest.mark.e2e

SECRET = b"v" * 40


@pytest.fixture
def home():
    """A directory that every user can read."""
    previous = os.umask(0o022)
    with TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)
    os.umask(previous)


def add_keys(capsys, home, *names):
    for name in names:
        assert tierd(capsys, "keys", "add", home / f"{name}.pem").code == 0
    return "--set=remote.encryption.key.files=" + ",".join(f"{home / name}.pem" for name in names)


def produce(daemon, *, upload=True):
    with connect(daemon) as client:
        client.create("t")
        assert client.produce("t", batch(1, size=len(SECRET))).error_code == 0
    if upload:
        daemon.run_command("copy", "--roll", "--wait")


def list_holders(directory):
    return [path for path in directory.rglob("*") if path.is_file() and SECRET in path.read_bytes()]


@needs_root
def test_unprivileged_user_reads_no_record(capsys, home):
    (home / "bucket").mkdir()
    remote, key = f"file:{home}/bucket", add_keys(capsys, home, "key")
    with running(
        home / "data", remote, key, "--set=remote.wal.interval.ms=100ms", "--set=remote.compression=none"
    ) as daemon:
        produce(daemon)
        assert daemon.stop() == 0
    assert tierd(capsys, "restore", "--to", home / "restored", "--remote", remote, key).code == 0
    export = "export", "t", "--format", "jsonl", "--to", home / "new" / "export", "--remote", remote, key
    assert tierd(capsys, *export).code == 0
    assert {path.relative_to(home).parts[0] for path in list_holders(home)} == {"data", "restored", "new"}

    (home / "public").write_bytes(SECRET)
    search = ["grep", "-rls", SECRET, home]
    found = subprocess.run(search, user=4242, group=4242, extra_groups=[], capture_output=True, text=True, check=False)
    assert found.stdout.split() == [str(home / "public")]
    roots = [path for path in home.iterdir() if path.is_dir() and path.name != "bucket"]
    paths = [path for root in roots for path in (root, *root.rglob("*"))]
    assert [path for path in paths if stat.S_IMODE(path.lstat().st_mode) not in (0o600, 0o700)] == []
    assert [path for path in (home / "bucket").rglob("*") if path.stat().st_mode & stat.S_IRWXO] == []


def test_group_access_is_inherited_only_within_an_existing_directory(home):
    disk = PosixDisk()
    disk.mkdir(home / "a" / "b")
    disk.write_new(home / "a" / "b" / "file", b"")
    make_directory(disk, home / "own" / "target")
    disk.write_new(home / "own" / "target" / "file", b"")
    modes = {str(path.relative_to(home)): stat.S_IMODE(path.stat().st_mode) for path in home.rglob("*")}
    shared = {"a": 0o750, "a/b": 0o750, "a/b/file": 0o640}
    assert modes == shared | {"own": 0o700, "own/target": 0o700, "own/target/file": 0o600}


@needs_root
def test_access_of_one_group_is_not_given_to_another(home):
    os.chown(home, -1, 4242)
    assert choose_file_mode(home / "file") == 0o600
    home.chmod(0o2750)
    assert choose_file_mode(home / "file") == 0o640


def test_encryption_ends_only_explicitly(capsys, home):
    plain = "--set=remote.compression=none"
    remote, keys = f"file:{home}/bucket", add_keys(capsys, home, "one", "two")
    assert "key.active: required" in tierd(capsys, "config", "check", "--data", home / "data", keys).err
    refused = tierd(capsys, "import", "--from", home, "--state", home / "import", "--remote", remote, keys)
    assert (refused.code, "key.active: required" in refused.err) == (2, True)
    with running(home / "data", remote, keys, plain) as daemon:
        produce(daemon)
        (problem,) = daemon.status()["problems"]
        assert problem["detail"].endswith("new data is encrypted with one")
        assert daemon.stop() == 0
    assert not list_holders(home / "bucket")
    assert stat.S_IMODE((home / "bucket").stat().st_mode) == 0o700
    with pytest.raises(StartupFailed, match="lacks keys"):
        Daemon(home / "data", remote).start()
    with running(home / "data", remote, keys, plain, "--set=remote.encryption.key.active=none") as daemon:
        produce(daemon)
        assert daemon.status()["problems"] == []
    assert list_holders(home / "bucket")


def test_encrypted_write_ahead_log_does_not_continue_in_plain_text(capsys, home):
    remote, wal = f"file:{home}/bucket", "--set=remote.wal.interval.ms=100ms"
    with running(home / "data", remote, add_keys(capsys, home, "key"), wal) as daemon:
        produce(daemon, upload=False)
        assert daemon.stop() == 0
    refusal = "encrypted with 'key', but new data would be uploaded in plain text"
    with pytest.raises(StartupFailed, match=refusal), running(home / "data", remote, wal):
        pass
    with running(home / "data", remote, wal, "--set=remote.encryption.key.active=none") as daemon:
        assert daemon.stop() == 0


def test_restored_archive_is_not_uploaded_in_plain_text_by_accident(capsys, home):
    remote, key = f"file:{home}/bucket", add_keys(capsys, home, "key")
    with running(home / "data", remote, key) as daemon:
        produce(daemon)
    restored = tierd(capsys, "restore", "--to", home / "restored", "--remote", remote, key)
    assert "with a new prefix and an encryption key" in restored.out
    with pytest.raises(StartupFailed, match="plain text"), running(home / "restored", f"file:{home}/new"):
        pass
    with running(home / "restored", f"file:{home}/new", key, "--set=remote.compression=none") as daemon:
        daemon.run_command("copy", "--roll", "--wait")
    assert list((home / "new").rglob("*.log"))
    assert not list_holders(home / "new")
