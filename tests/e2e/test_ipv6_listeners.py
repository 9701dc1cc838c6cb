"""An IPv6 address is printed with brackets, as clients and settings take it."""

import socket
from pathlib import Path

import pytest

from kit.servers.daemon import Daemon

pytestmark = pytest.mark.e2e


def test_ready_line_and_log_have_brackets(tmp_path: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback")
    daemon = Daemon(tmp_path / "data", extra=("--set", "http.address=[::1]:0"), address="[::1]:0")
    try:
        assert daemon.start().address.startswith("[::1]:")
    finally:
        daemon.kill()
    fields = [word for word in daemon.log.read_text().split() if word.startswith(("listening=", "advertised="))]
    assert [word.partition("=")[2].strip('"')[:6] for word in fields] == ["[::1]:"] * 4
