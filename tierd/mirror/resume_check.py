"""The checks before a partition is fetched: where to continue, and which offsets cannot be verified.

An unverified range is durable before any record after it is appended.
"""

import asyncio
from dataclasses import dataclass

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull, TierdError
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.kafka_client.source_cluster import FetchPosition
from tierd.mirror.archive_port import MirrorArchive
from tierd.mirror.broker_fetcher import Stalled
from tierd.mirror.continuity import ContinuityCheck
from tierd.mirror.partition import MirroredPartition, NotFetchable
from tierd.mirror.start_offsets import StartOffsets
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.storage.errors import MarkerInDoubt, OffsetsSkipped

_BUCKET_TIMEOUT_S = 10


def list_unknown_transactions(partition: MirroredPartition, logs: MirroredLogs) -> list[UnverifiedOffsets]:
    """Return the open transactions whose outcome can only be guessed. Raise DiskFull or OSError."""
    unknown = logs.list_unknown_transactions(partition.local)
    return [partition.unverified(*span, UnverifiedReason.TRANSACTION_OUTCOME) for span in unknown]


@dataclass(frozen=True, slots=True)
class ResumeCheck:
    """One check with the partition's leader. Nothing may append to the partition meanwhile."""

    partition: MirroredPartition
    continuity: ContinuityCheck
    logs: MirroredLogs
    starts: StartOffsets
    archive: MirrorArchive
    clock: Clock

    async def run(self, pause: Stalled | OffsetsSkipped | None) -> FetchPosition:
        """Return where to fetch. Raise Truncated, another TierdError or OSError.

        *pause* is why the last session has ended, if that was no failure.
        """
        partition = self.partition
        is_stalled = isinstance(pause, Stalled)
        started_ms = self.clock.now_ms()
        await self.continuity.refresh_offsets()
        partition.empty_to = 0  # Not earlier, or the compacted tail of a deleted topic would be a gap.
        if partition.first_offset is None:
            await self._choose_first_offset()
        self._require_appendable()
        position = await self._find_position()
        if await self.logs.refetch(partition.local, partition.log_start or 0):
            partition.note_rewind()
            position = await self._find_position()
        await self._check_transactions()
        last_stable = partition.last_stable or 0
        has_compacted_tail = is_stalled and await self.continuity.has_compacted_tail(position.offset)
        if is_stalled:
            partition.stalls = 0 if has_compacted_tail else partition.stalls + 1
        if position.offset < last_stable:
            has_skips = isinstance(pause, OffsetsSkipped) or has_compacted_tail
            await self._check_tombstones(position.offset, started_ms, has_skips=has_skips)
            has_markers = has_skips and await self._find_markers(position.offset)
            is_recorded = position.offset < partition.tombstones.unverified_to
            if isinstance(pause, MarkerInDoubt) and not has_markers and not is_recorded:
                await self._record_backlog(position.offset, UnverifiedReason.TRANSACTION_END)
        if has_compacted_tail:
            partition.empty_to = last_stable
        return position

    async def _record(self, start: int, stop: int, reason: UnverifiedReason) -> None:
        await self.archive.record_unverified([self.partition.unverified(start, stop, reason)])

    async def _choose_first_offset(self) -> None:
        """Start the log of an earlier topic at the source's log start offset. What expires later is a gap."""
        partition = self.partition
        offset = partition.log_start or 0
        if offset and not partition.local.log.log_end and not self.starts.is_certain(partition):
            await self._record(0, offset, UnverifiedReason.UNKNOWN_START)
        self.starts.set_first_offset(partition, offset)
        await self.starts.state.save()
        partition.first_offset = offset

    def _require_appendable(self) -> None:
        if not self.logs.has_space(self.partition.local):
            raise DiskFull("the local disk is full (tierd.disk.reserve.bytes); fetching resumes when space is free")
        if not self.logs.can_append(self.partition.local):
            raise NotFetchable("the local log takes no appends: the bucket is not claimed, or the disk has failed")

    async def _find_position(self) -> FetchPosition:
        position = await self.continuity.find_position()
        if self.continuity.unverified is not None:
            await self._record(*self.continuity.unverified, UnverifiedReason.CONTINUITY)
        return position

    async def _check_transactions(self) -> None:
        partition = self.partition
        await self.logs.find_unknown_transactions(
            partition.local, partition.log_start or 0, self.continuity.read_source
        )
        if unknown := list_unknown_transactions(partition, self.logs):
            await self.archive.record_unverified(unknown)

    async def _find_markers(self, offset: int) -> bool:
        """Return whether the source is known to have the marker of each committed transaction that is open."""
        partition, read_source = self.partition, self.continuity.read_source
        if not partition.tombstones.keeps_markers(offset, self.clock.now_ms()):
            return False
        return await self.logs.find_committed_transactions(partition.local, partition.log_start or 0, read_source)

    async def _check_tombstones(self, offset: int, started_ms: int, *, has_skips: bool) -> None:
        """Renew the time in which offsets may be skipped. If *has_skips* and that is over, record the backlog.

        *started_ms* is a time before the source reported its last stable offset.
        """
        partition, window = self.partition, self.partition.tombstones
        is_empty = partition.local.log.log_start == partition.local.log.log_end
        window.advance(started_ms if is_empty else partition.complete_ms)
        window.renew(0, started_ms)  # The settings are read again when the next response lacks offsets.
        if not has_skips and not is_empty:
            return
        compaction = await self.continuity.leader.describe_compaction(partition)
        # If such a topic skips new offsets, it had other settings meanwhile. Its backlog may predate their change.
        retention_ms = compaction.delete_retention_ms if compaction.is_possible else 0
        if is_empty:
            if not compaction.is_possible:
                window.allow_skips_below(partition.last_stable or 0, started_ms)
            window.renew(retention_ms, self.clock.now_ms())
            return
        if await self._renew_window(offset, retention_ms):
            return
        window.advance(await self.archive.find_recovery_point(partition.local.id))  # the host may have lost its state
        if not await self._renew_window(offset, retention_ms):
            await self._record_backlog(offset, UnverifiedReason.TOMBSTONES)
            window.allow_skips_below(window.unverified_to, started_ms)

    async def _renew_window(self, offset: int, current_ms: int) -> bool:
        """Return whether skips are allowed now. The setting may have been raised to *current_ms* during an outage."""
        window = self.partition.tombstones
        try:
            async with asyncio.timeout(_BUCKET_TIMEOUT_S):
                lowest_ms = await self.archive.find_delete_retention_ms(
                    self.partition.local.id.topic_id, window.start_ms
                )
        except (TierdError, TimeoutError) as error:
            if self.continuity.may_retry:
                raise NotFetchable("cannot read the topic's earlier settings from the bucket") from error
            lowest_ms = 0
        window.renew(current_ms if lowest_ms is None else min(lowest_ms, current_ms), self.clock.now_ms())
        return window.allows_skips(offset, self.clock.now_ms())

    async def _record_backlog(self, offset: int, reason: UnverifiedReason) -> None:
        stop = self.partition.last_stable or 0
        await self._record(offset, stop, reason)
        self.partition.tombstones.unverified_to = stop
