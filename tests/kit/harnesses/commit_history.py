"""A scripted partition of `__consumer_offsets`, and a real `CommitArchiver` that follows it."""

import asyncio
from types import SimpleNamespace

from tierd.protocol.offset_records import CommitKey, OffsetCommit, encode_commit, encode_commit_key
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL, parse_header
from tierd.storage.format.records import Record
from tierd.tiering.interface.options import MirrorOptions
from tierd.tiering.snapshots.commit_archiver import CommitArchiver
from tierd.tiering.snapshots.commit_source import LogEnd, OffsetsTopicState


class OffsetsTopic:
    """Implements `OffsetsTopicSource`, and is the clock of its archivers."""

    def __init__(self, time_ms):
        self.time_ms, self.batches, self.end, self.epoch = time_ms, {}, 0, 0
        self.error, self.is_isolated, self.batches_per_read, self.read_from = None, False, None, []

    def now_ms(self):
        return self.time_ms

    monotonic_ms = now_ms

    def commit(self, group, topic, offset, producer=None, leader_epoch=None):
        """Return the offset of the batch. An *offset* of None writes a tombstone."""
        commit = OffsetCommit(offset=offset, leader_epoch=leader_epoch, metadata=f"at {offset}", commit_ms=self.time_ms)
        value = None if offset is None else encode_commit(commit)
        record = Record(self.end, self.time_ms, encode_commit_key(CommitKey(group, topic, 0)), value)
        fields = producer and {"producer_id": producer[0], "producer_epoch": producer[1], "attributes": TRANSACTIONAL}
        return self.append(encode_batch([record], **(fields or {})))

    def marker(self, time_ms, producer, *, abort=False):
        kind = ControlType.ABORT if abort else ControlType.COMMIT
        fields = {"producer_id": producer[0], "producer_epoch": producer[1], "coordinator_epoch": 0}
        return self.append(encode_control_batch(self.end, kind, timestamp_ms=time_ms, **fields))

    def append(self, batch):
        base, self.end = self.end, parse_header(batch).next_offset
        self.batches[base] = batch
        return base

    def truncate(self, end):
        self.batches = {base: batch for base, batch in self.batches.items() if base < end}
        self.end, self.epoch = end, self.epoch + 1

    async def describe(self):
        if self.error:
            raise self.error
        return OffsetsTopicState(1, [0], {0: LogEnd(self.end, self.epoch)})

    async def read(self, offsets):
        self.read_from.append(offsets[0])
        later = [batch for base, batch in self.batches.items() if base >= offsets[0]]
        return {0: memoryview(b"".join(later[: self.batches_per_read]))}

    async def confirm_leaders(self):
        return [] if self.is_isolated else [0]

    def close(self):
        pass


class Follower:
    def __init__(self, bucket, topic, *, node=1, exclude=(), mode="mirror"):
        async def blocking(work):
            return work()

        modes = {"watch": None, "mirror": None, mode: MirrorOptions(include=("*",), exclude=exclude, client={})}
        self.topic, self.verdict = topic, SimpleNamespace(is_trusted=True)
        self.archiver = CommitArchiver(
            SimpleNamespace(
                bucket=bucket,
                options=SimpleNamespace(node_id=node, **modes),
                clock=topic,
                clock_guard=SimpleNamespace(check=lambda: self.verdict),
                outages=SimpleNamespace(current=lambda: None),
                held=True,
                stopping=False,
                blocking=blocking,
            )
        )

    def flush(self, *, is_thorough=False):
        """Run one step that writes, and return the coverage."""
        return asyncio.run(self._flush(is_thorough))

    async def _flush(self, is_thorough):
        await self.archiver.flush(is_thorough=is_thorough)
        await self.archiver.step(self.topic)
        return self.archiver.describe({})
