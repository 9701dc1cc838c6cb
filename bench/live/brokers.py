"""Starts the brokers that are compared: the current source, the release and Kafka."""

import shutil
import signal
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from os import kill
from pathlib import Path
from statistics import median
from typing import NamedTuple, TypeVar

import click

from bench import servers
from bench.archive.results import Figure, Measurement
from bench.archive.testbed import Testbed
from bench.release import RELEASE, select_source
from kit.servers.daemon import Daemon
from kit.servers.kafka import Kafka

KAFKA = "Kafka"
WITHOUT_WAL = "remote.wal.interval.ms=0"

_Run = TypeVar("_Run")


class Broker(NamedTuple):
    address: str
    pid: int


@dataclass(frozen=True)
class Brokers:
    """Only one broker runs at a time. Kafka is suspended between its turns, so that it stays warm."""

    testbed: Testbed
    sources: Mapping[str, Path]
    runs: int
    stack: ExitStack

    @property
    def with_kafka(self) -> list[str]:
        """The names of all brokers."""
        return [*self.sources, KAFKA] if RELEASE in self.sources else [*self.sources]

    def alternate(self, names: Sequence[str], step: Callable[[str], _Run]) -> dict[str, list[_Run]]:
        """Call *step* with each name in turn, and return the results by name."""
        measured: dict[str, list[_Run]] = {name: [] for name in names}
        for _ in range(self.runs):
            for name in names:
                measured[name].append(step(name))
                click.echo(f"{name}: {measured[name][-1]}", err=True)
        return measured

    @contextmanager
    def serve(self, version: str, *settings: str) -> Iterator[Daemon]:
        """Run a new daemon with the configuration that its `tierd init` writes, and with *settings*."""
        testbed, name = self.testbed, uuid.uuid4().hex[:8]
        select_source(testbed, self.sources[version])
        files = testbed.directory / f"{name}.etc"
        locations = f"--dir={files}", f"--data={testbed.directory / name}", f"--remote={testbed.store.url(name)}"
        testbed.run_command(Measurement(), "init", *locations)
        options = [f"--set={text}" for text in ("http.address=127.0.0.1:0", *settings)]
        with testbed.serve(name, f"--config={files / 'tierd.toml'}", *options) as daemon:
            yield daemon
        shutil.rmtree(daemon.data)
        shutil.rmtree(daemon.control.parent)

    @contextmanager
    def open(self, name: str, *settings: str) -> Iterator[Broker]:
        """Like `serve`, but *name* may also be KAFKA."""
        if name != KAFKA:
            with self.serve(name, *settings) as daemon:
                yield Broker(daemon.address, daemon.pid)
            return
        kafka = self._kafka
        kill(kafka.pid, signal.SIGCONT)
        yield Broker(kafka.address, kafka.pid)
        kill(kafka.pid, signal.SIGSTOP)

    @cached_property
    def _kafka(self) -> Kafka:
        """Its long session timeout lets it survive the suspensions."""
        return servers.prepare_kafka(self.stack, {"broker.session.timeout.ms": "3600000"}).start()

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
