"""Takes the cuts of the write-ahead log (WAL), commits them, and has the tierer upload them. Event loop thread only.

`tiering/wal/writer.py` explains the whole rule and its terms. This module keeps three invariants:

- A cut is one instant. The log ends and the contributions of all `CutListener`s are read without an `await` between
  them. Otherwise a cut could have a group's offset without the records that were produced before it. All other
  work per partition runs in slices, so that thousands of partitions do not delay the clients.
- The tierer gets only durable batches, so a power failure cannot free an offset that the WAL has.
- Progress is recorded only when the tierer has confirmed the cut. Each cut is planned from the last confirmed one, so
  the cut after a failure starts at the same offsets as the failed one.

A `Cursor` (`cursor.py`) is that progress for one partition. A cut may leave out a *backlog*: batches that have piled
up, for example during an outage, and that reach the bucket in segments or in later cuts (`cursor.py`).

A sequence number is used up as soon as the tierer may have received it, because an upload that has failed or timed out
can still arrive. It is used again only if the tierer confirms that it has written nothing:

    Sequence  Batches     Result
    7         100 to 119  confirmed
    8         120 to 129  timeout; the object may or may not exist
    9         120 to 134  confirmed
    10        none        confirmed without an object, so the next cut is 10 again
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field
from functools import reduce

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.base.retry import Backoff
from tierd.broker.common.ports import CutDemands, CutListener, RemoteTier
from tierd.broker.common.tasks import iter_slices, wait_for_event
from tierd.broker.maintenance.housekeeping import Housekeeping
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.wal.cursor import Backlog, ByteLimits, Cursor, Overdue, Step, find_overdue
from tierd.remote.format.failures import is_unavailability
from tierd.remote.format.views import ClaimState
from tierd.remote.format.wal.tables import Cut, CutResult, LoggedEnd, WalSection
from tierd.status.wal import WalStatus
from tierd.storage.errors import FlushDeferred
from tierd.storage.log.file_ranges import UNLIMITED_BYTES

log = logging.getLogger(__name__)

_BACKOFF = Backoff(100, 2_000)
_LATE_MS = 5_000
"""If a cut is this much overdue, the bucket has not kept up, and the new batches count as a backlog."""
_REPORT_AFTER_FAILURES = 2
_LAST_CUT_TIMEOUT_S = 3.0
_BACKLOG_POLL_S = 1.0
_UPDATES_PER_MESSAGE = 64


class WalPaused(TierdError):
    """`tierd pause` has stopped the uploads."""


class WalCutter:
    """Takes a cut once per interval, or sooner on request. One cut is in progress at a time."""

    def __init__(
        self, partitions: PartitionManager, housekeeping: Housekeeping, tier: RemoteTier, interval_ms: int
    ) -> None:
        self.listeners: list[CutListener] = []
        self._partitions = partitions
        self._commits = housekeeping.commits
        self._space_keeper = housekeeping.space_keeper
        self._tier = tier
        self._wal_tier = tier.connect_wal(self.log_again, self.set_barrier)
        self._interval_ms = interval_ms
        self._clock = partitions.clock
        self._backlog = Backlog(self._wal_tier, housekeeping.roll, self._clock)
        self._cursors: CursorTable | None = None
        """None until the tierer has reported where the WAL ends, and again after the tierer has restarted."""
        self._lock = asyncio.Lock()
        """Held from the preparation of a cut until its result is applied."""
        self._requested = asyncio.Event()
        self._to_repeat: dict[PartitionId, None] = {}
        """The partitions that the next cut begins to log again."""
        self._sequence = 1
        """The sequence number of the next object. The tierer does not keep it, because it may restart in an upload."""
        self._needs_full_sections = True
        """Whether the next object must have all group offsets, and not only the changes."""
        self._needs_object = False
        """Whether the next cut must be written even if nothing has changed."""
        self._started_ms = self._clock.monotonic_ms()
        self._attempted_ms = self._started_ms
        """The monotonic time at which the last cut was taken."""
        self._confirmed_ms: int | None = None
        """The monotonic time at which the last confirmed cut was taken."""
        self._last_cut_ms: int | None = None
        """The wall clock time of the last confirmed cut that has an object."""
        self._failures = 0
        """The number of attempts that have failed since the last confirmed cut."""
        self._last_result = CutResult()

    # --- when cuts are taken -----------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Run until cancelled."""
        if self._cursors is None:
            self._assume_logs_are_logged()
        while True:
            await self._attempt_cut(needs_record=False)
            if self._failures:
                await asyncio.sleep(_BACKOFF.delay_ms(self._failures) / 1000)
            else:
                await self._wait_for_interval_or_request()

    def _assume_logs_are_logged(self) -> None:
        """Until its cursor opens, the WAL may have any offset of a log, so a local gap must not be declared lost."""
        for partition in self._partitions:
            if partition.id not in self._partitions.waiting:
                partition.logged_end = partition.log.log_end

    async def _wait_for_interval_or_request(self) -> None:
        wait_ms = self._attempted_ms + self._interval_ms - self._clock.monotonic_ms()
        await wait_for_event(self._requested, wait_ms / 1000)

    def request_cut(self) -> None:
        """Take the next cut as soon as the current one has ended."""
        self._requested.set()

    async def sync(self) -> TierdError | None:
        """Write a cut and the WAL record. Return the error that prevents it."""
        result = await self._attempt_cut(needs_record=True)
        if result.error is not None and not result.awaits_bucket:  # The tierer has restarted, or a file has changed.
            result = await self._attempt_cut(needs_record=True)
        if result.error is None:
            return None
        if result.is_paused:
            return WalPaused(result.error)
        if result.awaits_bucket:
            return RemoteUnavailable(result.error)
        return TierdError(result.error)

    async def catch_up(self) -> TierdError | None:
        """Like `sync`, but also wait until the backlog of that cut is in the bucket."""
        error = await self.sync()
        backlog_ends = self._backlog.list_ends()
        while error is None:
            backlog_ends = self._backlog.select_deferred(backlog_ends)
            if not backlog_ends:
                break
            await asyncio.sleep(_BACKLOG_POLL_S)
            error = await self.sync()
        return error

    async def write_last_cut(self) -> None:
        """Like `sync`, but do not let an unresponsive bucket delay the shutdown for long."""
        try:
            async with asyncio.timeout(_LAST_CUT_TIMEOUT_S):
                error = await self.sync()
        except TimeoutError:
            error = RemoteUnavailable(f"no response within {_LAST_CUT_TIMEOUT_S:.0f} s")
        if error is not None:
            log.warning("the WAL may lack the newest records until the next startup: %s", error)

    def log_again(self, parts: Iterable[PartitionId]) -> None:
        """See `WalWriter.log_again` in the tierer."""
        self._to_repeat.update(dict.fromkeys(parts))
        self.request_cut()

    async def set_barrier(self) -> int:
        """See `WalWriter.barrier` in the tierer. Return the next sequence number."""
        async with self._lock:
            if self._cursors is not None:
                self._cursors.restart_repetitions(self._sequence)
            self._needs_full_sections = True
            self._needs_object = True
            self.request_cut()
            return self._sequence

    # --- status ------------------------------------------------------------------------------------------------------
    def is_behind(self, part: PartitionId) -> bool:
        """Return whether the last confirmed cut has left out offsets of the partition."""
        return self._cursors is not None and part in self._cursors.behind

    def status(self) -> WalStatus:
        reported = self._last_result if self._failures >= _REPORT_AFTER_FAILURES else CutResult()
        return WalStatus(
            interval_ms=self._interval_ms,
            last_cut_ms=self._last_cut_ms,
            is_confirmed=self._confirmed_ms is not None,
            pending_ms=self._measure_pending_ms(),
            behind=() if self._cursors is None else self._cursors.behind,
            error=reported.error,
            awaits_bucket=reported.awaits_bucket,
        )

    def _measure_pending_ms(self) -> int:
        """Return the age of the last confirmed cut, or 0 if nothing has changed since it."""
        now_ms = self._clock.monotonic_ms()
        if self._confirmed_ms is None:
            return now_ms - self._started_ms
        may_have_changes = self._cursors is None or self._cursors.has_changes
        if may_have_changes or self._lock.locked() or self._failures:
            return now_ms - self._confirmed_ms
        return 0

    # --- one cut -----------------------------------------------------------------------------------------------------
    async def _attempt_cut(self, *, needs_record: bool) -> CutResult:
        async with self._lock:
            try:
                result = await self._take_and_write_cut(needs_record=needs_record)
            except (TierdError, OSError) as error:
                result = CutResult(error=str(error), awaits_bucket=is_unavailability(error))
            finally:
                self._space_keeper.files_in_use = frozenset()
            self._last_result = result
            self._failures = 0 if result.error is None else self._failures + 1
            if self._failures == _REPORT_AFTER_FAILURES and not result.is_paused:
                log.warning("cannot write the WAL: %s", result.error)
            return result

    async def _take_and_write_cut(self, *, needs_record: bool) -> CutResult:
        claim = self._tier.claim
        if claim.state is not ClaimState.HELD:
            return CutResult(error=claim.describe_state(), awaits_bucket=claim.awaits_bucket)
        cursors = await self._open_cursors()
        for listener in self.listeners:
            await listener.prepare_cut()

        # Step 1, the cut. Nothing may be awaited in this block.
        cut_ms = self._clock.now_ms()
        listener_demands = [listener.on_cut(is_full=self._needs_full_sections) for listener in self.listeners]
        demands = reduce(CutDemands.merge, listener_demands, CutDemands())
        is_late = self._clock.monotonic_ms() > self._attempted_ms + self._interval_ms + _LATE_MS
        plan = self._take_cut(cursors)

        # Step 2. Clients may append again from here on, but the cut no longer grows.
        self._space_keeper.files_in_use = plan.paths
        await cursors.plan(plan, demands, self._backlog, is_late=is_late)
        await self._flush(plan)

        # Steps 3 and 4, the upload and the claim check, run in the tierer.
        cut = Cut(
            sequence=self._sequence,
            cut_ms=cut_ms,
            removed=plan.removed,
            incomplete=tuple(demands.incomplete),
            offline=tuple(demands.offline),
            sections=await _collect_sections(listener_demands),
            is_full=self._needs_full_sections,
            is_forced=self._needs_object,
            needs_claim_check=demands.needs_claim_check,
            needs_record=needs_record,
        )
        self._sequence += 1
        updates = (step.update for step in plan.steps.values())
        result = await self._wal_tier.write(cut, iter_slices(updates, _UPDATES_PER_MESSAGE))

        # Step 5.
        if result.needs_open:
            self._cursors = None
        elif result.error is None:
            await self._confirm(cursors, plan, cut, result)
        elif not result.is_paused:
            await cursors.note_failure(plan)
        return result

    async def _open_cursors(self) -> CursorTable:
        """Return the cursors. For the first cut that a tierer process gets, they start at the ends in the bucket."""
        if self._cursors is None:
            stored_ends = await self._wal_tier.open()
            self._cursors = CursorTable(self._partitions, stored_ends, self._sequence)
            self._needs_full_sections = True
        return self._cursors

    def _take_cut(self, cursors: CursorTable) -> CutPlan:
        """Note the log ends. This satisfies all requests for a cut so far."""
        self._requested.clear()
        self._attempted_ms = self._clock.monotonic_ms()
        cursors.repeat(self._to_repeat, self._sequence)
        self._to_repeat = {}
        return cursors.take_cut(self._sequence)

    async def _flush(self, plan: CutPlan) -> None:
        """Make the batches of *plan* durable on the local disks.

        A log that can no longer be flushed loses its ranges in the plan, so that it does not stop the others. If a
        healthy log is not flushed, raise FlushDeferred, which fails the whole cut.
        """
        await self._commits.commit(plan.flush_ends.items())
        unflushed = {partition for partition, end in plan.flush_ends.items() if partition.log.durable_end < end}
        for partition in unflushed:
            if not (partition.log.failed or partition.is_gone):
                raise FlushDeferred(f"the flush of {partition.log.directory} is deferred")
        for cursor, step in plan.steps.items():
            if cursor.partition in unflushed:
                plan.steps[cursor] = cursor.plan_without_log()
            elif step.update.passes_gap:  # The tierer must publish the gap before it logs later offsets.
                cursor.partition.notify_tierer(self._tier)

    async def _confirm(self, cursors: CursorTable, plan: CutPlan, cut: Cut, result: CutResult) -> None:
        """Advance the cursors, and then notify the listeners, which acknowledge the waiting requests."""
        left_out = set(result.left_out)
        await cursors.confirm(plan, left_out)
        self._confirmed_ms = self._attempted_ms
        if result.position is None:  # No object was written, so its number is still free.
            self._sequence = cut.sequence
        else:
            self._last_cut_ms = cut.cut_ms
            self._needs_full_sections = False
            self._needs_object = False
        for listener in self.listeners:
            listener.on_confirmed(cursors.find_logged_end, result.position)
        has_backlog_to_log = await self._backlog.upload_deferred(left_out)
        if has_backlog_to_log:
            self.request_cut()


