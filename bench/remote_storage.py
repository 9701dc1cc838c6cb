"""Remote storage benchmarks: upload, cold sequential read, and time to first record. Each uses a new SeaweedFS.

Kafka is not measured, because the plugin that its tiered storage needs is not on Maven Central.
"""

import os
import random
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bench import raw_client
from bench.baseline_upload import CHECKED, BaselineUploader, baseline_s3_options
from bench.cold_read import ColdReadOptions
from bench.cold_read_data import RelayConfig, upload_segments
from bench.cold_read_relay import relay as relaying
from bench.measure import MIB, Sample, interleaved, timed
from bench.produce_fetch import RunOptions, ThroughputResult, batch_of
from bench.servers import Server, tierd
from kit.harnesses import daemon_ops
from kit.servers import seaweedfs
from tierd.cli.common.control_client import send_request
from tierd.remote.s3.client import make_client
from tierd.storage.format.batch import parse_header
from tierd.tiering.reader.options import ReaderOptions

TOPIC = "archive"
BATCH_BYTES = 64 * 1024
FETCH_BYTES = 8 * MIB
FIRST_BYTES = 1 * MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class LatencyResult:
    """Response times in milliseconds, by server."""

    name: str
    baseline: str
    ms: Mapping[str, Sequence[float]]


def upload(run: RunOptions) -> ThroughputResult:
    """Upload 64 MiB segments with `tierd copy --wait`, compared with boto3 sending two 16 MiB parts at a time.

    Each uploader has its own bucket and keeps running between rounds. tierd is paused while new segments are produced.
    """
    with tierd(run.directory / "source") as server:
        _fill(server, run.total_bytes)
    files = _closed_segments(server)
    with seaweedfs.running() as buckets, ExitStack() as stack:
        runs: dict[str, Callable[[], Sample]] = {}
        for name, options in (("bare PUT", ()), ("bare PUT, checked", (CHECKED,))):
            baseline = stack.enter_context(closing(BaselineUploader(buckets.endpoint, files, *options)))
            bucket = buckets.bucket(f"bare-{len(runs)}")
            runs[name] = partial(
                timed, partial(baseline.run, bucket), {"bare": baseline.pid}, partial(buckets.requests, bucket)
            )
        bucket = buckets.bucket("tierd")
        server = stack.enter_context(tierd(run.directory / "copied", f"s3://{bucket}/", server=buckets))
        server.create(TOPIC, local_retention_ms="-1")
        runs["tierd"] = partial(_upload_more, server, run.total_bytes, partial(buckets.requests, bucket))
        samples = interleaved(runs, run.rounds, lambda text: run.report(f"upload, {text}"))
        memory = {"tierd": server.private_mib()}
    return ThroughputResult(name="upload, 64 MiB segments", baseline="bare PUT", samples=samples, private_mib=memory)


def _upload_more(server: Server, total_bytes: int, requests: Callable[[], int]) -> Sample:
    daemon, before = server.daemon, set(_closed_segments(server))
    assert daemon is not None
    daemon.run_command("pause")
    raw_client.produce(server.address, TOPIC, batch_of(BATCH_BYTES), total_bytes + MIB)
    os.sync()
    moved_bytes = sum(file.stat().st_size for file in set(_closed_segments(server)) - before)

    def copy() -> int:
        send_request(daemon.control, "resume")
        daemon_ops.copy(daemon)
        return moved_bytes

    return timed(copy, server.pids, requests)


