"""Runs `tierd copy` and `tierd evict`, and their dry runs, in the tierer. Event loop thread only."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.remote.failures import BUCKET_ERRORS, is_permanent, printable
from tierd.remote.view import Waiting, WaitReason
from tierd.remote.watched import WatchedStore
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.copying import Copying
from tierd.tiering.publish import Publisher
from tierd.tiering.retention import Retention
from tierd.tiering.state import TierState
from tierd.tiering.verbs import (
    Outcome,
    PlannedRow,
    Report,
    VerbProgress,
    VerbResult,
    VerbRow,
    outcome_of,
    unclaimed,
    with_failures,
)

_LOOK_S = 0.2
_TRIES = 3
"""So many failures in a row, the last one during the verb, and the verb says that the bucket does not answer."""
_ANSWER_S = 10
"""A bucket that says nothing for so long counts as one that does not answer."""
_STUCK = frozenset(
    {WaitReason.OPEN_TRANSACTION, WaitReason.PAUSED, WaitReason.LOST, WaitReason.UNCLEANED, WaitReason.LAG}
)
_SOON = frozenset({WaitReason.UNFLUSHED, WaitReason.CLEANING, WaitReason.EXPIRED})
"""Reasons that go by themselves, and soon."""


class Verbs:
    def __init__(self, state: TierState, copying: Copying, retention: Retention, publisher: Publisher) -> None:
        self._state = state
        self._copying = copying
        self._retention = retention
        self._publisher = publisher

    # --- dry runs ----------------------------------------------------------------------------------------------------
    async def plan_copy(self, *, roll: bool = False) -> VerbResult:
        """Return what `copy` would upload now. With *roll*, treat the active segments as closed."""
        if (refused := unclaimed(self._state.claim)) is not None:
            return refused
        rows = []
        for view in self._state.views.values():
            if segments := (*self._copying.mends(view.id), *self._copying.plan(view.id, roll=roll).segments):
                rows.append(_planned(view, segments))
        return await self._dry_run_result(rows, self._left())

    async def plan_evict(self) -> VerbResult:
        """Return what `evict` would delete now."""
        if (refused := await self._may_not_evict()) is not None:
            return refused
        rows, damaged = [], []
        try:
            for view in list(self._state.views.values()):
                segments, fault = await self._retention.evictable(view.id)
                if fault is not None:
                    damaged.append(self._row(view, Waiting(WaitReason.LOST, fault)))
                if segments:
                    rows.append(_planned(view, segments))
        except BUCKET_ERRORS as error:
            return VerbResult(outcome=outcome_of(error), detail=printable(str(error)))
        return await self._dry_run_result(rows, damaged)

    async def _dry_run_result(self, rows: list[PlannedRow], left: list[VerbRow]) -> VerbResult:
        """An unresponsive bucket changes only the outcome, not the plan."""
        outcome, detail = _lost_or_done(left)
        if not await self._answers():
            outcome, detail = Outcome.UNAVAILABLE, self._state.claim_status.why_not_owned
        return VerbResult(
            outcome=outcome,
            detail=detail,
            segments=sum(row.segments for row in rows),
            bytes=sum(row.bytes for row in rows),
            left=tuple(left),
            planned=tuple(rows),
        )

    async def _answers(self) -> bool:
        try:
            async with asyncio.timeout(_ANSWER_S):
                return await self._state.ownership.verify()
        except TimeoutError:
            return False

    # --- copy --------------------------------------------------------------------------------------------------------
    async def copy(self, *, wait: bool, timeout_ms: int | None, report: Report) -> VerbResult:
        """Copy all that may be copied now. Without *wait* it is only queued; a timeout leaves it queued. With it the
        bucket's heads and topic files follow: who reads the bucket alone sees what was copied."""
        refused = unclaimed(self._state.claim)
        if refused is not None:
            return refused
        before = {part: self._copying.failures(part) for part in self._state.views}
        ends = {part: view.active_base for part, view in self._state.views.items()}  # what closes later is not for it
        begun = self._copying.totals.segments, self._copying.totals.bytes
        self._copying.hurry()
        if not wait:
            return VerbResult(outcome=Outcome.DONE)
        done = asyncio.Event()
        self._copying.totals.finished.append(done.set)
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                outcome, detail = await self._until_copied(before, ends, begun, done, report)
                if outcome in (Outcome.DONE, Outcome.PINNED):
                    outcome, detail = await self._publish() or (outcome, detail)
        except TimeoutError:
            outcome, detail = self._not_done(ends, f"not done after {timeout_ms} ms")
        finally:
            self._copying.totals.finished.remove(done.set)
        totals, left = self._copying.totals, self._left()
        if outcome is Outcome.DONE:  # a loss may have been found while the heads were written
            outcome, detail = _lost_or_done(left)
        result = VerbResult(
            outcome=outcome,
            detail=detail,
            segments=totals.segments - begun[0],
            bytes=totals.bytes - begun[1],
            left=tuple(left),
        )
        return with_failures(result, self._state.failures.current())

    async def _publish(self) -> tuple[Outcome, str] | None:
        """Write pending heads and topic files. Returns the outcome if that fails."""
        for _ in range(_TRIES):
            # Shielded: a timeout must not abandon a head that is being written.
            error = await asyncio.shield(asyncio.ensure_future(self._publisher.flush()))
            if error is None:
                return None
            if (refused := unclaimed(self._state.claim)) is not None:
                return refused.outcome, refused.detail
            if is_permanent(error):
                break
        assert error is not None
        return outcome_of(error), f"a partition head or topic file is not in the bucket: {printable(str(error))}"

    async def _until_copied(
        self,
        before: dict[PartitionId, int],
        ends: dict[PartitionId, int],
        begun: tuple[int, int],
        done: asyncio.Event,
        report: Report,
    ) -> tuple[Outcome, str]:
        while True:
            refused = unclaimed(self._state.claim)
            if refused is not None:
                return refused.outcome, refused.detail
            busy = self._busy(ends)
            self._report(busy, begun, report)
            broken = [part for part in busy if self._fails(part, before.get(part, 0))]
            if busy and len(broken) == len(busy):
                return self._verdict(broken[0])
            if not busy:
                stuck = [row for row in self._left() if row.waiting.reason in _STUCK]
                return (Outcome.PINNED, stuck[0].waiting.detail) if stuck else (Outcome.DONE, "")
            done.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_LOOK_S):
                    await done.wait()

    def _fails(self, part: PartitionId, before: int) -> bool:
        """Again and again, this time too: the pauses after earlier failures are long, and nobody waits for another."""
        failures = self._copying.failures(part)
        return failures > before and (failures >= _TRIES or self._copying.needs_operator(part))

    def _not_done(self, ends: dict[PartitionId, int], detail: str) -> tuple[Outcome, str]:
        """The time is over: because of the bucket, when nothing that is left to do gets an answer from it."""
        busy = self._busy(ends)
        errors = [self._copying.error(part) for part in busy]
        away = next((error for error in errors if isinstance(error, RemoteUnavailable)), None)
        if away is not None and all(isinstance(error, RemoteUnavailable) for error in errors):
            return Outcome.UNAVAILABLE, f"{detail}: {away}"
        store = self._state.bucket.store
        if busy and isinstance(store, WatchedStore) and store.calls.silent_ms >= 1000 * _ANSWER_S:
            silent = f"the bucket has not answered for {store.calls.silent_ms // 1000} s"
            return Outcome.UNAVAILABLE, f"{detail}: {store.calls.refusal or silent}"
        return Outcome.TIMEOUT, detail

    def _verdict(self, part: PartitionId) -> tuple[Outcome, str]:
        error = self._copying.error(part)
        return outcome_of(error), printable(str(error))

    def _busy(self, ends: dict[PartitionId, int]) -> list[PartitionId]:
        """Partitions that have something to be copied now, or in a moment, below their *ends*."""
        return [part for part in self._state.views if self._is_busy(part, ends.get(part, 0))]

    def _is_busy(self, part: PartitionId, end: int) -> bool:
        plan = self._copying.plan(part)
        if self._copying.mends(part) or any(segment.base < end for segment in plan.segments):
            return True
        soon = plan.waiting is not None and plan.waiting.reason in _SOON
        return soon and any(segment.base < end for segment in self._copying.uncopied(part))

    def _report(self, busy: list[PartitionId], begun: tuple[int, int], report: Report) -> None:
        todo = [segment for part in busy for segment in self._copying.plan(part).segments]
        totals = self._copying.totals
        segments, size = totals.segments - begun[0], totals.bytes - begun[1]
        report(VerbProgress(segments, segments + len(todo), size, size + sum(one.size_bytes for one in todo)))

    def _left(self) -> list[VerbRow]:
        """Partitions with a closed segment that is not in the bucket, or is not any more."""
        rows = []
        for part, view in self._state.views.items():
            waiting = self._copying.waiting(part)
            if waiting is None or waiting.reason in (WaitReason.ACTIVE, WaitReason.UNTIERED):
                continue
            if waiting.reason is not WaitReason.LOST and not self._copying.uncopied(part):
                continue
            rows.append(self._row(view, waiting))
        return rows

    def _row(self, view: PartitionView, waiting: Waiting) -> VerbRow:
        row = self._state.catalog.partition(view.id)
        return VerbRow(view.id, view.name.topic, row.copied_to if row else None, waiting)

    # --- evict -------------------------------------------------------------------------------------------------------
    async def evict(self, report: Report) -> VerbResult:
        """Drop every local segment whose copy is committed and checked, whatever local retention says."""
        refused = await self._may_not_evict()
        if refused is not None:
            return refused
        segments = size = 0
        try:
            for part in list(self._state.views):
                evicted = await self._retention.evict_now(part)
                segments, size = segments + evicted.segments, size + evicted.bytes
                report(VerbProgress(segments, segments, size, size))
        except BUCKET_ERRORS as error:
            return VerbResult(outcome=outcome_of(error), detail=printable(str(error)), segments=segments, bytes=size)
        left = tuple(self._left())
        outcome, detail = _lost_or_done(left)
        return VerbResult(outcome=outcome, detail=detail, segments=segments, bytes=size, left=left)

    async def _may_not_evict(self) -> VerbResult | None:
        refused = unclaimed(self._state.claim)
        if refused is not None:
            return refused
        trouble = self._retention.trouble()
        if trouble is not None:
            return VerbResult(outcome=Outcome.FAILED, detail=trouble)
        if not await self._state.ownership.verify():
            silent = VerbResult(outcome=Outcome.UNAVAILABLE, detail=self._state.claim_status.why_not_owned)
            return unclaimed(self._state.claim) or silent
        return None


def _lost_or_done(left: Sequence[VerbRow]) -> tuple[Outcome, str]:
    """What the bucket has lost keeps the disk from being emptied: it must not end as if all were well."""
    lost = next((row.waiting.detail for row in left if row.waiting.reason is WaitReason.LOST), None)
    return (Outcome.DONE, "") if lost is None else (Outcome.PINNED, lost)


def _planned(view: PartitionView, segments: Sequence[SegmentView]) -> PlannedRow:
    size_bytes = sum(one.size_bytes for one in segments)
    return PlannedRow(view.id, view.name.topic, segments[0].base, segments[-1].next_base, len(segments), size_bytes)
