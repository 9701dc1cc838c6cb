"""Reads single batches from the two logs that continuity.py compares: the leader's and the stored one.

A batch that does not exist is evidence, and a batch that cannot be read at the moment is not. So these classes return
None only for the first, and raise an error for the second. Otherwise an outage could pass for compaction or for a
truncation.
"""

import os
from dataclasses import dataclass

from tierd.base.errors import CorruptFile, TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.kafka_client.source_cluster import FetchedPartition, OffsetKind
from tierd.mirror.leader_queries import LeaderQueries
from tierd.mirror.partition import MirroredPartition, NotFetchable, create_source_error
from tierd.mirror.record_match import DecodedBatch, decode_batch
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.view import LogSlice
from tierd.wire.errors import ErrorCode


class BatchUnavailable(NotFetchable):
    """The bucket or the source's tiered storage does not return a batch that it should have.

    Unlike other errors, this may last forever, so the check eventually proceeds without the batch.
    """


def describe_empty_response(offset: int) -> str:
    return (
        f"the source returns no records for offset {offset}, although its log continues; if it has tiered storage, "
        "check that, or raise its remote.fetch.max.wait.ms"
    )


@dataclass(slots=True)
class LeaderLog:
    """The partition's log on the source's leader, for the time of one check. The methods raise NotFetchable."""

    partition: MirroredPartition
    leader: LeaderQueries
    ends_below_stored_log: bool = False
    """Whether the leader has refused a probed offset as beyond the end of its log."""
    has_low_high_watermark: bool = False
    """Whether a probe has found the high watermark below the stored end, as it can be just after any election."""

    async def probe(self, offset: int, expected_bytes: int = 1) -> FetchedPartition:
        """Fetch at *offset*, and note what the response shows about the end of the leader's log."""
        fetched = await self.leader.probe(self.partition, offset, expected_bytes)
        if fetched.error == ErrorCode.OFFSET_OUT_OF_RANGE:
            # The error does not say at which end of the log the offset is out of range.
            log_start = await self.leader.list_offset(self.partition, OffsetKind.LOG_START)
            if offset < log_start:
                raise NotFetchable(f"offset {offset} has just expired in the source")
            self.ends_below_stored_log = True
        elif fetched.error:
            raise create_source_error(fetched.error)
        elif (fetched.high_watermark or 0) < self.partition.local.log.log_end:
            self.has_low_high_watermark = True
        return fetched

    async def read_header(self, offset: int, expected_bytes: int = 1) -> BatchHeader | None:
        """Return the first batch at or after *offset*, or None if the leader has none. Raise BatchUnavailable."""
        fetched = await self.probe(offset, expected_bytes)
        if not fetched.records:
            is_inside_log = not fetched.error and offset < (fetched.high_watermark or 0)
            if is_inside_log and not await self._is_empty_response_final(offset):
                raise BatchUnavailable(describe_empty_response(offset))
            return None
        header = parse_header(fetched.records, 0, f"the source's {self.partition.key}")
        if header.next_offset <= offset:
            raise NotFetchable(f"invalid response: the leader's batch for offset {offset} ends below that offset")
        return header

    async def read_records(self, offset: int, expected_bytes: int) -> DecodedBatch:
        """Return the batch that `read_header` has found, with its records. Hold `leader.comparisons` while using it."""
        fetched = await self.leader.read(self.partition, offset, expected_bytes)
        if fetched.error:
            raise create_source_error(fetched.error)
        if not fetched.records:
            raise NotFetchable(describe_empty_response(offset))
        return decode_batch(fetched.records, f"the source's {self.partition.key}")

    async def is_compacted_from(self, offset: int) -> bool:
        """Return whether it is certain that compaction has left no batch from *offset* to the last stable offset."""
        last_stable = self.partition.last_stable or 0
        if offset >= last_stable:
            return False
        if not await self._is_empty_response_final(offset):
            return False
        for probed_offset in (offset, last_stable - 1):
            header = await self.read_header(probed_offset)
            if self.ends_below_stored_log or self.has_low_high_watermark:
                return False
            if header is not None and header.base_offset < last_stable:
                return False
        return True

    async def find_epoch_start(self) -> int:
        """Return the first offset of the current leader epoch, or the high watermark if the leader does not tell."""
        epoch = self.partition.metadata.leader_epoch
        if epoch == 0:
            return 0
        end = await self.leader.list_offset(self.partition, OffsetKind.HIGH_WATERMARK)
        if epoch is None or end <= self.partition.local.log.log_end:
            return end
        fetched = await self.leader.probe(self.partition, end, 1, last_epoch=epoch - 1)
        if fetched.error not in (ErrorCode.NONE, ErrorCode.OFFSET_OUT_OF_RANGE):
            raise create_source_error(fetched.error)
        previous_end = None if fetched.diverging_epoch is None else fetched.diverging_epoch.offset
        return end if previous_end is None else previous_end

    async def _is_empty_response_final(self, offset: int) -> bool:
        """Return whether an empty response for an *offset* inside the log means that there is no batch.

        Only compaction leaves offsets without a batch. A broker also responds without records if a read of its tiered
        storage is slow, so the offset must be on its own disk.
        """
        compaction = await self.leader.describe_compaction(self.partition)
        if not compaction.is_possible:
            return False
        local_start = await self.leader.list_offset(self.partition, OffsetKind.LOCAL_START)
        return local_start <= offset


