"""Takes a cut of the logs once per interval, flushes it, and has the tierer upload it. Event loop thread only."""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import reduce

from tierd.base.backoff import Backoff
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.cut_listener import CutDemands, CutListener
from tierd.broker.common.ports import RemoteTier
from tierd.broker.maintenance.housekeeping import Housekeeping
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.wal.backlog import Backlog
from tierd.broker.wal.cursor_table import CursorTable, CutPlan
from tierd.remote.status.failures import is_unavailability
from tierd.remote.status.views import ClaimState
from tierd.remote.wal.cut import Cut, CutResult, WalSection
from tierd.status.wal import WalStatus
from tierd.storage.errors import FlushDeferred

log = logging.getLogger(__name__)

_BACKOFF = Backoff(100, 2_000)
_LATE_MS = 5_000
"""If a cut is this much overdue, the bucket has not kept up, and the new batches count as a backlog."""
_REPORT_AFTER_FAILURES = 2
_LAST_CUT_TIMEOUT_S = 3.0
_BACKLOG_POLL_S = 1.0


class WalPaused(TierdError):
    """`tierd pause` has stopped the uploads."""


class WalCutter:
    """One cut is in progress at a time. After a failure, the next one repeats it under a new sequence number."""

    def __init__(
        self, partitions: PartitionManager, housekeeping: Housekeeping, tier: RemoteTier, interval_ms: int
    ) -> None:
        self.listeners: list[CutListener] = []
        self._partitions = partitions
        self._flusher = housekeeping.flusher
        self._tier = tier
        self._wal_tier = tier.connect_wal(self.log_again, self.set_barrier)
        self._interval_ms = interval_ms
        self._clock = partitions.clock
        self._backlog = Backlog(self._wal_tier, housekeeping.roll, self._clock)
        self._cursors: CursorTable | None = None
        self._lock = asyncio.Lock()
        self._requested = asyncio.Event()
        self._to_repeat: dict[PartitionId, None] = {}
        self._sequence = 1
        """That of the next object. The tierer does not keep it, because it may restart during an upload."""
        self._is_full = True
        self._is_forced = False
        self._started_ms = self._attempted_ms = self._clock.monotonic_ms()
        self._confirmed_ms: int | None = None
        """The monotonic time at which the last confirmed cut was taken."""
        self._last_cut_ms: int | None = None
        self._failures = 0
        self._last_result = CutResult()

    async def run(self) -> None:
        """Run until cancelled."""
        for partition in self._partitions if self._cursors is None else ():
            if partition.id not in self._partitions.waiting:
                partition.logged_end = partition.log.log_end  # an upper bound until its cursor opens
        while True:
            await self._attempt_cut(needs_record=False)
            if self._failures:
                await asyncio.sleep(_BACKOFF.delay_ms(self._failures) / 1000)
                continue
            wait_ms = self._attempted_ms + self._interval_ms - self._clock.monotonic_ms()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await self._requested.wait()

    def request_cut(self) -> None:
        """Take the next cut as soon as the current one has ended."""
        self._requested.set()

    async def sync(self) -> TierdError | None:
        """Write a cut and the WAL record. Return the error that prevents it."""
        result = await self._attempt_cut(needs_record=True)
        if result.error is not None and not result.awaits_bucket:  # the tierer has restarted, or a file has changed
            result = await self._attempt_cut(needs_record=True)
        if result.error is None:
            return None
        if result.is_paused:
            return WalPaused(result.error)
        return (RemoteUnavailable if result.awaits_bucket else TierdError)(result.error)

    async def catch_up(self) -> TierdError | None:
        """Like `sync`, but also wait until the backlog of that cut is in the bucket."""
        error = await self.sync()
        ends = self._backlog.list_ends()
        while error is None and (ends := self._backlog.select_deferred(ends)):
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
        self._to_repeat.update(dict.fromkeys(parts))
        self.request_cut()

    async def set_barrier(self) -> int:
        """See `WalWriter.barrier` in the tierer. Return the next sequence number."""
        async with self._lock:
            if self._cursors is not None:
                self._cursors.restart_repetitions(self._sequence)
            self._is_full = self._is_forced = True
            self.request_cut()
            return self._sequence

    def is_behind(self, part: PartitionId) -> bool:
        """Return whether the last confirmed cut has left out offsets of the partition."""
        return self._cursors is not None and part in self._cursors.behind

    def status(self) -> WalStatus:
        cursors, confirmed_ms = self._cursors, self._confirmed_ms
        is_pending = cursors is None or confirmed_ms is None or cursors.has_changes or self._lock.locked()
        age_ms = self._clock.monotonic_ms() - (self._started_ms if confirmed_ms is None else confirmed_ms)
        failed = self._last_result if self._failures >= _REPORT_AFTER_FAILURES else CutResult()
        return WalStatus(
            interval_ms=self._interval_ms,
            last_cut_ms=self._last_cut_ms,
            is_confirmed=confirmed_ms is not None,
            pending_ms=age_ms if is_pending or self._failures else 0,
            behind=() if cursors is None else cursors.behind,
            error=failed.error,
            awaits_bucket=failed.awaits_bucket,
        )

    async def _attempt_cut(self, *, needs_record: bool) -> CutResult:
        async with self._lock:
            try:
                result = await self._cut(needs_record)
            except (TierdError, OSError) as error:
                result = CutResult(error=str(error), awaits_bucket=is_unavailability(error))
            self._last_result = result
            self._failures = 0 if result.error is None else self._failures + 1
            if self._failures == _REPORT_AFTER_FAILURES and not result.is_paused:
                log.warning("cannot write the WAL: %s", result.error)
            return result

    async def _cut(self, needs_record: bool) -> CutResult:
        claim = self._tier.claim
        if claim.state is not ClaimState.HELD:
            return CutResult(error=f"the claim on the bucket is {claim.state}", awaits_bucket=claim.awaits_bucket)
        if self._cursors is None:
            self._cursors = CursorTable(self._partitions, await self._wal_tier.open(), self._sequence)
            self._is_full = True
        for listener in self.listeners:
            await listener.prepare_cut()
        cut_ms = self._clock.now_ms()
        # This is the cut. Nothing may be awaited until it is planned.
        of_listeners = [listener.on_cut(is_full=self._is_full) for listener in self.listeners]
        demands = reduce(CutDemands.merge, of_listeners, CutDemands())
        plan = self._plan(self._cursors, demands)
        await self._flush(plan)
        cut = Cut(
            sequence=self._sequence,
            cut_ms=cut_ms,
            partitions=tuple(step.update for step in plan.steps.values()),
            removed=plan.removed,
            incomplete=tuple(demands.incomplete),
            sections=await _collect_sections(of_listeners),
            is_full=self._is_full,
            is_forced=self._is_forced,
            needs_claim_check=demands.needs_claim_check,
            needs_record=needs_record,
        )
        self._sequence += 1
        result = await self._wal_tier.write(cut)
        if result.needs_open:
            self._cursors = None
        elif result.error is None:
            await self._confirm(self._cursors, plan, cut, result)
        return result

    def _plan(self, cursors: CursorTable, demands: CutDemands) -> CutPlan:
        self._requested.clear()
        now_ms = self._clock.monotonic_ms()
        is_late = now_ms > self._attempted_ms + self._interval_ms + _LATE_MS
        self._attempted_ms = now_ms
        cursors.repeat(self._to_repeat, self._sequence)
        self._to_repeat = {}
        return cursors.plan(self._sequence, demands, self._backlog, is_late=is_late)

    async def _flush(self, plan: CutPlan) -> None:
        """Make the cut durable, and drop the ranges of failed logs. Raise FlushDeferred if another one is not."""
        await self._flusher.flush_together(plan.flush_ends)
        unflushed = {partition for partition, end in plan.flush_ends.items() if partition.log.recovery_point < end}
        for partition in unflushed:
            if not (partition.log.failed or partition.deleted or partition.offline):
                raise FlushDeferred(f"the flush of {partition.log.directory} is deferred")
        for cursor, step in plan.steps.items():
            if cursor.partition in unflushed:
                plan.steps[cursor] = cursor.plan_failure(cursor.partition.log.failed or "it is deleted or offline")
            elif step.update.passes_gap:
                cursor.partition.notify_tierer(self._tier)

    async def _confirm(self, cursors: CursorTable, plan: CutPlan, cut: Cut, result: CutResult) -> None:
        left_out = set(result.left_out)
        cursors.confirm(plan, left_out)
        self._confirmed_ms = self._attempted_ms
        if result.position is None:
            self._sequence = cut.sequence
        else:
            self._last_cut_ms = cut.cut_ms
            self._is_full = self._is_forced = False
        for listener in self.listeners:
            listener.on_confirmed(cursors.find_logged_end, result.position)
        if await self._backlog.upload_deferred(left_out):
            self.request_cut()


async def _collect_sections(of_listeners: Iterable[CutDemands]) -> tuple[WalSection, ...]:
    sections: list[WalSection] = []
    for demands in of_listeners:
        sections += demands.sections
        if demands.encode_sections is not None:
            sections += await asyncio.to_thread(demands.encode_sections)
    return tuple(sections)
