"""systemd does not retry after exit code 4, so a cause that can end by itself must have another."""

import asyncio
import socket
import subprocess
import sys

import pytest

from kit.servers.daemon import run_tierd
from tierd.base.clock import SystemClock
from tierd.base.errors import TierdError
from tierd.base.exit_codes import Exit, exit_code_for
from tierd.broker.network.acceptor import PLAIN, Acceptor
from tierd.config.model import RemoteSettings
from tierd.config.state_files import TIERER_LOCK
from tierd.tierer.client import TiererClient
from tierd.tierer.resources import _take_lock
from tierd.tiering.model.options import TiererOptions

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


def test_port_of_another_process_needs_an_operator():
    with socket.create_server(("127.0.0.1", 0)) as other:
        assert exit_code_of(listen(*other.getsockname())) is Exit.REFUSED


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
