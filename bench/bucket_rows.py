"""The rows that need a bucket: upload, cold sequential read, cold first record. A fresh SeaweedFS for each.

Kafka has none of them: the plugin that its tiering needs is not to be had from Maven Central.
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

from bench import rawclient
from bench.bare_put import CHECKED, BarePut, bare_options
from bench.cold_data import Plan, fill
from bench.cold_read import Work
from bench.measure import MIB, Sample, interleaved, timed
from bench.relay import relay as relaying
from bench.rows import Row, Run, batch_of
from bench.servers import Server, tierd
from kit import tiers, weed
from tierd.cli.client import ask
from tierd.remote.s3_client import make_client
from tierd.storage.batch import parse_header
from tierd.tiering.reader.options import ReaderOptions

TOPIC = "archive"
BATCH_BYTES = 64 * 1024
FETCH_BYTES = 8 * MIB
FIRST_BYTES = 1 * MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class Waits:
    """Milliseconds until an answer, by server."""

    name: str
    bare: str
    ms: Mapping[str, Sequence[float]]


def upload(run: Run) -> Row:
    """Closed segments of 64 MiB into a bucket: `tierd copy --wait` beside boto3 with parts of 16 MiB, two in flight.

    All run on from round to round, each with a bucket of its own; tierd is paused while it gets new segments.
    """
    with tierd(run.place / "source") as server:
        _fill(server, run.total_bytes)
    files = _closed(server)
    with weed.running() as buckets, ExitStack() as stack:
        runs: dict[str, Callable[[], Sample]] = {}
        for name, options in (("bare PUT", ()), ("bare PUT, checked", (CHECKED,))):
            bare = stack.enter_context(closing(BarePut(buckets.endpoint, files, *options)))
            bucket = buckets.bucket(f"bare-{len(runs)}")
            runs[name] = partial(
                timed, partial(bare.run, bucket), {"bare": bare.pid}, partial(buckets.requests, bucket)
            )
        bucket = buckets.bucket("tierd")
        server = stack.enter_context(tierd(run.place / "copied", f"s3://{bucket}/", server=buckets))
        server.create(TOPIC, local_retention_ms="-1")
        runs["tierd"] = partial(_upload_more, server, run.total_bytes, partial(buckets.requests, bucket))
        samples = interleaved(runs, run.rounds, lambda text: run.said(f"upload, {text}"))
        memory = {"tierd": server.private_mib()}
    return Row(name="upload, 64 MiB segments", bare="bare PUT", samples=samples, private_mib=memory)


def _upload_more(server: Server, total_bytes: int, requests: Callable[[], int]) -> Sample:
    daemon, before = server.daemon, set(_closed(server))
    assert daemon is not None
    daemon.verb("pause")
    rawclient.produce(server.address, TOPIC, batch_of(BATCH_BYTES), total_bytes + MIB)
    os.sync()
    moved_bytes = sum(file.stat().st_size for file in set(_closed(server)) - before)

    def copy() -> int:
        ask(daemon.control, "resume")
        tiers.copy(daemon)
        return moved_bytes

    return timed(copy, server.pids, requests)


def cold_sequential(run: Run) -> Row:
    """From the start through everything that only the bucket has, beside a bare relay of two processes.

    The cache holds a quarter of it, so that each round finds nothing of the round before.
    """
    batch = batch_of(BATCH_BYTES)
    with weed.running() as bucket_server, ExitStack() as stack:
        plan = _relay_plan(bucket_server, run, batch)
        fill(plan, batch)
        relay = stack.enter_context(relaying(plan))
        bucket = bucket_server.bucket("tierd")
        cache_bytes = max(64 * MIB, run.total_bytes // 4)
        server = stack.enter_context(
            tierd(run.place / "cold", f"s3://{bucket}/", f"remote.cache.bytes={cache_bytes}", server=bucket_server)
        )
        _fill(server, run.total_bytes)
        _empty_disk(server)
        fetcher = stack.enter_context(closing(rawclient.Fetcher(server.address, TOPIC, FETCH_BYTES)))
        buffer = memoryview(bytearray(FETCH_BYTES + 16 * MIB))
        relayed = plan.segments * plan.segment_bytes
        runs: dict[str, Callable[[], Sample]] = {
            "bare relay": lambda: relay.run(relayed, FETCH_BYTES, buffer),
            "tierd": lambda: timed(
                lambda: fetcher.read(0, run.total_bytes), server.pids, lambda: bucket_server.requests(bucket)
            ),
        }
        samples = interleaved(runs, run.rounds, lambda text: run.said(f"cold read, {text}"))
        memory = {"tierd": server.private_mib()}
    return Row(name="cold sequential read", bare="bare relay", samples=samples, private_mib=memory)


def _relay_plan(server: weed.Weed, run: Run, batch: bytes) -> Plan:
    work = Work(total_bytes=run.total_bytes, rounds=run.rounds, fetch_bytes=FETCH_BYTES, batch_bytes=len(batch))
    return replace(work.plan(server, batch), place=str(run.place / "relay"))


def cold_first(run: Run) -> Waits:
    """One fetch at a random old offset, indexes not read before and read before, beside a GET of 1 MiB.

    Segments of 16 MiB; each offset lies where nothing was read before. Its two parts are shown, too: a GET as large as
    tierd's first one, and the same fetch again, which is the way through both processes without the bucket.
    """
    batch, dice = batch_of(BATCH_BYTES), random.Random(7)
    first_bytes = ReaderOptions().first_bytes
    large, small = "bare GET of 1 MiB", f"bare GET of {first_bytes // 1024} KiB"
    fresh, known, again = "tierd, indexes not cached", "tierd, indexes cached", "tierd, records cached"
    ms: dict[str, list[float]] = {name: [] for name in (large, small, fresh, known, again)}
    with weed.running() as buckets, closing(make_client(bare_options(buckets.endpoint))) as client:
        bucket, place = buckets.bucket("tierd"), run.place / "first"
        started = partial(tierd, place, f"s3://{bucket}/", "segment.bytes=16MiB", server=buckets)
        with started() as server:
            _fill(server, run.total_bytes)
            _empty_disk(server)
        logs = [one["Key"] for one in client.list_objects_v2(Bucket=bucket)["Contents"] if one["Size"] > 15 * MIB]

        def get_ms(size_bytes: int) -> float:
            key, at, begun = dice.choice(logs), dice.randrange(15) * MIB, time.perf_counter()
            client.get_object(Bucket=bucket, Key=key, Range=f"bytes={at}-{at + size_bytes - 1}")["Body"].read()
            return (time.perf_counter() - begun) * 1000

        for number in range(run.rounds):
            shutil.rmtree(place / "data.tierd" / "cache")
            with started() as server, closing(rawclient.Fetcher(server.address, TOPIC, FIRST_BYTES)) as fetcher:
                for offset, is_first in _unread(run.total_bytes, batch, dice):
                    ms[fresh if is_first else known].append(_fetch_ms(fetcher, offset))
                    ms[small].append(get_ms(first_bytes))
                    ms[again].append(_fetch_ms(fetcher, offset))
                    ms[large].append(get_ms(FIRST_BYTES))
            run.said(f"cold first record, round {number + 1} of {run.rounds}")
    return Waits(name="cold first record", bare=large, ms=ms)


def _unread(total_bytes: int, batch: bytes, dice: random.Random) -> Iterator[tuple[int, bool]]:
    """Seven offsets far apart in each segment, in any order; each with whether it is the first of its segment."""
    segment, count = 16 * MIB // len(batch), parse_header(batch).count
    places = [(number, part) for number in range(total_bytes // len(batch) // segment) for part in range(7)]
    dice.shuffle(places)
    seen: set[int] = set()
    for number, part in places:
        yield (number * segment + part * (segment // 7) + dice.randrange(4)) * count, number not in seen
        seen.add(number)


def _fetch_ms(fetcher: rawclient.Fetcher, offset: int) -> float:
    begun = time.perf_counter()
    length, _ = fetcher.fetch(offset)
    if not length:
        raise RuntimeError(f"an empty answer at offset {offset}")
    return (time.perf_counter() - begun) * 1000


def _fill(server: Server, total_bytes: int) -> None:
    """A little more than *total_bytes*, so that those are in closed segments."""
    server.create(TOPIC)
    rawclient.produce(server.address, TOPIC, batch_of(BATCH_BYTES), total_bytes + MIB)


def _empty_disk(server: Server) -> None:
    """Leave to the bucket what it can have."""
    assert server.daemon is not None
    server.daemon.verb("copy", "--wait", "--roll")
    server.daemon.verb("evict")


def _closed(server: Server) -> list[Path]:
    """Log files of the topic but for the active one."""
    return sorted((server.data / f"{TOPIC}-0").glob("*.log"))[:-1]
