"""A tierer whose WAL objects the test writes. They have tables, but no batches."""

import asyncio
from dataclasses import replace
from functools import wraps
from inspect import signature
from unittest.mock import AsyncMock, Mock

from kit.fakes.versioned_memory_store import VersionedMemoryStore
from kit.harnesses.own_tierer import KEYS, SETTINGS, FakeClock, TiererHarness, no_report, run_identity
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.crc import crc32c
from tierd.remote.format.wal.objects import WalHeader, encode_preamble
from tierd.remote.format.wal.tables import RANGES, STATE, PartitionState, WalRange, encode_ranges, encode_state
from tierd.remote.object_keys import WalPosition
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.erase.plan import EraseTarget, Erasure
from tierd.tiering.wal.record_keeper import WalEnd


class StoredWal:
    """`view` is a recorded partition whose closed segments are uploaded. The writer only records its calls."""

    def __init__(self, root, *, has_writer):
        self.clock = FakeClock()
        self.store = VersionedMemoryStore(self.clock)
        self.harness = TiererHarness(root, self.store, self.clock)
        self.tierer, self.catalog = self.harness.tierer, self.harness.catalog
        self.writer = Mock(last_failed_ms=None, barrier=AsyncMock(side_effect=lambda: self.position(self.sequence + 1)))
        self.tierer.wal = self.writer if has_writer else None
        self.view = self.harness.adopt("codec-none-0", SETTINGS)
        self.names = {self.view.id.topic_id: self.view.name.topic}
        self.state, self.sequence = {}, 0
        self.encryption = None

    async def open(self):
        await self.harness.open(run_identity())
        await self.harness.copy()
        self.clock.advance(1_000)
        await self.tierer.wal_record.save()
        self.cleaner, self.eraser = self.tierer.wal_cleaner, self.tierer.wal_eraser

    def position(self, sequence):
        return WalPosition(self.tierer.context.claim.epoch, sequence)

    def key(self, sequence):
        return KEYS.wal_object(self.position(sequence))

    async def add_topic(self, name, *, is_deleted=False):
        """Return the partition of a topic that has no local log."""
        topic_id, deleted_ms = Uuid(name.encode().ljust(16)), self.clock.now_ms() if is_deleted else None
        self.names[topic_id] = name
        self.tierer.topic_changed(
            TopicState(topic=name, topic_id=topic_id, partitions=1, config={}, created_ms=0, deleted_ms=deleted_ms)
        )
        await self.tierer.publisher.flush()
        return PartitionId(topic_id, 0)

    def write(self, spans, *, is_repeat=False):
        """Confirm an object with a range of offsets for each partition."""
        self.sequence += 1
        position = self.position(self.sequence)
        for part, (_, stop) in spans.items():
            ends = {"logged_end": stop, "log_end": stop}
            new = PartitionState(part=part, topic=self.names[part.topic_id], log_start=0, leader_epoch=0, **ends)
            self.state[part] = replace(new, since=position if is_repeat else self.state.get(part, new).since)
        size_bytes = self.put(position, spans)
        self.tierer.wal_record.newest = WalEnd(position, self.clock.now_ms(), dict(self.state))
        self.writer.on_written(position, size_bytes)

    def put(self, position, spans):
        header = WalHeader(position=position, previous=None, cut_ms=self.clock.now_ms(), data_bytes=len(spans))
        header = replace(header, encryption=self.encryption)
        ranges = encode_ranges([WalRange(part, *span, 1, 0) for part, span in spans.items()])
        raw = encode_preamble(header, {STATE: encode_state(self.state.values()), RANGES: ranges})
        return self.store.put(KEYS.wal_object(position), raw, crc32c=crc32c(raw)).size

    def put_void(self, spans):
        """Store object 99 of a replaced owner."""
        keeper = self.tierer.wal_record
        keeper.claims = [replace(claim, wal_last=WalPosition(0, 1)) for claim in keeper.claims]
        self.put(WalPosition(0, 99), spans)

    async def run_for(self, duration_ms):
        """Run the cleaner before and after that time, and return the sequences of the remaining objects."""
        await self.cleaner.tick()
        self.clock.advance(duration_ms)
        await self.cleaner.tick()
        return [KEYS.parse(info.key).position.sequence for info in self.store.list(KEYS.wal_folder)]

    def list_versions(self):
        """Return the sequences that have any version with content."""
        versions = self.store.iter_versions(KEYS.wal_folder)
        return [KEYS.parse(version.key).position.sequence for version in versions if not version.marker]

    async def erase(self, topic):
        """Return the plan and the result."""
        tierer = self.tierer
        eraser = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, AsyncMock(), self.eraser)
        plan = await eraser.plan(EraseTarget(topic), None, [])
        erasure = Erasure(topic=topic, before_ms=None, requested_ms=self.clock.now_ms(), partitions=plan.partitions)
        await eraser.record(erasure)
        return plan, await eraser.erase(erasure, no_report)

    def list_failures(self):
        return [failure.detail for failure in self.tierer.context.failures.current()]


def with_wal(*, has_writer=True):
    """Run an asynchronous test, whose first argument is an open `StoredWal`."""

    def decorate(test):
        async def run(wal, arguments):
            try:
                await wal.open()
                await test(wal, **arguments)
            finally:
                await wal.harness.close()

        @wraps(test)
        def wrapper(tmp_path, **arguments):
            asyncio.run(run(StoredWal(tmp_path, has_writer=has_writer), arguments))

        first, *others = signature(test).parameters.values()
        wrapper.__signature__ = signature(test).replace(parameters=[first.replace(name="tmp_path"), *others])
        return wrapper

    return decorate
