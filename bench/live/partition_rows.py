"""The latency and CPU time of small Produce requests while the write-ahead log covers thousands of busy partitions."""

import time
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from bench.archive.results import Figure
from bench.live import raw_clients
from bench.live.brokers import KAFKA, TIERD, WITHOUT_WAL, Brokers, list_values
from bench.measure import alternate, percentile
from bench.mirror import source
from bench.wal import clients
from bench.wal.write_rows import INTERVAL_S

_DURATION_S = 60
"""The period at which the commit journal is emptied, which flushes every busy partition."""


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
    load = _Load(round(3_000 * scale), 5, 1_000)
    runs = _compare(brokers, "wal", load, scale)
    yield brokers.report_ratio("wal", "p99 ms / without", *runs.select("p99_ms"), 1.5)
    yield brokers.report_ratio("wal", "longest ms / without", *runs.select("longest_ms"))
    yield brokers.report_ratio("wal", "cores / without", *runs.select("cores"), 1.3)
    if brokers.with_kafka:
        run = _run(brokers, "wal", KAFKA, load, scale)
        yield brokers.testbed.figure("wal", "Kafka: p99, ms", run.p99_ms, None, f"{run.cores:.2f} cores")


def measure_busy(brokers: Brokers, scale: float) -> Iterator[Figure]:
    """The load is that of `bench.wal requests`: every partition gets a batch twice per interval."""
    partitions = round(10_000 * scale)
    runs = _compare(brokers, "busy", _Load(partitions, 12, 2 * partitions // INTERVAL_S), scale)
    yield brokers.report_ratio("busy", "rate / without", *runs.select("batches_per_s"), 0.9, is_minimum=True)
    yield brokers.report_ratio("busy", "p99 ms / without", *runs.select("p99_ms"))
    yield brokers.report_ratio("busy", "cores / without", *runs.select("cores"))
    peaks_mib, objects = runs.select("peak_mib")[0], runs.select("wal_objects")[0]
    details = f"{list_values(objects)} WAL objects in {_DURATION_S * scale:g} s"
    yield brokers.testbed.figure("busy", "peak MiB", max(peaks_mib), None, details)


def _compare(brokers: Brokers, row: str, load: _Load, scale: float) -> _Runs:
    brokers.testbed.case = str(load)
    steps = {
        "with_wal": partial(_run, brokers, row, TIERD, load, scale),
        "without_wal": partial(_run, brokers, "no-wal", TIERD, load, scale, WITHOUT_WAL),
    }
    return _Runs(**alternate(steps, brokers.runs))


def _run(brokers: Brokers, row: str, name: str, load: _Load, scale: float, *settings: str) -> _Run:
    testbed, duration_s = brokers.testbed, _DURATION_S * scale
    with brokers.open(name, *settings) as broker:
        testbed.run_client(clients.create_topic, broker.address, load.partitions)
        source.wait_served(broker.address, clients.TOPIC, load.partitions)
        raw_clients.fill_each_partition(broker.address, clients.TOPIC, load.partitions)
        time.sleep(1.5 * INTERVAL_S)  # the first WAL object of a partition also makes its new files durable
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
