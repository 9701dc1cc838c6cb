"""Mirror and replay over a link with delay, as multiples of one bare connection's rate."""

import time
from collections.abc import Iterator
from dataclasses import replace

from bench.archive.results import Figure
from bench.mirror import source
from bench.release import CURRENT, RELEASE
from bench.traffic.backlog_rows import Backlog
from bench.traffic.link import Namespace
from bench.traffic.orders import LARGE_BATCHES, Orders
from bench.traffic.versions import Runs, Versions, median_seconds

_TARGET_MULTIPLE = 6
_BARE_ORDERS = Orders(8, 12_000, LARGE_BATCHES)


def measure_distance(versions: Versions, scale: float, far: Namespace, far_address: str) -> Iterator[Figure]:
    """*far_address* is the broker's listener inside *far*, which has no delay."""
    produce_mb_per_s, fetch_mb_per_s = _measure_bare_connection(versions.address)
    orders = Orders(8, round(320_000 * scale), LARGE_BATCHES)

    def report(step: str, runs: Runs, bare_mb_per_s: float) -> Iterator[Figure]:
        current, release = (orders.size_mb / median_seconds(runs[version]) for version in (CURRENT, RELEASE))
        details = f"{current:.1f} MB/s for {orders.size_mb:.0f} MB; release {release:.1f}; bare {bare_mb_per_s:.1f}"
        measure = f"{step}, rate / one bare connection"
        figure = versions.testbed.figure("distance", measure, current / bare_mb_per_s, _TARGET_MULTIPLE, details)
        yield replace(figure, is_minimum=True)
        yield versions.report_memory("distance", step, runs)

    with source.create_topics(versions.address, [orders.partitions]) as (topic,):
        far.run(orders.fill, far_address, topic)
        backlog = Backlog(versions, topic, orders)
        yield from report("Catch-up", backlog.catch_up(), fetch_mb_per_s)
        yield from report("Replay", backlog.replay(), produce_mb_per_s)


def _measure_bare_connection(address: str) -> tuple[float, float]:
    """Return the MB/s of a Produce loop and of a Fetch loop."""
    orders, size_mb = _BARE_ORDERS, _BARE_ORDERS.size_mb
    with source.create_topics(address, [orders.partitions]) as (topic,):
        started_s = time.perf_counter()
        orders.fill(address, topic)
        produce_s = time.perf_counter() - started_s
        fetch_s = source.fetch_all(address, topic, orders.partitions, orders.partition_records)
    return size_mb / produce_s, size_mb / fetch_s
