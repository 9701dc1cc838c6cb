"""Periodic work on the local logs: flushes, rolls, checkpoints and retention of local-only partitions.

State changes happen on the event loop; only fsync and unlink run in a thread.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from tierd.base.clock import Clock
from tierd.base.clock_guard import ClockGuard, ClockVerdict
from tierd.base.deadlines import Deadlines
from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.counters import Counters
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import iter_yielding, wait_for_event
from tierd.broker.maintenance.group_commit import GroupCommitter, LogFlusher
from tierd.broker.maintenance.space_keeper import SpaceKeeper, expired_segments, log_start_after_retention
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.storage.logdir.log_directory import FREQUENT_CHECKPOINTS, RARE_CHECKPOINTS
from tierd.storage.retention import has_zero_size_limit

log = logging.getLogger(__name__)

BUSY_TICK_S = 0.25
"""Interval while there are appends. It bounds how soon a closed segment is flushed and reported to the tierer."""
_TICK_PER_PARTITION_S = 0.002
"""A step visits each partition with appends, so many of them lengthen that interval, up to `_LOW_SPACE_TICK_S`."""
IDLE_TICK_S = 5.0
_LOW_SPACE_TICK_S = 1.0
"""Refused and throttled writes wait for the removal of evicted files."""
FREQUENT_MS, RARE_MS = 5_000, 60_000
"""Kafka checkpoints high watermarks every 5 s, and recovery points and log start offsets every 60 s."""
JOURNAL_MS = 60_000
"""A commit journal that does not fill is emptied at this interval, so that it does not keep deleted records."""
ROLL_CHECK_MS = 10_000
"""Segments roll at their deadline. At this interval, postponed rolls are retried and changed settings are applied."""
EXPIRY_CHECK_MS = 600_000
"""Kafka's interval for expiring idle producers. The expiration time is used instead if it is shorter."""
PRODUCER_EXPIRY_MS = 86_400_000
_PARTITIONS_PER_YIELD = 100


