"""The rows that measure how cost grows with size: scale-partitions, scale-bytes and idle."""

import time
from collections.abc import Iterator
from dataclasses import replace

from bench.archive import topics
from bench.archive.results import MEMORY_TARGET_MIB, Figure, Measurement, format_requests
from bench.archive.testbed import Testbed, open_testbed
from bench.archive.transfer_rows import LIFECYCLE_ROWS, measure_lifecycle
from bench.archive.workload import Shape
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon

FACTOR = 10
TARGET_GROWTH = 12
IDLE_TARGET_PERCENT = 2
_SETTLE_S = 35
"""Covers the first retention check after the upload, which visits every changed partition and is not idle work."""


def measure_partition_scaling(testbed: Testbed) -> Iterator[Figure]:
    """Compare the scenario with one that has `FACTOR` times the partitions."""
    shape = testbed.scenario.shape
    return _measure_growth(testbed, "scale-partitions", replace(shape, partitions=shape.partitions * FACTOR))


def measure_byte_scaling(testbed: Testbed) -> Iterator[Figure]:
    """Compare the scenario with one whose segments are `FACTOR` times as large."""
    shape = testbed.scenario.shape
    return _measure_growth(testbed, "scale-bytes", replace(shape, segment_bytes=shape.segment_bytes * FACTOR))


def measure_idle(testbed: Testbed) -> Iterator[Figure]:
    """Measure a daemon without clients, whose partitions are all in the bucket."""
    with testbed.serve(topics.PREFIX) as daemon:
        topics.create_topic(daemon, testbed.workload)
        testbed.workload.produce(daemon.address)
        daemon_ops.copy(daemon, roll=True)
        measurement = observe_idle(testbed, "idle", daemon)
        topics.check_offsets(daemon, testbed.workload, "copied_to")
    yield from report_idle(testbed, "idle", measurement, IDLE_TARGET_PERCENT)


def observe_idle(testbed: Testbed, row: str, daemon: Daemon) -> Measurement:
    """Wait for the work that follows an upload, and then measure the daemon."""
    time.sleep(min(_SETTLE_S, testbed.options.idle_s))
    with testbed.measure(row, daemon.pid) as measurement:
        time.sleep(testbed.options.idle_s)
    return measurement


def report_idle(testbed: Testbed, row: str, used: Measurement, target_percent: float) -> Iterator[Figure]:
    details = f"{format_requests(used.traffic) or 'no requests'} in {used.seconds:.0f} s"
    yield testbed.figure(row, "% of a core", 100 * used.cpu_s / used.seconds, target_percent, details)
    yield testbed.figure(row, "peak MiB", used.peak_mib, MEMORY_TARGET_MIB)


def _measure_growth(testbed: Testbed, row: str, large_shape: Shape) -> Iterator[Figure]:
    small = dict(_measure_operations(testbed))
    peaks_mib = {}
    with open_testbed(replace(testbed.scenario, shape=large_shape), testbed.options) as large_testbed:
        for operation, large in _measure_operations(large_testbed):
            peaks_mib[operation] = large.peak_mib
            for name, before_s, after_s in (
                ("time", small[operation].seconds, large.seconds),
                ("CPU", small[operation].cpu_s, large.cpu_s),
            ):
                details = f"{before_s:.2f} s to {after_s:.2f} s"
                yield large_testbed.figure(
                    row, f"{operation}, {name} growth", after_s / before_s, TARGET_GROWTH, details
                )
        details = ", ".join(f"{operation} {peak_mib:.0f}" for operation, peak_mib in peaks_mib.items())
        yield large_testbed.figure(row, "peak MiB", max(peaks_mib.values()), MEMORY_TARGET_MIB, details)


def _measure_operations(testbed: Testbed) -> Iterator[tuple[str, Measurement]]:
    for result in measure_lifecycle(testbed, LIFECYCLE_ROWS):
        yield result.row, result.measurement
