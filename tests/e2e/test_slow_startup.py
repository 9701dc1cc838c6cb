"""A slow startup reports its progress, extends the systemd timeout and can be interrupted."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kit.builders.logs import batch
from kit.clients import traffic
from kit.harnesses.cli import tierd
from kit.servers import fork_server
from kit.servers.daemon import Daemon
from tierd.storage.format.batch import assign_offset_and_epoch
from tierd.storage.format.file_names import Suffix, segment_file

pytestmark = pytest.mark.e2e

BATCHES = 1_500_000


@contextmanager
def notify_socket(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(path))
        listening.settimeout(60)
        yield listening


def killed_with_unflushed_log(tmp_path: Path) -> Daemon:
    """Return a killed daemon with one partition of BATCHES small, unflushed batches."""
    daemon = Daemon(tmp_path / "data", env={"NOTIFY_SOCKET": str(tmp_path / "notify")})
    daemon.start()
    traffic.produce_confluent(daemon.address, "much", traffic.stream("much", 0, 1, 100))
    daemon.kill()
    raw, segment = batch(1, size=10), bytearray()
    for offset in range(BATCHES):
        assign_offset_and_epoch(raw, 0, offset, 0)
        segment += raw
    (daemon.data / "much-0" / segment_file(0, Suffix.LOG)).write_bytes(segment)
    return daemon


@pytest.mark.full
def test_long_startup_reports_progress_and_can_be_interrupted(tmp_path: Path) -> None:
    with notify_socket(tmp_path / "notify") as notifications:
        daemon = killed_with_unflushed_log(tmp_path)
        while _has_pending(notifications):
            notifications.recv(1000)
        with subprocess.Popen(daemon.command(), stderr=subprocess.PIPE, text=True, env=_env(daemon)) as process:
            try:
                status = notifications.recv(1000).decode()
                assert re.fullmatch(r"STATUS=opening logs: 0 of 1 done, 1 segment and \d+ MiB left to recover", status)
                assert notifications.recv(1000) == b"EXTEND_TIMEOUT_USEC=90000000"
                process.send_signal(signal.SIGTERM)
                _, output = process.communicate(timeout=30)
            finally:
                process.kill()
        assert process.returncode == 0, output
        assert "startup was interrupted while opening logs" in output
        daemon.start()
        assert daemon.partition("much")["log_end"] == BATCHES
        assert daemon.stop() == 0


@pytest.mark.parametrize("mode", ["own", "archive"])
def test_scan_of_the_bucket_shows_in_status_and_can_be_interrupted(tmp_path, capsys, mode):
    location = ["--state", str(tmp_path / "state"), *(["--data", str(tmp_path / "data")] if mode == "own" else [])]
    with socket.create_server(("127.0.0.1", 0)) as bucket, (tmp_path / "log").open("w") as log:
        bucket.settimeout(60)
        env = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key", "AWS_REGION": "us-east-1"}
        env["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{bucket.getsockname()[1]}"
        options = ["--mode", mode, "--remote", "s3://bucket/", "--listen", "127.0.0.1:0", *location]
        process = fork_server.popen(
            [sys.executable, "-m", "tierd", "serve", *options], stderr=log, env=os.environ | env
        )
        try:
            with process.stdout, bucket.accept()[0]:  # the request gets no response
                process.send_signal(signal.SIGSTOP)  # otherwise the daemon would stop waiting for it
                assert tierd(capsys, "status", *location).out.startswith("STARTING: ")
                process.send_signal(signal.SIGTERM)
                process.send_signal(signal.SIGCONT)
                assert (process.wait(60), process.stdout.read()) == (0, "")
        finally:
            process.kill()
    assert (tmp_path / "log").read_text().endswith("startup was interrupted while scanning the bucket\n")
    assert tierd(capsys, "status", *location).out.startswith("STOPPED: ")
    assert not (tmp_path / "data/.kafka_cleanshutdown").exists()  # the next start would trust it over the bucket


def _has_pending(notifications: socket.socket) -> bool:
    """Whether notifications from the first run are still queued."""
    notifications.setblocking(False)
    try:
        notifications.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    finally:
        notifications.settimeout(60)
    return True


def _env(daemon: Daemon) -> dict[str, str]:
    return {**os.environ, **daemon.env}