class Housekeeping:
    """The background task that flushes, rolls and checkpoints local logs, and applies retention to local-only ones.

    It runs periodically, and `appended` also wakes it. Event loop thread only.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        tier: RemoteTier | None,
        clock: Clock,
        clock_guard: ClockGuard,
        space_keeper: SpaceKeeper,
        counters: Counters,
        *,
        retention_check_ms: int = 30_000,
        producer_expiry_ms: int = PRODUCER_EXPIRY_MS,
    ) -> None:
        self._partitions = partitions
        self._tier = tier
        self._clock = clock
        self._clock_guard = clock_guard
        self.space_keeper = space_keeper
        self._retention_check_ms = retention_check_ms
        self._producer_expiry_ms = producer_expiry_ms
        self._thread = ThreadPoolExecutor(1, "flush")
        self.flusher = LogFlusher(tier, lambda partition: self._dirty.setdefault(partition))
        opened = filter(None, (data_dir.directory for data_dir in partitions.data_dirs))
        self.commits = GroupCommitter(opened, self.flusher, counters, self.appended, self.fail)
        self._dirty: dict[Partition, None] = {}
        self._grown: dict[Partition, None] = {}
        """The partitions that have been dirty since the last retention check."""
        self._stopped = asyncio.Event()
        self._wakeup = asyncio.Event()
        self._stale_checkpoints: set[tuple[str, ...]] = set()
        """Groups of checkpoint files that may have to be written."""
        self._due = {"journal": clock.monotonic_ms() + JOURNAL_MS}
        self._rolls = DuePartitions(partitions, clock, partial(roll_deadline_ms, has_tier=tier is not None))
        self._expiries = DuePartitions(partitions, clock, partial(retention_deadline_ms, has_tier=tier is not None))
        self._fatal: BaseException | None = None
        self.on_append: Callable[[Partition], None] = lambda partition: None

    def appended(self, partition: Partition) -> None:
        """Wake waiting fetches and mark the partition for the next step. It is called after every append."""
        self.on_append(partition)
        if not self._dirty:
            self._wakeup.set()
        self._dirty[partition] = None
        partition.wake()

    def produced(self, partition: Partition) -> None:
        """Like `appended`, but wake no fetch for records that it cannot see yet. Their commit does that."""
        if partition.log.high_watermark == partition.log.log_end:
            self.appended(partition)
        else:
            partition.mark_changed()

    def _mark_checkpoints_stale(self) -> None:
        self._stale_checkpoints |= {FREQUENT_CHECKPOINTS, RARE_CHECKPOINTS}

    def stop(self) -> None:
        """Make `run` return."""
        self._stopped.set()
        self._wakeup.set()

    def fail(self, error: BaseException) -> None:
        """Make `run` raise *error*, which terminates the daemon."""
        self._fatal = self._fatal or error
        self.stop()

    async def run(self) -> None:
        """Run until `stop` is called. An unexpected exception must terminate the daemon."""
        self._dirty.update(dict.fromkeys(self._partitions))  # A crash may have left closed segments unflushed.
        try:
            while not self._stopped.is_set():
                tick_s = min(len(self._dirty) * _TICK_PER_PARTITION_S, _LOW_SPACE_TICK_S)
                await self.step()
                if not self._dirty and not self._stopped.is_set():
                    self._wakeup.clear()
                    await wait_for_event(self._wakeup, self._choose_idle_s())
                if self._dirty:
                    await wait_for_event(self._stopped, max(tick_s, BUSY_TICK_S))
        finally:
            await self._partitions.log_starts.drain()
            await self.commits.close()
            self.space_keeper.close()
            self.flusher.close()
            self._thread.shutdown(wait=True)
        if self._fatal is not None:
            raise self._fatal

    def _choose_idle_s(self) -> float:
        """Return how long to sleep without appends. Rolls with nearly the same deadline share a step."""
        is_low = any(data_dir.low_space is not None for data_dir in self._partitions.data_dirs)
        tick_s = _LOW_SPACE_TICK_S if is_low else IDLE_TICK_S
        if (deadline_ms := self._rolls.next_deadline_ms) is None:
            return tick_s
        return min(tick_s, max(BUSY_TICK_S, (deadline_ms - self._clock.now_ms()) / 1000))

    async def step(self) -> None:
        """Do all work that is due."""
        dirty, self._dirty = self._dirty, {}
        dirty.update(dict.fromkeys(await self.space_keeper.step()))
        self._rolls.mark(dirty)
        find_due = self._rolls.due if self._is_due("rolls", ROLL_CHECK_MS) else self._rolls.newly_due
        dirty.update(dict.fromkeys(await self._roll_old(await find_due())))
        if self._is_due("producers", min(EXPIRY_CHECK_MS, self._producer_expiry_ms)):
            await self._expire_producers()
        if dirty:
            self._mark_checkpoints_stale()
            self._expiries.mark(dirty)
            self._grown.update(dirty)
        await self.flush(dirty)
        if self._is_due("retention", self._retention_check_ms):
            expiring = await self._expiries.due()
            await self._roll_expired(expiring)
            await self._apply_retention(expiring)
            await self._report_growth()
        if self._is_due("journal", JOURNAL_MS):
            self.commits.empty_quiet_journals()
        await self._checkpoint()
        for directory in self._partitions.directories:
            await self._in_thread(directory.purge)

    async def _checkpoint(self) -> None:
        for files, every_ms in ((FREQUENT_CHECKPOINTS, FREQUENT_MS), (RARE_CHECKPOINTS, RARE_MS)):
            if files in self._stale_checkpoints and self._is_due(files[0], every_ms):
                self._stale_checkpoints.discard(files)
                for directory in self._partitions.directories:
                    await self._in_thread(directory.checkpoint_job(files))

    async def roll(self, parts: Collection[PartitionId] | None = None) -> int:
        """Roll and flush the non-empty active segments of the partitions *parts*, or of all tiered partitions.

        Return the number of segments closed. Raise DiskFull or OSError.
        """
        rolled = []
        async for partition in iter_yielding(list(self._partitions), _PARTITIONS_PER_YIELD):
            is_selected = partition.tiered if parts is None else partition.id in parts
            if is_selected and not partition.deleted and partition.log.roll():
                self._dirty[partition] = None
                rolled.append(partition)
        await self.flush(rolled)
        return len(rolled)

    async def catch_up(self) -> None:
        """Flush the closed segments of all tiered partitions now, and report them to the tierer."""
        await self.flush([partition for partition in self._partitions if partition.tiered])

    def report_active_segments(self) -> None:
        """Report the log end of every tiered partition to the tierer, which normally hears only of closed segments."""
        for partition in self._partitions:
            if partition.tiered and not partition.deleted and not partition.offline and partition.log.size_bytes:
                partition.notify_tierer(self._tier)

    async def _report_growth(self) -> None:
        """Size limits count the active segment, so the tierer must not wait for its roll."""
        grown, self._grown = self._grown, {}
        async for partition in iter_yielding(grown, _PARTITIONS_PER_YIELD):
            if partition.has_unreported_growth:
                partition.notify_tierer(self._tier)

    async def flush(self, partitions: Iterable[Partition]) -> None:
        """Flush closed segments and notify the tierer. Then commit the rest, if the topic's settings require that."""
        partitions = list(partitions)
        await self.flusher.flush(partitions)
        now_ms, due = self._clock.monotonic_ms(), []
        for partition in partitions:
            local_log = partition.log
            if local_log.durability.flush_due(now_ms):
                due.append((partition, local_log.log_end))
            elif local_log.settings.flush_ms is not None and local_log.durable_end < local_log.log_end:
                self._dirty[partition] = None  # flush.ms can expire without another append.
        await self.commits.commit(due)

    async def _roll_old(self, partitions: Iterable[Partition]) -> list[Partition]:
        """Roll the active segments that are too old, and return the partitions that need a flush."""
        unflushed = []
        now_ms = self._clock.now_ms()
        async for partition in iter_yielding(partitions, _PARTITIONS_PER_YIELD):
            try:
                rolled = partition.log.maybe_roll(now_ms) or (
                    self._exceeds_archive_age(partition, now_ms) and partition.log.roll()
                )
            except (TierdError, OSError) as error:
                self._partitions.handle_error(partition, error, "cannot roll segment")
                continue
            # The flush settings may have changed.
            if rolled or partition.log.durability.flush_due(self._clock.monotonic_ms()):
                unflushed.append(partition)
        return unflushed

    async def _roll_expired(self, partitions: Iterable[Partition]) -> None:
        """Roll the active segments that retention is due to delete, because retention removes only closed segments."""
        now_ms = self._clock_guard.expiry_time_ms()
        rolled = []
        async for partition in iter_yielding(partitions, _PARTITIONS_PER_YIELD):
            tiered = self._tier is not None and partition.tiered
            if partition.is_gone or (partition.remote is not None and not tiered):
                continue
            try:
                if partition.log.roll_if_expired(now_ms, partition.copied_to, tiered=tiered):
                    rolled.append(partition)
            except (TierdError, OSError) as error:
                self._partitions.handle_error(partition, error, "cannot roll segment")
        if rolled:
            self._mark_checkpoints_stale()
            await self.flush(rolled)

    async def _expire_producers(self) -> None:
        now_ms = self._clock_guard.expiry_time_ms(self._producer_expiry_ms)
        async for partition in iter_yielding(self._partitions, _PARTITIONS_PER_YIELD):
            partition.log.expire_producers(now_ms, self._producer_expiry_ms)

    def _exceeds_archive_age(self, partition: Partition, now_ms: int) -> bool:
        """Return whether tierd.archive.max.age.ms requires a roll. No roll is required while a closed segment still
        awaits upload."""
        limit_ms, copied_to = partition.log.settings.archive_roll_ms, partition.copied_to
        if self._tier is None or not partition.tiered or limit_ms is None or copied_to == partition.log.log_end:
            return False
        active, first_ms = partition.log.active_view(), partition.log.active_first_append_ms
        if active is None or first_ms is None:
            return False
        awaits_upload = partition.log.segment_count > 1 and (copied_to is None or copied_to < active.base)
        return not awaits_upload and now_ms - first_ms > limit_ms

    async def _apply_retention(self, partitions: Iterable[Partition]) -> None:
        """Apply retention to partitions that have no remote storage."""
        verdict = self._clock_guard.check()
        moving: dict[Partition, int] = {}
        async for partition in iter_yielding(partitions, _PARTITIONS_PER_YIELD):
            if partition.is_gone or partition.remote is not None:
                continue
            if self._tier is not None and partition.tiered:
                continue
            try:
                view = partition.view()
                start = await self._validated_log_start(partition, verdict)
                if start > view.log_start:
                    moving[partition] = start
                # It was still active when the log start offset passed it.
                elif view.closed and view.closed[0].next_base <= start:
                    await self._in_thread(partition.log.start_moved(start))
            except (TierdError, OSError) as error:
                self._partitions.handle_error(partition, error, "cannot apply retention")
        await self._move_log_starts(moving)

    async def _validated_log_start(self, partition: Partition, verdict: ClockVerdict) -> int:
        """Return the log start offset after retention, validating the segments that would be deleted."""
        view = partition.view()
        start = log_start_after_retention(view, verdict.now_ms, verdict)
        expiring = [segment for segment in view.closed if view.log_start < segment.next_base <= start]
        if not await partition.validate_expiring(expiring) or partition.is_gone:
            return view.log_start
        return min(start, log_start_after_retention(partition.view(), verdict.now_ms, verdict))

    async def _move_log_starts(self, targets: Mapping[Partition, int]) -> None:
        failed = await self._partitions.log_starts.move(targets) if targets else {}
        for partition, start in targets.items():
            if partition in failed:
                self._partitions.handle_error(partition, failed[partition], "cannot apply retention")
            elif not partition.is_gone:
                log.info("retention moved the log start", extra={"partition": str(partition), "log_start": start})
                self._mark_checkpoints_stale()

    async def _in_thread(self, work: Callable[[], object]) -> None:
        """Run *work* in the flush thread. Disk errors are only logged, because the next tick retries."""
        try:
            await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except (DiskFull, OSError) as error:
            log.error("housekeeping failed", extra={"why": str(error)})

    def _is_due(self, job_name: str, every_ms: int) -> bool:
        now = self._clock.monotonic_ms()
        if now < self._due.get(job_name, 0):
            return False
        self._due[job_name] = now + every_ms
        return True


