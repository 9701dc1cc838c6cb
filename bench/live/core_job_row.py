"""The core job at its real size: a steady producer, a live client, and a consumer of the evicted offsets."""

import time
from collections.abc import Iterator, Sequence

import click

from bench.archive.results import MEMORY_TARGET_MIB, Figure
from bench.archive.topics import check_equal
from bench.live import events, raw_clients
from bench.live.background import run_in_background
from bench.live.brokers import Brokers
from bench.live.raw_clients import Delay
from bench.live.transfer_row import PROBE_TOPIC
from bench.measure import GIB, percentile
from bench.wal import clients
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon

_DURATION_S = 600
_STALL_MS = 100
_POLL_S = 5


def measure_core_job(brokers: Brokers, scale: float) -> Iterator[Figure]:
    """A second probe uses an idle daemon on the same cores and disk. A stall that both probes see is the machine's."""
    testbed, duration_s = brokers.testbed, _DURATION_S * scale
    testbed.case = f"{events.STEADY_MB_PER_S} MB/s for {duration_s:g} s, segments of {scale:g} GiB"
    with brokers.serve() as daemon, brokers.serve() as idle:
        clients.create_topic(daemon.address, events.PARTITIONS, name=events.TOPIC)
        daemon_ops.alter(daemon, events.TOPIC, segment_bytes=str(round(GIB * scale)), local_retention_bytes="1")
        for broker in (daemon, idle):
            clients.create_topic(broker.address, 1, name=PROBE_TOPIC)
        with (
            testbed.measure("core", daemon.pid) as used,
            run_in_background(events.produce_steadily, daemon.address, [0] * events.PARTITIONS) as producer,
            run_in_background(raw_clients.probe, daemon.address, PROBE_TOPIC) as probe,
            run_in_background(raw_clients.probe, idle.address, PROBE_TOPIC) as idle_probe,
        ):
            start_s, checked_ends, evicted_mb = time.monotonic(), [0] * events.PARTITIONS, 0.0
            while time.monotonic() < start_s + duration_s:
                time.sleep(_POLL_S)
                evicted_mb += _check_evicted(brokers, daemon, checked_ends)
            delays, idle_delays, produced = probe.finish(), idle_probe.finish(), producer.finish()
        with testbed.measure("core-rest", daemon.pid) as rest:
            daemon_ops.copy(daemon, roll=True)
            daemon_ops.evict(daemon)
            _check_evicted(brokers, daemon, checked_ends)
        check_equal("records that were read from the bucket", sum(checked_ends), sum(produced.ends))
        check_equal("problems in the status", len(daemon.status()["problems"]), 0)
    details = f"{sum(checked_ends):,} records checked; {evicted_mb:,.0f} MB of them under load"
    yield Figure(
        row="core", case=testbed.case, measure="produced MB/s", value=produced.mb_per_s, details=details,
        target=0.99 * events.STEADY_MB_PER_S, is_minimum=True,
    )  # fmt: skip
    yield testbed.figure("core", "peak MiB", max(used.peak_mib, rest.peak_mib), MEMORY_TARGET_MIB)
    yield testbed.figure("core", "cores", used.cpu_s / used.seconds, None)
    for name, found in (("live client", delays), ("idle daemon's client", idle_delays)):
        durations_ms = [delay.duration_ms for delay in found]
        details = f"median {percentile(durations_ms, 0.5):.1f} ms, longest {max(durations_ms):.0f} ms"
        yield testbed.figure("core", f"{name}: p99, ms", percentile(durations_ms, 0.99), None, details)
    yield _report_stalls(brokers, start_s, delays, idle_delays)


def _check_evicted(brokers: Brokers, daemon: Daemon, checked_ends: list[int]) -> float:
    """Consume what has been evicted since the previous call, and return its size in MB."""
    rows = (row for row in daemon.status()["partitions"] if row["topic"] == events.TOPIC)
    ranges = {row["partition"]: range(checked_ends[row["partition"]], row["local_start"]) for row in rows}
    if not any(ranges.values()):
        return 0
    size_mb = brokers.testbed.run_client(events.check_records, daemon.address, ranges)
    click.echo(f"checked {size_mb:,.0f} MB of evicted records", err=True)
    for partition, offsets in ranges.items():
        checked_ends[partition] = offsets.stop
    return size_mb


def _report_stalls(brokers: Brokers, start_s: float, delays: Sequence[Delay], idle_delays: Sequence[Delay]) -> Figure:
    own, descriptions = 0, []
    for stall in (delay for delay in delays if delay.duration_ms > _STALL_MS):
        idle_ms = max((delay.duration_ms for delay in idle_delays if _overlap(delay, stall)), default=0)
        own += stall.duration_ms - idle_ms > _STALL_MS
        descriptions.append(f"{stall.duration_ms:.0f} ms at {stall.start_s - start_s:.1f} s (idle: {idle_ms:.0f} ms)")
    measure = f"stalls that exceed the idle daemon's by {_STALL_MS} ms"
    return brokers.testbed.figure("core", measure, own, 0, "; ".join(descriptions))


def _overlap(first: Delay, second: Delay) -> bool:
    earlier, later = sorted((first, second))
    return later.start_s < earlier.start_s + earlier.duration_ms / 1000
