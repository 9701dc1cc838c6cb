"""What writing the WAL costs: requests, throughput, CPU time and the latency of `tierd.acks.durability=bucket`."""

import shutil
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from bench import servers
from bench.archive.results import Figure, Measurement, format_requests
from bench.archive.testbed import Testbed
from bench.archive.topics import check_equal
from bench.measure import percentile
from bench.mirror import source
from bench.traffic.orders import LARGE_BATCHES, SMALL_BATCHES, Orders
from bench.wal import clients
from kit.servers.daemon import Daemon
from kit.servers.kafka import Kafka

INTERVAL_S = 5
WITH_WAL = (f"--set=remote.wal.interval.ms={INTERVAL_S}s",)
_WITHOUT_WAL = ("--set=remote.wal.interval.ms=0",)
HOURS_PER_MONTH = 720
_PRICES_USD = {"GET": 0.0004e-3, "HEAD": 0.0004e-3, "DELETE": 0.0}
_WRITE_PRICE_USD = 0.005e-3
"""That of every other request to S3 Standard."""


class _Run(NamedTuple):
    producing: Measurement
    uploading: Measurement
    """The upload of the segments afterwards."""


def measure_requests(testbed: Testbed, scale: float) -> Iterator[Figure]:
    """Every partition gets a batch twice per interval. One upload and eviction of each stands for an hour's."""
    duration_s = 60 * scale
    for partitions in (10, round(1_000 * scale), round(10_000 * scale)):
        testbed.case = f"{partitions:,} partitions"
        orders = Orders(partitions, max(round(2 * duration_s / INTERVAL_S), 1), (1,))
        with _serve_topic(testbed, WITH_WAL, partitions) as daemon:
            _upload(testbed, daemon)
            with testbed.measure("requests", daemon.pid) as steady:
                testbed.run_client(clients.produce, daemon.address, clients.TOPIC, orders, duration_s)
            steady_usd = price_usd(steady) / steady.seconds * 3_600 * HOURS_PER_MONTH
            details = f"{format_requests(steady.traffic)} in {steady.seconds:.0f} s, {steady.cpu_s:.1f} CPU s"
            yield testbed.figure("requests", "$ a month, without segments", steady_usd, None, details)
            if partitions != round(1_000 * scale):
                continue
            with testbed.measure("segments", None) as hourly:
                _upload(testbed, daemon)
                testbed.run_command(Measurement(), "evict", *daemon.location_args)
            total_usd = steady_usd + price_usd(hourly) * HOURS_PER_MONTH
            yield testbed.figure("requests", "$ a month", total_usd, 30, f"{format_requests(hourly.traffic)} an hour")


def measure_produce(testbed: Testbed, scale: float) -> Iterator[Figure]:
    def run(orders: Orders, duration_s: float, options: Sequence[str]) -> _Run:
        with _serve_topic(testbed, options, orders.partitions) as daemon:
            return _produce_and_upload(testbed, daemon, daemon.address, clients.TOPIC, orders, duration_s)

    for orders, duration_s in _iter_loads(testbed, scale):
        without, with_wal = (run(orders, duration_s, options) for options in (_WITHOUT_WAL, WITH_WAL))
        with_s, without_s = with_wal.producing.seconds, without.producing.seconds
        details = f"{orders.size_mb / with_s:.1f} MB/s against {orders.size_mb / without_s:.1f}"
        yield testbed.figure("produce", "time / without", with_s / without_s, 1.25, details)
        yield from _compare_cpu(testbed, "produce", with_wal, without, None)


def measure_mirror(testbed: Testbed, scale: float) -> Iterator[Figure]:
    def run(address: str, orders: Orders, duration_s: float, options: Sequence[str]) -> _Run:
        with source.create_topics(address, [orders.partitions]) as (topic,):
            mirroring = "--mode=mirror", f"--bootstrap={address}", f"--set=mirror.topics.include={topic}"
            with _serve(testbed, [*mirroring, *options]) as daemon:
                _upload(testbed, daemon)
                return _produce_and_upload(testbed, daemon, address, topic, orders, duration_s)

    with ExitStack() as stack:
        (testbed.directory / "kafka").mkdir()
        kafka = Kafka(testbed.directory / "kafka", {}, servers.KAFKA_JVM)
        stack.callback(kafka.kill)
        address = kafka.start().address
        for orders, duration_s in _iter_loads(testbed, scale):
            without, with_wal = (run(address, orders, duration_s, options) for options in (_WITHOUT_WAL, WITH_WAL))
            yield from _compare_cpu(testbed, "mirror", with_wal, without, 1.25)


