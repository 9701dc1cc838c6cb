"""Drives Java's default producer and consumer, which run in tests/kit/java/FollowProducer.java."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import click

from kit.servers import kafka

_STEADY_RECORDS_PER_S = 5_000
_OPTIMIZING_JVM = "-Xms1g", "-Xmx1g", "-XX:TieredStopAtLevel=4"
"""With the test kit's flags alone, the clients would limit the rate."""
_QUIET = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"


class Delivery(NamedTuple):
    """The delays last from when a record was due until it was consumed."""

    median_ms: float
    p99_ms: float
    records_per_s: int


class JavaClients:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    @contextmanager
    def connect(self, address: str, topic: str) -> Iterator[None]:
        """Create a producer and a consumer of the empty *topic* for the block."""
        self._run_command(f"connect {address} {topic}")
        yield
        self._run_command("close")

    def send_steadily(self, duration_s: float) -> Delivery:
        return self._send(round(_STEADY_RECORDS_PER_S * duration_s), _STEADY_RECORDS_PER_S, duration_s)

    def send_unthrottled(self, records: int, limit_s: float) -> Delivery:
        """A slow broker gets fewer *records*, because the producer stops after *limit_s*."""
        return self._send(records, 0, limit_s)

    def _send(self, records: int, records_per_s: int, limit_s: float) -> Delivery:
        median_us, p99_us, rate = self._run_command(f"send {records} {records_per_s} {round(1000 * limit_s)}")
        return Delivery(median_us / 1000, p99_us / 1000, rate)

    def _run_command(self, command: str) -> list[int]:
        assert self._process.stdout is not None
        print(command, file=self._process.stdin, flush=True)
        for line in self._process.stdout:
            if line.startswith("done "):
                return [int(word) for word in line.split()[1:]]
            click.echo(line, nl=False, err=True)
        raise RuntimeError(f"the Java clients exited with {self._process.wait()} during `{command}`")


@contextmanager
def run_jvm() -> Iterator[JavaClients]:
    command = ["java", *kafka.FLAGS, _QUIET, *_OPTIMIZING_JVM, *kafka.prepare_program("FollowProducer")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield JavaClients(process)
        finally:
            process.kill()
