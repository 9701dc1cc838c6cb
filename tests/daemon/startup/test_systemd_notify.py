"""Notifications to systemd."""

import os
import socket
from pathlib import Path

import pytest

from tierd.daemon.startup.progress import SystemdNotifier


def test_each_event_is_one_datagram(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(60)
        notifier = SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "notify")})
        notifier.ready("listening")
        notifier.watchdog()
        notifier.status("busy")
        notifier.extend_timeout(1500)
        notifier.stopping("bye")
        received = [systemd.recv(1000) for _ in range(5)]
        notifier.close()
    assert received == [
        b"READY=1\nSTATUS=listening",
        b"WATCHDOG=1",
        b"STATUS=busy",
        b"EXTEND_TIMEOUT_USEC=1500000",
        b"STOPPING=1\nSTATUS=bye",
    ]


def test_abstract_socket_address_is_supported() -> None:
    name = f"tierd-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("\0" + name)
        systemd.settimeout(60)
        notifier = SystemdNotifier({"NOTIFY_SOCKET": "@" + name})
        notifier.watchdog()
        assert systemd.recv(100) == b"WATCHDOG=1"
        notifier.close()


def test_missing_socket_is_ignored(tmp_path: Path) -> None:
    disabled = SystemdNotifier({})
    disabled.ready("x")
    disabled.close()
    gone = SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "gone")})
    gone.ready("x")
    gone.close()
    gone.ready("after close")


@pytest.mark.parametrize(
    ("environment", "interval_s"),
    [
        ({}, None),
        ({"WATCHDOG_USEC": "30000000"}, 15.0),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": str(os.getpid())}, 15.0),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "1"}, None),
    ],
)
def test_watchdog_interval_is_half_the_timeout(environment: dict[str, str], interval_s: float | None) -> None:
    assert SystemdNotifier(environment).watchdog_interval_s == interval_s
