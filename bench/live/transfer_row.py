"""The latency of a live client while the tierer serves evicted offsets, or uploads a backlog."""

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.archive.results import Figure, Measurement
from bench.live import events, raw_clients
from bench.live.background import run_in_background
from bench.live.brokers import Brokers
from bench.measure import percentile
from bench.release import CURRENT, RELEASE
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
    longest_ms: float
    read_mb_per_s: float
    upload_s: float
    peak_mib: float


_MEASURES = {
    "reading_p99_ms": ("p99 during old reads", 0.4),
    "uploading_p99_ms": ("p99 during uploads", 0.6),
    "read_mb_per_s": ("MB/s of the old reads", None),
    "upload_s": ("seconds of the upload", None),
    "peak_mib": ("peak MiB", None),
}


def measure_transfers(brokers: Brokers, scale: float) -> Iterator[Figure]:
    brokers.testbed.case = f"{events.STEADY_MB_PER_S} MB/s, {events.PARTITIONS} partitions"
    measured = brokers.alternate(list(brokers.sources), lambda version: _run(brokers, version, scale))
    for field, (measure, target) in _MEASURES.items() if RELEASE in measured else ():
        current, release = ([getattr(run, field) for run in measured[version]] for version in (CURRENT, RELEASE))
        yield brokers.report_ratio("transfers", f"{measure} / release", current, release, target)


def _run(brokers: Brokers, version: str, scale: float) -> _Run:
    testbed = brokers.testbed
    with brokers.serve(version, "remote.cache.bytes=512MiB") as daemon:
        address = daemon.address
        clients.create_topic(address, events.PARTITIONS, name=events.TOPIC)
        clients.create_topic(address, 1, name=PROBE_TOPIC)
        evicted = testbed.run_client(events.fill, address, [0] * events.PARTITIONS, _EVICTED_MB * scale)
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        backlog = testbed.run_client(events.fill, address, evicted.ends, _BACKLOG_MB * scale)
        daemon_ops.until("the WAL has the backlog", lambda: daemon.status()["wal"]["at_risk_ms"] == 0, timeout_s=120)
        with (
            run_in_background(events.produce_steadily, address, backlog.ends) as producer,
            run_in_background(raw_clients.probe, address, PROBE_TOPIC) as probe,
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
            delays = probe.finish()
            producer.finish()
    reading_ms = select_delays_ms(delays, reading_start_s, _READ_S * scale)
    uploading_ms = select_delays_ms(delays, upload_start_s, uploading.seconds)
    return _Run(
        reading_p99_ms=percentile(reading_ms, 0.99),
        uploading_p99_ms=percentile(uploading_ms, 0.99),
        longest_ms=max(*reading_ms, *uploading_ms),
        read_mb_per_s=read_mb_per_s,
        upload_s=uploading.seconds,
        peak_mib=max(reading.peak_mib, uploading.peak_mib),
    )


def select_delays_ms(delays: Sequence[raw_clients.Delay], start_s: float, duration_s: float) -> list[float]:
    return [delay.duration_ms for delay in delays if start_s <= delay.start_s < start_s + duration_s]