# --- Finds the partitions in which a roll or retention may be due, without visiting the idle ones.
# A deadline is a lower bound: it ignores what can only delay the work, such as a pending upload. It therefore stays
# valid until the partition is appended to or its settings change.
_RESCAN_MS = 3_600_000
"""All deadlines are computed again at this interval, because a repair can change the timestamps of a segment."""


class DuePartitions:
    """The partitions whose deadline has passed. Event loop thread only.

    *deadline_ms* receives a partition and the clock, and returns a wall clock time, or None for never.
    """

    def __init__(
        self, partitions: PartitionManager, clock: Clock, deadline_ms: Callable[[Partition, Clock], int | None]
    ) -> None:
        self._partitions = partitions
        self._clock = clock
        self._deadline_ms = deadline_ms
        self._deadlines = Deadlines[Partition]()
        self._changed: dict[Partition, None] = {}
        self._overdue: dict[Partition, None] = {}
        self._generation: int | None = None
        self._rescan_ms = 0

    def mark(self, partitions: Iterable[Partition]) -> None:
        """Have the deadlines of *partitions* computed again."""
        self._changed.update(dict.fromkeys(partitions))

    @property
    def next_deadline_ms(self) -> int | None:
        """The time at which `newly_due` has to be called next, unless a partition is marked before."""
        return self._deadlines.earliest_ms

    async def due(self) -> list[Partition]:
        """Return the partitions that are due. Each is returned again until its deadline has moved."""
        if self._generation != self._partitions.generation or self._clock.monotonic_ms() >= self._rescan_ms:
            self._generation, self._rescan_ms = self._partitions.generation, self._clock.monotonic_ms() + _RESCAN_MS
            self._deadlines, self._changed = Deadlines(), dict.fromkeys(self._partitions)
        self.mark(self._overdue)
        self._overdue = {}
        return await self.newly_due()

    async def newly_due(self) -> list[Partition]:
        """Like `due`, but consider only the partitions that were marked, or whose deadline has just passed."""
        self.mark(self._deadlines.pop_due(self._clock.now_ms()))
        changed, self._changed = self._changed, {}
        due = [
            partition async for partition in iter_yielding(changed, _PARTITIONS_PER_YIELD) if self._is_due(partition)
        ]
        self._overdue.update(dict.fromkeys(due))
        return due

    def _is_due(self, partition: Partition) -> bool:
        """Return whether the partition is due now. If not, record its deadline."""
        try:
            deadline_ms = None if partition.is_gone else self._deadline_ms(partition, self._clock)
        except TierdError, OSError:
            return True  # the work that is due meets the same error and handles it
        if deadline_ms is not None and deadline_ms <= self._clock.now_ms():
            return True
        self._deadlines.set(partition, deadline_ms)
        return False