async def _collect_sections(listener_demands: Iterable[CutDemands]) -> tuple[WalSection, ...]:
    """Encode what the listeners have captured at the instant of the cut."""
    sections: list[WalSection] = []
    for demands in listener_demands:
        sections += demands.sections
        if demands.encode_sections is not None:
            sections += await asyncio.to_thread(demands.encode_sections)
    return tuple(sections)


# --- The cursors of all archived partitions, and which of them the next cut has to visit. Event loop thread only.
# A cut visits only the partitions that have changed, so idle ones cost nothing. A change must not be forgotten if its
# cut fails. `take_cut` therefore moves the changed partitions to `_unconfirmed`, which only `confirm` clears.
#
# `take_cut` only notes the log ends. `plan` and `confirm` do the rest in slices, between which clients are served.
_CURSORS_PER_SLICE = 200
_STEPS_PER_SLICE = 40


class CutInterrupted(TierdError):
    """A log no longer has what it had at the instant of the cut. The next cut takes a new instant."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CutPlan:
    """The state of the changed logs at the instant of a cut, and the steps that `plan` derives from it."""

    sequence: int
    log_ends: Mapping[Partition, int]
    rewinds: Mapping[Partition, int]
    """`Partition.rewinds`, where it is not 0."""
    waiting: Set[PartitionId]
    """The partitions that were not known to continue the bucket's log."""
    removed: tuple[PartitionId, ...]
    steps: dict[Cursor, Step] = field(default_factory=dict)
    flush_ends: dict[Partition, int] = field(default_factory=dict)
    """The offsets up to which logs must be durable, including internal ones."""
    paths: set[str] = field(default_factory=set)
    """The files that the steps read."""


