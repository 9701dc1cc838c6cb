"""A broker and its fetcher on an event loop with virtual time, which runs only when the test calls it."""

import asyncio
import selectors
from contextlib import suppress
from dataclasses import dataclass, field

from broker.file_tier import FileTier
from broker.running import RunningBroker, settings
from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.config.source_cluster import Mirror as MirrorSettings
from tierd.mirror.service import Mirror
from tierd.storage.format.records import iter_records


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self, clock):
        class Selector(selectors.DefaultSelector):
            def select(self, timeout=None):
                clock.advance(max(round(timeout * 1000), 1) if timeout else 0)
                return []

        self._clock = clock
        super().__init__(Selector())

    def time(self):
        return self._clock.monotonic_ms() / 1000

    def run_in_executor(self, executor, function, *arguments):
        async def call():
            return function(*arguments)

        return self.create_task(call())


@dataclass
class Tier(FileTier):
    async def retire_topic(self, topic_id):
        pass

    def topic_removed(self, topic_id):
        pass


@dataclass
class Archive:
    is_bound: bool = False
    is_down: bool = False
    recovery_point_ms: int | None = None
    source_id: object = None
    unverified: list = field(default_factory=list)

    async def check_cluster(self, cluster_id):
        if self.is_down:
            raise RemoteUnavailable("the bucket is down")
        if cluster_id != "source":
            raise StartRefused(f"another cluster: {cluster_id}")
        was_bound, self.is_bound = self.is_bound, True
        return not was_bound

    async def record_unverified(self, ranges):
        self.unverified += ((item.topic, item.start, item.stop, str(item.reason)) for item in ranges)

    async def find_recovery_point(self, part):
        return self.recovery_point_ms

    async def find_source_id(self, topic_id):
        return self.source_id

    async def find_delete_retention_ms(self, topic_id, since_ms):
        return None


class RunningMirror(RunningBroker):
    def __init__(self, root, source, **options):
        config = settings(
            root, remote=True, mode="mirror", disk_reserve_bytes=0, mirror=MirrorSettings(refresh_ms=1000, **options)
        )
        super().__init__(config, Tier(root / "tier"), FakeClock())
        self._loop.close()
        self._loop = _VirtualLoop(self.clock)
        self._loop.set_exception_handler(lambda loop, context: self.problems.append(context))
        self.source = source
        self.archive = Archive()
        self.run(self._start())
        self.start_fetcher()

    def start_fetcher(self):
        self.mirror = Mirror(self.broker, self.source, self.archive)
        self._task = self._loop.create_task(self.mirror.run())

    def stop_fetcher(self):
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            self.run(self._task)

    def forget_state(self):
        """Lose what the fetcher has saved, as a recovery does. The fetcher must be stopped."""
        for key in ("mirror.state", "mirror.tails", "mirror.evidence"):
            self.partitions.registry.put(key, "{}")

    def run(self, awaitable):
        return self._loop.run_until_complete(asyncio.wait_for(awaitable, 600))

    def end(self):
        self._loop.close()

    def advance(self, seconds=5):
        self.run(asyncio.sleep(seconds))
        if self._task.done():
            self._task.result()

    def row(self, topic="t", partition=0):
        return self.mirror.progress().partitions[self.partitions.get(topic, partition).id]

    def values(self, topic="t", partition=0):
        batches = self.log(topic, partition).batches()
        return {r.offset: r.value for header, raw in batches for r in iter_records(memoryview(raw), header)}

    def upload(self, topic="t", *, evict=False):
        for number, partition in self.partitions.topic(topic).partitions.items():
            if partition.log.log_end > partition.log.log_start:
                partition.log.roll()
                self.local.remote_changed(self.tier.hold(partition.log, partition.log.log_end))
                if evict:
                    self.copy_and_evict(topic, partition.log.log_end, number)
