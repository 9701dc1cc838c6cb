"""A real log with an own mode tierer, a model of what was written, and a reader that knows only the bucket."""

import asyncio
from contextlib import closing
from dataclasses import replace
from random import Random

from kit.builders.logs import T0, DataDirectory
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.compaction import flush
from kit.harnesses.own_tierer import KEYS, REMOTE, TiererHarness, run_identity
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.segments.log_stream import remote_batches
from tierd.reader.segments.segment_objects import IndexKind, SegmentObjects
from tierd.remote.format.segment.keyring import NO_KEYS
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.compression import Codec
from tierd.storage.format.indexes import parse_txn_index
from tierd.storage.format.records import Record, iter_records

PLAIN = TopicSettings(local_retention_ms=None, index_interval_bytes=256, tierd_acks_durability="cache")
COMPACTED = replace(PLAIN, cleanup_policy=frozenset({"compact"}))


class RewrittenLog:
    """`committed` has the (offset, timestamp, key, value) of each committed record that was written."""

    def __init__(self, root, settings, *, store=None, remote=REMOTE, ring=NO_KEYS):
        self.root, self.remote, self.ring = root, remote, ring
        self.clock = FakeClock(T0)
        self.store = store(self.clock) if store else MemoryStore(self.clock)
        data = DataDirectory(root / "data", settings)
        self.directory = data.open()
        self.log = data.new_log(self.directory)
        self.part = self.log.view().id
        self.committed = []
        self.harness = None
        self._open = {}
        self._sequences = {}

    @property
    def tierer(self):
        return self.harness.tierer

    async def start(self, state="state", **how):
        """Start a tierer, after stopping the previous one."""
        if self.harness is not None:
            await self.harness.close()
        self.harness = TiererHarness(self.root, self.store, self.clock, state, self.remote, self.ring)
        self.harness.local.views[self.part] = self.log.view()
        await self.harness.open(run_identity(), **how)
        self.tierer.rewriter.start()
        self._send_view()

    def put(self, *rows, producer_id=None, codec=Codec.NONE):
        """Append a batch of (key, value). With a *producer_id*, it is part of that producer's transaction."""
        self.clock.advance(1)
        now_ms, sequence = self.clock.now_ms(), self._sequences.get(producer_id, 0)
        made = [Record(number, now_ms, key, value) for number, (key, value) in enumerate(rows)]
        producer = {}
        if producer_id is not None:
            producer = {"producer_id": producer_id, "producer_epoch": 0, "base_sequence": sequence}
            producer["attributes"] = TRANSACTIONAL
            self._sequences[producer_id] = sequence + len(rows)
        base = self._append(encode_batch(made, codec=codec, **producer)) - len(rows)
        written = [(base + row.offset, now_ms, row.key, row.value) for row in made]
        (self.committed if producer_id is None else self._open.setdefault(producer_id, [])).extend(written)

    def end(self, producer_id, *, commit):
        kind, now_ms = ControlType.COMMIT if commit else ControlType.ABORT, self.clock.now_ms()
        marker = {"producer_id": producer_id, "producer_epoch": 0, "timestamp_ms": now_ms, "coordinator_epoch": 0}
        self._append(encode_control_batch(0, kind, **marker))
        written = self._open.pop(producer_id)
        self.committed = sorted(self.committed + written) if commit else self.committed

    def write_randomly(self, random: Random, batches):
        """Write values, tombstones and interleaved transactions, which span segments and all end."""
        for _ in range(batches):
            rows = [
                (b"k%d" % random.randrange(12), random.choice([None, *[random.randbytes(20)] * 5]))
                for _ in range(random.randint(1, 4))
            ]
            self.put(*rows, producer_id=random.choice([None, None, 1, 2]), codec=random.choice(list(Codec)))
            if self._open and random.random() < 0.3:
                self.end(random.choice(sorted(self._open)), commit=random.random() < 0.6)
            if random.random() < 0.25:
                self.roll()
        for producer_id in list(self._open):
            self.end(producer_id, commit=random.random() < 0.6)

    def roll(self):
        if self.log.view().active_bytes:
            self.log.roll()

    async def upload(self, *, evict=False):
        self.roll()
        self._send_view()
        await self.harness.copy()
        if evict:  # as far as the tierer knows
            self.harness.local.set(self.part, closed=(), local_start=self.log.log_end)

    async def compact(self, *, includes_earlier=False):
        return await self.tierer.rewriter.run_now(self.part, includes_earlier=includes_earlier)

    async def pass_time(self, duration_ms):
        """Advance the clock, and run the jobs that rewrite and delete."""
        self.clock.advance(duration_ms)
        await self.tierer.rewriter.tick()
        await self.tierer.delete_expired()

    def list_segments(self):
        """Return the segments that a new reader of the bucket selects, and assert that they have no gap."""
        with closing(Catalog.open(IN_MEMORY)) as catalog:
            BucketInventory(self.bucket, catalog).scan()
            segments = [row.remote for row in catalog.segments(self.part, CopyState.COPY_FINISHED)]
        assert [item.base for item in segments[1:]] == [item.next_base for item in segments[:-1]]
        return segments

    def read_committed(self):
        """Return what a new reader of the bucket gets, in the form of `committed`."""
        segments = [segment for segment in self.list_segments() if segment.size_bytes]
        read_index = lambda segment: SegmentObjects(self.bucket, segment).index(IndexKind.TRANSACTION, parse_txn_index)  # noqa: E731
        aborted, found = [entry for segment in segments for entry in read_index(segment)], []
        for segment in segments:
            with remote_batches(self.bucket, segment) as batches:
                for _, header, batch in batches:
                    own = (entry for entry in aborted if entry.producer_id == header.producer_id)
                    is_aborted = any(entry.first_offset <= header.base_offset < entry.marker_offset for entry in own)
                    if not header.control and not is_aborted:
                        found += ((r.offset, r.timestamp_ms, r.key, r.value) for r in iter_records(batch, header))
        return found

    @property
    def bucket(self):
        return Bucket(self.store, KEYS, "memory:", self.ring)

    @property
    def head_key(self):
        return KEYS.head(self.log.view().name.topic, self.part.topic_id, self.part.partition)

    def _append(self, raw):
        return self.log.append(memoryview(bytearray(raw)), now_ms=self.clock.now_ms(), internal=True).next_offset

    def _send_view(self):
        flush(self.log, active=True)
        view = self.log.view()
        self.harness.local.views[self.part] = view
        self.harness.local.set(self.part)


def to_state(records):
    """Return the value of each key that is not deleted."""
    return {key: value for key, value in {key: value for *_, key, value in records}.items() if value is not None}


def run_with_log(root, settings, scenario, **how):
    async def run():
        log = RewrittenLog(root, settings, **how)
        try:
            await log.start()
            await scenario(log)
        finally:
            await log.harness.close()
            log.directory.close(clean=True)

    asyncio.run(run())
