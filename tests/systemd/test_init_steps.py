"""Installs tierd with pip, follows the steps that `tierd init` prints, and uses the service under a real systemd."""

import json
import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit import installed
from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.ports import free_ports
from kit.servers import kafka, systemd
from kit.servers.systemd import Systemd

ODD = "a b%n$HOME"
MESSAGES = 50

pytestmark = [
    pytest.mark.full,
    pytest.mark.s3,
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        systemd.unavailable_reason() is not None, reason=f"a systemd of our own {systemd.unavailable_reason()}"
    ),
]


@pytest.fixture
def host(shared: Path) -> Iterator[Systemd]:
    """A host with an empty /home and /srv, on which the default configuration file applies."""
    installed.wheel(), installed.git_url()  # before /tmp becomes the lower layer of an overlay
    with systemd.running(shared) as host:
        for path in ("/home", "/srv"):
            if not any(Path(needed).is_relative_to(path) for needed in (sys.prefix, sys.base_prefix)):
                host.call("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", path)
        yield host


def shell(host: Systemd, line: str) -> str:
    """Run a line as an administrator would, without the variables of the tests. AWS stays unreachable."""
    kept = [f"{name}={os.environ[name]}" for name in ("PATH", "AWS_ENDPOINT_URL", "AWS_EC2_METADATA_DISABLED")]
    return host.call("env", "-i", *kept, "sh", "-c", line)


def install(host: Systemd, source: str, venv: str) -> None:
    requirement = str(installed.wheel()) if source == "wheel" else installed.git_url()
    host.call(sys.executable, "-m", "venv", "--without-pip", venv)
    pip = (sys.executable, "-m", "pip", "--python", f"{venv}/bin/python")
    host.call(*pip, "install", "-q", "--no-compile", "--no-cache-dir", requirement)


def init_and_follow_steps(host: Systemd, program: str, server, *options: str) -> tuple[str, str]:
    """Return the name of the unit, which is then running, and its address."""
    address, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    bucket = server.bucket(f"init-{os.urandom(4).hex()}")
    sets = (f"--set=remote.s3.endpoint={server.endpoint}", f"--set=http.address={http}")
    words = ["init", "--json", "--remote", f"s3://{bucket}/logs/", "--listen", address, *sets, *options]
    document = json.loads(shell(host, f"{program} {shlex.join(words)}"))
    assert document["warnings"] == []
    _, environment, _ = (host.root / file["path"][1:] for file in document["files"])
    for step in document["steps"]:
        if not step["commands"]:
            with environment.open("a") as file:
                file.writelines(f"{name}={value}\n" for name, value in server.env.items())
                file.write("AWS_EC2_METADATA_DISABLED=true\n")
        for line in step["commands"]:
            shell(host, line)
    assert host.unit_property(document["unit"], "ActiveState") == "active"
    return document["unit"], address


def reload_restart_and_stop(host: Systemd, unit: str, config: str, address: str, sent: list[traffic.Message]) -> None:
    file = host.root / config[1:]
    file.with_suffix(".new").write_text("no.such = 1\n" + (valid := file.read_text()))
    os.chown(file.with_suffix(".new"), 0, file.stat().st_gid)
    file.with_suffix(".new").replace(file)  # as editors do
    host.call("systemctl", "reload", unit, expect=1)
    file.write_text('prices.currency = "EUR"\n' + valid)
    host.call("systemctl", "reload", unit)
    host.call("systemctl", "restart", unit)
    assert traffic.consume_confluent(address, "kept", 0, MESSAGES) == sent
    host.call("systemctl", "stop", unit)
    assert (host.unit_property(unit, "Result"), host.unit_property(unit, "ExecMainStatus")) == ("success", "0")


@pytest.mark.parametrize(
    ("source", "venv", "options"),
    [
        ("wheel", "/srv/tierd", ()),
        ("git", f"/home/{ODD}/venv", ("--dir", f"/home/{ODD}/etc", "--data", f"/tmp/{ODD}", "--data", f"/srv/{ODD}")),
    ],
)
def test_own_mode(host: Systemd, minio_server, source: str, venv: str, options: tuple[str, ...]) -> None:
    install(host, source, venv)
    # The script that pip writes does not work in a path with both a space and a dollar sign.
    program = f"{shlex.quote(venv)}/bin/python -m tierd" if ODD in venv else f"{venv}/bin/tierd"
    unit, address = init_and_follow_steps(host, program, minio_server, *options)
    config = f"{options[1]}/tierd.toml" if options else "/etc/tierd/tierd.toml"
    location = f"-c {shlex.quote(config)}" if options else ""
    sent = list(traffic.stream("kept", 0, MESSAGES, 100))
    traffic.produce_confluent(address, "kept", sent)
    for command in ("copy --wait --roll", "evict", "verify --deep", "doctor"):
        shell(host, f"{program} {command} {location}")
    assert "kept" in shell(host, f"{program} ls {location}")
    reload_restart_and_stop(host, unit, config, address, sent)
    shell(host, f"{program} rebuild {location} && echo secret | {program} users add alice {location}")
    host.call("systemctl", "start", unit)
    assert traffic.consume_confluent(address, "kept", 0, MESSAGES) == sent


@pytest.mark.kafka
def test_watch_mode_from_a_wheel(host: Systemd, broker: kafka.Kafka, minio_server) -> None:
    parent = "/home/kafka"  # the unit must bind it as one mount
    install(host, "wheel", "/var/lib/venv")
    host.call("useradd", "--uid", str(broker.data.stat().st_uid), "--user-group", "--no-create-home", "broker")
    host.call("mount", "--mkdir", "--bind", f"{systemd.SHARED}/kafka", parent)
    program = "/var/lib/tierd-link"  # as pipx creates it
    host.call("ln", "-s", "/var/lib/venv/bin/tierd", program)
    options = ("--mode", "watch", "--kafka-config", f"{parent}/{broker.configuration.name}", "--data", f"{parent}/data")
    unit, address = init_and_follow_steps(host, program, minio_server, *options)
    assert (unit, host.unit_property(unit, "User")) == ("tierd-watch.service", "broker")
    daemon_ops.create(broker, "kept")
    sent = list(traffic.stream("kept", 0, MESSAGES, 100))
    traffic.produce_confluent(broker.address, "kept", sent)
    pins = broker.data.with_name("data.tierd-pins")
    daemon_ops.until("a hard link", lambda: any(path.stat().st_nlink == 2 for path in pins.glob("kept/*/*.log")))
    shell(host, f"{program} copy --wait --roll")
    assert "kept" in shell(host, f"{program} ls")
    reload_restart_and_stop(host, unit, "/etc/tierd/tierd.toml", address, sent)
