"""Measurement helpers: wall time, CPU time and private memory per process, and the median and range of several runs."""

import os
import platform
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import click

MIB = 1 << 20
GIB = 1 << 30
_CPU_CLOCK = 2
"""Combined with a pid, this gives the id of that process's CPU clock (clock_getcpuclockid(3))."""


def sleep_until(time_s: float) -> None:
    """Pace a load by the monotonic clock. A late caller does not wait, so that it catches up."""
    time.sleep(max(0, time_s - time.monotonic()))


def cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process, including its terminated threads."""
    return time.clock_gettime((~pid << 3) | _CPU_CLOCK)


def child_pids(pid: int) -> list[int]:
    """Return the children of a process. Linux lists each child only under the thread that started it."""
    children: list[int] = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has exited
            children += map(int, (thread / "children").read_text().split())
    return children


def tree_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and of its descendants, both running and reaped."""
    with suppress(FileNotFoundError, ProcessLookupError):
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(map(tree_cpu_seconds, child_pids(pid)))
    return 0.0


class BackgroundLoad:
    """The CPU share of unrelated processes since construction."""

    def __init__(self) -> None:
        self._started_s = time.perf_counter()
        self._busy, self._own = _busy_s(), tree_cpu_seconds(os.getpid())

    def percent(self) -> float:
        took = (time.perf_counter() - self._started_s) * len(os.sched_getaffinity(0))
        own_s = tree_cpu_seconds(os.getpid()) - self._own
        return max(0.0, 100 * (_busy_s() - self._busy - own_s) / took)


class SpeedProbe:
    """Repeats fixed work in a thread. On a virtual machine, its CPU time varies with the load of the host."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, float]] = []
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            started_s = time.thread_time()
            sorted({number: str(number) for number in range(10_000)}.values())
            self._samples.append((time.perf_counter(), time.thread_time() - started_s))
            time.sleep(0.2)

    def read_mean_s(self, since_s: float) -> float:
        """Return the mean CPU time of the work from a second before *since_s*, which is a value of `perf_counter`."""
        return statistics.fmean([cpu_s for at_s, cpu_s in self._samples if at_s >= since_s - 1] or [0])


def _busy_s() -> float:
    """Return the CPU seconds of all processes since boot, including steal time."""
    user, nice, system, _, _, irq, softirq, steal, *_ = map(
        int, Path("/proc/stat").read_text().split("\n")[0].split()[1:]
    )
    return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")


def private_mib(pid: int) -> float:
    """Return the memory that would be freed if the process exited."""
    kib = 0
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith(("Private_Clean:", "Private_Dirty:")):
            kib += int(line.split()[1])
    return kib / 1024


@dataclass(frozen=True, slots=True)
class Sample:
    """One run: bytes transferred, wall time, and CPU time per process."""

    moved_bytes: int
    wall_s: float
    cpu_s: Mapping[str, float]

    @property
    def mb_per_s(self) -> float:
        return self.moved_bytes / 1e6 / self.wall_s

    @property
    def cpu_s_per_gib(self) -> float:
        return sum(self.cpu_s.values()) / (self.moved_bytes / GIB)


def timed(work: Callable[[], int], pids: Mapping[str, int]) -> Sample:
    """Run *work*, which returns the bytes that it transferred, and measure the CPU time of each process in *pids*."""
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    start = time.perf_counter()
    moved = work()
    wall_s = time.perf_counter() - start
    cpu_s = {name: cpu_seconds(pid) - before[name] for name, pid in pids.items()}
    return Sample(moved, wall_s, cpu_s)


@dataclass(frozen=True, slots=True)
class Spread:
    low: float
    median: float
    high: float

    def __str__(self) -> str:
        return f"{self.median:.3g} ({self.low:.3g}-{self.high:.3g})"


def spread(values: Iterable[float]) -> Spread:
    ordered = sorted(values)
    return Spread(ordered[0], statistics.median(ordered), ordered[-1])


def percentile(values: Sequence[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def interleaved(
    runs: Mapping[str, Callable[[], Sample]],
    rounds: int,
    report: Callable[[str], None] = lambda _: None,
    describe: Callable[[Sample], str] = lambda s: f"{s.mb_per_s:.0f} MB/s, {s.cpu_s_per_gib:.2f} CPU s/GiB",
) -> dict[str, list[Sample]]:
    """Run A B C A B C ..., so that drift affects all alike. The first round is a warm-up and is not counted.

    Each sample is formatted with *describe* and passed to *report*.
    """
    samples: dict[str, list[Sample]] = {name: [] for name in runs}
    for number in range(rounds + 1):
        for name, run in runs.items():
            os.sync()  # so that no run pays for the dirty pages of the previous one
            sample = run()
            label = f"round {number} of {rounds}" if number else "warm-up"
            report(f"{label}: {name} {describe(sample)}")
            if number:
                samples[name].append(sample)
    return samples


def alternate[Run](steps: Mapping[str, Callable[[], Run]], runs: int) -> dict[str, list[Run]]:
    """Call the *steps* in turns, *runs* times each, and return their results by name. There is no warm-up."""
    results: dict[str, list[Run]] = {name: [] for name in steps}
    for _ in range(runs):
        for name, step in steps.items():
            results[name].append(step())
            click.echo(f"{name}: {results[name][-1]}", err=True)
    return results


def describe_machine() -> str:
    """Describe the date, hardware and versions, for the line above each table."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.split(":")[1].strip() for line in lines if "model name" in line), "?")
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / GIB
    return (
        f"{datetime.now(UTC):%Y-%m-%d}, {len(os.sched_getaffinity(0))} cores of {model}, {memory:.0f} GiB, "
        f"Linux {platform.release().split('-')[0]}, Python {sys.version.split()[0]}"
    )
