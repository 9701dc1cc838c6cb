"""One served archive, the installation of tierd that uses it, and the measurement of each step."""

import re
import shlex
import subprocess
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import click

from bench import servers
from bench.aged.archive import KEYS, AgedArchive
from bench.aged.daemon import DaemonProcess
from bench.aged.generate import KEY_FILE, find_or_generate
from bench.aged.results import Result, Target
from bench.aged.source import start_source
from bench.archive.proxy import Network, Traffic
from bench.archive.results import Measurement
from bench.archive.testbed import CommandRunner, RunOptions
from bench.archive.workload import TOPIC
from bench.measure import SpeedProbe
from bench.reading.bucket_server import BucketServer
from kit.ports import free_ports
from kit.servers.kafka import Kafka
from tierd.cli.common.control_client import send_request

_POLL_S = 0.05
_QUIET_S = 0.5
_QUIET_CPU_SHARE = 0.1
_QUIET_REQUESTS_PER_S = 8
_PROBLEM = re.compile(r"^\S+ (?:warning|error) +(.*)", re.MULTILINE)
_EXPECTED = re.compile(r"daemon\.startup|owner_check|bucket_probe|uploads paused|is ignored in|retention changes")
"""The warnings that the steps or the limits of the bucket server explain."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """What all sessions of a run share."""

    options: RunOptions
    network: Network
    archives: Path
    has_totals: bool
    limit_s: float
    """The time after which a step is given up."""
    results: list[Result] = field(default_factory=list)
    probe: SpeedProbe = field(default_factory=SpeedProbe)


@dataclass(frozen=True, slots=True)
class Mark:
    """The counters of a session at one moment."""

    time_s: float
    cpu_s: float
    requests: Counter[str]
    number: int


class Session(CommandRunner):
    """Runs tierd in *mode* on an archive. Commands are text with the placeholders of `expand`."""

    def __init__(self, mode: str, archive: AgedArchive, setup: Setup, server: BucketServer, stack: ExitStack) -> None:
        temporary = tempfile.TemporaryDirectory(
            prefix="tierd-bench-", dir=setup.options.place, ignore_cleanup_errors=True
        )
        super().__init__(mode, setup.network, setup.options, Path(stack.enter_context(temporary)), server.store)
        self.mode, self.archive, self.server, self.timeout_s = mode, archive, server, setup.limit_s
        self.environment |= {"AWS_ENDPOINT_URL": self.store.bucket.endpoint, "AWS_DEFAULT_REGION": "us-east-1"}
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.daemon: DaemonProcess | None = None
        self.key_file = server.packs / KEY_FILE
        """It exists if the archive is encrypted."""
        self._results, self._stack, self._requests = setup.results, stack, Counter[str]()
        self._ended_cpu_s, self._probe = 0.0, setup.probe
        self._peaks_mib: list[float] = []
        """The daemon's peak memory between each mark and the previous one."""
        self.launched = self.mark()
        stack.callback(self.kill)

    @cached_property
    def kafka(self) -> Kafka:
        """The archive's source, which is started on first use."""
        return start_source(servers.prepare_kafka(self._stack, {}, self.options.place), self.archive)

    @cached_property
    def config(self) -> Path:
        """The file of `tierd init`, which is run on first use."""
        source = {
            "own": "--data {home}/data",
            "mirror": "--data {home}/data --bootstrap {kafka.address}",
            "watch": "--kafka-config {kafka.configuration}",
        }[self.mode]
        places = "--dir {home} --state {home}/state --remote {remote} --listen {listen} --set http.address=127.0.0.1:0"
        self.run(Measurement(), f"init --mode {self.mode} {places} {source}")
        return self.directory / "tierd.toml"

    def expand(self, command: str) -> list[str]:
        archive = self.archive
        values = {
            "home": self.directory,
            "remote": self.store.url(KEYS.prefix.rstrip("/")),
            "listen": self.address,
            "topic": TOPIC,
            "middle": archive.time_at(archive.hours // 2),
            "after_middle": archive.time_at(archive.hours // 2 + 1),
            **{name: getattr(self, name) for name in ("kafka", "config") if f"{{{name}" in command},
        }
        return [word.format(**values) for word in shlex.split(command)]

    def run(self, used: Measurement, command: str) -> str:
        """Run a command of tierd, add its usage to *used*, and return its output. Raise unless it exits with 0."""
        return self.run_command(used, *self.expand(command))

    def launch(self, command: str) -> DaemonProcess:
        words = [self.options.python, "-m", "tierd", *self.expand(command)]
        self.launched = self.mark()
        self.daemon = DaemonProcess(words, self.environment, self.directory / "daemon.log")
        return self.daemon

    def stop(self) -> None:
        if self.daemon is not None:
            self.daemon.stop(self.timeout_s)
        self.kill()

    def kill(self) -> None:
        """End the daemon, and print the first problems that it has logged."""
        if self.daemon is not None:
            self._ended_cpu_s = self.mark().cpu_s
            self.daemon.kill()
            problems = _PROBLEM.findall(self.daemon.log.read_text())
            for line in [line for line in problems if not _EXPECTED.search(line)][:5]:
                click.echo(f"  the daemon logged: {line}", err=True)
        self.daemon = None

    def read_offsets(self, name: str) -> list[int | None]:
        """Return the field *name* of each partition in the daemon's status."""
        rows = send_request(self.directory / "state" / "control.sock", "status").result["partitions"]
        return [row[name] for row in rows if row["topic"] == TOPIC]

    def wait(self, is_done: Callable[[], Any], poll_s: float = _POLL_S, extra_s: float = 0) -> None:
        """Raise TimeoutError *extra_s* after the time limit, and RuntimeError if the daemon exits."""
        deadline_s = time.monotonic() + self.timeout_s + extra_s
        while not is_done():
            if self.daemon is not None:
                self.daemon.check_running()
            if time.monotonic() > deadline_s:
                raise TimeoutError
            time.sleep(poll_s)

    def is_quiet(self, window_s: float = _QUIET_S) -> bool:
        """Observe the daemon for *window_s*, and return whether it had no work."""
        if self.daemon is None:
            return True
        used, start = Measurement(), self.mark()
        time.sleep(window_s)
        self.add_usage(used, start)
        requests = sum(used.traffic.requests.values())
        return used.cpu_s < _QUIET_CPU_SHARE * window_s and requests < _QUIET_REQUESTS_PER_S * window_s

    def mark(self) -> Mark:
        cpu_s, peak_mib = self.daemon.read_usage() if self.daemon else (0, 0)
        self._peaks_mib.append(peak_mib)
        self._requests.update(self.store.reset(self.network).requests)
        return Mark(time.perf_counter(), self._ended_cpu_s + cpu_s, self._requests.copy(), len(self._peaks_mib))

    def add_usage(self, used: Measurement, start: Mark) -> None:
        """Combine the daemon's usage since *start* with that of a command, if *used* has any."""
        now = self.mark()
        used.seconds = used.seconds or now.time_s - start.time_s
        used.cpu_s += now.cpu_s - start.cpu_s
        used.peak_mib = max(used.peak_mib, *self._peaks_mib[start.number :])
        used.probe_s = self._probe.read_mean_s(start.time_s)
        used.traffic = Traffic(requests=dict(now.requests - start.requests))

    @contextmanager
    def report(self, step: str, target: Target | None = None) -> Iterator[Result]:
        """Add a result to those of the run. An exception in the block becomes its failure, and is not raised."""
        archive = self.archive
        result = Result(
            step=step, mode=self.mode, segments=archive.segments, partitions=archive.partitions, target=target
        )
        try:
            yield result
        except TimeoutError, subprocess.TimeoutExpired:
            result.failure = f"over {self.timeout_s:g} s"
        except Exception:  # noqa: BLE001 - the other steps still run
            result.failure = "failed"
            traceback.print_exc(limit=-1)
        self._results.append(result)
        click.echo(result, err=True)

    @contextmanager
    def step(self, name: str, target: Target | None = None, *, settles: bool = True) -> Iterator[Result]:
        """Measure and `report` the block. If it *settles*, all but the time includes the work that it leaves behind."""
        with self.report(name, target) as result:
            start = self.mark()
            yield result
            result.used.seconds = result.used.seconds or time.perf_counter() - start.time_s
            self.wait(lambda: not settles or self.is_quiet(), 0)
            self.add_usage(result.used, start)


@contextmanager
def open_session(
    mode: str, partitions: int, hours: int, setup: Setup, *, is_encrypted: bool = False
) -> Iterator[Session]:
    """Serve the archive that *mode* has written, or own mode's for archive mode."""
    writer = "own" if mode == "archive" else mode
    archive, packs = find_or_generate(
        setup.archives, writer, partitions, partitions * hours, has_totals=setup.has_totals, is_encrypted=is_encrypted
    )
    with closing(BucketServer(packs, partitions)) as server, ExitStack() as stack:
        yield Session(mode, archive, setup, server, stack)


def check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"{what}: expected {str(expected)[:200]}, but found {str(found)[:200]}")