def cold_sequential(run: RunOptions) -> ThroughputResult:
    """Read all remote-only data from the beginning, compared with the two-process baseline relay.

    The cache holds a quarter of the data, so no round benefits from the previous one.
    """
    batch = batch_of(BATCH_BYTES)
    with seaweedfs.running() as bucket_server, ExitStack() as stack:
        plan = _relay_plan(bucket_server, run, batch)
        upload_segments(plan, batch)
        relay = stack.enter_context(relaying(plan))
        bucket = bucket_server.bucket("tierd")
        cache_bytes = max(64 * MIB, run.total_bytes // 4)
        server = stack.enter_context(
            tierd(run.directory / "cold", f"s3://{bucket}/", f"remote.cache.bytes={cache_bytes}", server=bucket_server)
        )
        _fill(server, run.total_bytes)
        _evict_all(server)
        fetcher = stack.enter_context(closing(raw_client.Fetcher(server.address, TOPIC, FETCH_BYTES)))
        buffer = memoryview(bytearray(FETCH_BYTES + 16 * MIB))
        relayed = plan.segments * plan.segment_bytes
        runs: dict[str, Callable[[], Sample]] = {
            "bare relay": lambda: relay.run(relayed, FETCH_BYTES, buffer),
            "tierd": lambda: timed(
                lambda: fetcher.read(0, run.total_bytes), server.pids, lambda: bucket_server.requests(bucket)
            ),
        }
        samples = interleaved(runs, run.rounds, lambda text: run.report(f"cold read, {text}"))
        memory = {"tierd": server.private_mib()}
    return ThroughputResult(name="cold sequential read", baseline="bare relay", samples=samples, private_mib=memory)


def _relay_plan(server: seaweedfs.SeaweedServer, run: RunOptions, batch: bytes) -> RelayConfig:
    work = ColdReadOptions(
        total_bytes=run.total_bytes, rounds=run.rounds, fetch_bytes=FETCH_BYTES, batch_bytes=len(batch)
    )
    return replace(work.plan(server, batch), cache_dir=str(run.directory / "relay"))


def cold_first_record(run: RunOptions) -> LatencyResult:
    """Fetch once at a random remote offset, with and without cached indexes, compared with a 1 MiB GET.

    Segments are 16 MiB, and each offset is in a range that was not read before. The two components of the latency are
    also measured: a GET of the size of tierd's first one, and a repeated fetch, which passes through both processes but
    not the bucket.
    """
    batch, rng = batch_of(BATCH_BYTES), random.Random(7)
    first_bytes = ReaderOptions().first_bytes
    large, small = "bare GET of 1 MiB", f"bare GET of {first_bytes // 1024} KiB"
    uncached, indexed, cached = "tierd, indexes not cached", "tierd, indexes cached", "tierd, records cached"
    ms: dict[str, list[float]] = {name: [] for name in (large, small, uncached, indexed, cached)}
    with seaweedfs.running() as buckets, closing(make_client(baseline_s3_options(buckets.endpoint))) as client:
        bucket, directory = buckets.bucket("tierd"), run.directory / "first"
        started = partial(tierd, directory, f"s3://{bucket}/", "segment.bytes=16MiB", server=buckets)
        with started() as server:
            _fill(server, run.total_bytes)
            _evict_all(server)
        logs = [entry["Key"] for entry in client.list_objects_v2(Bucket=bucket)["Contents"] if entry["Size"] > 15 * MIB]

        def get_ms(size_bytes: int) -> float:
            key, start, started_s = rng.choice(logs), rng.randrange(15) * MIB, time.perf_counter()
            client.get_object(Bucket=bucket, Key=key, Range=f"bytes={start}-{start + size_bytes - 1}")["Body"].read()
            return (time.perf_counter() - started_s) * 1000

        for number in range(run.rounds):
            shutil.rmtree(directory / "data.tierd" / "cache")
            with started() as server, closing(raw_client.Fetcher(server.address, TOPIC, FIRST_BYTES)) as fetcher:
                for offset, is_first in _unread_offsets(run.total_bytes, batch, rng):
                    ms[uncached if is_first else indexed].append(_fetch_ms(fetcher, offset))
                    ms[small].append(get_ms(first_bytes))
                    ms[cached].append(_fetch_ms(fetcher, offset))
                    ms[large].append(get_ms(FIRST_BYTES))
            run.report(f"cold first record, round {number + 1} of {run.rounds}")
    return LatencyResult(name="cold first record", baseline=large, ms=ms)


def _unread_offsets(total_bytes: int, batch: bytes, rng: random.Random) -> Iterator[tuple[int, bool]]:
    """Yield seven widely spaced offsets per segment in random order, and whether each is the first of its segment."""
    segment, count = 16 * MIB // len(batch), parse_header(batch).count
    positions = [(number, part) for number in range(total_bytes // len(batch) // segment) for part in range(7)]
    rng.shuffle(positions)
    seen: set[int] = set()
    for number, part in positions:
        yield (number * segment + part * (segment // 7) + rng.randrange(4)) * count, number not in seen
        seen.add(number)


def _fetch_ms(fetcher: raw_client.Fetcher, offset: int) -> float:
    started_s = time.perf_counter()
    length, _ = fetcher.fetch(offset)
    if not length:
        raise RuntimeError(f"empty response at offset {offset}")
    return (time.perf_counter() - started_s) * 1000


def _fill(server: Server, total_bytes: int) -> None:
    """Produce slightly more than *total_bytes*, so that this many bytes are in closed segments."""
    server.create(TOPIC)
    raw_client.produce(server.address, TOPIC, batch_of(BATCH_BYTES), total_bytes + MIB)


def _evict_all(server: Server) -> None:
    """Upload and evict all segments."""
    assert server.daemon is not None
    server.daemon.run_command("copy", "--wait", "--roll")
    server.daemon.run_command("evict")


def _closed_segments(server: Server) -> list[Path]:
    """Return the `.log` files of the closed segments."""
    return sorted((server.data / f"{TOPIC}-0").glob("*.log"))[:-1]
