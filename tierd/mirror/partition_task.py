"""Keeps one partition in the fetch session of the right broker, and decides what follows each failure.

The task alternates between a check with the leader (resume_check.py, continuity.py) and fetching. Whatever ends a
fetch session, the next step is another check. Only the leader takes part in that, so a follower that lags can cause
neither a gap nor a stop for a truncation. Only the leader's end offset advances the recovery point.

    The check or the session ends with                  The task
    --------------------------------------------------  -------------------------------------------------------------
    `Stalled`, `OffsetsSkipped` or `Moved` (a *pause*)  checks again, and counts no failure
    `Truncated`                                         stops until `tierd refetch`; see `_stop_truncated`
    `UnsupportedBatch`, or a lasting `CorruptBatch`     stops until tierd is restarted
    any other error                                     backs off, refreshes the metadata, and checks again
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from tierd.base.clock import Instant, to_wall_ms
from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID
from tierd.base.retry import Backoff, GracePeriod
from tierd.broker.broker import Broker
from tierd.broker.partitions.log_startup import list_refetchable_gaps
from tierd.kafka_client.source_cluster import FetchPosition, OffsetKind, PartitionMetadata, SourcePartition
from tierd.mirror.broker_fetcher import Assignment, BrokerFetcher, Moved, Stalled
from tierd.mirror.compared_logs import describe_empty_response
from tierd.mirror.continuity import ContinuityCheck, Truncated
from tierd.mirror.partition import MirrorArchive, MirroredPartition, NotFetchable, may_be_routine
from tierd.mirror.resume_check import ResumeCheck, StartOffsets
from tierd.mirror.saved_state import SavedState
from tierd.mirror.source import BACKOFF, Source
from tierd.remote.format.notices import UnverifiedReason
from tierd.status.mirror_progress import FetchState, PartitionProgress
from tierd.storage.errors import CorruptBatch, OffsetsSkipped, UnsupportedBatch

log = logging.getLogger(__name__)

_RECOVERED_MS = 30_000
"""The failures of an idle partition are forgotten after this time in a session."""
_TRANSIENT_FAILURES = 4
"""A leader change causes no more than these. After more, a corrupt batch stops the partition, the check no longer waits
for an unavailable batch, and a failure without a grace period is logged."""
_MAX_AWAITED_FAILURES = 8
"""`tierd copy` gives up after these, which take about 15 s."""
_LASTING_STALLS = 2
"""These take 6 to 10 s."""
_REMOTE_BACKOFF = Backoff(1000, 10_000)
_SPACE_POLL_MS = 1000


class _Session(NamedTuple):
    fetcher: BrokerFetcher
    assignment: Assignment


@dataclass(slots=True, eq=False)
class PartitionTask:
    """Alternates between a continuity check and fetching, until it is cancelled or the partition stops."""

    partition: MirroredPartition
    broker: Broker
    source: Source
    state: SavedState
    archive: MirrorArchive
    task: asyncio.Task[None] | None = None
    _session: _Session | None = field(default=None, init=False)
    _is_source_failure: bool = field(default=False, init=False)
    """Whether the last failure was not one of the local disk or of a batch."""
    _grace: GracePeriod = field(init=False)
    """Started while the failures may be due to routine work on the source."""
    _progress_at_failure: tuple[int, Instant | None] | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self._grace = GracePeriod(self.broker.partitions.clock)

    def start(self) -> None:
        if (reason := self.state.stopped.get(str(self.partition.local.id))) is not None:
            self._stop(reason)
        else:
            self.task = self.source.tasks.create_task(self._run())

    def cancel(self) -> None:
        """Nothing is appended after this."""
        self.interrupt("fetching has ended")
        if self.task is not None:
            self.task.cancel()

    def interrupt(self, reason: str) -> None:
        if self._session is not None:
            fetcher, assignment = self._session
            fetcher.end(assignment, NotFetchable(reason))

    def update(self, key: SourcePartition, metadata: PartitionMetadata, listed_at: Instant | None) -> None:
        """Ignore an earlier leader epoch: a broker that is cut off from the controller may still act as the leader.

        Without topic ids, a re-created topic cannot be distinguished from that, so any epoch is accepted.
        *listed_at* is the last time at which the previous metadata is known to have been current.
        """
        partition = self.partition
        if self._is_stale(key, metadata):
            return
        old_leadership = self._get_leadership()
        has_changed = metadata != partition.metadata
        partition.key = key
        partition.metadata = metadata
        if self._get_leadership() != old_leadership:
            self.interrupt("the partition's leader has changed")
        elif self._session is not None:
            broker_id = self._session.fetcher.broker_id
            if broker_id not in (metadata.leader, *metadata.in_sync):
                self.interrupt(f"follower {broker_id} is out of sync")
        if has_changed:
            partition.limit_completeness(listed_at)

    def _is_stale(self, key: SourcePartition, metadata: PartitionMetadata) -> bool:
        is_same_topic = key == self.partition.key and key.topic_id != NO_ID
        known_epoch = self.partition.metadata.leader_epoch
        if not is_same_topic or known_epoch is None or metadata.leader_epoch is None:
            return False
        return metadata.leader_epoch < known_epoch

    def _get_leadership(self) -> object:
        return self.partition.key, self.partition.metadata.leader, self.partition.metadata.leader_epoch

    def progress(self, *, is_retiring: bool) -> PartitionProgress:
        if self._session is not None:
            self._session.fetcher.update_completeness(self._session.assignment)
        partition = self.partition
        tail = partition.tail
        log_end = partition.local.log.log_end
        reason = partition.reason
        if reason is None and partition.stalls >= _LASTING_STALLS:
            reason = describe_empty_response(max(partition.position, partition.start))
        if is_retiring:
            state = FetchState.RETIRING
            reason = "the topic is removed locally once it is uploaded"
        elif partition.is_stopped:
            state = FetchState.STOPPED
        else:
            state = FetchState.FETCHING if reason is None else FetchState.WAITING
        return PartitionProgress(
            name=partition.local.name,
            position=partition.position,
            source_topic_id=partition.key.topic_id,
            last_timestamp_ms=None if tail is None or tail.max_timestamp_ms < 0 else tail.max_timestamp_ms,
            source_log_start=partition.log_start,
            source_last_stable=partition.last_stable,
            source_high_watermark=partition.high_watermark,
            complete_through_ms=to_wall_ms(partition.complete_at, self.broker.partitions.clock),
            empty_ms=partition.empty_ms,
            state=state,
            reason=reason,
            is_reconnecting=self._is_reconnecting(),
            unmarked_offset=self._find_unmarked_offset(),
            compacted_from=log_end if log_end < partition.position else None,
        )

    def _find_unmarked_offset(self) -> int | None:
        """Return the first offset of a transaction that has lost its marker, if there is one.

        Only ended transactions are fetched, so one that is still open at the source's end has lost its marker.
        """
        local_log = self.partition.local.log
        if local_log.first_open is None or local_log.log_end != self.partition.high_watermark:
            return None
        return local_log.first_open[0] if self.has_fetched(local_log.log_end) else None

    def _is_reconnecting(self) -> bool:
        return self._grace.is_running and self.partition.stalls < _LASTING_STALLS

    def has_fetched(self, offset: int) -> bool:
        """Return whether the log has the source's records below *offset*. Outside a session, they may have changed."""
        is_confirmed = self._session is not None and self._session.fetcher.is_confirmed(self._session.assignment)
        return is_confirmed and self.partition.position >= offset and not list_refetchable_gaps(self.partition.local)

    def find_open_transaction(self) -> str | None:
        """Describe the offsets that cannot be fetched until a transaction ends, if all others are fetched."""
        start, stop = self.partition.position, self.partition.high_watermark or 0
        if start < stop and self.has_fetched(self.partition.last_stable or 0):
            return f"offsets {start} to {stop - 1} wait for an open transaction in the source"
        return None

    def find_lasting_failure(self, earlier_failures: int) -> str | None:
        """Return why a command should not wait for this partition. It waits for an attempt after *earlier_failures*."""
        if self.task is None or self.task.done():
            return self.progress(is_retiring=False).reason or "the partition is no longer fetched"
        is_lasting = self.partition.failures >= _MAX_AWAITED_FAILURES or self.partition.stalls >= _LASTING_STALLS
        if is_lasting and self.count_failures() != earlier_failures:
            return self.progress(is_retiring=False).reason
        return None

    def count_failures(self) -> int:
        return self.partition.failures + self.partition.stalls

    def has_refetchable_loss(self) -> bool:
        """Return whether the source still has offsets that the disk or the bucket has lost."""
        local, remote = self.partition.local, self.partition.local.remote
        lost = (*local.log.gaps, *(() if remote is None else (*remote.lost, *remote.never_uploaded, *remote.accepted)))
        return any(stop > max(self.partition.log_start or 0, local.log.log_start) for _, stop in lost)

    @property
    def uses_follower(self) -> bool:
        return self._session is not None and not self._session.assignment.is_with_leader

    async def query_leader_end(self) -> None:
        """Let the recovery point advance while a follower serves the partition. It stays if the query fails."""
        session = self._session
        requested_at = Instant.now(self.broker.partitions.clock)
        end = await self.query_high_watermark()
        if end is not None and session is not None and session.fetcher.is_confirmed(session.assignment):
            self.partition.note_leader_end(end, requested_at)

    async def query_high_watermark(self) -> int | None:
        """Return the leader's high watermark, or None if the query fails."""
        with suppress(NotFetchable):
            leader = self.source.get_leader(self.partition.metadata.leader)
            return await leader.list_offset(self.partition, OffsetKind.HIGH_WATERMARK)
        return None

    async def may_be_compacted(self) -> bool:
        """Query the topic's cleanup policy in the source. Raise TierdError."""
        leader = self.source.get_leader(self.partition.metadata.leader)
        return (await leader.describe_compaction(self.partition)).is_possible

    async def find_refetch_start(self) -> int:
        """Return the offset at which `tierd refetch` starts the partition's new history.

        It leaves out the offsets that were deleted from this history, unless the source may have reused them. It starts
        with a gap if the source has deleted offsets that this history lacks.
        """
        partition = self.partition
        stored_start = max(partition.local.log.log_start, partition.first_offset or 0)
        try:
            check = self._create_check()
            source_start = await check.leader.list_offset(partition, OffsetKind.LOG_START)
            is_deleted_only_here = source_start < stored_start
            if is_deleted_only_here and partition.key.topic_id != NO_ID:
                is_continuity_confirmed = self.has_fetched(0)
                if is_continuity_confirmed or await check.agrees_at_log_start():
                    return stored_start
        except NotFetchable as error:
            raise NotFetchable(f"cannot refetch {partition.key} yet: {error}") from None
        if partition.first_offset is None:
            return source_start
        return min(source_start, self.find_missing_offset())

    def find_missing_offset(self) -> int:
        """Return the offset from which this history lacks the source's records."""
        end = max(self.partition.position, self.partition.first_offset or 0)
        return self.state.truncated_at.get(str(self.partition.local.id), end)

    def _create_check(self) -> ContinuityCheck:
        leader = self.source.get_leader(self.partition.metadata.leader)
        may_retry = self.partition.failures <= _TRANSIENT_FAILURES
        return ContinuityCheck(self.partition, leader, self.broker.tier, may_retry=may_retry)

    async def _run(self) -> None:
        partition = self.partition
        pause: Stalled | OffsetsSkipped | Moved | None = None  # why the last session has ended, if that was no failure
        while True:
            try:
                if partition.failures and pause is None:
                    await self._back_off()
                    await self.source.refresh()
                if isinstance(pause, Stalled):
                    await self._yield_if_remote()
                position = await self._check(None if isinstance(pause, Moved) else pause)
                await self._fetch(position)
            except (Stalled, OffsetsSkipped, Moved) as error:
                pause = error
            except (TierdError, OSError) as error:
                pause = None
                await self._handle_failure(error)
                if partition.is_stopped:
                    return

    async def _back_off(self) -> None:
        """Wait before a retry. If the disk is full, the wait and the failures end as soon as it has space."""
        partition = self.partition
        logs = self.broker.components.mirrored_logs
        delay_ms = BACKOFF.delay_ms(partition.failures)
        if self._is_source_failure or logs.has_space(partition.local):
            await asyncio.sleep(delay_ms / 1000)
            return
        for left_ms in range(delay_ms, 0, -_SPACE_POLL_MS):
            await asyncio.sleep(min(left_ms, _SPACE_POLL_MS) / 1000)
            if logs.has_space(partition.local):
                partition.failures = 0
                return

    async def _yield_if_remote(self) -> None:
        """Stay out of the session for a while. A broker reserves the response for reads of its tiered storage."""
        partition = self.partition
        leader = self.source.get_leader(partition.metadata.leader)
        if max(partition.position, partition.start) < await leader.list_offset(partition, OffsetKind.LOCAL_START):
            await asyncio.sleep(_REMOTE_BACKOFF.delay_ms(partition.stalls + 1) / 1000)

    async def _check(self, pause: Stalled | OffsetsSkipped | None) -> FetchPosition:
        """Run the checks with the leader, remember that they have passed, and return where to fetch."""
        partition = self.partition
        checked_leadership = self._get_leadership()
        logs = self.broker.components.mirrored_logs
        clock = self.broker.partitions.clock
        check = ResumeCheck(partition, self._create_check(), logs, StartOffsets(self.state), self.archive, clock)
        position = await check.run(pause)
        if partition.is_behind and position.offset == partition.local.log.log_end:
            await logs.prepare_append(partition.local)
        # The result holds only for the leader that was queried, and only if its cluster is still accepted.
        if self._get_leadership() != checked_leadership or self.source.is_refused:
            raise NotFetchable("the partition's leader has changed")
        partition.confirmed_epoch = partition.metadata.leader_epoch or 0
        partition.confirmed_log_start = partition.log_start
        return position

    async def _fetch(self, position: FetchPosition) -> None:
        """Fetch from the leader or from the follower that it prefers, and raise what interrupts that."""
        partition = self.partition
        clock = self.broker.partitions.clock
        outcome: int | Exception | None = partition.metadata.leader  # the broker to fetch from next, or the error
        started_ms = clock.monotonic_ms()
        for _ in ("leader", "follower"):
            if not isinstance(outcome, int):
                break
            fetcher = self.source.get_lanes(outcome).choose_fetcher(partition)
            assignment = fetcher.add(partition, position)
            self._session = _Session(fetcher, assignment)
            try:
                outcome = await assignment.ended
                position = assignment.position
            finally:
                fetcher.end(assignment, NotFetchable())
                self._session = None
        if clock.monotonic_ms() - started_ms > _RECOVERED_MS:
            partition.failures = 0
        if isinstance(outcome, Exception):
            raise outcome
        raise NotFetchable("the follower refers to another replica")

    async def _handle_failure(self, error: Exception) -> None:
        """Count the failure. Then stop the partition, or set the reason that the status shows until the retry."""
        partition = self.partition
        reason = str(error)
        partition.failures += 1
        self._is_source_failure = isinstance(error, NotFetchable)
        self._update_grace(error)
        is_lasting = partition.failures > _TRANSIENT_FAILURES
        if isinstance(error, UnsupportedBatch):
            self._stop(reason)
        elif isinstance(error, CorruptBatch) and is_lasting:
            self._stop(f"{reason}; restart tierd when the source has repaired or deleted it")
        elif self.source.is_refused:  # It may be another cluster, whose logs prove no truncation.
            reason = self.source.error or reason
        elif isinstance(error, Truncated):
            reason = await self._stop_truncated(error)
        if partition.is_stopped:
            return
        if is_lasting and not self._is_reconnecting() and self.source.should_log(reason):
            log.warning("cannot fetch: %s", reason, extra={"partition": str(partition.key)})
        partition.reason = reason

    def _update_grace(self, error: Exception) -> None:
        """Progress between two failures begins a new grace period. A session that achieves nothing does not."""
        progress = self.partition.position, self.partition.complete_at
        if progress != self._progress_at_failure or not may_be_routine(error):
            self._grace.reset()
        self._progress_at_failure = progress
        if may_be_routine(error):
            self._grace.start()

    async def _stop_truncated(self, truncation: Truncated) -> str:
        """Stop the partition, and return the reason for the status.

        The stop is saved, because the source's retention may later delete the evidence. In two cases the partition is
        not stopped yet and the check is repeated: the broker may have been replaced as the leader, or the truncation's
        unverified range cannot be recorded.
        """
        partition = self.partition
        if await self._has_later_leader():
            return "the brokers of the source disagree about the partition's leader"
        if truncation.unverified is not None:
            start, stop = truncation.unverified
            try:
                await self.archive.record_unverified([partition.unverified(start, stop, UnverifiedReason.CONTINUITY)])
            except TierdError as error:
                return f"cannot record a truncation yet: {error}"
        reason = str(truncation)
        state_key = str(partition.local.id)
        self.state.stopped[state_key] = reason
        self.state.truncated_at[state_key] = truncation.offset
        try:
            await self.state.save()
        except (TierdError, OSError) as error:  # It stops anyway. If no later save succeeds, a restart checks again.
            log.error("cannot record the stop: %s", error, extra={"partition": str(partition.key)})
        self._stop(reason)
        return reason

    async def _has_later_leader(self) -> bool:
        """Return whether any broker knows a later leader epoch. A replaced leader may not know that it is replaced."""
        key = self.partition.key
        checked_epoch = self.partition.metadata.leader_epoch or 0
        for topic in await self.source.describe_on_each_broker(key.topic):
            if topic is None or key.partition not in topic.partitions:
                continue
            if (topic.partitions[key.partition].leader_epoch or 0) > checked_epoch:
                return True
        return False

    def _stop(self, reason: str) -> None:
        self.partition.is_stopped = True
        self.partition.reason = reason
        log.error("fetching has stopped: %s", reason, extra={"partition": str(self.partition.key)})