def roll_deadline_ms(partition: Partition, clock: Clock, *, has_tier: bool) -> int | None:
    """Return the earliest time at which the active segment may have to be rolled or flushed because of its age."""
    local_log, settings = partition.log, partition.log.settings
    if local_log.durability.flush_due(clock.monotonic_ms()) or (
        settings.flush_ms is not None and local_log.durable_end < local_log.log_end
    ):
        return clock.now_ms()
    first_ms = local_log.active_first_append_ms
    limits_ms = settings.roll_ms, settings.archive_roll_ms if has_tier and partition.tiered else None
    return None if first_ms is None else _earliest((first_ms + 1, limit_ms) for limit_ms in limits_ms)


def retention_deadline_ms(partition: Partition, clock: Clock, *, has_tier: bool) -> int | None:
    """Return the earliest time at which retention may roll the active segment or delete an untiered one."""
    settings, active = partition.log.settings, partition.log.active_view()
    segments, is_tiered = [] if active is None else [active], has_tier and partition.tiered
    if active is not None and has_zero_size_limit(settings, tiered=is_tiered):
        return clock.now_ms()
    if not is_tiered and partition.remote is None:
        view = partition.view()
        if (view.closed and view.closed[0].next_base <= view.log_start) or expired_segments(view, clock.now_ms()):
            return clock.now_ms()
        segments += view.closed
    limits = [(segment.age_anchor_ms, settings.retention_ms) for segment in segments if settings.deletes]
    if active is not None and is_tiered and not settings.remote_log_copy_disable:
        limits.append((active.append_ms, settings.local_retention_ms))
    return _earliest(limits)


