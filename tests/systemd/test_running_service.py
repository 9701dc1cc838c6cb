"""The unit under a real systemd: readiness, reloads, and a daemon that hangs or has invalid settings."""

import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.ports import free_ports
from kit.servers import systemd
from kit.servers.systemd import Systemd
from tierd.daemon.startup.power_failure import read_boot_id

UNIT = Path(__file__).resolve().parents[2] / "systemd" / "tierd.service"
NAME = "tierd.service"
MESSAGES = 200

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(
        systemd.unavailable_reason() is not None, reason=f"a systemd of our own {systemd.unavailable_reason()}"
    ),
]


@pytest.fixture(scope="module")
def host() -> Iterator[Systemd]:
    """A host with the unit, its user and its settings; the program comes from this checkout, not from /usr/bin."""
    with systemd.running() as host:
        host.call("useradd", "--system", "--user-group", "--no-create-home", "tierd")
        at = host.root / systemd.UNITS[1:]
        (at / NAME).write_text(UNIT.read_text().replace("/usr/bin/tierd", f"{sys.executable} -m tierd"))
        (at / f"{NAME}.d").mkdir()
        (at / f"{NAME}.d/here.conf").write_text(
            f"[Service]\n{systemd.bind_path_settings()}\nWatchdogSec=10\n"
            "StandardOutput=append:/run/tierd.out\nStandardError=append:/run/tierd.err\n"
        )
        host.call("systemctl", "daemon-reload")
        yield host


def write_settings(host: Systemd, port: int | str) -> str:
    """Write the settings file and return the listener address."""
    (host.root / "etc/tierd").mkdir(exist_ok=True)
    settings = host.root / "etc/tierd/tierd.toml"
    settings.write_text(
        'data = "/var/lib/tierd/data"\n[remote]\nurl = "file:/var/lib/tierd/bucket"\n'
        f'[listener]\naddress = "127.0.0.1:{port}"\n'
    )
    settings.chmod(0o644)
    return f"127.0.0.1:{port}"


@pytest.fixture
def address(host: Systemd) -> Iterator[str]:
    """Start the service and yield its address. `systemctl start` returns only after READY=1."""
    address = write_settings(host, free_ports(1)[0])
    host.call("systemctl", "reset-failed", NAME, expect=None)
    host.call("systemctl", "start", NAME)
    yield address
    host.call("systemctl", "stop", NAME)


def test_service_reports_readiness_and_status_and_restarts(host: Systemd, address: str) -> None:
    assert host.unit_property(NAME, "ActiveState") == "active"
    assert "claim held" in host.unit_property(NAME, "StatusText")
    sent = list(traffic.stream("kept", 0, MESSAGES, 100))
    traffic.produce_confluent(address, "kept", sent)
    host.call("systemctl", "restart", NAME)
    assert traffic.consume_confluent(address, "kept", 0, MESSAGES) == sent


def test_sandbox_keeps_the_evidence_of_a_rollback_or_power_failure(host: Systemd, address: str) -> None:
    host.call("systemctl", "stop", NAME)
    assert {path.suffix for path in (host.root / "run/tierd").iterdir()} == {"", ".state"}
    assert read_boot_id().encode() in (host.root / "var/lib/tierd/data.tierd/registry.sqlite").read_bytes()


def test_stop_is_a_clean_shutdown(host: Systemd, address: str) -> None:
    host.call("systemctl", "stop", NAME)
    assert (host.unit_property(NAME, "Result"), host.unit_property(NAME, "ExecMainStatus")) == ("success", "0")
    assert (host.root / "var/lib/tierd/data/.kafka_cleanshutdown").exists()


def test_reload_applies_changes_and_fails_on_an_invalid_file(host: Systemd, address: str) -> None:
    before, settings = host.unit_property(NAME, "MainPID"), host.root / "etc/tierd/tierd.toml"
    whole = settings.read_text()
    settings.write_text(f'prices.currency = "EUR"\n{whole}')
    host.call("systemctl", "reload", NAME)
    assert "changed: prices.currency: USD -> EUR" in (host.root / "run/tierd.err").read_text()
    settings.write_text(f"no.such = 1\n{whole}")
    host.call("systemctl", "reload", NAME, expect=1)
    assert (host.unit_property(NAME, "ActiveState"), host.unit_property(NAME, "MainPID")) == ("active", before)


def test_watchdog_restarts_a_hung_daemon(host: Systemd, address: str) -> None:
    hung = host.unit_property(NAME, "MainPID")
    host.call("kill", "-STOP", hung)
    daemon_ops.until("the watchdog bites", lambda: host.unit_property(NAME, "NRestarts") == "1")
    daemon_ops.until("it runs again", lambda: host.unit_property(NAME, "ActiveState") == "active")
    assert host.unit_property(NAME, "MainPID") != hung


def test_start_is_repeated_until_its_port_is_free(host: Systemd) -> None:
    """The attempts must also stay below systemd's default limit of five in ten seconds."""
    with socket.create_server(("127.0.0.1", 0)) as other:
        write_settings(host, other.getsockname()[1])
        host.call("systemctl", "reset-failed", NAME, expect=None)
        host.call("systemctl", "start", NAME, expect=1)
        daemon_ops.until("six attempts have failed", lambda: int(host.unit_property(NAME, "NRestarts")) >= 6)
    daemon_ops.until("it runs", lambda: host.unit_property(NAME, "ActiveState") == "active")
    host.call("systemctl", "stop", NAME)


def test_invalid_settings_prevent_automatic_restarts(host: Systemd) -> None:
    write_settings(host, '0"\nno_such_setting = "1')
    host.call("systemctl", "start", NAME, expect=1)
    assert (host.unit_property(NAME, "ActiveState"), host.unit_property(NAME, "ExecMainStatus")) == ("failed", "2")
    assert host.unit_property(NAME, "NRestarts") == "0"
