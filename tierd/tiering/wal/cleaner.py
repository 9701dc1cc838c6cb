"""The periodic job that releases objects of the write-ahead log (WAL), and deletes them later. Event loop thread only.

`writer.py` explains the whole rule and its terms. The job deletes an object only if all of this is true:

1. It is released (`releaser.py`).
2. It has been released for `GRACE_MS`. A restore, or a copy of the bucket, may have read the heads before the segments
   had its records. The period is measured on the monotonic clock, and begins again when the tierer restarts.
3. If it is *void*, a late upload of a fenced run that no recovery uses, it is also older than the age guard (24 hours).
4. A claim check that began within the last second shows that this run is not fenced.

An erasure or a key rotation does not wait for 2 and 3. If the bucket refuses a delete, as it does under Object Lock,
the object stays, `tierd status` reports it, and the delete is repeated a day later.

One quiet partition, whose segment takes long to close, would hold every object. The job therefore moves held records
elsewhere, after which the objects are released as usual. It never deletes an object just because it is old.

    The held objects are                                 Their records are
    older than `MAX_HOLD_MS`                             logged again, in new objects
    that old, and nothing was appended since             uploaded as segments, so that no object remains
    missing or damaged                                   logged again, which repairs the WAL from the local logs
    left from an earlier run, and the WAL is turned off  uploaded as segments
"""

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from tierd.archive.catalog.refused_deletes import REFUSED_RETRY_MS, BatchRefusal
from tierd.base.clock import format_utc
from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import counted
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.status.failures import Failure, Operation
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.fan_out import require_ownership
from tierd.tiering.sweep.wal_versions import begin_wal_purge
from tierd.tiering.wal.release_policy import GRACE_MS, MAX_HOLD_MS, Hold, HoldReason, needs_row
from tierd.tiering.wal.releaser import WalReleaser

log = logging.getLogger(__name__)

_MOVE_WITHIN_MS = 300_000
"""How long the job may take to move the records of objects that have grown old while tierd was not running."""
_UNREPORTED = (HoldReason.COPY_DISABLED, HoldReason.PAUSED)
"""The operator has asked for these."""


class _GracePeriod(NamedTuple):
    """The objects before *first* may be deleted from the monotonic time *end_ms* on."""

    end_ms: int
    first: WalPosition


