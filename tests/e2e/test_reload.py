"""Settings that change while tierd runs: by the verb and by SIGHUP; a broken file changes nothing."""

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
from kit.daemon import READY, Daemon
from kit.tiers import until

pytestmark = pytest.mark.e2e

FIRST = 'remote.upload.bytes.per.second = "10KiB"\n[defaults]\nsegment.bytes = "4MiB"\n'


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    """It is slow to copy: minutes for what these tests write."""
    (tmp_path / "tierd.toml").write_text(FIRST)
    extra = ("-c", str(tmp_path / "tierd.toml"))
    daemon = Daemon(tmp_path / "data", f"file:{tmp_path}/bucket", extra=extra)
    try:
        yield daemon.start()
    finally:
        daemon.kill()


def test_a_limit_that_is_lifted_lets_go_what_waits_for_it(daemon: Daemon, tmp_path: Path) -> None:
    with connect(daemon) as client:
        client.create("t")
        for _ in range(4):
            assert client.produce("t", batch(500, size=1000)).error_code == 0
    daemon.verb("copy", "--roll", "--wait", "--timeout", "1", expect=1)
    assert not daemon.partition("t")["copied_to"]

    file = tmp_path / "tierd.toml"
    file.write_text('remote.upload.bytes.per.second = 0\nprices.egress = "much"')
    failed = daemon.verb("config", "reload", expect=2)
    assert "all of them stay as they were" in failed.stderr
    assert "prices.egress" in failed.stderr
    assert not daemon.partition("t")["copied_to"]

    file.write_text(FIRST.replace("10KiB", "0") + '[http]\naddress = "127.0.0.1:1"')
    said = daemon.verb("config", "reload").stdout.splitlines()
    assert said == [
        "needs a restart: http.address: not set -> 127.0.0.1:1",
        "changed: remote.upload.bytes.per.second: 10KiB -> not set",
    ]
    until("a copy", lambda: daemon.partition("t")["copied_to"] == 2000)
    assert [one["path"] for one in json.loads(daemon.verb("config", "reload", "--json").stdout)] == ["http.address"]

    (tierer,) = daemon.tierer_pids()
    os.kill(tierer, signal.SIGKILL)
    until("another tierer", lambda: daemon.tierer_pids() not in ([], [tierer]))
    with connect(daemon) as client:
        assert client.produce("t", batch(500, size=1000)).error_code == 0
    until("a tierer that is open", lambda: not daemon.status()["trouble"])
    daemon.verb("copy", "--roll", "--wait")


def test_the_log_answers_to_a_signal(daemon: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "tierd.toml"
    for text, said in (
        (FIRST, "the settings are what they were"),
        ("no.such = 1", "the settings are wrong, all of them stay as they were: no.such"),
        (f'prices.currency = "EUR"\n{FIRST}', "changed: prices.currency: USD -> EUR"),
    ):
        file.write_text(text)
        os.kill(daemon.pid, signal.SIGHUP)
        until(said, lambda said=said: said in daemon.log.read_text())  # type: ignore[misc]
    assert json.loads(daemon.verb("cost", "--json").stdout)["currency"] == "EUR"


def test_a_terminal_that_is_closed_ends_what_was_started_in_it(tmp_path: Path) -> None:
    ours, terminal = pty.openpty()
    daemon = Daemon(tmp_path / "data")
    words = ["setsid", "--ctty", *daemon.command()]
    with subprocess.Popen(
        words, stdin=terminal, stdout=subprocess.PIPE, stderr=terminal, env=daemon.environment, text=True
    ) as process:
        os.close(terminal)
        try:
            assert process.stdout is not None
            assert process.stdout.readline().startswith(READY)
            os.close(ours)
            assert process.wait(60) == 0
        finally:
            process.kill()
