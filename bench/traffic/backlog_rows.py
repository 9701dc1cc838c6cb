"""The rows in which a new mirror archives a filled topic, and commands read that archive."""

import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial

from bench.archive.results import Figure, Measurement
from bench.archive.usage import ProcessTreeMonitor
from bench.measure import alternate
from bench.mirror import source
from bench.traffic.orders import LARGE_BATCHES, SMALL_BATCHES, Orders
from bench.traffic.runner import TrafficRunner, median_seconds
from tierd.storage.format.compression import Codec

_STORED_SHARE = 110 / 418
_CONSUMER, _PRODUCE_LOOP = "consumer", "Produce loop"


class Backlog:
    """A filled topic, and the latest archive that a mirror has made of it."""

    def __init__(self, runner: TrafficRunner, topic: str, orders: Orders) -> None:
        self._runner, self._topic, self._orders = runner, topic, orders
        self._prefix = ""
        runner.testbed.case = str(orders)

    def catch_up(self) -> Measurement:
        used, self._prefix = self._runner.catch_up(self._topic, self._orders)
        return used

    def replay(self) -> Measurement:
        return self._runner.replay(self._prefix, self._topic, self._orders)

    def list_archive(self) -> Measurement:
        return self._runner.read_archive(self._prefix, "ls")[0]

    def stored_mb(self) -> float:
        return sum(self._runner.testbed.store.list_sizes(self._prefix).values()) / 1e6


def measure_small(runner: TrafficRunner, scale: float) -> Iterator[Figure]:
    orders = Orders(max(1, round(300 * scale)), 3334, SMALL_BATCHES)
    yield from _measure_transfers(runner, "small", orders, round(orders.size_mb * _STORED_SHARE))


def measure_large(runner: TrafficRunner, scale: float) -> Iterator[Figure]:
    for codec in (Codec.NONE, Codec.LZ4, Codec.ZSTD):
        yield from _measure_transfers(runner, "large", Orders(8, round(125_000 * scale), LARGE_BATCHES, codec), None)


def measure_launch(runner: TrafficRunner, scale: float) -> Iterator[Figure]:
    def start_mirror() -> Measurement:
        with runner.testbed.measure("launch", None) as used:
            started_s = time.perf_counter()
            with runner.serve(topic) as daemon, closing(ProcessTreeMonitor(daemon.pid)) as monitor:
                used.seconds, used.cpu_s = time.perf_counter() - started_s, monitor.lifetime_cpu_s
        return used

    orders = Orders(1, round(2000 * scale), SMALL_BATCHES)
    with source.create_topics(runner.address, [orders.partitions]) as (topic,):
        orders.fill(runner.address, topic)
        backlog = Backlog(runner, topic, orders)
        backlog.catch_up()
        measured = alternate({"A mirror is ready": start_mirror, "`ls`": backlog.list_archive}, runner.runs)
    for step, runs in measured.items():
        yield runner.report_seconds("launch", step, runs)


def _measure_transfers(runner: TrafficRunner, row: str, orders: Orders, target_mb: float | None) -> Iterator[Figure]:
    """Compare a catch-up with a consumer, and a replay with a Produce loop."""
    with source.create_topics(runner.address, [orders.partitions]) as (topic,):
        orders.fill(runner.address, topic)
        backlog = Backlog(runner, topic, orders)
        steps = {
            _CONSUMER: partial(runner.consume, topic, orders),
            "Catch-up": backlog.catch_up,
            _PRODUCE_LOOP: partial(runner.produce, orders),
            "Replay": backlog.replay,
        }
        measured = alternate(steps, runner.runs)
    for step, baseline in (("Catch-up", _CONSUMER), ("Replay", _PRODUCE_LOOP)):
        baseline_s = median_seconds(measured[baseline])
        ratio, details = median_seconds(measured[step]) / baseline_s, f"{baseline} {baseline_s:.2f} s"
        yield runner.report_seconds(row, step, measured[step])
        yield runner.testbed.figure(row, f"{step}, time / {baseline}", ratio, None, details)
        yield runner.report_memory(row, step, measured[step])
    details = f"source {orders.size_mb:.0f} MB"
    yield runner.testbed.figure(row, "MB in the bucket", backlog.stored_mb(), target_mb, details)
