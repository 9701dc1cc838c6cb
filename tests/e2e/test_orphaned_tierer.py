"""A tierer that outlives its broker keeps its lock, and the next startup waits for it."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon, running
from tierd.config.state_files import TIERER_LOCK

pytestmark = pytest.mark.e2e


def test_startup_waits_for_an_orphaned_tierer(tmp_path: Path) -> None:
    with (
        running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", "--set", "segment.bytes=1MiB") as tierd,
        ThreadPoolExecutor(1) as executor,
    ):
        sent = daemon_ops.fill(tierd, "t", 2)
        lock = daemon_ops.state_dir_of(tierd) / TIERER_LOCK
        (orphan,) = tierd.tierer_pids()
        os.kill(orphan, signal.SIGSTOP)
        try:
            tierd.kill()
            starting = executor.submit(tierd.start)
            daemon_ops.until("the next tierer is at the lock", lambda: not starting.done() and _has_open(tierd, lock))
            assert not starting.done()
        finally:
            os.kill(orphan, signal.SIGCONT)
        starting.result(60)
        assert orphan not in tierd.tierer_pids()
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        daemon_ops.read_back(tierd, "t", sent)
        assert tierd.stop() == 0


def _has_open(daemon: Daemon, path: Path) -> bool:
    """Whether a tierer of *daemon* has *path* open."""
    try:
        folders = [Path(f"/proc/{pid}/fd") for pid in daemon.tierer_pids()]
        return any(os.readlink(link) == str(path) for folder in folders for link in folder.iterdir())
    except FileNotFoundError:  # a process or descriptor that was just closed
        return False
