"""The tierer that is spawned before the daemon's imports."""

import signal
from pathlib import Path

import pytest

from tierd.base.errors import StartRefused
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon.startup.early_start import EarlyStart


def start(directory: Path, remote: str | None) -> EarlyStart:
    return EarlyStart(load(CommandLineOptions(data=(directory / "data",), remote=remote)))


def test_refused_startup_kills_the_unused_tierer(tmp_path):
    processes = []

    async def refuse(tierer):
        processes.append(tierer._process)
        raise StartRefused("the data directory is locked")

    with pytest.raises(StartRefused):
        start(tmp_path, f"file:{tmp_path}/bucket").run(refuse)
    assert [process.returncode for process in processes] == [-signal.SIGKILL]


def test_daemon_without_a_bucket_spawns_no_tierer(tmp_path):
    async def main(tierer):
        assert tierer is None
        return 0

    assert start(tmp_path, None).run(main) == 0
