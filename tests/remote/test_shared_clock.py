"""When a server's clock counts as that of this host."""

import socket
from email.utils import formatdate

import pytest

from kit.fakes.clock import FakeClock
from tierd.remote.stores.http.retry import ServerClock, is_on_this_host


@pytest.mark.parametrize(
    ("is_local", "skews_s", "is_shared"),
    [(True, [0], True), (True, [0, 3600, 0], True), (True, [0, 3600, 3600], False), (False, [0], False)],
)
def test_only_a_local_endpoint_that_agrees_shares_the_clock(is_local, skews_s, is_shared):
    clock = FakeClock()
    server = ServerClock(clock, is_on_this_host=is_local)
    for skew_s in skews_s:
        server.saw(formatdate(clock.now_ms() / 1000 + skew_s, usegmt=True))
    assert server.is_shared is is_shared


def test_endpoint_is_recognized_without_a_lookup():
    hosts = ("127.0.0.1", "[::1]", "localhost", socket.gethostname(), "minio.example")
    assert [is_on_this_host(f"http://{host}:9000") for host in hosts] == [True, True, True, True, False]
