"""The checks that run each time before a partition is fetched: where to continue, and which offsets are unverified.

continuity.py explains the main check and defines an unverified range. This module runs all checks in order, and makes
each unverified range durable before it returns. No record after a range is therefore appended, even across a crash,
unless the range is recorded. If it cannot be recorded, the check fails and is repeated.

    Step                                                         Reason of the unverified range
    -----------------------------------------------------------  ---------------------------------------------------
    1. Choose the first offset of a new log.                     UNKNOWN_START: earlier offsets may have expired
                                                                 after archiving began.
    2. Check that the source continues the stored log.           CONTINUITY: a truncation cannot be excluded.
    3. If the local disk has lost offsets that the source still
       has, end the log before them, and repeat step 2.
    4. Look in the source for open transactions whose outcome    TRANSACTION_OUTCOME: it has none of their batches.
       was lost with the disk.
    5. If compaction has removed offsets that are still to be    TOMBSTONES: see partition.py.
       fetched, check that no tombstone and no transaction       TRANSACTION_END: the marker of a committed
       marker can have been among them.                          transaction may have been removed.
    6. Check that no truncation can have discarded the records   CONTINUITY: see partition.py.
       for which compaction has removed those offsets.

The ranges of step 5 cover the *backlog*: the offsets from the fetch position to the source's last stable offset.
"""

import asyncio
from collections.abc import Callable, Container
from dataclasses import dataclass

from tierd.base.clock import Clock, to_wall_ms
from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import NO_ID, Uuid
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.kafka_client.source_cluster import ClusterMetadata, FetchPosition
from tierd.mirror.broker_fetcher import Stalled
from tierd.mirror.continuity import ContinuityCheck
from tierd.mirror.partition import DoubtfulBacklog, MirrorArchive, MirroredPartition, NotFetchable, has_missed_election
from tierd.mirror.saved_state import SavedState
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.storage.errors import MarkerInDoubt, OffsetsSkipped
from tierd.tiering.interface.source_rules import judge_start


# --- Decides from which offset the archive of a new partition is expected. No I/O.
# An *earlier* topic existed before the mirror was to archive it: at its first contact with the source, or while it was
# not selected. Its partitions start at the log start offset that the source first reports. All other partitions
# appeared after archiving began, so they start at offset 0, and what has expired is a gap.
def _identify(name: str, source_id: Uuid) -> str:
    return name if source_id == NO_ID else f"{name} {source_id}"


@dataclass(frozen=True, slots=True)
class StartOffsets:
    """Records the earlier topics in *state*, and gives each new partition its expected start. The caller saves *state*.

    The values of `state.earlier_topics` tell whether each topic is certainly an earlier one.
    """

    state: SavedState

    def note_listing(
        self, metadata: ClusterMetadata, is_selected: Callable[[str], bool], local: Container[str], *, is_new: bool
    ) -> bool:
        """Update the earlier topics, and return whether they have changed.

        *local* has the names of the local topics, and *is_new* tells whether no earlier run has seen the source. After
        the loss of the state, or an upgrade, a topic that the archive lacks may be either new or newly selected.
        """
        known = self.state.earlier_topics
        earlier = {}
        for name, topic in metadata.topics.items():
            key = _identify(name, topic.topic_id)
            if known is not None and key in known:
                earlier[key] = known[key]
            elif not is_selected(name):
                earlier[key] = True
            elif known is None and name not in local:
                earlier[key] = is_new
            elif known is not None and name in known and name not in local:
                earlier[key] = False  # it has either gained its id or been re-created
        self.state.earlier_topics = earlier
        return earlier != known

    def plan_topic(self, name: str, source_id: Uuid, local_id: Uuid, partitions: int) -> None:
        """Call it before a local topic is created."""
        if (refetch := self.state.refetches.get(name)) is not None:
            self.state.first_offsets[str(local_id)] = list(refetch.first_offsets)
        elif _identify(name, source_id) in (self.state.earlier_topics or ()):
            self.state.first_offsets.setdefault(str(local_id), [None] * partitions)

    def find_first_offset(self, local_id: Uuid, number: int) -> int | None:
        offsets = self.state.first_offsets.get(str(local_id), [])
        return offsets[number] if number < len(offsets) else 0

    def is_certain(self, partition: MirroredPartition) -> bool:
        """Return whether the offsets below the source's log start offset are known to be older than the archive."""
        return (self.state.earlier_topics or {}).get(_identify(partition.key.topic, partition.key.topic_id), False)

    def set_first_offset(self, partition: MirroredPartition, offset: int) -> None:
        self.state.first_offsets[str(partition.local.id.topic_id)][partition.key.partition] = offset

    def forget(self, name: str, local_id: Uuid) -> None:
        """Call it when a history has ended. Without topic ids, the next topic of that name is no earlier one."""
        self.state.first_offsets.pop(str(local_id), None)
        (self.state.earlier_topics or {}).pop(name, None)


