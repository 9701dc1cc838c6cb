"""Keeps one partition in the fetch session of the right broker, and decides what follows each failure.

After every interruption, fetching resumes only once the leader has confirmed that its log continues the stored one. So
no response of a follower can cause a gap or a stop.
"""

import asyncio
import logging
from dataclasses import dataclass, field

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import NO_ID
from tierd.broker.broker import Broker
from tierd.broker.partitions.gap_resolver import list_refetchable_gaps
from tierd.kafka_client.source_cluster import FetchPosition, OffsetKind, PartitionMetadata, SourcePartition
from tierd.mirror.broker_fetcher import Assignment, BrokerFetcher, Stalled
from tierd.mirror.continuity import ContinuityCheck, Truncated
from tierd.mirror.partition import MirroredPartition, NotFetchable
from tierd.mirror.saved_state import SavedState
from tierd.mirror.source import BACKOFF, Source
from tierd.status.mirror_progress import FetchState, PartitionProgress
from tierd.storage.errors import CorruptBatch, UnsupportedBatch

log = logging.getLogger(__name__)

_RECOVERED_MS = 30_000
"""Failures are forgotten after this time in a session."""
_TRANSIENT_FAILURES = 4
"""A leader change causes no more than these. Only later ones are logged, and stop a partition with corrupt batches."""
_MAX_AWAITED_FAILURES = 8
"""`tierd copy` gives up after these, which take about 15 s."""


