"""The rows that measure how long a consumer waits for old offsets: stalls and busy."""

import random
import shutil
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace

from bench import raw_client
from bench.archive import topics
from bench.archive.results import MEMORY_TARGET_MIB, Figure
from bench.archive.testbed import Testbed
from bench.archive.workload import TOPIC
from bench.measure import MIB, percentile
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon

STALL_EVERY = 40
FETCH_BYTES = MIB
_SPACING_BYTES = 2 * MIB
"""The distance between sampled offsets, so that no fetch finds its records in the cache."""
_BUSY_CONSUMERS = 2
_FETCH_TIMEOUT_S = 60
_UPLOAD_TOPIC = "upload"

_Position = tuple[int, int]
"""A partition and an offset."""


def measure_stalls(testbed: Testbed) -> Iterator[Figure]:
    """Fetch at the same uncached offsets, without and with one stalled GET in `STALL_EVERY`."""
    latencies_ms, gets = [], []
    for serve, stall_every in ((topics.serve_evicted, 0), (_restart_uncached, STALL_EVERY)):
        network = replace(testbed.scenario.network, stall_every=stall_every)
        with serve(testbed) as daemon, testbed.measure("stalls", daemon.pid, network) as measurement:
            latencies_ms.append(_fetch_each(daemon, _choose_positions(testbed)))
        gets.append(measurement.traffic.requests.get("GET", 0))
    steady_ms, stalled_ms = latencies_ms
    yield testbed.figure("stalls", "p99 / p50 without stalls", _tail_ratio(steady_ms), None, _describe(steady_ms))
    yield testbed.figure("stalls", "p99 / p50 with stalls", _tail_ratio(stalled_ms), 5, _describe(stalled_ms))
    yield testbed.figure("stalls", "GETs with / without stalls", gets[1] / gets[0], 1.1, f"{gets[1]} / {gets[0]}")


def measure_busy(testbed: Testbed) -> Iterator[Figure]:
    """Fetch at the same uncached offsets, without and with an upload. The upload is repeated as often as needed."""
    with topics.serve_evicted(testbed) as daemon, testbed.measure("quiet", None):
        quiet_ms = _fetch_concurrently(daemon, _choose_positions(testbed))
    busy_ms: list[float] = []
    uploaded_bytes, upload_s, peak_mib = 0, 0.0, 0.0
    with _restart_uncached(testbed) as daemon, ThreadPoolExecutor(1) as uploader:
        topics.create_topic(daemon, testbed.workload, _UPLOAD_TOPIC)
        positions = _choose_positions(testbed)
        while positions:
            topics.pause_uploads(daemon)
            testbed.workload.produce(daemon.address, _UPLOAD_TOPIC)
            with testbed.measure("busy", daemon.pid) as measurement:
                upload = uploader.submit(topics.resume_and_copy, daemon)
                busy_ms += _fetch_concurrently(daemon, positions, upload.done)
                upload.result()
            uploaded_bytes += testbed.workload.total_bytes
            upload_s += measurement.seconds
            peak_mib = max(peak_mib, measurement.peak_mib)
    ratio = percentile(busy_ms, 0.99) / percentile(quiet_ms, 0.99)
    details = f"with: {_describe(busy_ms)}; without: {_describe(quiet_ms)}"
    yield testbed.figure("busy", "p99 with / without an upload", ratio, 2, details)
    speed = f"uploading at {uploaded_bytes / 1e6 / upload_s:.0f} MB/s"
    yield testbed.figure("busy", "peak MiB", peak_mib, MEMORY_TARGET_MIB, speed)


@contextmanager
def _restart_uncached(testbed: Testbed) -> Iterator[Daemon]:
    """Restart the daemon with an empty cache, and wait for the requests that follow its startup."""
    shutil.rmtree(testbed.directory / f"{topics.PREFIX}.tierd" / "cache", ignore_errors=True)
    with testbed.serve(topics.PREFIX) as daemon:
        daemon_ops.copy(daemon)
        yield daemon


def _choose_positions(testbed: Testbed) -> deque[_Position]:
    """Return the same widely spaced positions in the same random order on every call."""
    workload, rng = testbed.workload, random.Random(7)
    stride = _SPACING_BYTES // workload.batch_bytes
    positions = [
        (partition, (segment * workload.segment_batches + batch) * workload.batch_records)
        for partition in range(workload.shape.partitions)
        for segment in range(workload.shape.segments)
        for batch in range(min(stride // 4, workload.segment_batches // 2), workload.segment_batches, stride)
    ]
    return deque(rng.sample(positions, min(testbed.options.samples, len(positions))))


def _fetch_concurrently(
    daemon: Daemon, positions: deque[_Position], should_stop: Callable[[], bool] = lambda: False
) -> list[float]:
    with ThreadPoolExecutor(_BUSY_CONSUMERS) as consumers:
        futures = [consumers.submit(_fetch_each, daemon, positions, should_stop) for _ in range(_BUSY_CONSUMERS)]
        return [latency_ms for future in futures for latency_ms in future.result()]


def _fetch_each(
    daemon: Daemon, positions: deque[_Position], should_stop: Callable[[], bool] = lambda: False
) -> list[float]:
    """Take positions one at a time, and return the milliseconds until the first record of each."""
    latencies_ms: list[float] = []
    with closing(raw_client.Fetcher(daemon.address, TOPIC, FETCH_BYTES)) as fetcher:
        while not (latencies_ms and should_stop()):
            try:
                partition, offset = positions.popleft()
            except IndexError:
                break
            started_s = time.perf_counter()
            while fetcher.fetch(offset, partition)[1] <= offset:
                if time.perf_counter() - started_s > _FETCH_TIMEOUT_S:
                    raise RuntimeError(f"no record at offset {offset} of partition {partition}")
            latencies_ms.append((time.perf_counter() - started_s) * 1000)
    return latencies_ms


def _tail_ratio(latencies_ms: Sequence[float]) -> float:
    return percentile(latencies_ms, 0.99) / percentile(latencies_ms, 0.5)


def _describe(latencies_ms: Sequence[float]) -> str:
    p50_ms, p99_ms = percentile(latencies_ms, 0.5), percentile(latencies_ms, 0.99)
    return f"p50 {p50_ms:.0f} ms, p99 {p99_ms:.0f} ms of {len(latencies_ms)}"
