"""Cheap operations and queries on a running tierd and its bucket, and `until` to poll for a condition."""

import json
import re
import time
import urllib.request
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import Any, Protocol

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from kit.clients import traffic
from kit.servers.daemon import Daemon, StartupFailed
from tierd.cli.common.control_client import send_request
from tierd.config.topic_settings import MIB

RECORD_BYTES = 10_000
PER_MIB = MIB // RECORD_BYTES
_PAUSE_S = 0.05
_WAIT_S = 60


class Broker(Protocol):
    """A tierd or a Kafka."""

    @property
    def address(self) -> str: ...


def until[Answer](what: str, probe: Callable[[], Answer | None], *, timeout_s: float = _WAIT_S) -> Answer:
    """Poll *probe* and return its first result that is not None, False or an empty list."""
    end = time.monotonic() + timeout_s
    while time.monotonic() < end:
        answer = probe()
        if answer is not None and answer is not False and not (isinstance(answer, list) and not answer):
            return answer
        Event().wait(_PAUSE_S)
    raise AssertionError(f"timed out after {timeout_s} s waiting for: {what}")


def state_dir_of(daemon: Daemon) -> Path:
    return daemon.control.parent


def http_url(daemon: Daemon, path: str) -> str:
    """The port is chosen by the kernel, so the address is read from the log."""
    found = re.findall(r'health and metrics.*?listening(?:=|":")([^\s"]+)', daemon.log.read_text())
    return f"http://{found[-1]}{path}"


def http(daemon: Daemon, path: str) -> str:
    """Return the body of `GET path`."""
    with urllib.request.urlopen(http_url(daemon, path), timeout=30) as answer:
        text: str = answer.read().decode()
        return text


def wait_reason(daemon: Daemon, topic: str) -> str | None:
    """Return the reason why the topic's next segment has not been uploaded, if any."""
    waiting = daemon.partition(topic)["waiting"]
    return None if waiting is None else str(waiting["reason"])


def copy(daemon: Daemon, *, roll: bool = False) -> None:
    """Run `tierd copy --wait` directly over the control socket."""
    _run_command(daemon, "copy", wait=True, roll=roll)


def evict(daemon: Daemon) -> None:
    _run_command(daemon, "evict")


def _run_command(daemon: Daemon, command: str, **how: bool) -> None:
    reply = send_request(daemon.control, command, **how)
    assert reply.exit == 0, (command, reply)


def expect_startup_refused(daemon: Daemon) -> str:
    """Assert that startup is refused, and return the log output."""
    with pytest.raises(StartupFailed) as caught:
        daemon.start()
    assert caught.value.is_refusal, caught.value
    return caught.value.output


def create(daemon: Broker, topic: str, **config: str) -> None:
    """Create a topic with one partition. Setting names have `_` for each dot."""
    new = NewTopic(topic, 1, 1, config={name.replace("_", "."): value for name, value in config.items()})
    admin = _admin(daemon)
    admin.create_topics([new])[topic].result(60)


def alter(daemon: Broker, topic: str, **config: str) -> None:
    entries = [
        ConfigEntry(name.replace("_", "."), value, incremental_operation=AlterConfigOpType.SET)
        for name, value in config.items()
    ]
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)
    admin = _admin(daemon)
    admin.incremental_alter_configs([resource])[resource].result(60)


def delete(daemon: Broker, topic: str) -> None:
    admin = _admin(daemon)
    admin.delete_topics([topic])[topic].result(60)


def topics(daemon: Daemon) -> set[str]:
    return set(_admin(daemon).list_topics(timeout=60).topics)


def _admin(daemon: Broker) -> AdminClient:
    """Keep a reference to the client until its response has arrived."""
    return AdminClient({"bootstrap.servers": daemon.address})


def fill(
    daemon: Daemon, topic: str, mib: int, *, start: int = 0, timestamp_ms: int | None = None
) -> list[traffic.Message]:
    """Produce *mib* MiB in 64 KiB batches, starting at record number *start*, optionally all with one timestamp."""
    sent = list(traffic.stream(topic, start, start + mib * PER_MIB, RECORD_BYTES))
    if timestamp_ms is not None:
        sent = [replace(one, timestamp_ms=timestamp_ms) for one in sent]
    traffic.produce_confluent(daemon.address, topic, sent, **{"batch.size": 65_536})
    return sent


def read_back(daemon: Daemon, topic: str, sent: Iterable[traffic.Message]) -> None:
    """Assert that every record of *sent* is read back unchanged at its offset."""
    expected = list(sent)
    got = traffic.consume_confluent(daemon.address, topic, expected[0].offset, expected[-1].offset + 1)
    assert traffic.digest(got) == traffic.digest(expected)


def head(folder: Path, topic: str) -> dict[str, Any]:
    """The head of a topic's partition 0 in a directory bucket; empty while there is none."""
    for path in folder.glob(f"tierd/partitions/{topic}-*/0.json"):
        document: dict[str, Any] = json.loads(path.read_bytes())
        return document
    return {}


def bases(folder: Path, topic: str, kind: str = ".rsm-manifest") -> list[int]:
    """Return the base offsets of the topic's objects of one kind in a directory bucket."""
    return sorted(int(path.name[:20]) for path in folder.glob(f"{topic}-*/0/*{kind}"))
