"""Starts the servers under test: tierd without a bucket, and Kafka."""

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from bench.measure import private_mib
from bench.raw_client import wait_served
from kit.servers import kafka as kafka_kit
from kit.servers.daemon import Daemon

KAFKA = "Kafka 4.3.1"
KAFKA_JVM = (
    "-Xmx1g", "-Xms1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent",
)  # fmt: skip
"""The flags of Kafka's own start script."""


@dataclass(frozen=True, slots=True)
class Server:
    """A Kafka-protocol server at *address*. CPU time and memory are measured for *pids*."""

    name: str
    address: str
    pids: Mapping[str, int]
    daemon: Daemon | None = field(default=None, compare=False)
    data: Path = field(default=Path(), compare=False)

    def create(self, topic: str, **config: str) -> None:
        """Create a topic with one partition and wait until it is served. Raise if it already exists."""
        new = NewTopic(topic, 1, 1, config={k.replace("_", "."): v for k, v in config.items()})
        admin = AdminClient({"bootstrap.servers": self.address, "log_level": 4})
        admin.create_topics([new])[topic].result(60)
        wait_served(self.address, topic)

    def drop(self, topic: str) -> None:
        admin = AdminClient({"bootstrap.servers": self.address, "log_level": 4})
        admin.delete_topics([topic])[topic].result(60)

    def private_mib(self) -> dict[str, float]:
        return {name: private_mib(pid) for name, pid in self.pids.items()}


@contextmanager
def tierd(place: Path, *sets: str) -> Iterator[Server]:
    """Run tierd without a bucket under *place*, and shut it down cleanly. *sets* are `--set` arguments."""
    words = ["segment.bytes=64MiB", "log.level=warning", *sets]
    place.mkdir(exist_ok=True)
    daemon = Daemon(place / "data", extra=[part for word in words for part in ("--set", word)])
    try:
        daemon.start()
        yield Server("tierd", daemon.address, {"broker": daemon.pid}, daemon, daemon.data)
        daemon.stop(timeout_s=60)
    finally:
        daemon.kill()


@contextmanager
def kafka(place: Path, overrides: Mapping[str, str] | None = None) -> Iterator[Server | None]:
    """Run Kafka with the extra settings *overrides*. Yield None if Java or Maven is missing."""
    if not has_kafka():
        yield None
        return
    settings = {"log.segment.bytes": str(64 << 20), "log.segment.delete.delay.ms": "1000", **(overrides or {})}
    with kafka_kit.running(place, settings, KAFKA_JVM) as broker:
        yield Server(KAFKA, broker.address, {"kafka": broker.pid}, data=broker.data)


def prepare_kafka(stack: ExitStack, settings: Mapping[str, str], place: Path | None = None) -> kafka_kit.Kafka:
    """Return a Kafka that is not started yet, in a temporary directory in *place*. *stack* kills and deletes it."""
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="tierd-bench-", dir=place))
    broker = kafka_kit.Kafka(Path(home), settings, KAFKA_JVM)
    stack.callback(broker.kill)  # a clean shutdown would flush thousands of partitions
    return broker


def has_kafka() -> bool:
    return bool(shutil.which("java") and (os.environ.get("TIERD_KAFKA_HOME") or shutil.which("mvn")))
