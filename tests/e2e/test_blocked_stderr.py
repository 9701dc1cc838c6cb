"""A reader of the log that stalls stops none of the daemon's processes."""

import fcntl
import os

import pytest

from broker.client import batch
from e2e.disks import connect
from kit.harnesses.daemon_ops import copy
from kit.servers.daemon import Daemon

pytestmark = pytest.mark.e2e


def test_daemon_serves_uploads_and_stops_while_stderr_is_full(tmp_path):
    daemon = Daemon(tmp_path / "data", f"file:{tmp_path / 'bucket'}")
    os.mkfifo(daemon.log)
    pipe = os.open(daemon.log, os.O_RDWR | os.O_NONBLOCK)
    try:
        daemon.start()
        with pytest.raises(BlockingIOError):  # noqa: PT012
            for _ in range(fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ) + 1):
                os.write(pipe, b"\n")
        with connect(daemon) as client:
            assert client.create("t").error_code == 0
            for _ in range(3):
                assert client.produce("t", batch(1)).error_code == 0
                copy(daemon, roll=True)
        assert daemon.partition("t")["copied_to"] == 3
        assert daemon.stop() == 0
    finally:
        daemon.kill()
        os.close(pipe)
        daemon.log.unlink()
