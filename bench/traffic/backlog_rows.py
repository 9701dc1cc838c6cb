"""The rows in which a new mirror archives a filled topic, and commands read that archive."""

import tempfile
import time
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from bench.archive.results import Figure, Measurement
from bench.archive.usage import ProcessTreeMonitor
from bench.mirror import source
from bench.release import CURRENT, RELEASE
from bench.traffic.orders import LARGE_BATCHES, SMALL_BATCHES, Orders
from bench.traffic.versions import Runs, Versions
from tierd.storage.format.compression import Codec

_STORED_SHARE = 110 / 418


class Backlog:
    """A filled topic, and the latest archive that each version has made of it."""

    def __init__(self, versions: Versions, topic: str, orders: Orders) -> None:
        self._versions, self._topic, self._orders = versions, topic, orders
        self.prefixes: dict[str, str] = {}
        versions.testbed.case = str(orders)

    def catch_up(self, *, as_initialized: bool = False) -> Runs:
        """With *as_initialized*, each version has the compression that its `init` writes."""

        def step(version: str) -> Measurement:
            settings = self._read_init_compression() if as_initialized else ()
            used, self.prefixes[version] = self._versions.catch_up(self._topic, self._orders, *settings)
            return used

        return self._versions.alternate(step)

    def replay(self) -> Runs:
        return self._versions.alternate(
            lambda version: self._versions.replay(self.prefixes[version], self._topic, self._orders)
        )

    def stored_mb(self, version: str) -> float:
        return sum(self._versions.testbed.store.list_sizes(self.prefixes[version]).values()) / 1e6

    def _read_init_compression(self) -> Sequence[str]:
        testbed = self._versions.testbed
        options = "--mode", "mirror", "--bootstrap", self._versions.address, "--remote", testbed.store.url("init")
        with tempfile.TemporaryDirectory() as directory:
            testbed.run_command(Measurement(), "init", *options, *testbed.set_arguments, "--dir", directory)
            written = tomllib.loads(Path(directory, "tierd.toml").read_text())
        codec = written.get("remote.compression") or written.get("remote", {}).get("compression")
        return [f"remote.compression={codec}"] if codec else []


def measure_small(versions: Versions, scale: float) -> Iterator[Figure]:
    orders = Orders(max(1, round(300 * scale)), 3334, SMALL_BATCHES)
    yield from _measure_transfers(versions, "small", orders, (0.4, 0.6), round(orders.size_mb * _STORED_SHARE))


def measure_large(versions: Versions, scale: float) -> Iterator[Figure]:
    for codec in (Codec.NONE, Codec.LZ4, Codec.ZSTD):
        orders = Orders(8, round(125_000 * scale), LARGE_BATCHES, codec)
        yield from _measure_transfers(versions, "large", orders, (1, 1), None)


def measure_launch(versions: Versions, scale: float) -> Iterator[Figure]:
    def start_mirror(_version: str) -> Measurement:
        with versions.testbed.measure("launch", None) as used:
            started_s = time.perf_counter()
            with versions.serve(topic) as daemon, closing(ProcessTreeMonitor(daemon.pid)) as monitor:
                used.seconds, used.cpu_s = time.perf_counter() - started_s, monitor.lifetime_cpu_s
        return used

    orders = Orders(1, round(2000 * scale), SMALL_BATCHES)
    with source.create_topics(versions.address, [orders.partitions]) as (topic,):
        orders.fill(versions.address, topic)
        backlog = Backlog(versions, topic, orders)
        yield versions.compare_times("launch", "Catch-up", backlog.catch_up(), None)
        yield versions.compare_times("launch", "A mirror is ready", versions.alternate(start_mirror), 0.7)
        listings = versions.alternate(lambda version: versions.read_archive(backlog.prefixes[version], "ls")[0])
        yield versions.compare_times("launch", "`ls`", listings, 0.7)


def _measure_transfers(
    versions: Versions, row: str, orders: Orders, targets: tuple[float, float], target_mb: float | None
) -> Iterator[Figure]:
    """*targets* are those of the catch-up and of the replay."""
    with source.create_topics(versions.address, [orders.partitions]) as (topic,):
        orders.fill(versions.address, topic)
        backlog = Backlog(versions, topic, orders)
        for settings, as_initialized in (("defaults", False), ("`init`", True)):
            steps = {"Catch-up": backlog.catch_up(as_initialized=as_initialized), "Replay": backlog.replay()}
            for (step, runs), target in zip(steps.items(), targets, strict=True):
                yield versions.compare_times(row, f"{step} with {settings}", runs, target)
                yield versions.report_memory(row, f"{step} with {settings}", runs)
    details = f"release {backlog.stored_mb(RELEASE):.0f} MB, source {orders.size_mb:.0f} MB"
    yield versions.testbed.figure(row, "MB in the bucket with `init`", backlog.stored_mb(CURRENT), target_mb, details)
