"""The environment of one measurement: a store, a client process, and the means to run and measure tierd."""

import multiprocessing
import os
import resource
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from multiprocessing.pool import Pool
from pathlib import Path
from typing import IO, Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from bench.archive.proxy import LOOPBACK, Network
from bench.archive.results import Comparison, Figure, Measurement
from bench.archive.scenario import Scenario
from bench.archive.stores import S3Store, open_store
from bench.archive.usage import ProcessTreeMonitor, attach_profiler
from bench.archive.workload import Workload
from kit.pidfd import pidfd_open, pidfd_send_signal
from kit.servers.daemon import LEAN, Daemon
from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY

TARGET_RATIO = 1.3
STEP_TIMEOUT_S = 1800


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """The options that apply to every scenario."""

    python: str = sys.executable
    """The interpreter whose tierd is measured."""
    profiler: str | None = None
    """A command template for `attach_profiler`."""
    place: Path | None = None
    """Where temporary directories are created."""
    samples: int = 400
    """The number of fetches behind each percentile."""
    idle_s: float = 60
    """How long the idle daemon is observed."""
    launch_s: dict[str, float] = field(default_factory=dict)
    """The launch times that have been measured so far, by command."""


@dataclass
class _SelectedDaemon(Daemon):
    """A daemon that runs under the interpreter *python*."""

    python: str = sys.executable

    def command(self) -> list[str]:
        return [self.python, *super().command()[1:]]

    def kill(self) -> None:
        """Kill the tierer too, and wait for it. Otherwise it would write to a directory that is being removed."""
        pidfds = []
        with suppress(OSError):  # the broker or the tierer has exited
            if self._process is not None and self._process.poll() is None:
                pidfds = [pidfd_open(pid) for pid in self.tierer_pids()]
        super().kill()
        for pidfd in pidfds:
            with suppress(ProcessLookupError):
                pidfd_send_signal(pidfd, signal.SIGKILL)
            select.select([pidfd], [], [])
            os.close(pidfd)


class CommandRunner:
    """Runs and measures commands on a store. Outside measurements, the proxy adds no delay."""

    timeout_s: float = STEP_TIMEOUT_S
    """The time after which a command is killed."""

    def __init__(self, case: str, network: Network, options: RunOptions, directory: Path, store: S3Store) -> None:
        self.case, self.network, self.options, self.directory, self.store = case, network, options, directory, store
        self.set_arguments = _to_set_arguments(store.settings)
        self.environment = {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_EC2_METADATA_DISABLED": "true",
            "NO_PROXY": "127.0.0.1",
            "PYTHONPATH": str(LEAN),
            "PYTHONSAFEPATH": "1",  # so that another interpreter does not import tierd from the working directory
            "PYTHONDONTWRITEBYTECODE": "",
        }

    @contextmanager
    def measure(
        self,
        row: str,
        pid: int | None,
        network: Network | None = None,
        into: Measurement | None = None,
        *,
        syncs: bool = True,
    ) -> Iterator[Measurement]:
        """Measure the block under *network* (default: the runner's), with the CPU and memory of the process *pid*.

        With *syncs*, the dirty pages of the setup are written first, so that the block does not pay for them.
        """
        measurement = into or Measurement()
        if syncs:
            os.sync()
        with ExitStack() as stack:
            monitor = None
            if pid is not None:
                stack.enter_context(attach_profiler(self.options.profiler, row, pid))
                monitor = stack.enter_context(closing(ProcessTreeMonitor(pid)))
            self.store.reset(network or self.network)
            started_s = time.perf_counter()
            yield measurement
            measurement.seconds = measurement.seconds or time.perf_counter() - started_s
            measurement.traffic = self.store.reset(LOOPBACK)
        if monitor is not None:
            measurement.cpu_s += monitor.cpu_s
            measurement.peak_mib = max(measurement.peak_mib, monitor.peak_mib)

    def run_command(
        self, measurement: Measurement, *words: str, profile_as: str | None = None, stdout: IO[bytes] | None = None
    ) -> str:
        """Run `tierd WORDS`, record it in *measurement*, and return its output. Raise unless it exits with 0."""
        command = [self.options.python, "-m", "tierd", *words]
        cpu_before_s, started_s = _reaped_cpu_s(), time.perf_counter()
        with (
            subprocess.Popen(
                command,
                stdout=stdout or subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                env=os.environ | self.environment,
            ) as process,
            attach_profiler(profile_as and self.options.profiler, profile_as or "", process.pid),
            closing(ProcessTreeMonitor(process.pid)) as monitor,
        ):
            try:
                output, errors = process.communicate(timeout=self.timeout_s)
            finally:
                process.kill()
            measurement.seconds += time.perf_counter() - started_s
            measurement.cpu_s += _reaped_cpu_s() - cpu_before_s
        measurement.peak_mib = max(measurement.peak_mib, monitor.peak_mib)
        output = output or ""
        if process.returncode != 0:
            raise RuntimeError(f"tierd {words[0]} exited with {process.returncode}: {output[-2000:]}{errors[-2000:]}")
        return output

    def figure(self, row: str, measure: str, value: float, target: float | None, details: str = "") -> Figure:
        return Figure(row=row, case=self.case, measure=measure, value=value, target=target, details=details)