@dataclass(frozen=True, slots=True)
class StoredLog:
    """The mirror's log of the partition: older offsets in the bucket, which *tier* reads, and the rest on the disk."""

    partition: MirroredPartition
    tier: RemoteTier | None

    async def read_header(self, offset: int) -> BatchHeader | None:
        """Return the first batch at or after *offset*, or None if there is none. Raise BatchUnavailable.

        For the last batch, this is `partition.tail` itself if that is current, which needs no I/O.
        """
        tail = self.partition.current_tail
        if tail is not None and tail.base_offset <= offset:
            return tail
        raw = await self._read_bytes(offset, with_records=False)
        return parse_header(raw, 0, str(self.partition.local)) if raw else None

    async def read_records(self, offset: int) -> DecodedBatch | None:
        """Like `read_header`, with the records. A batch that has expired or is corrupt is unavailable."""
        local = self.partition.local
        if offset < local.log.log_start:
            raise BatchUnavailable(f"cannot compare offset {offset} with the source: it has expired in the archive")
        try:
            raw = await self._read_bytes(offset, with_records=True)
            return decode_batch(raw, str(local)) if raw else None
        except CorruptFile as error:
            raise BatchUnavailable(f"cannot compare offset {offset} with the source: {error}") from error

    async def _read_bytes(self, offset: int, *, with_records: bool) -> bytes:
        local = self.partition.local
        found = await self._locate_batch(offset)
        try:
            if found.spans:
                span = found.spans[0]
                raw_header = os.pread(span.fd, HEADER_BYTES, span.position)
                header = parse_header(raw_header, 0, str(local))
                return os.pread(span.fd, header.size_bytes, span.position) if with_records else raw_header
        finally:
            found.release()
        if offset < local.log.local_start:  # The bucket has no batch from *offset* on, so the next one is on the disk.
            return await self._read_bytes(local.log.local_start, with_records=with_records)
        return b""

    async def _locate_batch(self, offset: int) -> LogSlice:
        """Return the file range of the first batch at or after *offset* in one tier. The caller releases it."""
        local = self.partition.local
        if offset < local.log.local_start and self.tier is not None:
            try:
                return await self.tier.read(local.id, offset, max_bytes=1, stop=local.log.local_start, committed=False)
            except TierdError as error:
                raise BatchUnavailable(f"cannot compare offset {offset} with the source: {error}") from error
        if local.log.high_watermark < local.log.log_end:  # A read would not return the last batches.
            raise NotFetchable("the local log is being flushed")
        return local.log.read(max(offset, local.log.local_start), 1, committed=False)
