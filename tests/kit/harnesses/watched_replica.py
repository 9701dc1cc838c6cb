"""A watch mode tierer next to one simulated replica, with a fake cluster and a fake clock."""

import asyncio
import functools
import inspect
import time

from kit.builders.kafka_replica import KafkaReplica
from kit.fakes.clock import FakeClock
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import WatchTiererHarness
from tierd.base.errors import RemoteUnavailable
from tierd.reader.catalog.schema import CopyState
from tierd.remote.format.node_reports import read_node
from tierd.remote.format.segment.keyring import NO_KEYS
from tierd.watch.commands.copy_command import WatchCopy

MAX_AGE_MS = 60_000


def fail_uploads(operation, key):
    """A request hook for the store."""
    if operation == "put" and key.endswith(".log"):
        raise RemoteUnavailable("the bucket is down")


class WatchedReplica:
    def __init__(self, root, max_age_ms=MAX_AGE_MS, node=1):
        self.node = node
        self.ring = NO_KEYS
        self.options = {}
        """Fields of `WatchOptions` for the next start."""
        self.root, self.clock, self.cluster = root, FakeClock(int(time.time() * 1000) - 3_600_000), FakeClusterClient()
        self.store, self.defaults = MemoryStore(self.clock), {"tierd.archive.max.age.ms": str(max_age_ms)}
        self.replica = KafkaReplica(root / "data", self.clock)
        self.report_ends()

    def create_harness(self):
        log_dir = self.root / "data"
        harness = WatchTiererHarness(
            self.root,
            self.store,
            log_dir,
            self.node,
            "127.0.0.1:1",
            "*",
            clock=self.clock,
            defaults=self.defaults,
            ring=self.ring,
            **self.options,
        )
        harness.tierer.pipeline.poller.cluster = self.cluster
        return harness

    async def start(self):
        self.harness = self.create_harness()
        self.tierer = self.harness.tierer
        await self.tierer.join_archive()
        await asyncio.to_thread(self.harness.inventory.scan)
        await self.cycle()
        self.part = next(iter(self.tierer.pipeline.broker.replicas), getattr(self, "part", None))

    async def stop(self):
        await self.harness.close()

    async def restart(self):
        await self.stop()
        await self.start()

    def report_ends(self, high_watermark=None, *, leader=1):
        self.cluster.leaders[self.replica.name] = leader
        self.cluster.end_offsets[self.replica.name] = self.replica.ends(high_watermark)

    def delete_topic(self):
        self.replica.rename_for_deletion()
        self.cluster.leaders.clear()
        self.cluster.end_offsets.clear()

    async def cycle(self, after_ms=0):
        """Advance the clock and do all the work that is due."""
        self.clock.advance(after_ms)
        for _ in range(2):
            await self.harness.run_cycle()

    async def commit(self, after_ms=0):
        """Report the whole log as replicated, and run a cycle."""
        self.report_ends()
        await self.cycle(after_ms)

    async def copy(self, *, roll):
        return await WatchCopy(self.tierer).run(wait=True, roll=roll, timeout_ms=None, report=lambda _: None)

    async def wait_for_upload_attempt(self):
        """Wait until the upload in progress has succeeded or failed."""
        scheduler, changed = self.tierer.scheduler, asyncio.Event()
        await self.tierer.leadership.wait_for_slices()
        scheduler.listeners.append(listener := lambda _: changed.set())
        while scheduler.in_progress:
            await changed.wait()
            changed.clear()
        scheduler.listeners.remove(listener)

    async def status(self):
        (row,) = await self.tierer.status()
        return row

    async def recovery_point_ms(self):
        await self.tierer.reporter.write()
        points = read_node(self.store, self.harness.bucket.keys, self.node).recovery_points
        return next((point.time_ms for point in points if point.topic_id == self.part.topic_id), None)

    @property
    def segments(self):
        """The authoritative segments, as a reader of the bucket finds them."""
        self.harness.inventory.scan()
        return [row.remote for row in self.harness.inventory_catalog.segments(self.part, CopyState.COPY_FINISHED)]

    @property
    def spans(self):
        return [(segment.base, segment.next_base) for segment in self.segments]

    @property
    def archived_log(self):
        return b"".join(self.store.get(segment.log_key) for segment in self.segments)

    @property
    def pinned_logs(self):
        return sorted((self.root / f"pins-{self.node}").rglob("*.log"))

    @property
    def failures(self):
        return [failure.error for failure in self.tierer.pipeline.unarchived.list_failures()]


def create_fleet(root, count):
    """Return stopped nodes with one replica each, which share a bucket, a cluster and a clock. Node 1 leads."""
    nodes = [WatchedReplica(root / str(node), node=node) for node in range(1, count + 1)]
    for node in nodes:
        node.store, node.cluster, node.clock = nodes[0].store, nodes[0].cluster, nodes[0].clock
        node.replica.clock = node.clock
        meta = node.root / "data/meta.properties"
        meta.write_text(meta.read_text().replace("broker.id=1", f"broker.id={node.node}"))
    nodes[0].cluster.in_sync = frozenset(node.node for node in nodes)
    return nodes


def with_watched_replica(max_age_ms=MAX_AGE_MS):
    """Run an async test whose first argument is a started WatchedReplica."""

    def decorate(test):
        @functools.wraps(test)
        def run(tmp_path, **arguments):
            async def main():
                watched = WatchedReplica(tmp_path, max_age_ms)
                await watched.start()
                try:
                    await test(watched, **arguments)
                finally:
                    await watched.stop()

            asyncio.run(main())

        first, *others = inspect.signature(test).parameters.values()
        run.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *others])
        return run

    return decorate
