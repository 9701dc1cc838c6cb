"""Reloading settings with `tierd config reload` and SIGHUP."""

import json
import os
import pty
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import batch
from e2e.disks import connect
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import READY, Daemon

pytestmark = pytest.mark.e2e

FIRST = 'remote.upload.bytes.per.second = "10KiB"\n[defaults]\nsegment.bytes = "4MiB"\n'


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    """A daemon throttled so that uploading the test data would take minutes."""
    (tmp_path / "tierd.toml").write_text(FIRST)
    extra = ("-c", str(tmp_path / "tierd.toml"))
    daemon = Daemon(tmp_path / "data", f"file:{tmp_path}/bucket", extra=extra)
    try:
        yield daemon.start()
    finally:
        daemon.kill()


def test_lifting_a_rate_limit_releases_waiting_uploads(daemon: Daemon, tmp_path: Path) -> None:
    with connect(daemon) as client:
        client.create("t")
        for _ in range(4):
            assert client.produce("t", batch(500, size=1000)).error_code == 0
    daemon.run_command("copy", "--roll", "--wait", "--timeout", "1", expect=1)
    assert not daemon.partition("t")["copied_to"]

    file = tmp_path / "tierd.toml"
    file.write_text('remote.upload.bytes.per.second = 0\nprices.egress = "much"')
    failed = daemon.run_command("config", "reload", expect=2)
    assert "nothing was changed" in failed.stderr
    assert "prices.egress" in failed.stderr
    assert not daemon.partition("t")["copied_to"]

    file.write_text(FIRST.replace("10KiB", "0") + '[http]\naddress = "127.0.0.1:1"')
    output = daemon.run_command("config", "reload").stdout.splitlines()
    assert output == [
        "needs a restart: http.address: not set -> 127.0.0.1:1",
        "changed: remote.upload.bytes.per.second: 10KiB -> not set",
    ]
    until("a copy", lambda: daemon.partition("t")["copied_to"] == 2000)
    assert [item["path"] for item in json.loads(daemon.run_command("config", "reload", "--json").stdout)] == [
        "http.address"
    ]

    (tierer,) = daemon.tierer_pids()
    os.kill(tierer, signal.SIGKILL)
    until("another tierer", lambda: daemon.tierer_pids() not in ([], [tierer]))
    with connect(daemon) as client:
        assert client.produce("t", batch(500, size=1000)).error_code == 0
    until("the tierer has started", lambda: not daemon.status()["trouble"])
    daemon.run_command("copy", "--roll", "--wait")


def test_sighup_reloads_and_logs_the_result(daemon: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "tierd.toml"
    for text, output in (
        (FIRST, "no settings changed"),
        ("no.such = 1", "the settings are invalid, so nothing was changed: no.such"),
        (f'prices.currency = "EUR"\n{FIRST}', "changed: prices.currency: USD -> EUR"),
    ):
        file.write_text(text)
        os.kill(daemon.pid, signal.SIGHUP)
        until(output, lambda output=output: output in daemon.log.read_text())  # type: ignore[misc]
    assert json.loads(daemon.run_command("cost", "--json").stdout)["currency"] == "EUR"


def test_closing_the_terminal_stops_the_daemon(tmp_path: Path) -> None:
    ours, terminal = pty.openpty()
    daemon = Daemon(tmp_path / "data")
    args = ["setsid", "--ctty", *daemon.command()]
    with subprocess.Popen(
        args, stdin=terminal, stdout=subprocess.PIPE, stderr=terminal, env=daemon.environment, text=True
    ) as process:
        os.close(terminal)
        try:
            assert process.stdout is not None
            assert process.stdout.readline().startswith(READY)
            os.close(ours)
            assert process.wait(60) == 0
        finally:
            process.kill()
