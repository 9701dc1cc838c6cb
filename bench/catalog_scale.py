"""Measures the tierer with a very large catalog: startup, lookups, retention and status.

Run `python -m bench.catalog_scale [--segments 1000000] [--partitions 10000]`. The tierer runs in this process with a
real catalog on disk. The bucket is in memory, so its latency is excluded, and its requests are counted.
"""

import asyncio
import hashlib
import os
import random
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from itertools import islice
from pathlib import Path

import click

from bench.measure import MIB, describe_machine
from kit.fakes.local_tier import FakeLocalTier
from kit.harnesses.own_tierer import KEYS, REMOTE, run_identity
from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import NO_LAYOUT, CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.remote.memory_store import MemoryStore
from tierd.remote.object_keys import ObjectKind
from tierd.remote.segment.keyring import NO_KEYS
from tierd.remote.segment.manifest import EpochStart
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.model.options import OpenRequest, TiererOptions

RECORDS = 1_000
"""Records per segment."""
_SIZES = {ObjectKind.LOG: 64 * MIB, ObjectKind.INDEXES: 100_000, ObjectKind.MANIFEST: 2_000}
"""The size of each object of a segment."""
_SAMPLE_S = 0.02
"""The sampling interval for loop stalls. A shorter one would dominate the CPU time on a busy machine."""
_BUCKET_TIMEOUT_MS = 3_600_000
"""Long enough that a busy machine is not mistaken for an unresponsive bucket."""
_SEGMENTS_PER_LIST = 333
"""A LIST returns 1,000 keys, and each segment has three."""
CATALOG = "catalog.sqlite"
LOOKUPS = 2_000
_ROWS_PER_COMMIT = 5_000
SETTINGS = TopicSettings(local_retention_ms=DAY_MS, retention_ms=400 * DAY_MS, retention_bytes=1 << 60)


@click.command()
@click.option("--segments", default=1_000_000, show_default=True, help="Segments in the bucket.")
@click.option("--partitions", default=10_000, show_default=True, help="Partitions that they belong to.")
@click.option("--place", type=click.Path(file_okay=False, path_type=Path), help="Catalog directory. Default: /tmp.")
def main(segments: int, partitions: int, place: Path | None) -> None:
    """Build the catalog, measure each step, and print a table."""
    folder = Path(tempfile.mkdtemp(prefix="tierd-scale-", dir=place))
    try:
        rows = asyncio.run(_ScaleBenchmark(folder, segments, partitions).run())
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    click.echo(f"{describe_machine()}; {segments:,} segments in {partitions:,} partitions\n")
    click.echo("| what | s | CPU s | longest step ms | requests | memory MiB |\n| --- | --- | --- | --- | --- | --- |")
    for row in rows:
        click.echo(f"| {' | '.join(row)} |")


class _SyntheticStore(MemoryStore):
    """A bucket that generates the segment objects of a partition when it is listed, and counts requests."""

    def __init__(self, segments_per_partition: int) -> None:
        super().__init__(SystemClock())
        self.folders: dict[str, int] = {}
        """Maps each partition's key prefix to its number."""
        self.requests = 0
        self.before = self._count
        self._segments_per_partition = segments_per_partition

    def _count(self, operation: str, key: str) -> None:
        self.requests += 1

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        number = self.folders.get(prefix)
        if number is None:
            yield from super().list(prefix, start_after)
            return
        first = 0 if start_after is None else int(start_after.removeprefix(prefix)[:20]) // RECORDS
        for n in range(first, self._segments_per_partition):
            if (n - first) % _SEGMENTS_PER_LIST == 0:
                self.requests += 1
            stem = f"{prefix}{n * RECORDS:020d}-{segment_id(number, n)}"
            for kind, size in _SIZES.items():
                yield ObjectInfo(key=stem + kind, size=size, etag="e", modified_ms=0)


def segment_id(partition: int, n: int) -> Uuid:
    return Uuid(hashlib.blake2b(b"%d/%d" % (partition, n), digest_size=16).digest())