# --- The check with the partition's leader.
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

        *pause* is why the last fetch session ended, if that was no failure. `Stalled` means that the broker reported
        further offsets but returned no records. `OffsetsSkipped` means that the log refused a response because
        compaction had removed offsets from it.
        """
        partition = self.partition
        started_ms = self.clock.now_ms()
        await self.continuity.refresh_offsets()
        partition.empty_to = 0  # Not earlier, or the compacted end of a deleted topic would be a gap.
        if partition.first_offset is None:
            await self._choose_first_offset()
        self._require_appendable()

        position = await self.continuity.find_position()
        has_rewound = await self.logs.refetch(partition.local, partition.log_start or 0)
        if has_rewound:
            partition.note_rewind()
            position = await self.continuity.find_position()  # the first result concerned a longer log
        if self.continuity.unverified is not None:
            await self._record(*self.continuity.unverified, UnverifiedReason.CONTINUITY)

        await self._check_unknown_transactions()
        await self._check_compaction(position.offset, pause, started_ms)
        await self._check_elections(position.offset, pause)
        return position

    @property
    def _complete_ms(self) -> int | None:
        return to_wall_ms(self.partition.complete_at, self.clock)

    @property
    def _is_first_check(self) -> bool:
        return self.partition.confirmed_log_start is None and not self.partition.local.log.log_end

    async def _record(self, start: int, stop: int, reason: UnverifiedReason) -> None:
        await self.archive.record_unverified([self.partition.unverified(start, stop, reason)])

    async def _choose_first_offset(self) -> None:
        """Start a topic that predates the archive at the source's log start offset. What expires later is a gap."""
        partition = self.partition
        offset = partition.log_start or 0
        is_certain = self.starts.is_certain(partition) or partition.local.log.log_end != 0
        verdict = judge_start(first_offset=offset, predates_archive=is_certain or None)
        if verdict.unverified is not None:
            await self._record(*verdict.unverified, UnverifiedReason.UNKNOWN_START)
        self.starts.set_first_offset(partition, verdict.expected_from)
        await self.starts.state.save()
        partition.first_offset = verdict.expected_from

    def _require_appendable(self) -> None:
        if not self.logs.has_space(self.partition.local):
            raise DiskFull("the local disk is full (tierd.disk.reserve.bytes); fetching resumes when space is free")
        if not self.logs.can_append(self.partition.local):
            raise NotFetchable("the local log takes no appends: the bucket is not claimed, or the disk has failed")

    async def _check_unknown_transactions(self) -> None:
        partition = self.partition
        read_source = self.continuity.leader_log.read_header
        await self.logs.find_unknown_transactions(partition.local, partition.log_start or 0, read_source)
        if unknown := list_unknown_transactions(partition, self.logs):
            await self.archive.record_unverified(unknown)

    async def _check_compaction(self, offset: int, pause: Stalled | OffsetsSkipped | None, started_ms: int) -> None:
        """Step 5, for a fetch at *offset*. *started_ms* is a time before the source reported its last stable offset."""
        partition = self.partition
        last_stable = partition.last_stable or 0

        # A stall is harmless if compaction has removed the whole backlog. Otherwise it counts towards a report.
        is_backlog_compacted = False
        if isinstance(pause, Stalled):
            is_backlog_compacted = await self.continuity.leader_log.is_compacted_from(offset)
            partition.stalls = 0 if is_backlog_compacted else partition.stalls + 1

        if offset < last_stable:
            has_skips = isinstance(pause, OffsetsSkipped) or is_backlog_compacted
            await self._check_tombstones(offset, started_ms, has_skips=has_skips)
            if has_skips:
                await self._check_markers(offset, is_marker_in_doubt=isinstance(pause, MarkerInDoubt))

        if is_backlog_compacted:
            partition.empty_to = last_stable

    async def _check_tombstones(self, offset: int, started_ms: int, *, has_skips: bool) -> None:
        """Close the tombstone window, and open it again if that is needed and safe.

        *has_skips* means that offsets are known to be missing in the backlog. If the window cannot be opened for them,
        the backlog is recorded as unverified, and is then fetched regardless.
        """
        partition = self.partition
        window = partition.tombstones
        is_log_empty = partition.local.log.log_start == partition.local.log.log_end
        # An empty log has no value that a missed tombstone would leave behind, so its window starts now.
        window.advance(started_ms if is_log_empty else self._complete_ms)
        window.close(started_ms)
        if not has_skips and not is_log_empty:
            return  # The next response that lacks offsets is refused, which repeats this check with *has_skips*.

        compaction = await self.continuity.leader.describe_compaction(partition)
        # A topic that is not compacted but lacks offsets had other settings earlier, whose retention is unknown.
        retention_ms = compaction.delete_retention_ms if compaction.is_possible else 0
        if is_log_empty:
            if not compaction.is_possible:  # Whatever its backlog lacks was removed before the first fetch.
                window.allow_skips_below(partition.last_stable or 0, started_ms)
            elif self._is_first_check:
                self.starts.state.first_ends[str(partition.local.id)] = partition.last_stable or 0
                await self.starts.state.save()
            window.renew(retention_ms, self.clock.now_ms())
            return

        if await self._renew_window(offset, retention_ms):
            return
        # If this host has lost its state, the bucket may know a later time at which nothing was left to fetch.
        window.advance(await self.archive.find_recovery_point(partition.local.id))
        if await self._renew_window(offset, retention_ms):
            return
        await self._record_backlog(offset, UnverifiedReason.TOMBSTONES)
        window.allow_skips_below(window.unverified_to, started_ms)

    async def _renew_window(self, offset: int, current_retention_ms: int) -> bool:
        """Renew the tombstone window, and return whether a response for *offset* may now lack offsets."""
        window = self.partition.tombstones
        retention_ms = current_retention_ms
        archived_retention_ms = await self._find_lowest_archived_retention_ms()
        if archived_retention_ms is not None:  # The setting may have been raised during an outage of the mirror.
            retention_ms = min(retention_ms, archived_retention_ms)
        window.renew(retention_ms, self.clock.now_ms())
        return window.allows_skips(offset, self.clock.now_ms())

    async def _find_lowest_archived_retention_ms(self) -> int | None:
        """Return the lowest `delete.retention.ms` since the window's start that the bucket knows, if any.

        If the bucket cannot be read, the check is retried a few times, and then assumes the worst.
        """
        topic_id = self.partition.local.id.topic_id
        try:
            async with asyncio.timeout(_BUCKET_TIMEOUT_S):
                return await self.archive.find_delete_retention_ms(topic_id, self.partition.tombstones.start_ms)
        except (TierdError, TimeoutError) as error:
            if self.continuity.may_retry:
                raise NotFetchable("cannot read the topic's earlier settings from the bucket") from error
            return 0

    async def _check_markers(self, offset: int, *, is_marker_in_doubt: bool) -> None:
        """Decide whether the missing offsets can have held the marker of a transaction that is open in the stored log.

        *is_marker_in_doubt* means that the log has refused a response for that reason. Once the backlog is recorded as
        unverified, the log accepts it, and ends the transaction at the first missing offset.
        """
        has_markers = await self._find_markers(offset)
        is_already_unverified = offset < self.partition.tombstones.unverified_to
        if is_marker_in_doubt and not has_markers and not is_already_unverified:
            await self._record_backlog(offset, UnverifiedReason.TRANSACTION_END)

    async def _find_markers(self, offset: int) -> bool:
        """Return whether the source is known to have the marker of each committed transaction that is open.

        Kafka keeps a marker for `delete.retention.ms` after it has removed the transaction's last batch. So it is
        enough to find one batch of each while the tombstone window is open. The log remembers those that are found.
        """
        partition = self.partition
        if not partition.tombstones.keeps_markers(offset, self.clock.now_ms()):
            return False
        read_source = self.continuity.leader_log.read_header
        return await self.logs.find_committed_transactions(partition.local, partition.log_start or 0, read_source)

    async def _record_backlog(self, offset: int, reason: UnverifiedReason) -> None:
        last_stable = self.partition.last_stable or 0
        await self._record(offset, last_stable, reason)
        self.partition.tombstones.unverified_to = last_stable

    async def _check_elections(self, offset: int, pause: Stalled | OffsetsSkipped | None) -> None:
        """Step 6, for a fetch at *offset*.

        The doubtful offsets are saved before the check counts as passed, because no later one sees the same election.
        """
        partition, state = self.partition, self.starts.state
        skip, partition.doubtful_skip = partition.doubtful_skip, None
        if skip is not None and partition.doubtful is not None and isinstance(pause, OffsetsSkipped):
            await self._record(skip, partition.doubtful.stop, UnverifiedReason.CONTINUITY)
            await state.save_doubtful(partition, None)
        if (doubtful := await self._find_doubtful(offset)) is not None and doubtful != partition.doubtful:
            await state.save_doubtful(partition, doubtful)

    async def _find_doubtful(self, offset: int) -> DoubtfulBacklog | None:
        """Return the doubtful offsets from *offset* on, or None if this check adds nothing to them."""
        partition = self.partition
        epoch, tail = partition.metadata.leader_epoch, partition.current_tail
        known_epoch = max(partition.confirmed_epoch, 0 if tail is None else tail.leader_epoch)
        elections = 0 if epoch is None or self._is_first_check else epoch - known_epoch
        pending = partition.doubtful if partition.doubtful is not None and offset < partition.doubtful.stop else None
        has_compacted_end = offset < partition.empty_to
        if has_compacted_end:
            start = offset
        elif pending is not None:
            if elections <= 0 or epoch == pending.trusted_epoch:
                return None
            start = pending.start
        elif has_missed_election(elections=elections, complete_ms=self._complete_ms, now_ms=self.clock.now_ms()):
            if not (await self.continuity.leader.describe_compaction(partition)).is_possible:
                return None
            start = max(offset, self.starts.state.first_ends.get(str(partition.local.id), 0))
        else:
            return None
        stop = await self.continuity.leader_log.find_epoch_start()
        is_only_election = elections == 1 and pending is None and not has_compacted_end
        return DoubtfulBacklog(start, stop, epoch if is_only_election else None) if max(start, offset) < stop else None
