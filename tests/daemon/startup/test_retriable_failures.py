"""systemd does not retry after exit code 4, so a cause that can end by itself must have another."""

import asyncio
import errno
import os
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from kit.harnesses import daemon_ops
from kit.servers.daemon import StartupFailed, run_tierd, running
from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, StartRefused, TierdError, exit_code_for
from tierd.broker.network.acceptor import PLAIN, Acceptor
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import RemoteSettings
from tierd.config.state_files import CATALOG, REGISTRY, TIERER_LOCK
from tierd.daemon.startup.assembly import LocalStorage
from tierd.daemon.tierer.client import TiererClient
from tierd.daemon.tierer.process import _take_lock
from tierd.ipc.rpc import ErrorReply
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.options import TiererOptions

FOREIGN_ADDRESS = "192.0.2.1"
"""It is only bound, which fails."""


def exit_code_of(coroutine):
    with pytest.raises(TierdError) as caught:
        asyncio.run(coroutine)
    return exit_code_for(caught.value)


async def listen(host, port=0):
    Acceptor(PLAIN, lambda *_: None).open(host, port)


def test_address_that_may_still_appear_is_retried():
    assert exit_code_of(listen(FOREIGN_ADDRESS)) is Exit.FAILED


@pytest.mark.parametrize("code", [socket.EAI_AGAIN, socket.EAI_NONAME])
def test_failed_name_lookup_is_retried(monkeypatch, code):
    def fail(*_, **__):
        raise socket.gaierror(code, "no such name yet")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    assert exit_code_of(listen("broker.invalid")) is Exit.FAILED


@pytest.fixture
def stopped(tmp_path):
    (tmp_path / "host").mkdir()
    with running(tmp_path / "host/data", f"file:{tmp_path}/host/bucket") as daemon:
        daemon_ops.create(daemon, "t")
        assert daemon.stop() == 0
        yield daemon


def fail_to_start(daemon):
    """Return the exit code and the error of a start that must change no file."""

    def read_files():
        paths = (path for path in daemon.data.parent.rglob("*") if path != daemon.log)
        return {path: path.stat().st_mtime_ns for path in paths if path.is_file() and "-shm" not in path.name}

    before = read_files()
    with pytest.raises(StartupFailed) as caught:
        daemon.start()
    assert read_files() == before
    return caught.value.exit_code, caught.value.output.splitlines()[-1]


@pytest.mark.e2e
@pytest.mark.parametrize("setting", ["listener.address", "http.address"])
def test_port_of_another_process_is_retried(stopped, setting):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        stopped.has_listener, stopped.extra = setting != "listener.address", ["--set", f"{setting}={address}"]
        code, error = fail_to_start(stopped)
    assert (code, f"{setting}: cannot listen on {address}" in error) == (Exit.FAILED, True)


@pytest.mark.e2e
def test_port_that_two_settings_share_needs_an_operator(stopped):
    stopped.extra = ["--set", f"http.address={stopped.address}"]
    code, error = fail_to_start(stopped)
    assert (code, "overlaps listener.address" in error) == (Exit.REFUSED, True)


@pytest.mark.e2e
@pytest.mark.parametrize("name", [REGISTRY, CATALOG])
def test_locked_database_is_retried(stopped, name):
    with closing(sqlite3.connect(stopped.control.with_name(name), isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        code, error = fail_to_start(stopped)
    assert (code, "is locked by another process" in error) == (Exit.FAILED, True)


@pytest.mark.e2e
def test_data_disk_that_is_not_mounted_yet_is_retried(stopped, tmp_path):
    disk = stopped.data.rename(tmp_path / "disk")
    stopped.data.mkdir()
    code, error = fail_to_start(stopped)
    assert (code, "is its disk mounted?" in error, "--lost" in error) == (Exit.FAILED, True, True)
    disk.replace(stopped.data)
    assert stopped.start().partition("t")


@pytest.mark.e2e
def test_file_bucket_that_is_not_mounted_yet_is_retried(stopped, tmp_path):
    bucket = tmp_path / "host/bucket"
    disk = bucket.rename(tmp_path / "disk")
    for _ in ("the directory is missing", "it is an empty mount point"):
        code, error = fail_to_start(stopped)
        assert (code, "its file system is mounted" in error) == (Exit.FAILED, True)
        bucket.mkdir(exist_ok=True)
    disk.replace(bucket)
    assert stopped.start().status()["claim"] == "held"


@pytest.mark.parametrize(("code", "may_pass"), [(errno.EACCES, True), (errno.EROFS, True), (errno.ENOTDIR, False)])
def test_state_directory_under_a_bare_mount_point_is_retried(tmp_path, code, may_pass):
    class BareMountPoint(PosixDisk):
        def mkdir(self, path):
            raise OSError(code, os.strerror(code))

    storage = LocalStorage(load(CommandLineOptions(data=(tmp_path / "data",))), disk=BareMountPoint())
    with pytest.raises(StartRefused, match="cannot create the state directory") as caught:
        storage.open()
    assert caught.value.may_pass == may_pass


@pytest.mark.e2e
def test_locked_data_directory_is_retried_only_if_this_state_has_used_it(stopped, tmp_path):
    """Otherwise it may be a Kafka broker's, which a retry would take over as soon as that broker stops."""
    with holding_lock(stopped.data):
        code, error = fail_to_start(stopped)
        assert (code, "is in use" in error) == (Exit.FAILED, True)
        stopped.state = tmp_path / "other-state"
        assert fail_to_start(stopped) == (Exit.REFUSED, error)


@contextmanager
def holding_lock(directory):
    lock = DirectoryLock(directory)
    try:
        yield
    finally:
        lock.release()


@pytest.mark.parametrize("may_pass", [False, True])
def test_refusal_from_the_tierer_keeps_whether_it_may_pass(may_pass):
    assert ErrorReply.from_error(StartRefused("locked", may_pass=may_pass)).to_error().may_pass == may_pass


@pytest.mark.e2e
def test_start_without_its_address_does_not_claim_the_bucket(tmp_path):
    places = ("--data", str(tmp_path / "data"), "--remote", f"file:{tmp_path}/bucket")
    result = run_tierd(
        "serve",
        *places,
        "--listen",
        f"{FOREIGN_ADDRESS}:0",
        "--set",
        "listener.allow.anonymous=true",
        env={},
        timeout_s=60,
    )
    assert result.returncode == Exit.FAILED
    assert f"cannot listen on {FOREIGN_ADDRESS}" in result.stderr
    assert not list(tmp_path.glob("bucket/**/*.json"))


def test_tierer_that_is_killed_during_startup_is_retried(tmp_path):
    options = TiererOptions(remote=RemoteSettings(url=f"file:{tmp_path}/bucket"), state_dir=tmp_path / "state")

    async def start():
        client = TiererClient(options, SystemClock(), command=(sys.executable, "-S", "-c", ""))
        await client.start(None)

    assert exit_code_of(start()) in (Exit.FAILED, Exit.BUCKET_SILENT)


def test_lock_of_a_previous_tierer_is_retried(tmp_path):
    script = "import fcntl, sys; fcntl.lockf(f := open(sys.argv[1], 'w'), fcntl.LOCK_EX); print(flush=True); input()"
    command = [sys.executable, "-S", "-c", script, tmp_path / TIERER_LOCK]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as previous:
        previous.stdout.readline()
        code = exit_code_of(_take_lock(tmp_path / TIERER_LOCK, 0, SystemClock()))
        previous.communicate(b"\n")
    assert code is Exit.FAILED
