"""Checks with a partition's leader that its log continues the stored one, before fetching starts or resumes.

The evidence is the last stored batch, if the source still has it or some of its records, and otherwise the leader
epochs. Without either, the stored offsets that a truncation may have replaced are unverified.
"""

import os
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import NO_ID
from tierd.base.offset_ranges import Span
from tierd.broker.common.ports import RemoteTier
from tierd.kafka_client.source_cluster import FetchedPartition, FetchPosition, OffsetKind
from tierd.mirror.divergence import DivergenceSearch, describe_truncation, is_same_batch
from tierd.mirror.leader_queries import LeaderQueries
from tierd.mirror.partition import MirroredPartition, NotFetchable, describe_error
from tierd.mirror.record_match import (
    DecodedBatch,
    Match,
    contradicts_header,
    decode_batch,
    is_from_other_leader,
    match_records,
)
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.wire.errors import ErrorCode


class Truncated(TierdError):
    """The source no longer has records that were fetched, or has others at their offsets, from *offset* on."""

    def __init__(self, message: str, offset: int, unverified: Span | None) -> None:
        super().__init__(message)
        self.offset = offset
        self.unverified = unverified
        """The offsets below *offset* that either side no longer has, if the truncation may begin among them."""


class BatchUnavailable(NotFetchable):
    """The bucket or the source's tiered storage does not return a batch that it should have."""


class _RecordsUnavailable(BatchUnavailable):
    """The headers of two batches differ, and their records cannot be compared. No leader epoch outweighs that."""


def describe_empty_response(offset: int) -> str:
    return (
        f"the source returns no records for offset {offset}, although its log continues; if it has tiered storage, "
        "check that, or raise its remote.fetch.max.wait.ms"
    )


