"""Whether the write-ahead log still progresses while producers keep the broker busy on tierd's only core."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import NamedTuple

from bench.archive.results import Figure
from bench.live import raw_clients
from bench.live.background import run_in_background
from bench.live.brokers import Brokers, list_values
from bench.measure import cpu_seconds
from bench.wal import clients
from bench.wal.write_rows import INTERVAL_S

_DURATION_S = 20
_PROBE_TOPIC = "probes"


class _Run(NamedTuple):
    longest_s: float
    """Between two WAL objects, or with `tierd.acks.durability=bucket` until an acknowledgment."""
    mb_per_s: float
    broker_cores: float


def measure_saturated(brokers: Brokers, scale: float) -> Iterator[Figure]:
    for batch_records in (5, 50):
        brokers.testbed.case = f"one core, batches of {batch_records} records"
        for durability, measure, target_s in (
            ("disk", "longest time between WAL objects, s", 1.2 * INTERVAL_S),
            ("bucket", "longest wait with `bucket`, s", INTERVAL_S),
        ):
            runs = [_run(brokers, batch_records, durability, _DURATION_S * scale) for _ in range(brokers.runs)]
            longest_s, rates, cores = zip(*runs, strict=True)
            details = f"{list_values(rates)} MB/s; the broker uses {list_values(cores)} cores"
            yield brokers.testbed.figure("saturated", measure, max(longest_s), target_s, details)


def _run(brokers: Brokers, batch_records: int, durability: str, duration_s: float) -> _Run:
    first_core, *other_cores = sorted(os.sched_getaffinity(0))
    with _use_cores([first_core]), brokers.serve() as daemon, _use_cores(other_cores):
        clients.create_topic(daemon.address, 1)
        clients.create_topic(daemon.address, 1, durability, _PROBE_TOPIC)
        with (
            run_in_background(raw_clients.saturate, daemon.address, clients.TOPIC, batch_records) as producer,
            run_in_background(raw_clients.probe, daemon.address, _PROBE_TOPIC) as probe,
            brokers.testbed.measure("saturated", daemon.pid),
        ):
            start_s, before_s, objects_ms = time.time(), cpu_seconds(daemon.pid), set()
            while time.time() < start_s + duration_s:
                time.sleep(1)
                objects_ms.add(daemon.status()["wal"]["last_cut_ms"] or 0)
            broker_cores = (cpu_seconds(daemon.pid) - before_s) / (time.time() - start_s)
            delays, mb_per_s = probe.finish(), producer.finish()
    if durability == "bucket":
        return _Run(max(delay.duration_ms for delay in delays) / 1000, mb_per_s, broker_cores)
    times_s = [start_s, *sorted(time_ms / 1000 for time_ms in objects_ms if time_ms / 1000 > start_s)]
    gaps_s = [later - earlier for earlier, later in pairwise(times_s)]
    unconfirmed_s = start_s + duration_s - times_s[-1]  # the next object may still be in its upload
    return _Run(max([*gaps_s, unconfirmed_s - INTERVAL_S]), mb_per_s, broker_cores)


@contextmanager
def _use_cores(cores: list[int]) -> Iterator[None]:
    """Restrict the processes that this thread starts in the block."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)