class WalCleaner:
    """The periodic job that releases and deletes WAL objects.

    It also runs if the WAL is turned off, and sends no request while no object is needed or due.
    """

    def __init__(self, releaser: WalReleaser) -> None:
        self.releaser = releaser
        self.section_holds = releaser.section_holds
        self._context = releaser.context
        self._objects = releaser.objects
        self._grace_periods: deque[_GracePeriod] = deque()
        """One for each tick within the last `GRACE_MS`, oldest first."""
        self._due_before = WAL_START
        """The grace period of the objects before this position has ended."""
        self._refusal: str | None = None
        """Why the bucket has last refused a delete."""
        self._retry_ms: dict[WalPosition, int] = {}
        """The monotonic time of the next attempt for each refused delete."""
        self._overdue_hold: Hold | None = None
        """The hold on old objects that `tierd status` reports."""
        self._overdue_since_ms: int | None = None
        """The monotonic time since which each tick has found old objects held."""
        self._context.failures.add_source(self._iter_failures)
        if releaser.writer is not None:
            releaser.writer.on_written = self._record_write
            releaser.writer.keeps_row = lambda row: needs_row(row, releaser.coverage.find(row.part))

    async def tick(self) -> None:
        """Release, delete, and move overdue records. Raise `BUCKET_ERRORS`."""
        context, objects = self._context, self._objects
        if not context.held:
            return
        if objects.is_stale or objects.list_needed():
            await objects.refresh()
        await self.releaser.release_covered()
        now_ms = self._context.clock.monotonic_ms()
        self._advance_grace_periods(now_ms)
        await self.delete(self._list_deletable(now_ms))
        await self._move_overdue_records()

    def _record_write(self, position: WalPosition, size_bytes: int) -> None:
        context = self._context
        self._objects.record_write(position, size_bytes)
        with suppress(DiskFull):  # the next object repeats it
            begin_wal_purge(context.catalog, context.bucket.url, position.epoch, context.now_ms())

    def on_sweep(self) -> WalPosition:
        """Return the position before which a sweep may delete objects too, and list them again. Thread-safe."""
        self._objects.is_stale = True
        return self._due_before

    def suspect_range(self, part: PartitionId, start: int, stop: int) -> bool:
        """Replace the objects if only the WAL has some of these corrupt offsets. Return whether that is so."""
        newest = self.releaser.keeper.newest
        row = newest.state.get(part)
        if row is None:
            return False
        segments_end = self.releaser.coverage.find(part).end
        is_only_in_wal = max(start, segments_end) < min(stop, row.logged_end)
        if is_only_in_wal:
            self._objects.record_damage(newest.position, "a verification has found it or an earlier one corrupt")
        return is_only_in_wal

    # --- deleting released objects -----------------------------------------------------------------------------------
    async def delete(self, positions: Sequence[WalPosition]) -> None:
        """Check the claim, and delete the objects. The caller must know that they are released."""
        if not positions:
            return
        context = self._context
        await require_ownership(context)
        keys = [context.bucket.keys.wal_object(position) for position in positions]
        results = await context.blocking(partial(context.bucket.store.delete, keys), Priority.BACKGROUND)
        outcomes = dict(zip(positions, results, strict=True))
        refused = {position for position, outcome in outcomes.items() if outcome.refused is not None}
        self._objects.record_deletes(outcomes.keys() - refused)
        self._retry_ms |= dict.fromkeys(refused, context.clock.monotonic_ms() + REFUSED_RETRY_MS)
        if (refusal := BatchRefusal.of(outcomes.values())) is not None:
            self._record_refusal(refusal)

    def _record_refusal(self, refusal: BatchRefusal) -> None:
        if self._refusal is None:
            fields = {"key": refusal.key, "reason": refusal.why}
            log.error("the bucket refused to delete WAL objects; retrying in one day", extra=fields)
        locked = "" if refusal.until_ms is None else f"; locked until {format_utc(refusal.until_ms)}"
        self._refusal = refusal.why + locked

    def _advance_grace_periods(self, now_ms: int) -> None:
        """Begin a period for the objects that are released by now, and apply the periods that have ended."""
        self._grace_periods.append(_GracePeriod(end_ms=now_ms + GRACE_MS, first=self._objects.first))
        while self._grace_periods and self._grace_periods[0].end_ms <= now_ms:
            self._due_before = self._grace_periods.popleft().first

    def _list_deletable(self, now_ms: int) -> list[WalPosition]:
        listed = self._objects.listed
        self._retry_ms = {position: retry_ms for position, retry_ms in self._retry_ms.items() if position in listed}
        return [position for position in listed if self._is_deletable(position, now_ms)]

    def _is_deletable(self, position: WalPosition, now_ms: int) -> bool:
        is_past_grace_period = position < self._due_before
        if not is_past_grace_period:
            return False
        was_refused_recently = self._retry_ms.get(position, now_ms) > now_ms
        if was_refused_recently:
            return False
        if self._objects.is_void(position):
            return self._is_past_age_guard(position)
        return True

    def _is_past_age_guard(self, position: WalPosition) -> bool:
        """There is no deadline while the clock guard finds the local clock wrong."""
        context = self._context
        written_ms = self._objects.listed[position].modified_ms
        deadline_ms = context.clock_guard.check().deadline_ms(written_ms, context.options.age_guard_ms)
        return deadline_ms is not None and deadline_ms <= context.now_ms()

    # --- moving held records -----------------------------------------------------------------------------------------
    async def _move_overdue_records(self) -> None:
        """Apply the table in the module's docstring, and choose the hold to report."""
        old = self._list_needed_older_than(MAX_HOLD_MS)
        last_overdue = self._find_last_overdue(old)
        holds = [] if last_overdue is None else await self.releaser.list_holds(last_overdue)
        self._overdue_hold = await self._find_reported_hold(holds if old else [])
        if last_overdue is None or not holds:
            return
        is_idle = False
        if last_overdue in old:
            is_idle = await self.releaser.is_idle_since(last_overdue)
        try:
            await self.releaser.move_records(holds, as_segments=is_idle)
        except (TierdError, OSError) as error:
            log.warning("cannot roll the segments whose records are in old WAL objects; will retry: %s", error)

    def _find_last_overdue(self, old: Sequence[WalPosition]) -> WalPosition | None:
        """Return the position up to which the records should leave the objects, if there is one."""
        is_wal_turned_off = self.releaser.writer is None
        overdue = self._objects.list_needed() if is_wal_turned_off else list(old)
        last_damaged = self._objects.last_damaged
        if last_damaged is not None and last_damaged >= self._objects.first:
            overdue.append(last_damaged)
        return max(overdue, default=None)

    async def _find_reported_hold(self, holds: Sequence[Hold]) -> Hold | None:
        """A blocked hold is reported at once, and one that only needs an upload after twice `MAX_HOLD_MS`."""
        reported = [hold for hold in holds if hold.is_blocked]
        has_tried_to_move = self._track_overdue_ms(is_overdue=bool(holds)) >= _MOVE_WITHIN_MS
        if has_tried_to_move and (stuck := self._list_needed_older_than(2 * MAX_HOLD_MS)):
            reported += await self.releaser.list_holds(stuck[-1])
        return next((hold for hold in reported if hold.reason not in _UNREPORTED), None)

    def _track_overdue_ms(self, *, is_overdue: bool) -> int:
        """Return for how long this run has found old objects held."""
        if not is_overdue:
            self._overdue_since_ms = None
            return 0
        now_ms = self._context.clock.monotonic_ms()
        if self._overdue_since_ms is None:
            self._overdue_since_ms = now_ms
        return now_ms - self._overdue_since_ms

    def _list_needed_older_than(self, age_ms: int) -> list[WalPosition]:
        listed = self._objects.listed
        limit_ms = self._context.now_ms() - age_ms
        present = (position for position in self._objects.list_needed() if position in listed)
        return [position for position in present if listed[position].modified_ms <= limit_ms]

    def _iter_failures(self) -> Iterator[Failure]:
        if self._retry_ms:
            error = f"{counted(len(self._retry_ms), 'WAL object')}: {self._refusal}"
            yield Failure(operation=Operation.REFUSED_DELETE, error=error)
        if (hold := self._overdue_hold) is not None:
            state = hold.state
            yield Failure(
                operation=Operation.DELETE, error=str(hold), topic=state.topic, partition=state.part.partition
            )
