"""Mirror and replay over a link with delay, as multiples of one bare connection's rate."""

import time
from collections.abc import Iterator
from dataclasses import replace

from bench.archive.results import Figure
from bench.measure import alternate
from bench.mirror import source
from bench.traffic.backlog_rows import Backlog
from bench.traffic.link import Namespace
from bench.traffic.orders import LARGE_BATCHES, Orders
from bench.traffic.runner import TrafficRunner, median_seconds

_TARGET_MULTIPLE = 6
_BARE_ORDERS = Orders(8, 12_000, LARGE_BATCHES)


def measure_distance(runner: TrafficRunner, scale: float, far: Namespace, far_address: str) -> Iterator[Figure]:
    """*far_address* is the broker's listener inside *far*, which has no delay."""
    produce_mb_per_s, fetch_mb_per_s = _measure_bare_connection(runner.address)
    orders = Orders(8, round(320_000 * scale), LARGE_BATCHES)
    with source.create_topics(runner.address, [orders.partitions]) as (topic,):
        far.run(orders.fill, far_address, topic)
        backlog = Backlog(runner, topic, orders)
        measured = alternate({"Catch-up": backlog.catch_up, "Replay": backlog.replay}, runner.runs)
    for step, bare_mb_per_s in (("Catch-up", fetch_mb_per_s), ("Replay", produce_mb_per_s)):
        mb_per_s = orders.size_mb / median_seconds(measured[step])
        details = f"{mb_per_s:.1f} MB/s for {orders.size_mb:.0f} MB; bare {bare_mb_per_s:.1f}"
        measure = f"{step}, rate / one bare connection"
        figure = runner.testbed.figure("distance", measure, mb_per_s / bare_mb_per_s, _TARGET_MULTIPLE, details)
        yield replace(figure, is_minimum=True)
        yield runner.report_memory("distance", step, measured[step])


def _measure_bare_connection(address: str) -> tuple[float, float]:
    """Return the MB/s of a Produce loop and of a Fetch loop."""
    orders, size_mb = _BARE_ORDERS, _BARE_ORDERS.size_mb
    with source.create_topics(address, [orders.partitions]) as (topic,):
        started_s = time.perf_counter()
        orders.fill(address, topic)
        produce_s = time.perf_counter() - started_s
        fetch_s = source.fetch_all(address, topic, orders.partitions, orders.partition_records)
    return size_mb / produce_s, size_mb / fetch_s