class Testbed(CommandRunner):
    """Runs tierd's daemons and the baseline in one scenario."""

    def __init__(self, scenario: Scenario, options: RunOptions, directory: Path, store: S3Store, client: Pool) -> None:
        super().__init__(str(scenario), scenario.network, options, directory, store)
        self.scenario, self.workload, self._client = scenario, Workload(scenario.shape, scenario.payload), client
        encryption = _create_key(directory) if scenario.encrypted else ()
        self.set_arguments += _to_set_arguments([*encryption, *scenario.settings])

    @contextmanager
    def serve(
        self, name: str, *arguments: str, remote: bool = True, env: Mapping[str, str] | None = None
    ) -> Iterator[Daemon]:
        """Run `tierd serve` with the data directory and the bucket prefix *name*, and kill it afterwards."""
        daemon = _SelectedDaemon(
            self.directory / name,
            self.store.url(name) if remote else None,
            extra=[*(self.set_arguments if remote else ()), *arguments],
            env={**self.environment, **(env or {})},
            python=self.options.python,
        )
        with _running(daemon):
            yield daemon

    def measure_launch_s(self, command: str) -> float:
        """Return the time that tierd needs to load *command* and exit: the faster of two runs of its `--help`."""
        if command not in self.options.launch_s:
            launches = [Measurement(), Measurement()]
            for launch in launches:
                self.run_command(launch, command, "--help")
            self.options.launch_s[command] = min(launch.seconds for launch in launches)
        return self.options.launch_s[command]

    def run_client[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call *function* in the client process."""
        return self._client.apply_async(function, arguments).get(STEP_TIMEOUT_S)

    def run_baseline(self, function: Callable[..., float], *arguments: Any, plus_s: float = 0) -> float | None:
        """Return the seconds of a function of `baseline` plus *plus_s*, or None if the scenario has none."""
        if not self.scenario.with_baseline:
            return None
        with self.measure("baseline", None):
            return self.run_client(function, self.store.bucket, *arguments) + plus_s

    def compare(
        self, row: str, measurement: Measurement, baseline_s: float | None, target: float = TARGET_RATIO
    ) -> Comparison:
        """Return the result of a row. Variants have no target ratio."""
        return Comparison(
            row=row,
            case=self.case,
            measurement=measurement,
            baseline_s=baseline_s,
            target=None if self.scenario.variant else target,
        )


@contextmanager
def open_testbed(scenario: Scenario, options: RunOptions) -> Iterator[Testbed]:
    """Start the servers of *scenario*. They are stopped, and all data is removed, when the block ends."""
    with (
        tempfile.TemporaryDirectory(prefix="tierd-bench-", dir=options.place, ignore_cleanup_errors=True) as name,
        multiprocessing.get_context("spawn").Pool(1, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as client,
        open_store(scenario.scheme, Path(name)) as store,
    ):
        yield Testbed(scenario, options, Path(name), store, client)


@contextmanager
def _running(daemon: Daemon) -> Iterator[None]:
    try:
        daemon.start(timeout_s=STEP_TIMEOUT_S)
        yield
    except Exception as error:
        error.add_note(f"The daemon's log ends with:\n{daemon.log.read_text()[-3000:]}")
        raise
    finally:
        daemon.kill()


def _to_set_arguments(settings: Iterable[str]) -> list[str]:
    return [word for setting in settings for word in ("--set", setting)]


def _create_key(directory: Path) -> list[str]:
    """Write an RSA key, and return the settings that encrypt segments with it."""
    key, path = rsa.generate_private_key(public_exponent=65537, key_size=2048), directory / "bench.pem"
    path.touch(0o600)
    path.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return [f"remote.encryption.key.files={path}", f"remote.encryption.key.active={path.stem}"]


def _reaped_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
