"""Starts the brokers that are compared: tierd and Kafka."""

import shutil
import signal
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from os import kill
from statistics import median
from typing import NamedTuple

from bench import servers
from bench.archive.results import Figure, Measurement
from bench.archive.testbed import STEP_TIMEOUT_S, Testbed
from bench.measure import alternate
from bench.mirror import source
from bench.wal import clients
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import Daemon
from kit.servers.kafka import Kafka

TIERD, KAFKA = "tierd", "Kafka"
FLUSHING_KAFKA = "flushing Kafka"
"""The same broker, with a topic that has `flush.messages=1`."""
WITHOUT_WAL = "remote.wal.interval.ms=0"


class Broker(NamedTuple):
    address: str
    pid: int


@dataclass(frozen=True)
class Brokers:
    """Only one broker runs at a time. Kafka is suspended between its turns, so that it stays warm."""

    testbed: Testbed
    with_kafka: bool
    runs: int
    stack: ExitStack

    def take_turns[Run](self, step: Callable[[str], Run]) -> dict[str, list[Run]]:
        """Call *step* with the name of each broker in turn, and return the results by name."""
        names = [TIERD, KAFKA] if self.with_kafka else [TIERD]
        return alternate({name: partial(step, name) for name in names}, self.runs)

    @contextmanager
    def serve(self, *settings: str, env: Mapping[str, str] | None = None) -> Iterator[Daemon]:
        """Run a new daemon with the configuration that `tierd init` writes, and with *settings*."""
        testbed, name = self.testbed, uuid.uuid4().hex[:8]
        files = testbed.directory / f"{name}.etc"
        locations = f"--dir={files}", f"--data={testbed.directory / name}", f"--remote={testbed.store.url(name)}"
        testbed.run_command(Measurement(), "init", *locations)
        options = [f"--set={text}" for text in ("http.address=127.0.0.1:0", *settings)]
        with testbed.serve(name, f"--config={files / 'tierd.toml'}", *options, env=env) as daemon:
            yield daemon
        shutil.rmtree(daemon.data)
        shutil.rmtree(daemon.control.parent)

    @contextmanager
    def open(self, name: str, *settings: str) -> Iterator[Broker]:
        """Run a new TIERD with *settings*, or resume KAFKA."""
        if name != KAFKA:
            with self.serve(*settings) as daemon:
                yield Broker(daemon.address, daemon.pid)
            return
        kafka = self._kafka
        kill(kafka.pid, signal.SIGCONT)
        yield Broker(kafka.address, kafka.pid)
        kill(kafka.pid, signal.SIGSTOP)

    @contextmanager
    def open_topic(
        self, name: str, partitions: int, env: Mapping[str, str] | None = None
    ) -> Iterator[tuple[Broker, str]]:
        """Yield a broker and a new topic, whose files are deleted before the next turn. Only TIERD gets *env*."""
        if name == TIERD:
            with self.serve(env=env) as daemon:
                clients.create_topic(daemon.address, partitions)
                source.wait_served(daemon.address, clients.TOPIC, partitions)
                yield Broker(daemon.address, daemon.pid), clients.TOPIC
            return
        config = {"flush.messages": "1"} if name == FLUSHING_KAFKA else {}
        with self.open(KAFKA) as broker:
            with source.create_topics(broker.address, [partitions], config) as (topic,):
                yield broker, topic
            data = self._kafka.data
            until(f"Kafka has deleted {topic}", lambda: not any(data.glob(f"{topic}-*")), timeout_s=STEP_TIMEOUT_S)

    @cached_property
    def _kafka(self) -> Kafka:
        """Its long session timeout lets it survive the suspensions."""
        settings = {
            "broker.session.timeout.ms": "3600000",
            "log.initial.task.delay.ms": "1000",
            "log.segment.delete.delay.ms": "1000",
        }
        return servers.prepare_kafka(self.stack, settings).start()

    def report_median(self, row: str, measure: str, values: Sequence[float]) -> Figure:
        """The details have every run."""
        return self.testbed.figure(row, measure, median(values), None, list_values(values))

    def report_ratio(
        self,
        row: str,
        measure: str,
        values: Sequence[float],
        baseline: Sequence[float],
        target: float | None = None,
        *,
        is_minimum: bool = False,
    ) -> Figure:
        """Return the ratio of the medians. The details have every run."""
        return Figure(
            row=row,
            case=self.testbed.case,
            measure=measure,
            value=median(values) / median(baseline),
            target=target,
            details=f"{list_values(values)} against {list_values(baseline)}",
            is_minimum=is_minimum,
        )


def list_values(values: Sequence[float]) -> str:
    return ", ".join(f"{value:.0f}" if value >= 100 else f"{value:.3g}" for value in values)