class CursorTable:
    """Valid for one tierer process. Call `take_cut` and `plan` for each cut, and `confirm` if that has succeeded."""

    def __init__(self, partitions: PartitionManager, stored: Mapping[PartitionId, LoggedEnd], sequence: int) -> None:
        self._partitions = partitions
        self._cursors: dict[PartitionId, Cursor] = {}
        self._changed: dict[Partition, None] = {}
        """The partitions that have changed since the last `take_cut`. They add themselves."""
        self._unconfirmed: dict[Partition, None] = {}
        """The partitions of failed cuts, and those that a cut has not completed."""
        self._removed: dict[PartitionId, None] = {}
        """The partitions that have lost their cursor since the last confirmed cut."""
        self._generation = partitions.generation
        self.behind: Collection[PartitionId] = ()
        """The partitions of which the last confirmed cut has left out offsets."""
        self._follow_partitions(stored, sequence)

    @property
    def has_changes(self) -> bool:
        """Whether the WAL may lack records. A roll, an eviction or a deletion is a change that adds none."""
        changed: Iterable[Partition] = self._changed
        if self._generation != self._partitions.generation:  # A new partition does not report its changes yet.
            changed = (*changed, *(item for item in self._partitions if item.changes is None and item.log.log_end))
        is_logged = (item.deleted or (item.tiered and item.log.log_end == item.logged_end) for item in changed)
        return bool(self._unconfirmed) or not all(is_logged)

    def find_logged_end(self, part: PartitionId) -> int:
        cursor = self._cursors.get(part)
        return 0 if cursor is None else cursor.logged_end

    def repeat(self, parts: Iterable[PartitionId], sequence: int) -> None:
        """Log *parts* again, unless that has begun. No cut may be in progress."""
        for cursor in filter(None, map(self._cursors.get, parts)):
            if cursor.repetition is None:
                cursor.repeat(sequence)
                self._changed[cursor.partition] = None

    def restart_repetitions(self, sequence: int) -> None:
        """Begin the repetitions in progress again, from object *sequence* on. No cut may be in progress."""
        for cursor in self._cursors.values():
            if cursor.repetition is not None:
                cursor.repeat(sequence)

    def take_cut(self, sequence: int) -> CutPlan:
        """Note the state of the changed logs at this instant."""
        if self._generation != self._partitions.generation:
            self._follow_partitions({}, sequence)
        self._unconfirmed.update(self._changed)
        self._changed.clear()
        return CutPlan(
            sequence=sequence,
            log_ends={partition: partition.log.log_end for partition in self._unconfirmed},
            rewinds={partition: partition.rewinds for partition in self._unconfirmed if partition.rewinds},
            waiting=frozenset(self._partitions.waiting),
            removed=tuple(self._removed),
        )

    async def plan(self, plan: CutPlan, demands: CutDemands, backlog: Backlog, *, is_late: bool) -> None:
        """Select the batches of the cut. Only `confirm` records them as logged. Raise CutInterrupted."""
        cursors: list[Cursor] = []
        overdue: list[Overdue] = []
        async for partitions in iter_slices(plan.log_ends, _CURSORS_PER_SLICE):
            for cursor in filter(None, [self._begin_cut(plan, partition) for partition in partitions]):
                cursors.append(cursor)
                if not cursor.partition.is_gone:
                    overdue += find_overdue(cursor, demands, is_late=is_late)
        limits = backlog.choose_limits(overdue)
        async for piece in iter_slices(cursors, _STEPS_PER_SLICE):
            for cursor in piece:
                self._add_step(plan, cursor, limits)

    def _begin_cut(self, plan: CutPlan, partition: Partition) -> Cursor | None:
        """Return the cursor of a partition that gets a step."""
        end = plan.log_ends[partition]
        if partition.internal:  # It has no ranges, but the cut depends on its state.
            plan.flush_ends[partition] = end
        cursor = self._cursors.get(partition.id)
        has_begun = end > 0 and not (plan.waiting and partition.id in plan.waiting)
        if cursor is None or cursor.partition is not partition or not has_begun:
            return None
        cursor.begin_cut(end, plan.sequence)
        return cursor

    def _add_step(self, plan: CutPlan, cursor: Cursor, limits: ByteLimits) -> None:
        partition = cursor.partition
        if partition.rewinds != plan.rewinds.get(partition, 0):
            raise CutInterrupted(f"the log of {partition} was shortened while a WAL object was prepared")
        step = plan.steps[cursor] = self._plan_step(cursor, limits)
        for item in step.update.ranges:
            plan.paths.add(item.path)
            plan.flush_ends[partition] = item.stop

    def _plan_step(self, cursor: Cursor, limits: ByteLimits) -> Step:
        """An error in one log must not fail the cut for the others."""
        if cursor.partition.is_gone:
            return cursor.plan_without_log()
        new_bytes = limits.new.get(cursor, UNLIMITED_BYTES)
        repeated_bytes = limits.repeated.get(cursor, UNLIMITED_BYTES)
        try:
            return cursor.plan_step(new_bytes, repeated_bytes)
        except (TierdError, OSError) as error:
            self._partitions.check_disk_error(cursor.partition, error)
            return cursor.plan_failure(str(error))

    async def note_failure(self, plan: CutPlan) -> None:
        """Record that the object of *plan* may exist."""
        async for cursors in iter_slices(plan.steps, _CURSORS_PER_SLICE):
            for cursor in cursors:
                cursor.offered_end = max(cursor.offered_end, plan.steps[cursor].update.logged_end)

    async def confirm(self, plan: CutPlan, left_out: Set[PartitionId]) -> None:
        """Advance the cursors, except for the partitions that the tierer has *left_out*.

        If it is cancelled, the next cut repeats the steps of the other cursors, as after a failure.
        """
        unconfirmed: dict[Partition, None] = {}
        behind = set()
        async for cursors in iter_slices(plan.steps, _CURSORS_PER_SLICE):
            for cursor in cursors:
                is_left_out = bool(left_out) and cursor.partition.id in left_out
                if not is_left_out:
                    cursor.advance(plan.steps[cursor])
                if cursor.is_behind:
                    behind.add(cursor.partition.id)
                if is_left_out or cursor.is_behind or cursor.repetition is not None:
                    unconfirmed[cursor.partition] = None
        self._removed.clear()
        self._unconfirmed = unconfirmed
        self.behind = behind

    def _follow_partitions(self, stored: Mapping[PartitionId, LoggedEnd], sequence: int) -> None:
        """Give each archived partition a cursor, and have archived and internal ones report their changes."""
        self._generation = self._partitions.generation
        previous = self._cursors
        self._cursors = {}
        for partition in self._partitions:
            if partition.tiered:
                cursor = previous.pop(partition.id, None)
                if cursor is None or cursor.partition is not partition:
                    cursor = Cursor.open(partition, stored.get(partition.id), sequence)
                self._cursors[partition.id] = cursor
                self._removed.pop(partition.id, None)
            if not partition.tiered and not partition.internal:
                partition.changes = None
            elif partition.changes is not self._changed:
                partition.changes = self._changed
                self._changed[partition] = None
        self._removed.update(dict.fromkeys(previous))