def _earliest(limits: Iterable[tuple[int, int | None]]) -> int | None:
    """Return the earliest end of the periods, each given by its start and its length, which is None if unlimited."""
    return min((start_ms + length_ms for start_ms, length_ms in limits if length_ms is not None), default=None)


# --- Uploads the records that a request is about to delete, so that `tierd.delete.delay.ms` covers them too.
# A deletion waits for as long as the uploads make progress. It proceeds without them if the bucket is unreachable, so
# an outage does not keep an operator from freeing the disk. Event loop thread only.
_CUT_TIMEOUT_S = 10


@dataclass(frozen=True, slots=True)
class DeletionUploader:
    housekeeping: Housekeeping
    tier: RemoteTier | None
    write_cut: Callable[[], Awaitable[object]] | None
    """Writes a cut of the write-ahead log, if there is one. A segment with a committed transaction waits for it."""

    async def upload(self, ends: Mapping[Partition, int], *, is_last_attempt: bool = True) -> None:
        """Upload the segments that have offsets below *ends*. A failure of the last attempt is logged."""
        pending = {partition: end for partition, end in ends.items() if _needs_upload(partition, end)}
        if self.tier is None or not pending:
            return
        try:
            reasons = await self._upload(self.tier, pending)
        except (TierdError, OSError) as error:
            reasons = {partition.id: str(error) for partition in pending}
        for partition in pending if is_last_attempt else ():
            if partition.id in reasons:
                fields = {"partition": str(partition), "why": reasons[partition.id]}
                log.warning("deleting records that could not be uploaded, so they cannot be recovered", extra=fields)

    async def _upload(self, tier: RemoteTier, ends: Mapping[Partition, int]) -> Mapping[PartitionId, str]:
        # An active segment that keeps a record is uploaded later, with the deleted ones.
        await self.housekeeping.roll({partition.id for partition, end in ends.items() if end >= partition.log.log_end})
        await self.housekeeping.flush(ends)
        if self.write_cut is not None and any(partition.log.uncut_start is not None for partition in ends):
            with suppress(TimeoutError):
                async with asyncio.timeout(_CUT_TIMEOUT_S):
                    await self.write_cut()
        for partition in ends:
            partition.notify_tierer(tier)
        return await tier.upload_now({partition.id: end for partition, end in ends.items()})


def _needs_upload(partition: Partition, end: int) -> bool:
    settings = partition.log.settings
    is_delayed = partition.tiered and settings.is_uploaded and settings.tierd_delete_delay_ms > 0
    return is_delayed and not partition.is_gone and end > max(partition.copied_to or 0, partition.log.log_start)
