"""Startup and unthrottled remote reads, as ratios to a release that is taken from the git history.

Each version writes its own data. Their runs alternate, and the figures are medians.
"""

import subprocess
import sysconfig
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from bench.archive import consumer
from bench.archive.results import Figure, Measurement, format_requests
from bench.archive.testbed import Testbed
from bench.archive.workload import TOPIC
from bench.remote_reads import cold_cache

RELEASE_0_2_0 = "2458e55a"
TARGET_RATIO = 1.1
_REPOSITORY = Path(__file__).parents[2]
_DESCRIBE = "import tierd, tierd.native; print(tierd.__path__[0]); print(tierd.native.compiled is not None)"


def measure_against_release(testbed: Testbed, commit: str, runs: int) -> Iterator[Figure]:
    workload = testbed.workload
    starts_s: dict[str, list[float]] = defaultdict(list)
    reads: dict[str, list[Measurement]] = defaultdict(list)
    with _check_out(commit) as checkout:
        sources = {"current": _REPOSITORY, "release": checkout}
        for name, source in sources.items():
            _select_source(testbed, source)
            _check_source(testbed, source)
            cold_cache.archive_and_evict(testbed, name)
        for _ in range(runs):
            for name, source in sources.items():
                _select_source(testbed, source)
                testbed.store.reset(testbed.network)
                started_s = time.perf_counter()
                with cold_cache.serve(testbed, name) as daemon:
                    starts_s[name].append(time.perf_counter() - started_s)
                    with testbed.measure("release", daemon.pid) as read:
                        arguments = daemon.address, TOPIC, workload.shape.partitions, workload.partition_records
                        read.seconds = testbed.run_client(consumer.replay, *arguments)
                    reads[name].append(read)

    def compare(measure: str, current_s: float, release_s: float, target: float | None, note: str = "") -> Figure:
        details = f"{current_s:.2f} s against {release_s:.2f} s{note}"
        return testbed.figure("release", f"{measure}, ratio to {commit}", current_s / release_s, target, details)

    requests = "; " + " against ".join(format_requests(reads[name][-1].traffic) for name in sources)
    current_s, release_s = (median(read.seconds for read in reads[name]) for name in sources)
    yield compare("Remote read", current_s, release_s, TARGET_RATIO, requests)
    current_s, release_s = (median(read.cpu_s for read in reads[name]) for name in sources)
    yield compare("Its CPU time", current_s, release_s, None)
    yield compare("Startup", median(starts_s["current"]), median(starts_s["release"]), TARGET_RATIO)


@contextmanager
def _check_out(commit: str) -> Iterator[Path]:
    """Yield a directory with the source of *commit* and its C module."""
    with tempfile.TemporaryDirectory(prefix="tierd-release-") as directory:
        archive = subprocess.run(["git", "archive", commit], cwd=_REPOSITORY, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        native = Path(directory, "tierd", "native")
        flags = ["-shared", "-fPIC", *sysconfig.get_config_var("CFLAGS").split(), "-O2", "-fvisibility=hidden"]
        headers = f"-I{sysconfig.get_path('include')}"
        subprocess.run(["gcc", *flags, headers, *native.glob("*.c"), "-o", native / "_compiled.so"], check=True)
        yield Path(directory)


def _select_source(testbed: Testbed, source: Path) -> None:
    testbed.environment = testbed.environment | {"PYTHONPATH": str(source)}


def _check_source(testbed: Testbed, source: Path) -> None:
    """Raise unless daemons import tierd from *source*, with its C module."""
    command = [testbed.options.python, "-c", _DESCRIBE]
    found = subprocess.run(command, env=testbed.environment, capture_output=True, text=True, check=True).stdout
    if found.splitlines() != [str(source / "tierd"), "True"]:
        raise RuntimeError(f"expected tierd in {source} with its C module, but found: {found.split()}")
