"""The latency and CPU time of small Produce requests while the write-ahead log covers thousands of busy partitions."""

import time
from collections.abc import Iterator
from typing import NamedTuple

from bench.archive.results import Figure
from bench.live import raw_clients
from bench.live.brokers import KAFKA, WITHOUT_WAL, Brokers, list_values
from bench.measure import percentile
from bench.mirror import source
from bench.release import CURRENT, RELEASE
from bench.wal import clients
from bench.wal.write_rows import INTERVAL_S

_DURATION_S = 20


class _Load(NamedTuple):
    partitions: int
    request_batches: int
    batches_per_s: int

    def __str__(self) -> str:
        return f"{self.partitions:,} partitions, {self.batches_per_s:,} batches/s"


class _Run(NamedTuple):
    p99_ms: float
    longest_ms: float
    cores: float
    batches_per_s: float
    wal_objects: int
    peak_mib: float


class _Runs(NamedTuple):
    with_wal: list[_Run]
    without_wal: list[_Run]

    def select(self, field: str) -> tuple[list[float], list[float]]:
        return [getattr(run, field) for run in self.with_wal], [getattr(run, field) for run in self.without_wal]


def measure_wal(brokers: Brokers, scale: float) -> Iterator[Figure]:
    load = _Load(3_000, 5, 1_000)
    for version, runs in _compare(brokers, "wal", load, scale).items():
        p99_target, cpu_target = (2, 1.5) if version == CURRENT else (None, None)
        yield brokers.report_ratio("wal", f"{version}: p99 / without", *runs.select("p99_ms"), p99_target)
        yield brokers.report_ratio("wal", f"{version}: cores / without", *runs.select("cores"), cpu_target)
    if RELEASE in brokers.sources:
        run = _run(brokers, "wal", KAFKA, load, scale)
        yield brokers.testbed.figure("wal", "Kafka: p99, ms", run.p99_ms, None, f"{run.cores:.2f} cores")


def measure_busy(brokers: Brokers, scale: float) -> Iterator[Figure]:
    """The load is that of `bench.wal requests`: every partition gets a batch twice per interval."""
    load = _Load(10_000, 12, 2 * 10_000 // INTERVAL_S)
    for version, runs in _compare(brokers, "busy", load, scale).items():
        target = 0.9 if version == CURRENT else None
        rates = runs.select("batches_per_s")
        yield brokers.report_ratio("busy", f"{version}: rate / without", *rates, target, is_minimum=True)
        yield brokers.report_ratio("busy", f"{version}: p99 / without", *runs.select("p99_ms"))
        yield brokers.report_ratio("busy", f"{version}: cores / without", *runs.select("cores"))
        peaks_mib, objects = runs.select("peak_mib")[0], runs.select("wal_objects")[0]
        details = f"{list_values(objects)} WAL objects in {_DURATION_S * scale:g} s"
        yield brokers.testbed.figure("busy", f"{version}: peak MiB", max(peaks_mib), None, details)


def _compare(brokers: Brokers, row: str, load: _Load, scale: float) -> dict[str, _Runs]:
    def step(version: str) -> tuple[_Run, _Run]:
        return _run(brokers, row, version, load, scale), _run(brokers, "no-wal", version, load, scale, WITHOUT_WAL)

    brokers.testbed.case = str(load)
    measured = brokers.alternate(list(brokers.sources), step)
    return {version: _Runs(*map(list, zip(*pairs, strict=True))) for version, pairs in measured.items()}


def _run(brokers: Brokers, row: str, name: str, load: _Load, scale: float, *settings: str) -> _Run:
    testbed, duration_s = brokers.testbed, _DURATION_S * scale
    with brokers.open(name, *settings) as broker:
        testbed.run_client(clients.create_topic, broker.address, load.partitions)
        source.wait_served(broker.address, clients.TOPIC, load.partitions)
        raw_clients.fill_each_partition(broker.address, clients.TOPIC, load.partitions)
        time.sleep(1.5 * INTERVAL_S)  # the first cut of a partition also makes its new files durable
        with testbed.measure(row, broker.pid) as used:
            latencies_ms = testbed.run_client(
                raw_clients.produce_in_turns, broker.address, clients.TOPIC, *load, duration_s
            )
    elapsed_s = duration_s + latencies_ms[-1] / 1000
    return _Run(
        p99_ms=percentile(latencies_ms, 0.99),
        longest_ms=max(latencies_ms),
        cores=used.cpu_s / elapsed_s,
        batches_per_s=len(latencies_ms) * load.request_batches / elapsed_s,
        wal_objects=used.traffic.requests.get("PUT", 0),
        peak_mib=used.peak_mib,
    )