def measure_latency(testbed: Testbed, scale: float) -> Iterator[Figure]:
    partitions = 12
    testbed.case = f"1,000 records/s, {partitions} partitions"
    with testbed.measure("baseline", None):
        put_ms = 1000 * testbed.run_client(clients.time_put_s, testbed.store.bucket)
    with (
        _serve_topic(testbed, WITH_WAL, partitions, "bucket") as daemon,
        testbed.measure("latency", daemon.pid) as used,
    ):
        times = testbed.run_client(clients.time_records, daemon.address, partitions, 20 * scale)
    latencies_ms = [1000 * (sent_s - acknowledged_s) for sent_s, acknowledged_s in times.values()]
    details = (
        f"median {percentile(latencies_ms, 0.5):.0f} ms; a PUT takes {put_ms:.0f} ms; "
        f"{format_requests(used.traffic)} in {used.seconds:.0f} s"
    )
    yield testbed.figure("latency", "p99, ms", percentile(latencies_ms, 0.99), round(250 + 3 * put_ms), details)


def _iter_loads(testbed: Testbed, scale: float) -> Iterator[tuple[Orders, float]]:
    """Yield the records of 30 seconds, and that duration."""
    large, small = Orders(48, round(30_000 * scale), LARGE_BATCHES), Orders(300, round(1_000 * scale), SMALL_BATCHES)
    for orders, mb_per_s in ((large, 20), (small, 4)):
        testbed.case = f"{mb_per_s} MB/s, {orders}"
        yield orders, orders.size_mb / mb_per_s


def _produce_and_upload(
    testbed: Testbed, daemon: Daemon, address: str, topic: str, orders: Orders, duration_s: float
) -> _Run:
    with testbed.measure("produce", daemon.pid) as producing:
        producing.seconds = testbed.run_client(clients.produce, address, topic, orders, duration_s)
    with testbed.measure("upload", daemon.pid) as uploading:
        _upload(testbed, daemon)
    check_equal("uploaded records", sum(row["copied_to"] for row in daemon.status()["partitions"]), orders.records)
    return _Run(producing, uploading)


def _compare_cpu(testbed: Testbed, row: str, with_wal: _Run, without: _Run, target: float | None) -> Iterator[Figure]:
    """The ratio of a long run is between the two figures, because its segments are larger."""
    for measure, phases in (("CPU / without, before any segment", 1), ("CPU / without, with the segments", 2)):
        with_s, without_s = (sum(used.cpu_s for used in run[:phases]) for run in (with_wal, without))
        details = f"{with_s:.2f} s against {without_s:.2f} s; {with_wal.producing.peak_mib:.0f} MiB"
        yield testbed.figure(row, measure, with_s / without_s, target, details)


@contextmanager
def _serve(testbed: Testbed, options: Sequence[str]) -> Iterator[Daemon]:
    with testbed.serve(uuid.uuid4().hex[:8], *options) as daemon:
        yield daemon
    shutil.rmtree(daemon.data)


@contextmanager
def _serve_topic(
    testbed: Testbed, options: Sequence[str], partitions: int, durability: str | None = None
) -> Iterator[Daemon]:
    with _serve(testbed, options) as daemon:
        testbed.run_client(clients.create_topic, daemon.address, partitions, durability)
        yield daemon


def _upload(testbed: Testbed, daemon: Daemon) -> None:
    testbed.run_command(Measurement(), "copy", "--wait", "--roll", *daemon.location_args)


def price_usd(used: Measurement) -> float:
    return sum(count * _PRICES_USD.get(kind, _WRITE_PRICE_USD) for kind, count in used.traffic.requests.items())
