"""The periodic job that releases WAL objects, and deletes them after the grace period. Event loop thread only."""

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial

from tierd.archive.catalog.refused_deletes import REFUSED_RETRY_MS, BatchRefusal
from tierd.base.clock import format_utc
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import counted
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.status.failures import Failure, Operation
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.fan_out import require_ownership
from tierd.tiering.wal.release_policy import GRACE_MS, MAX_HOLD_MS, Hold, HoldReason, needs_row
from tierd.tiering.wal.releaser import WalReleaser

log = logging.getLogger(__name__)

_UNREPORTED = (HoldReason.COPY_DISABLED, HoldReason.PAUSED)
"""The operator has asked for these."""


class WalCleaner:
    """Also runs without `remote.wal.interval.ms`. It sends no request while no object is needed or due."""

    def __init__(self, releaser: WalReleaser) -> None:
        self.releaser = releaser
        self.section_holds = releaser.section_holds
        self._context = releaser.context
        self._objects = releaser.objects
        self._releases: deque[tuple[int, WalPosition]] = deque()
        """Each value of `first`, after the monotonic time at which its grace period ends. A restart repeats that."""
        self._due_before = WAL_START
        self._refusal: str | None = None
        self._retry_ms: dict[WalPosition, int] = {}
        """The monotonic time of the next attempt for each refused delete."""
        self._overdue_hold: Hold | None = None
        self._context.failures.add_source(self._iter_failures)
        if releaser.writer is not None:
            releaser.writer.on_written = self._objects.record_write
            releaser.writer.keeps_row = lambda row: needs_row(row, releaser.coverage.find(row.part))

    async def tick(self) -> None:
        """Raises `BUCKET_ERRORS`."""
        objects = self._objects
        if not self._context.held:
            return
        if objects.is_stale or objects.list_needed():
            await objects.refresh()
        await self.releaser.release_covered()
        await self.delete(self._list_due())
        await self._move_overdue_records()

    def on_sweep(self) -> WalPosition:
        """Return the position before which objects are deletable, and look for late arrivals. Thread-safe."""
        self._objects.is_stale = True
        return self._due_before

    def suspect_range(self, part: PartitionId, start: int, stop: int) -> bool:
        """Replace the objects if only the WAL has some of these corrupt offsets. Return whether that is so."""
        newest = self.releaser.keeper.newest
        row = newest.state.get(part)
        if row is None or max(start, self.releaser.coverage.find(part).end) >= min(stop, row.logged_end):
            return False
        self._objects.record_damage(newest.position, "a verification has found it or an earlier one corrupt")
        return True

    async def delete(self, positions: Sequence[WalPosition]) -> None:
        """Delete released objects. A refused delete is repeated a day later."""
        context, bucket = self._context, self._context.bucket
        if not positions:
            return
        await require_ownership(context)
        delete = partial(bucket.store.delete, list(map(bucket.keys.wal_object, positions)))
        outcomes = dict(zip(positions, await context.blocking(delete, Priority.BACKGROUND), strict=True))
        refused = {position for position, outcome in outcomes.items() if outcome.refused is not None}
        self._objects.record_deletes(outcomes.keys() - refused)
        self._retry_ms |= dict.fromkeys(refused, context.clock.monotonic_ms() + REFUSED_RETRY_MS)
        if (refusal := BatchRefusal.of(outcomes.values())) is not None:
            if self._refusal is None:
                fields = {"key": refusal.key, "reason": refusal.why}
                log.error("the bucket refused to delete WAL objects; retrying in one day", extra=fields)
            locked = "" if refusal.until_ms is None else f"; locked until {format_utc(refusal.until_ms)}"
            self._refusal = refusal.why + locked

    def _list_due(self) -> list[WalPosition]:
        objects, now_ms = self._objects, self._context.clock.monotonic_ms()
        self._releases.append((now_ms + GRACE_MS, objects.first))
        while self._releases and self._releases[0][0] <= now_ms:
            self._due_before = self._releases.popleft()[1]
        self._retry_ms = {at: due_ms for at, due_ms in self._retry_ms.items() if at in objects.listed}
        due = (at for at in objects.listed if at < self._due_before and self._retry_ms.get(at, now_ms) <= now_ms)
        return [at for at in due if not objects.is_void(at) or self._is_past_age_guard(at)]

    def _is_past_age_guard(self, position: WalPosition) -> bool:
        context, written_ms = self._context, self._objects.listed[position].modified_ms
        deadline_ms = context.clock_guard.check().deadline_ms(written_ms, context.options.age_guard_ms)
        return deadline_ms is not None and deadline_ms <= context.now_ms()

    async def _move_overdue_records(self) -> None:
        """Move records out of the objects that are old or damaged, and out of all if the WAL is turned off."""
        releaser, objects = self.releaser, self._objects
        needed, old = objects.list_needed(), self._list_older(MAX_HOLD_MS)
        overdue = list(needed if releaser.writer is None else old)
        if objects.last_damaged is not None and objects.last_damaged >= objects.first:
            overdue.append(objects.last_damaged)
        holds = await releaser.list_holds(max(overdue)) if overdue else []
        self._overdue_hold = await self._find_reported_hold(holds if old else [])
        if not holds:
            return
        is_idle = max(overdue) in old and await releaser.is_idle_since(max(overdue))  # then no object should remain
        try:
            await releaser.move_records(holds, as_segments=is_idle)
        except (TierdError, OSError) as error:
            log.warning("cannot roll the segments whose records are in old WAL objects; will retry: %s", error)

    async def _find_reported_hold(self, holds: Sequence[Hold]) -> Hold | None:
        """A hold that only needs an upload is reported once it has lasted for twice the limit."""
        reported = [hold for hold in holds if hold.is_blocked]
        if stuck := self._list_older(2 * MAX_HOLD_MS):
            reported += await self.releaser.list_holds(stuck[-1])
        return next((hold for hold in reported if hold.reason not in _UNREPORTED), None)

    def _list_older(self, age_ms: int) -> list[WalPosition]:
        listed, limit_ms = self._objects.listed, self._context.now_ms() - age_ms
        return [at for at in self._objects.list_needed() if at in listed and listed[at].modified_ms <= limit_ms]

    def _iter_failures(self) -> Iterator[Failure]:
        if self._retry_ms:
            error = f"{counted(len(self._retry_ms), 'WAL object')}: {self._refusal}"
            yield Failure(operation=Operation.REFUSED_DELETE, error=error)
        if (hold := self._overdue_hold) is not None:
            state = hold.state
            yield Failure(
                operation=Operation.DELETE, error=str(hold), topic=state.topic, partition=state.part.partition
            )
