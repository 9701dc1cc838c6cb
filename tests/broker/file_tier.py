"""A fake remote tier, stored in one file, for in-process brokers."""

import asyncio
import os
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_changes import RevisedConfig
from tierd.ipc.rpc import CallFailed
from tierd.remote.format.views import Claim, ClaimState, RemotePartition, RemoteStatus
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.records import Record, iter_records
from tierd.storage.log.log import Log
from tierd.storage.view import EMPTY_SLICE, FileSpan, LogSeed, LogSlice, PartitionView, TimestampOffset


@dataclass
class FileTier:
    """A RemoteTier that contains the batches passed to `hold`. Reads can be delayed or made to fail."""

    path: Path
    claim: Claim = field(default_factory=lambda: Claim(state=ClaimState.HELD, epoch=1))
    partitions: dict[PartitionId, list[tuple[int, int, int, int, bytes]]] = field(default_factory=dict)
    views: list[PartitionView] = field(default_factory=list)
    topics: list[tuple[str, Uuid]] = field(default_factory=list)
    deleted: list[tuple[str, Uuid]] = field(default_factory=list)
    heads: list[PartitionId] = field(default_factory=list)
    gate: asyncio.Event | None = None
    error: type[Exception] | None = None
    broken: PartitionId | None = None
    """Reads of this partition fail with an unexpected error."""
    gated: PartitionId | None = None
    """If set, `gate` delays only the reads of this partition."""
    following: int = 0
    """The number of further responses that a read prepares."""
    reads: int = 0
    last_download_ms: int = 0
    lookups: int = 0
    """The number of timestamp lookups."""
    open_slices: int = 0

    def hold(self, log: Log, stop: int) -> RemotePartition:
        """Copy every batch below *stop*."""
        part = PartitionId(log.topic_id, log.name.partition)
        rows = self.partitions.setdefault(part, [])
        have = rows[-1][1] if rows else log.local_start
        with self.path.open("ab") as file:
            for header, raw in log.batches(have, stop):
                rows.append((header.base_offset, header.next_offset, file.tell(), len(raw), raw))
                file.write(raw)
        return self.remote(part)

    def remote(self, part: PartitionId) -> RemotePartition:
        rows = self.partitions[part]
        return RemotePartition(
            id=part,
            start=rows[0][0],
            copied_to=rows[-1][1],
            log_start=None,
            size_bytes=sum(row[3] for row in rows),
            leader_epoch=1,
        )

    def remote_partition(self, part: PartitionId) -> RemotePartition | None:
        return self.remote(part) if part in self.partitions else None

    async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
        return True

    async def read(self, part: PartitionId, offset: int, *, max_bytes: int, stop: int, committed: bool) -> LogSlice:
        self.reads += 1
        if self.gate is not None and self.gated in (None, part):
            await self.gate.wait()
        if self.error is not None:
            raise self.error("the bucket is unavailable")
        if part == self.broken:
            raise CallFailed("PermissionError: the cache")
        fd = os.open(self.path, os.O_RDONLY)
        found: list[LogSlice] = []
        while len(found) <= self.following and (records := self._select(fd, part, offset, max_bytes, stop)).length:
            found.append(records)
            offset = records.stop or stop
        if not found:
            os.close(fd)
            return EMPTY_SLICE
        self.open_slices += 1
        return replace(found[0], following=tuple(found[1:]), on_release=lambda: self._release(fd))

    def _select(self, fd: int, part: PartitionId, offset: int, max_bytes: int, stop: int) -> LogSlice:
        spans: list[FileSpan] = []
        length, end = 0, offset
        for base, next_base, position, size, _ in self.partitions.get(part, []):
            if next_base <= offset or base >= stop:
                continue
            if spans and length + size > max_bytes:
                break
            spans.append(FileSpan(fd, position, size))
            length, end = length + size, next_base
        return LogSlice(tuple(spans), length, (), end)

    def _release(self, fd: int) -> None:
        os.close(fd)
        self.open_slices -= 1

    def _records(self, part: PartitionId, start: int, stop: int) -> Iterator[Record]:
        for base, _, _, _, raw in self.partitions.get(part, []):
            if base < stop:
                view = memoryview(raw)
                yield from (
                    record for record in iter_records(view, parse_header(view)) if start <= record.offset < stop
                )

    async def by_time(self, part: PartitionId, timestamp_ms: int, *, start: int, stop: int) -> TimestampOffset | None:
        self.lookups += 1
        if self.gate is not None:
            await self.gate.wait()
        for record in self._records(part, start, stop):
            if record.timestamp_ms >= timestamp_ms:
                return TimestampOffset(record.offset, record.timestamp_ms, 1)
        return None

    async def largest_timestamp(self, part: PartitionId, *, start: int, stop: int) -> TimestampOffset | None:
        if self.error is not None:
            raise self.error("the bucket is unavailable")
        best = max(self._records(part, start, stop), key=lambda record: record.timestamp_ms, default=None)
        return None if best is None else TimestampOffset(best.offset, best.timestamp_ms, 1)

    async def seed(self, part: PartitionId) -> LogSeed:
        raise RemoteUnavailable("no seed here")

    async def record_deletion(self, part: PartitionId, offset: int) -> None:
        pass

    async def upload_now(self, ends: dict[PartitionId, int]) -> dict[PartitionId, str]:
        return {}

    async def publish_head(self, part: PartitionId) -> None:
        if self.error is not None:
            raise self.error("the bucket is unavailable")
        self.heads.append(part)

    def partition_changed(self, view: PartitionView) -> None:
        self.views.append(view)

    def topic_changed(
        self, topic: str, topic_id: Uuid, partitions: int, settings: RevisedConfig, created_ms: int
    ) -> None:
        self.topics.append((topic, topic_id))

    def topic_deleted(self, topic: str, topic_id: Uuid, partitions: int, deleted_ms: int) -> None:
        self.deleted.append((topic, topic_id))

    async def status(self) -> dict[PartitionId, RemoteStatus]:
        if self.error is not None:
            raise self.error("the bucket is unavailable")
        return {
            part: RemoteStatus(remote=self.remote(part), oldest_uncopied_ms=None, waiting=None)
            for part in self.partitions
        }