@dataclass(slots=True)
class ContinuityCheck:
    """One check. Nothing may append to the partition meanwhile."""

    partition: MirroredPartition
    leader: LeaderQueries
    tier: RemoteTier | None
    may_retry: bool = False
    """Whether to fail if a batch is unavailable and nothing else shows that the log continues."""
    unverified: Span | None = None
    """Set by `find_position`."""
    has_match: bool = False
    """Whether `find_position` has found stored records in the source."""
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
        # The source can also reuse the archive's expired offsets, for records that have not expired.
        first = min(local_log.log_start, partition.first_offset or 0)
        self.unverified = None
        if start >= end:
            if first < end and await self._may_retention_hide_truncation():
                self.unverified = first, end
            return FetchPosition(start, partition.metadata.leader_epoch)
        # A new leader may still have offsets that the previous one had expired.
        floor = min(max(start, self._find_stored_start(), *(stop for _, stop in local_log.gaps)), end)
        search = DivergenceSearch(floor, end)
        obstacle = await self._compare_batches(search)
        match = search.last_match if search.agreed == end else None
        verified_to = matched_to = first if search.last_match is None else search.last_match.next_offset
        if match is None and not search.has_diverged:
            await self._probe(end)
            verified_to = max(verified_to, await self._compare_epochs(search, end))
        if search.has_diverged or self._is_short:
            may_begin_earlier = search.last_match is None and first < search.agreed == floor
            message = describe_truncation(partition.key.topic, search.agreed, end)
            raise Truncated(message, search.agreed, (first, floor) if may_begin_earlier else None)
        if match is None and self._is_lagging:
            raise NotFetchable(f"the leader's high watermark is below offset {end}")
        self.has_match = search.last_match is not None
        is_in_doubt = isinstance(obstacle, _RecordsUnavailable)
        if is_in_doubt or (verified_to < end and not self._has_same_leader(search.last_match)):
            if obstacle is not None and self.may_retry:
                raise obstacle
            self.unverified = matched_to if is_in_doubt else verified_to, end
        partition.tail = match or partition.tail
        last_epoch = match.leader_epoch if match is not None and match.leader_epoch >= 0 else None
        return FetchPosition(end, partition.metadata.leader_epoch, last_epoch)

    def _find_stored_start(self) -> int:
        """Return the lowest offset that can be compared. The header of the last batch outlasts retention."""
        tail, local_log = self.partition.tail, self.partition.local.log
        if tail is not None and tail.next_offset == local_log.log_end:
            return min(local_log.log_start, tail.base_offset)
        return local_log.log_start

    def _has_same_leader(self, match: BatchHeader | None) -> bool:
        """Return whether there was no election since the last check, or since the batch *match* was written.

        Without topic ids, the epochs of a re-created topic start again, so a batch must show that it is the same topic.
        """
        partition, epoch = self.partition, self.partition.metadata.leader_epoch
        if match is not None:
            return epoch in (partition.confirmed_epoch, match.leader_epoch)
        return epoch == partition.confirmed_epoch and partition.key.topic_id != NO_ID

    async def _may_retention_hide_truncation(self) -> bool:
        """The source has deleted all offsets that were fetched. It may first have reused some of them."""
        partition, end = self.partition, self.partition.local.log.log_end
        if self._has_same_leader(None) or partition.log_start == partition.confirmed_log_start:
            return False
        # An idle partition whose records have expired is routine, also across elections.
        return await self.leader.list_offset(partition, OffsetKind.HIGH_WATERMARK) > end

    async def _compare_batches(self, search: DivergenceSearch) -> BatchUnavailable | None:
        """Run *search*. Return what has ended it early, if anything."""
        try:
            while (offset := search.next_offset) is not None:
                stored = await self._read_stored(offset)
                source = await self.read_source(offset, 1 if stored is None else stored.size_bytes)
                if source is not None and source.base_offset >= search.stop:
                    source = None
                if source is not None and stored is not None and stored.next_offset <= source.base_offset:
                    stored = await self._read_stored(source.base_offset)
                if source is not None and stored is not None and _may_be_rewritten(source, stored):
                    await self._compare_records(search, offset, source.size_bytes)
                else:
                    self._add_comparison(search, offset, source, stored)
        except BatchUnavailable as error:
            return error
        return None

    def _add_comparison(
        self, search: DivergenceSearch, offset: int, source: BatchHeader | None, stored: BatchHeader | None
    ) -> None:
        """What compaction has left of another leader's batch can look like a part of the stored one."""
        if source is None or stored is None or source.crc == stored.crc or not is_same_batch(source, stored):
            search.add(offset, source, stored)
            return
        if stored is self.partition.tail:  # only this batch has the source's leader epoch
            has_same_epoch = source.leader_epoch == stored.leader_epoch
            search.add(offset, source, stored if has_same_epoch else None)
            return
        is_identified = source.base_sequence >= 0 or source.max_timestamp_ms == stored.max_timestamp_ms
        is_from_known_leader = source.leader_epoch <= self.partition.confirmed_epoch
        if is_identified or is_from_known_leader:
            search.add(offset, source, stored)
        else:
            search.skip(min(offset, source.base_offset))

    async def _compare_records(self, search: DivergenceSearch, offset: int, expected_bytes: int) -> None:
        """Read the source's batch at *offset* again, with its records. Raise BatchUnavailable or NotFetchable."""
        async with self.leader.comparisons:
            fetched = await self.leader.read(self.partition, offset, expected_bytes)
            if fetched.error:
                raise NotFetchable(describe_error(fetched.error))
            if not fetched.records:
                raise NotFetchable(describe_empty_response(offset))
            source = decode_batch(fetched.records, f"the source's {self.partition.key}")
            await self._add_records(search, offset, source)

    async def _add_records(self, search: DivergenceSearch, offset: int, source: DecodedBatch) -> None:
        """Compare *source* with the stored batch that should have its last record in the searched range."""
        header, tail = source.header, self.partition.tail
        searched = (record.offset for record in source.records if search.agreed <= record.offset < search.stop)
        last_offset, stored = max(searched, default=None), None
        try:
            stored = None if last_offset is None else await self._decode_stored(last_offset)
        except BatchUnavailable as error:
            if tail is None or not (is_from_other_leader(header, tail) or contradicts_header(source, tail)):
                raise _RecordsUnavailable(str(error)) from error
        if last_offset is None:
            match = Match.UNKNOWN
        elif stored is None or stored.header.base_offset > last_offset:
            match, stored = Match.DIFFERENT, None
        else:
            match = match_records(source, stored)
        start = min(offset, header.base_offset)
        if stored is not None and match is Match.SAME:
            search.agree(offset, _describe_match(header, stored.header, search.stop))
        elif match is Match.DIFFERENT or is_from_other_leader(header, tail):
            search.diverge(start if stored is None else max(start, stored.header.base_offset))
        else:
            search.skip(start)

    async def _compare_epochs(self, search: DivergenceSearch, end: int) -> int:
        """Return the offset below which the leader epochs agree. A truncation shows as an epoch that ends too early.

        A missing epoch proves nothing: a replica that copied a compacted log may have none of its batches.
        """
        tail = self.partition.tail
        if tail is None or tail.leader_epoch < 0 or not search.agreed < tail.next_offset <= end:
            return 0
        fetched = await self.leader.probe(self.partition, tail.next_offset, 1, tail.leader_epoch)
        if fetched.error not in (ErrorCode.NONE, ErrorCode.OFFSET_OUT_OF_RANGE):
            raise NotFetchable(describe_error(fetched.error))
        if (epoch := fetched.diverging_epoch) and epoch.offset is not None and epoch.offset < tail.next_offset:
            search.has_diverged = True
            if epoch.leader_epoch == tail.leader_epoch:
                search.agreed = max(search.agreed, epoch.offset)
            return 0
        is_checked = self.leader.checks_epochs and not fetched.error and self.partition.key.topic_id != NO_ID
        return tail.next_offset if is_checked else 0

    async def has_compacted_tail(self, offset: int) -> bool:
        """Return whether it is certain that the source has no batch from *offset* to its last stable offset."""
        stop = self.partition.last_stable or 0
        if offset >= stop or not await self._is_empty_response_final(offset):
            return False
        for probed in (offset, stop - 1):
            batch = await self.read_source(probed)
            if self._is_short or self._is_lagging or (batch is not None and batch.base_offset < stop):
                return False
        return True

    async def _is_empty_response_final(self, offset: int) -> bool:
        """Only compaction leaves offsets without a batch, and only a read of the broker's own disk never times out."""
        if not (await self.leader.describe_compaction(self.partition)).is_possible:
            return False
        return await self.leader.list_offset(self.partition, OffsetKind.LOCAL_START) <= offset

    async def agrees_at_log_start(self) -> bool:
        """Return whether the source has the first stored batch, so that no offset below it has been reused."""
        local_log = self.partition.local.log
        source = await self.read_source(local_log.log_start)
        if source is None or not local_log.log_start <= source.base_offset < local_log.log_end:
            return False
        stored = await self._read_stored(source.base_offset)
        if stored is None or not _may_be_rewritten(source, stored):
            return stored is not None and is_same_batch(source, stored)
        search = DivergenceSearch(local_log.log_start, stored.next_offset)
        await self._compare_records(search, local_log.log_start, source.size_bytes)
        return search.last_match is not None

    async def read_source(self, offset: int, expected_bytes: int = 1) -> BatchHeader | None:
        """Return the leader's first batch at or after *offset*, or None if it has none. Raise BatchUnavailable."""
        fetched = await self._probe(offset, expected_bytes)
        if not fetched.records:
            is_inside_log = not fetched.error and offset < (fetched.high_watermark or 0)
            if is_inside_log and not await self._is_empty_response_final(offset):
                raise BatchUnavailable(describe_empty_response(offset))
            return None
        batch = parse_header(fetched.records, 0, f"the source's {self.partition.key}")
        if batch.next_offset <= offset:
            raise NotFetchable(f"invalid response: the leader's batch for offset {offset} ends below that offset")
        return batch

    async def _probe(self, offset: int, expected_bytes: int = 1) -> FetchedPartition:
        """Fetch at *offset*, and note what the response shows about the end of the leader's log."""
        fetched = await self.leader.probe(self.partition, offset, expected_bytes)
        if fetched.error == ErrorCode.OFFSET_OUT_OF_RANGE:
            if await self.leader.list_offset(self.partition, OffsetKind.LOG_START) > offset:
                raise NotFetchable(f"offset {offset} has just expired in the source")
            self._is_short = True
        elif fetched.error:
            raise NotFetchable(describe_error(fetched.error))
        else:
            self._is_lagging |= (fetched.high_watermark or 0) < self.partition.local.log.log_end
        return fetched

    async def _read_stored(self, offset: int) -> BatchHeader | None:
        """Return the first batch at or after *offset* on the disk or in the bucket. Raise BatchUnavailable."""
        tail, local = self.partition.tail, self.partition.local
        if tail is not None and tail.base_offset <= offset and tail.next_offset == local.log.log_end:
            return tail
        raw = await self._read_stored_bytes(offset, with_records=False)
        return parse_header(raw, 0, str(local)) if raw else None

    async def _decode_stored(self, offset: int) -> DecodedBatch | None:
        """Like `_read_stored`, with the records."""
        local = self.partition.local
        if offset < local.log.log_start:
            raise BatchUnavailable(f"cannot compare offset {offset} with the source: it has expired in the archive")
        try:
            raw = await self._read_stored_bytes(offset, with_records=True)
            return decode_batch(raw, str(local)) if raw else None
        except CorruptFile as error:
            raise BatchUnavailable(f"cannot compare offset {offset} with the source: {error}") from error

    async def _read_stored_bytes(self, offset: int, *, with_records: bool) -> bytes:
        local = self.partition.local
        if offset < local.log.local_start and self.tier is not None:
            try:
                found = await self.tier.read(local.id, offset, max_bytes=1, stop=local.log.local_start, committed=False)
            except TierdError as error:
                raise BatchUnavailable(f"cannot compare offset {offset} with the source: {error}") from error
        elif local.log.high_watermark < local.log.log_end:
            raise NotFetchable("the local log is being flushed")
        else:
            found = local.log.read(max(offset, local.log.local_start), 1, committed=False)
        try:
            if found.spans:
                fd, position = found.spans[0].fd, found.spans[0].position
                raw = os.pread(fd, HEADER_BYTES, position)
                header = parse_header(raw, 0, str(local))
                return os.pread(fd, header.size_bytes, position) if with_records else raw
        finally:
            found.release()
        if offset < local.log.local_start:
            return await self._read_stored_bytes(local.log.local_start, with_records=with_records)
        return b""


def _may_be_rewritten(source: BatchHeader, stored: BatchHeader) -> bool:
    """Return whether only the records can tell. No server rebuilds a control batch."""
    return not source.control and not is_same_batch(source, stored)


def _describe_match(source: BatchHeader, stored: BatchHeader, stop: int) -> BatchHeader:
    """Return a header with the source's leader epoch that ends where the compared offsets do."""
    stop = min(stop, stored.next_offset)
    if source.next_offset <= stop:
        return source
    return replace(stored, leader_epoch=source.leader_epoch, last_offset_delta=stop - 1 - stored.base_offset)
