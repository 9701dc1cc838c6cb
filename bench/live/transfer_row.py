"""The latency of a live client while the tierer serves evicted offsets, or uploads a backlog.

A second live client uses an idle daemon at the same time. Its latency is what the busy cores alone cause.
"""

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.archive.results import Figure, Measurement
from bench.live import events, raw_clients
from bench.live.background import run_in_background
from bench.live.brokers import Brokers
from bench.measure import percentile
from bench.wal import clients
from bench.wal.write_rows import INTERVAL_S
from kit.harnesses import daemon_ops

PROBE_TOPIC = "probes"
_EVICTED_MB, _BACKLOG_MB = 1_100, 1_200
"""The steady producer adds about 800 MB to the backlog."""
_READ_S = 20


class _Run(NamedTuple):
    reading_p99_ms: float
    uploading_p99_ms: float
    idle_reading_p99_ms: float
    idle_uploading_p99_ms: float
    read_mb_per_s: float
    upload_s: float
    peak_mib: float


_MEASURES = {
    "reading_p99_ms": "p99 during old reads, ms",
    "idle_reading_p99_ms": "idle daemon's p99 during old reads, ms",
    "read_mb_per_s": "MB/s of the old reads",
    "uploading_p99_ms": "p99 during the upload, ms",
    "idle_uploading_p99_ms": "idle daemon's p99 during the upload, ms",
    "upload_s": "seconds of the upload",
    "peak_mib": "peak MiB",
}


def measure_transfers(brokers: Brokers, scale: float) -> Iterator[Figure]:
    brokers.testbed.case = f"{events.STEADY_MB_PER_S} MB/s, {events.PARTITIONS} partitions"
    runs = [_run(brokers, scale) for _ in range(brokers.runs)]
    for field, measure in _MEASURES.items():
        yield brokers.report_median("transfers", measure, [getattr(run, field) for run in runs])


def _run(brokers: Brokers, scale: float) -> _Run:
    testbed = brokers.testbed
    with brokers.serve("remote.cache.bytes=512MiB") as daemon, brokers.serve() as idle:
        address = daemon.address
        clients.create_topic(address, events.PARTITIONS, name=events.TOPIC)
        for broker in (daemon, idle):
            clients.create_topic(broker.address, 1, name=PROBE_TOPIC)
        evicted = testbed.run_client(events.fill, address, [0] * events.PARTITIONS, _EVICTED_MB * scale)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        backlog = testbed.run_client(events.fill, address, evicted.ends, _BACKLOG_MB * scale)
        daemon_ops.until("the WAL has the backlog", lambda: daemon.status()["wal"]["at_risk_ms"] == 0, timeout_s=120)
        with (
            run_in_background(events.produce_steadily, address, backlog.ends) as producer,
            run_in_background(raw_clients.probe, address, PROBE_TOPIC) as probe,
            run_in_background(raw_clients.probe, idle.address, PROBE_TOPIC) as idle_probe,
        ):
            with (
                testbed.measure("old-reads", daemon.pid) as reading,
                run_in_background(events.read_repeatedly, address, evicted.ends) as consumer,
            ):
                reading_start_s = time.monotonic()
                time.sleep(_READ_S * scale)
                read_mb_per_s = consumer.finish()
            time.sleep(INTERVAL_S)  # the read-ahead ends
            with testbed.measure("upload", daemon.pid, syncs=False) as uploading:
                upload_start_s = time.monotonic()
                testbed.run_command(Measurement(), "copy", "--roll", "--wait", *daemon.location_args)
            delays, idle_delays = probe.finish(), idle_probe.finish()
            producer.finish()
    return _Run(
        reading_p99_ms=_compute_p99_ms(delays, reading_start_s, _READ_S * scale),
        uploading_p99_ms=_compute_p99_ms(delays, upload_start_s, uploading.seconds),
        idle_reading_p99_ms=_compute_p99_ms(idle_delays, reading_start_s, _READ_S * scale),
        idle_uploading_p99_ms=_compute_p99_ms(idle_delays, upload_start_s, uploading.seconds),
        read_mb_per_s=read_mb_per_s,
        upload_s=uploading.seconds,
        peak_mib=max(reading.peak_mib, uploading.peak_mib),
    )


def _compute_p99_ms(delays: Sequence[raw_clients.Delay], start_s: float, duration_s: float) -> float:
    return percentile([delay.duration_ms for delay in delays if start_s <= delay.start_s < start_s + duration_s], 0.99)
