"""Checks with a partition's leader that its log continues the stored one, before fetching starts or resumes."""

import os
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.kafka_client.source_cluster import FetchPosition, OffsetKind
from tierd.mirror.divergence import DivergenceSearch, describe_truncation, is_same_batch
from tierd.mirror.leader_queries import LeaderQueries
from tierd.mirror.partition import MirroredPartition, NotFetchable, describe_error
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.wire.errors import ErrorCode


class Truncated(TierdError):
    """The source no longer has records that were fetched, or has others at their offsets."""


@dataclass(slots=True)
class ContinuityCheck:
    """One check. Nothing may append to the partition meanwhile."""

    partition: MirroredPartition
    leader: LeaderQueries
    tier: RemoteTier | None
    _is_short: bool = False
    """The leader's log ends below the local one."""
    _is_lagging: bool = False
    """The leader's high watermark is below the local log end, as it can be just after any election."""

    async def refresh_offsets(self) -> None:
        partition = self.partition
        partition.log_start = await self.leader.list_offset(partition, OffsetKind.LOG_START)
        partition.last_stable = await self.leader.list_offset(partition, OffsetKind.LAST_STABLE)
        if (partition.high_watermark or 0) > partition.last_stable:  # An unclean election may have lowered it.
            partition.high_watermark = await self.leader.list_offset(partition, OffsetKind.HIGH_WATERMARK)

    async def find_position(self) -> FetchPosition:
        """Return where to fetch. Call `refresh_offsets` first. Raise Truncated, another TierdError or OSError."""
        partition, local_log = self.partition, self.partition.local.log
        start, end = partition.start, local_log.log_end
        if start >= end:
            return FetchPosition(start, partition.metadata.leader_epoch)
        # A new leader may still have offsets that the previous one had expired.
        floor = min(max(start, local_log.log_start, *(stop for _, stop in local_log.gaps)), end)
        search = DivergenceSearch(floor, end)
        while (offset := search.next_offset) is not None:
            stored = await self._read_stored(offset)
            source = await self.read_source(offset, 1 if stored is None else stored.size_bytes)
            if source is not None and source.base_offset >= search.stop:
                source = None
            if source is not None and stored is not None and stored.next_offset <= source.base_offset:
                stored = await self._read_stored(source.base_offset)
            search.add(offset, source, stored)
        match = search.last_match if search.agreed == end else None
        if match is None and not search.has_diverged:
            await self.read_source(end)
            await self._compare_epochs(search, end)
        if search.has_diverged or self._is_short:
            raise Truncated(describe_truncation(partition.key.topic, search.agreed, end))
        if match is None and self._is_lagging:
            raise NotFetchable(f"the leader's high watermark is below offset {end}")
        partition.tail = match or partition.tail
        last_epoch = match.leader_epoch if match is not None and match.leader_epoch >= 0 else None
        return FetchPosition(end, partition.metadata.leader_epoch, last_epoch)

    async def _compare_epochs(self, search: DivergenceSearch, end: int) -> None:
        """Compaction may have left no batch to compare. A truncation then shows as an epoch that ends too early.

        A missing epoch proves nothing: a replica that copied a compacted log may have none of its batches.
        """
        tail = self.partition.tail
        if tail is None or tail.leader_epoch < 0 or not search.agreed < tail.next_offset <= end:
            return
        fetched = await self.leader.probe(self.partition, tail.next_offset, 1, tail.leader_epoch)
        if fetched.error not in (ErrorCode.NONE, ErrorCode.OFFSET_OUT_OF_RANGE):
            raise NotFetchable(describe_error(fetched.error))
        if (epoch := fetched.diverging_epoch) and epoch.offset is not None and epoch.offset < tail.next_offset:
            search.has_diverged = True
            if epoch.leader_epoch == tail.leader_epoch:
                search.agreed = max(search.agreed, epoch.offset)

    async def find_compacted_tail(self, offset: int) -> None:
        """Set `empty_to` if the source has no batch between *offset* and its last stable offset."""
        stop = self.partition.last_stable or 0
        for probed in (offset, stop - 1) if offset < stop else ():
            batch = await self.read_source(probed)
            if self._is_short or self._is_lagging or (batch is not None and batch.base_offset < stop):
                return
        self.partition.empty_to = stop

    async def agrees_at_log_start(self) -> bool:
        """Return whether the source has the first stored batch, so that no offset below it has been reused."""
        local_log = self.partition.local.log
        source = await self.read_source(local_log.log_start)
        if source is None or not local_log.log_start <= source.base_offset < local_log.log_end:
            return False
        stored = await self._read_stored(source.base_offset)
        return stored is not None and is_same_batch(source, stored)

    async def read_source(self, offset: int, expected_bytes: int = 1) -> BatchHeader | None:
        """Return the leader's first batch at or after *offset*."""
        fetched = await self.leader.probe(self.partition, offset, expected_bytes)
        if fetched.error == ErrorCode.OFFSET_OUT_OF_RANGE:
            if await self.leader.list_offset(self.partition, OffsetKind.LOG_START) > offset:
                raise NotFetchable(f"offset {offset} has just expired in the source")
            self._is_short = True
        elif fetched.error:
            raise NotFetchable(describe_error(fetched.error))
        else:
            self._is_lagging |= (fetched.high_watermark or 0) < self.partition.local.log.log_end
        batch = parse_header(fetched.records, 0, f"the source's {self.partition.key}") if fetched.records else None
        if batch is not None and batch.next_offset <= offset:
            raise NotFetchable(f"invalid response: the leader's batch for offset {offset} ends below that offset")
        return batch

    async def _read_stored(self, offset: int) -> BatchHeader | None:
        """Return the first stored batch at or after *offset*, from the disk or the bucket."""
        tail, local = self.partition.tail, self.partition.local
        if tail is not None and tail.base_offset <= offset and tail.next_offset == local.log.log_end:
            return tail
        if offset < local.log.local_start and self.tier is not None:
            found = await self.tier.read(local.id, offset, max_bytes=1, stop=local.log.local_start, committed=False)
        elif local.log.high_watermark < local.log.log_end:
            raise NotFetchable("the local log is being flushed")
        else:
            found = local.log.read(max(offset, local.log.local_start), 1, committed=False)
        try:
            if found.spans:
                return parse_header(os.pread(found.spans[0].fd, HEADER_BYTES, found.spans[0].position), 0, str(local))
        finally:
            found.release()
        return await self._read_stored(local.log.local_start) if offset < local.log.local_start else None