class _ScaleBenchmark:
    """One run of the benchmark: fills a catalog with synthetic segments and times the tierer's operations on it."""

    def __init__(self, folder: Path, segments: int, partitions: int) -> None:
        self._folder, self._segments_per_partition = folder, segments // partitions
        self._parts = [PartitionId(Uuid(os.urandom(16)), 0) for _ in range(partitions)]
        self._now_ms = SystemClock().now_ms()
        self._rows: list[tuple[str, ...]] = []
        self._store = _SyntheticStore(self._segments_per_partition)
        self._folders = [KEYS.partition_folder(f"t{n}", part.topic_id, 0) for n, part in enumerate(self._parts)]
        self._store.folders = {folder: n for n, folder in enumerate(self._folders)}

    async def run(self) -> list[tuple[str, ...]]:
        first = self._tierer()
        await first.open(self._request({}))  # initializes the archive
        await first.close()
        self._fill()
        tierer = self._tierer()
        request = self._request({part: self._view(part, n) for n, part in enumerate(self._parts)})
        await self._measured("start: claim the bucket and load each partition", lambda: tierer.open(request))
        await self._measured(f"{LOOKUPS:,} look-ups of an offset", lambda: self._look_up(tierer.context.catalog))
        await self._measured("retention pass, with the daily check of each segment", tierer.retention.tick)
        await self._measured("retention pass", tierer.retention.tick)
        await self._measured("status", tierer.status)
        await tierer.close()
        return self._rows

    def _tierer(self) -> OwnTierer:
        options = TiererOptions(remote=REMOTE, state_dir=self._folder, startup_timeout_ms=_BUCKET_TIMEOUT_MS)
        bucket = Bucket(self._store, KEYS, "memory:", NO_KEYS)
        return OwnTierer(options, SystemClock(), bucket, Catalog.open(self._folder / CATALOG), FakeLocalTier())

    def _request(self, views: Mapping[PartitionId, PartitionView]) -> OpenRequest:
        return OpenRequest(views=tuple(views.values()), topics=(), local_epoch=0, identity=run_identity(), claimed=None)

    def _fill(self) -> None:
        catalog = Catalog.open(self._folder / CATALOG)
        rows = (row for n, part in enumerate(self._parts) for row in self._segments(part, n))
        while chunk := list(islice(rows, _ROWS_PER_COMMIT)):
            catalog.mark_copy_finished(*chunk)
        catalog.close()

    def _segments(self, part: PartitionId, number: int) -> Iterator[CatalogSegment]:
        for n in range(self._segments_per_partition):
            own_id = segment_id(number, n)
            since_ms = self._now_ms - (self._segments_per_partition - n) * DAY_MS
            remote = RemoteSegment(
                part=part, topic=f"t{number}", base=n * RECORDS, next_base=(n + 1) * RECORDS, segment_id=own_id,
                stem=f"{self._folders[number]}{n * RECORDS:020d}-{own_id}",
                size_bytes=_SIZES[ObjectKind.LOG], indexes_bytes=_SIZES[ObjectKind.INDEXES],
                layout=NO_LAYOUT, largest_timestamp_ms=since_ms, largest_timestamp_offset=n * RECORDS,
                append_ms=since_ms, epochs=(EpochStart(1, 0),),
                log_etag="e", indexes_etag="e", log_crc=n, indexes_crc=n,
            )  # fmt: skip
            yield CatalogSegment(
                remote=remote,
                state=CopyState.COPY_FINISHED,
                manifest_bytes=_SIZES[ObjectKind.MANIFEST],
                records=RECORDS,
            )

    def _view(self, part: PartitionId, number: int) -> PartitionView:
        """Return the local state of a synthetic partition, whose only local segment is an empty active one."""
        end = self._segments_per_partition * RECORDS
        return PartitionView(
            name=TopicPartition(f"t{number}", 0), id=part, directory=self._folder / f"t{number}-0", settings=SETTINGS,
            log_start=0, local_start=end, log_end=end, last_stable=end, recovery_point=end, leader_epoch=1, closed=(),
            active_base=end, active_bytes=0, active_append_ms=None,
        )  # fmt: skip

    async def _look_up(self, catalog: Catalog) -> None:
        rng = random.Random(1)
        for _ in range(LOOKUPS):
            assert (
                catalog.covering(rng.choice(self._parts), rng.randrange(self._segments_per_partition * RECORDS))
                is not None
            )

    async def _measured(self, step: str, work: Callable[[], Awaitable[object]]) -> None:
        """Time *work*, and record the longest event loop stall during it."""
        longest, stop = 0.0, asyncio.Event()

        async def watch() -> None:
            nonlocal longest
            while not stop.is_set():
                started_s = time.perf_counter()
                await asyncio.sleep(_SAMPLE_S)
                longest = max(longest, time.perf_counter() - started_s - _SAMPLE_S)

        watching = asyncio.create_task(watch())
        requests, started_s, cpu_s = self._store.requests, time.perf_counter(), time.process_time()
        await work()
        took_s, cpu_s = time.perf_counter() - started_s, time.process_time() - cpu_s
        stop.set()
        await watching
        request_count = self._store.requests - requests
        self._rows.append(
            (
                step,
                f"{took_s:.2f}",
                f"{cpu_s:.2f}",
                f"{longest * 1000:.0f}",
                f"{request_count:,}",
                f"{_memory_mib():.0f}",
            )
        )
        click.echo(f"| {' | '.join(self._rows[-1])} |", err=True)


def _memory_mib() -> float:
    """Return the peak RSS, including the in-memory bucket. `ru_maxrss` would start at the parent's peak."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


if __name__ == "__main__":
    main()
