"""Kills a release at a chosen durable step. The release's own `kit.fault_injection.kill_point` intercepts the steps."""

import fcntl
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from dataclasses import replace

from compat.installation import WRITTEN_AT
from kit.fault_injection.kill_point import BROKER, KILL_POINT_ENV, MODULE, TIERER, KillPoint, hit_file
from kit.harnesses.daemon_ops import state_dir_of, until
from kit.servers.daemon import StartupFailed

_FILE = WRITTEN_AT / "kill-point.json"


def _environment(installation):
    paths = os.pathsep.join(map(str, (installation.checkout, installation.checkout / "tests")))
    return installation.env | {"PYTHONPATH": paths, KILL_POINT_ENV: str(_FILE)}


def _arm(role, step):
    KillPoint(role=role, step=step, nth=1, after=True, victims=(role,)).arm(_FILE)


def _instrument(installation, daemon):
    return replace(daemon, program=("-m", MODULE), env=_environment(installation))


@contextmanager
def serve_until_killed(installation, role, step):
    """Run own mode, which must reach *step*, a regular expression, in the process *role*, and is killed there."""
    daemon = _instrument(installation, installation.own_daemon())
    try:
        daemon.start()
        _arm(role, step)
        yield daemon
        until("the kill point is reached", hit_file(_FILE).exists)
    finally:
        kill(daemon)


def start_until_killed(installation, daemon, role, step, *, after=True):
    """Start a daemon, and kill both of its processes when *role* reaches *step*, even before the ready line."""
    daemon = _instrument(installation, daemon)
    KillPoint(role=role, step=step, nth=1, after=after, victims=(BROKER, TIERER)).arm(_FILE)
    try:
        with suppress(StartupFailed):
            daemon.start()
        until("the kill point is reached", hit_file(_FILE).exists, timeout_s=300)
    finally:
        kill(daemon)


def kill(daemon):
    """Send SIGKILL to a daemon, and wait until its tierer has stopped writing."""
    daemon.kill()
    with holding_tierer_lock(daemon):
        pass


@contextmanager
def holding_tierer_lock(daemon):
    """Wait until the tierer has exited, and keep the next one from starting."""
    with (state_dir_of(daemon) / "tierer.lock").open("a") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        yield


def run_until_killed(installation, command, step):
    """Run a command line, which gets SIGKILL after *step*."""
    _arm(BROKER, step)
    words = [sys.executable, "-m", MODULE, *installation.expand(command)]
    done = subprocess.run(words, env=os.environ | _environment(installation), capture_output=True, text=True)
    assert done.returncode == -signal.SIGKILL, done