@dataclass(slots=True, eq=False)
class PartitionTask:
    """Alternates between a continuity check and fetching, until it is cancelled or the partition stops."""

    partition: MirroredPartition
    broker: Broker
    source: Source
    state: SavedState
    task: asyncio.Task[None] | None = None
    _session: tuple[BrokerFetcher, Assignment] | None = field(default=None, init=False)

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

    def update(self, key: SourcePartition, metadata: PartitionMetadata) -> None:
        """Ignore an earlier leader epoch: a broker that is cut off from the controller may still act as the leader.

        Without topic ids, a re-created topic cannot be distinguished from that, so any epoch is accepted.
        """
        partition, before = self.partition, self._get_leadership()
        epoch, known = metadata.leader_epoch, partition.metadata.leader_epoch
        if key == partition.key and key.topic_id != NO_ID and epoch is not None and known is not None and epoch < known:
            return
        partition.key, partition.metadata = key, metadata
        if self._get_leadership() != before:
            self.interrupt("the partition's leader has changed")
        elif self._session is not None and self._session[0].broker_id not in (metadata.leader, *metadata.in_sync):
            self.interrupt(f"follower {self._session[0].broker_id} is out of sync")

    def _get_leadership(self) -> object:
        return self.partition.key, self.partition.metadata.leader, self.partition.metadata.leader_epoch

    def progress(self, *, is_retiring: bool) -> PartitionProgress:
        if self._session is not None:
            self._session[0].update_completeness(self._session[1])
        partition, tail = self.partition, self.partition.tail
        state = FetchState.FETCHING if partition.reason is None else FetchState.WAITING
        return PartitionProgress(
            name=partition.local.name,
            position=partition.position,
            source_topic_id=partition.key.topic_id,
            last_timestamp_ms=None if tail is None or tail.max_timestamp_ms < 0 else tail.max_timestamp_ms,
            source_log_start=partition.log_start,
            source_last_stable=partition.last_stable,
            source_high_watermark=partition.high_watermark,
            complete_through_ms=partition.complete_ms,
            state=FetchState.RETIRING if is_retiring else FetchState.STOPPED if partition.is_stopped else state,
            reason="the topic is removed locally once it is uploaded" if is_retiring else partition.reason,
        )

    def has_fetched(self, offset: int) -> bool:
        """Return whether the log has the source's records below *offset*. Outside a session, they may have changed."""
        is_confirmed = self._session is not None and self._session[0].is_confirmed(self._session[1])
        return is_confirmed and self.partition.position >= offset and not list_refetchable_gaps(self.partition.local)

    def find_open_transaction(self) -> str | None:
        """Describe the offsets that cannot be fetched until a transaction ends, if all others are fetched."""
        start, stop = self.partition.position, self.partition.high_watermark or 0
        if start < stop and self.has_fetched(self.partition.last_stable or 0):
            return f"offsets {start} to {stop - 1} wait for an open transaction in the source"
        return None

    def find_lasting_failure(self, earlier_failures: int) -> str | None:
        """Return why a command should not wait for this partition. It waits for an attempt after *earlier_failures*."""
        reason = self.progress(is_retiring=False).reason
        if self.task is None or self.task.done():
            return reason or "the partition is no longer fetched"
        failures = self.partition.failures
        return reason if failures >= _MAX_AWAITED_FAILURES and failures != earlier_failures else None

    async def find_refetch_start(self) -> int:
        """Return where a new history starts: after what was deleted from this one, unless it may have been reused."""
        partition = self.partition
        start = max(partition.local.log.log_start, partition.first_offset)
        try:
            check = self._create_check()
            source_start = await check.leader.list_offset(partition, OffsetKind.LOG_START)
            if start <= source_start or partition.key.topic_id == NO_ID:
                return source_start
            return start if self.has_fetched(0) or await check.agrees_at_log_start() else source_start
        except NotFetchable as error:
            raise NotFetchable(f"cannot refetch {partition.key} yet: {error}") from None

    def record_unfetched(self) -> None:
        """Record the offsets that the source has deleted with their topic as a gap. Call it after `cancel`."""
        partition, logs = self.partition, self.broker.components.mirrored_logs
        stop = max(partition.last_stable or 0, partition.high_watermark or 0)
        if partition.position < stop:
            # The first append to a log sets its start.
            for offset in (stop,) if partition.local.log.log_end else (partition.start, stop):
                logs.append(partition.local, memoryview(b""), (), fetch_offset=offset, high_watermark=offset)

    def _create_check(self) -> ContinuityCheck:
        return ContinuityCheck(self.partition, self.source.get_leader(self.partition.metadata.leader), self.broker.tier)

    async def _run(self) -> None:
        partition, is_stalled = self.partition, False
        while True:
            try:
                if partition.failures and not is_stalled:
                    await asyncio.sleep(BACKOFF.delay_ms(partition.failures) / 1000)
                    await self.source.refresh()
                await self._fetch(await self._check(is_stalled=is_stalled))
            except (TierdError, OSError) as error:
                is_stalled = isinstance(error, Stalled)
                if not is_stalled and await self._handle_failure(error):
                    return

    async def _check(self, *, is_stalled: bool) -> FetchPosition:
        partition, leadership = self.partition, self._get_leadership()
        logs = self.broker.components.mirrored_logs
        check = self._create_check()
        await check.refresh_offsets()
        partition.empty_to = 0  # Not earlier, or the compacted tail of a deleted topic would be a gap.
        if not logs.has_space(partition.local):
            raise DiskFull("the local disk is full (tierd.disk.reserve.bytes); fetching resumes when space is free")
        if not logs.can_append(partition.local):
            raise NotFetchable("the local log takes no appends: the bucket is not claimed, or the disk has failed")
        position = await check.find_position()
        if await logs.refetch(partition.local, partition.log_start or 0):
            partition.tail = None
            position = await check.find_position()
        await logs.find_unknown_transactions(partition.local, partition.log_start or 0, check.read_source)
        if is_stalled:
            await check.find_compacted_tail(position.offset)
        if self._get_leadership() != leadership or self.source.is_refused:
            raise NotFetchable("the partition's leader has changed")
        return position

    async def _fetch(self, position: FetchPosition) -> None:
        """Fetch from the leader or from the follower that it prefers, and raise what interrupts that."""
        partition, clock = self.partition, self.broker.partitions.clock
        outcome: int | Exception | None = partition.metadata.leader
        started_ms = clock.monotonic_ms()
        for _ in ("leader", "follower"):
            if isinstance(outcome, int):
                fetcher = self.source.get_fetcher(outcome)
                assignment = fetcher.add(partition, position)
                self._session = fetcher, assignment
                try:
                    outcome, position = await assignment.ended, assignment.position
                finally:
                    fetcher.end(assignment, NotFetchable())
                    self._session = None
        if clock.monotonic_ms() - started_ms > _RECOVERED_MS:
            partition.failures = 0
        raise outcome if isinstance(outcome, Exception) else NotFetchable("the follower refers to another replica")

    async def _handle_failure(self, error: Exception) -> bool:
        """Return whether the partition has stopped."""
        partition, reason = self.partition, str(error)
        partition.failures += 1
        is_lasting = partition.failures > _TRANSIENT_FAILURES
        if isinstance(error, UnsupportedBatch) or (isinstance(error, CorruptBatch) and is_lasting):
            remedy = "; restart tierd when the source has repaired or deleted it"
            self._stop(reason + remedy if isinstance(error, CorruptBatch) else reason)
        elif self.source.is_refused:
            reason = self.source.error or reason
        elif isinstance(error, Truncated):
            reason = await self._stop_truncated(reason)
        if not partition.is_stopped:
            if is_lasting and self.source.should_log(reason):
                log.warning("cannot fetch: %s", reason, extra={"partition": str(partition.key)})
            partition.reason = reason
        return partition.is_stopped

    async def _stop_truncated(self, reason: str) -> str:
        """Stop durably, or return why not. A broker may still act as the leader after it has been replaced."""
        partition = self.partition
        number, epoch = partition.key.partition, partition.metadata.leader_epoch or 0
        for topic in await self.source.describe_on_each_broker(partition.key.topic):
            if (
                topic is not None
                and number in topic.partitions
                and (topic.partitions[number].leader_epoch or 0) > epoch
            ):
                return "the brokers of the source disagree about the partition's leader"
        self.state.stopped[str(partition.local.id)] = reason
        try:
            await self.state.save()
        except (TierdError, OSError) as error:
            log.error("cannot record the stop: %s", error, extra={"partition": str(partition.key)})
        self._stop(reason)
        return reason

    def _stop(self, reason: str) -> None:
        self.partition.is_stopped, self.partition.reason = True, reason
        log.error("fetching has stopped: %s", reason, extra={"partition": str(self.partition.key)})
