"""Drives the start of a run from the loop.

The claim is held at once, pending while the bucket is unreachable or returns errors, and lost only when the bucket
turns out to belong to another owner or another archive.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from tierd.base.backoff import Backoff
from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused, TierdError
from tierd.remote import owner
from tierd.remote.errors import (
    BucketFull,
    ConditionalWritesRejected,
    EpochTaken,
    NotFound,
    PreconditionFailed,
    RequestRefused,
)
from tierd.remote.failures import BUCKET_ERRORS, is_permanent, printable
from tierd.remote.view import Claim, ClaimState
from tierd.tiering.catalog import HELD_EPOCH
from tierd.tiering.opening import ArchiveMissing, Survey, Surveyed
from tierd.tiering.options import OpenRequest
from tierd.tiering.ownership import pending_detail
from tierd.tiering.runs import (
    Run,
    claim_of,
    new_run,
    note_run,
    noted_run,
    remember_unclaimed,
    unvouched,
    vouched,
    why_lost,
)

log = logging.getLogger(__name__)

Result = TypeVar("Result")

_LOOK_S = 0.1
_RACES = 5
_TRANSIENT = (RemoteUnavailable, NotFound, PreconditionFailed)
_NO_EVIDENCE_OF_OWNER = (*BUCKET_ERRORS, EpochTaken, ArchiveMissing, ConditionalWritesRejected)
"""Errors after which a pending claim stays pending. After EpochTaken, the next survey shows the other owner."""


@dataclass(frozen=True, slots=True)
class Taken:
    """How a start ended: the claim now, the run behind it, and segments to delete once we own the bucket."""

    claim: Claim
    run: Run
    surveyed: Surveyed | None


class Claiming:
    """One start. `begin` gives the claim to answer with; *on_settled* gets the later one if that was pending."""

    def __init__(
        self,
        survey: Survey,
        request: OpenRequest,
        *,
        silence_ms: int,
        retry_ms: int,
        blocking: Callable[[Callable[[], object]], Awaitable[object]],
        on_settled: Callable[[Taken], None],
        on_error: Callable[[TierdError, int | None], None] = lambda error, epoch: None,
    ) -> None:
        """*on_error* receives each error. If a full bucket is all that prevents the claim, it also receives the epoch
        of this catalog's previous run, which still owns the bucket."""
        self._on_error = on_error
        self._error: TierdError | None = None
        self._permanent_since_ms: int | None = None
        self._blocked = False
        """Waiting longer before starting with a pending claim is pointless."""
        self._survey = survey
        self._request = request
        self._silence_ms = silence_ms
        self._retry_ms = retry_ms
        self._blocking = blocking
        self._on_settled = on_settled
        self._later: asyncio.Task[None] | None = None
        self._asking: set[asyncio.Task[Any]] = set()

    async def begin(self) -> Taken:
        """Raises StartRefused. Returns after *silence_ms* without an answer of the bucket at the latest.

        A take-over raises RemoteUnavailable then, for nobody takes over from whom he cannot see; so does a start that
        has all from the bucket.
        """
        catalog = self._survey.catalog
        if self._request.claimed is not None:
            return await self._again(self._request.claimed)
        remember_unclaimed(catalog, self._request.identity.incarnation)
        for _ in range(_RACES):
            surveying = self._begin_survey()
            if not await self._answered(surveying):
                if self._request.recover or self._request.lost_host:
                    await self._give_up(surveying)
                run = new_run(catalog, self._request, (), waiting=unvouched(catalog, self._request))
                return self._go_on_later(run, self._begun(self._settle(run, surveying)))
            surveyed = surveying.result()
            run = new_run(catalog, self._request, surveyed.claims, outside=surveyed.outside)
            putting = self._begun(self._put(run, surveyed))
            if not await self._answered(putting):
                putting.cancel()
                return self._go_on_later(run, self._begun(self._settle(run, surveying)))
            try:
                putting.result()
            except EpochTaken as taken:
                log.warning("epoch is taken: looking again", extra={"detail": str(taken)})
                continue
            return self._held(run, surveyed)
        raise StartRefused(f"{self._survey.bucket.url}: other daemons claim it faster than this one can")

    async def _again(self, claimed: Claim) -> Taken:
        """The tierer was started again in the same run: same epoch, same first appends."""
        run = noted_run(self._survey.catalog, self._request.identity.incarnation)
        if run is None:
            held = claimed.state is ClaimState.HELD
            run = replace(new_run(self._survey.catalog, self._request, ()), epoch=claimed.epoch, held=held)
            note_run(self._survey.catalog, run)
        if claimed.state is ClaimState.LOST:
            return Taken(claimed, run, None)
        settling = self._begun(self._settle(run, self._begin_survey()))
        return settling.result() if await self._answered(settling) else self._go_on_later(run, settling)

    def _begin_survey(self) -> "asyncio.Task[Surveyed]":
        return self._begun(self._until_answered(lambda: self._survey.run(self._request), _TRANSIENT))

    async def _give_up(self, surveying: "asyncio.Future[Surveyed]") -> None:
        surveying.cancel()
        await asyncio.gather(surveying, return_exceptions=True)
        cause = "" if self._error is None else f": {printable(str(self._error))}"
        raise RemoteUnavailable(f"{self._survey.bucket.url} does not answer: it cannot be taken over now{cause}")

    def _held(self, run: Run, surveyed: Surveyed) -> Taken:
        held = replace(run, held=True)
        note_run(self._survey.catalog, held)
        self._survey.catalog.touch_heads()
        return Taken(Claim(state=ClaimState.HELD, epoch=run.epoch), held, surveyed)

    def _go_on_later(self, run: Run, settling: "asyncio.Future[Taken]") -> Taken:
        self._later = asyncio.ensure_future(self._finish(run, settling))
        self._later.add_done_callback(_not_in_silence)
        url = self._survey.bucket.url
        detail = f"{url} has not answered yet" if self._error is None else pending_detail(url, self._error)
        return Taken(Claim(state=ClaimState.PENDING, epoch=run.epoch, detail=detail), run, None)

    async def _finish(self, run: Run, settling: "asyncio.Future[Taken]") -> None:
        """Report the decided claim. Starts over if the disk is too full to record it."""
        while True:
            try:
                self._on_settled(await settling)
            except DiskFull as error:
                self._failed(error)
            else:
                return
            await asyncio.sleep(self._retry_ms / 1000)
            settling = self._begun(self._settle(run, self._begin_survey()))

    async def _settle(self, run: Run, surveying: "asyncio.Future[Surveyed]") -> Taken:
        """Retry until the claim is held, with this run's epoch and first appends, or lost."""
        backoff = self._backoff()
        while True:
            try:
                return await self._decide(run, await surveying)
            except _NO_EVIDENCE_OF_OWNER as error:
                self._failed(error)
            except StartRefused as refused:
                return _lost(run, str(refused))
            await asyncio.sleep(next(backoff))
            surveying = self._begin_survey()

    async def _decide(self, run: Run, surveyed: Surveyed) -> Taken:
        if run.waiting:
            run = vouched(run, self._survey.catalog, self._request)
        lost = why_lost(run, surveyed, self._survey.catalog, self._request)
        if lost is not None:
            return _lost(run, lost)
        await self._put(run, surveyed)
        return self._held(run, surveyed)

    async def _put(self, run: Run, surveyed: Surveyed) -> None:
        """Write the claim unless it exists. Raises EpochTaken if any other claim has appeared since the survey."""
        bucket, newest = self._survey.bucket, surveyed.newest
        if newest is not None and (newest.epoch, newest.incarnation) == (run.epoch, run.incarnation):
            return
        claim = claim_of(run, self._request, self._survey.clock.now_ms())

        def put() -> None:
            if self._error is not None:  # the survey may be old by now
                later = owner.claimed_epochs(bucket.store, bucket.keys, after=None if newest is None else newest.epoch)
                if others := [epoch for epoch in later if epoch != run.epoch]:
                    raise EpochTaken(others[-1], "claimed while this run was waiting")
            owner.put_claim(bucket.store, bucket.keys, claim)

        await self._until_answered(put, (*_TRANSIENT, RequestRefused), self._previous_epoch(surveyed))
        self._survey.pulse.beat()

    def _previous_epoch(self, surveyed: Surveyed) -> int | None:
        """The epoch of the newest claim, if it is this catalog's and the local state is as recent as the bucket's."""
        newest = surveyed.newest
        if newest is None or surveyed.newer or surveyed.outside:
            return None
        ours = not owner.is_foreign(newest, self._request.identity.holder)
        return newest.epoch if ours and self._survey.catalog.get(HELD_EPOCH) == str(newest.epoch) else None

    async def _until_answered(
        self, work: Callable[[], Result], retried: tuple[type[TierdError], ...], previous_epoch: int | None = None
    ) -> Result:
        """Run *work* in a thread until it raises none of the *retried* errors."""
        backoff = self._backoff()
        while True:
            try:
                return await self._blocking(work)  # type: ignore[return-value]
            except retried as error:
                self._failed(error, previous_epoch)
            await asyncio.sleep(next(backoff))

    def _backoff(self) -> Iterator[float]:
        for delay_s in Backoff(self._retry_ms, 30 * self._retry_ms).delays_s():
            yield delay_s * random.uniform(0.5, 1)  # noqa: S311 (jitter)

    def _failed(self, error: TierdError, previous_epoch: int | None = None) -> None:
        log.warning("cannot claim the bucket yet", extra={"detail": str(error)})
        self._error, now_ms, full = error, self._survey.clock.monotonic_ms(), isinstance(error, BucketFull)
        if not is_permanent(error):
            self._permanent_since_ms = None
        elif self._permanent_since_ms is None:
            self._permanent_since_ms = now_ms
        since_ms = now_ms if self._permanent_since_ms is None else self._permanent_since_ms
        self._blocked = full or now_ms - since_ms > self._silence_ms
        self._on_error(error, previous_epoch if full else None)

    async def _answered(self, work: "asyncio.Future[Result]") -> bool:
        """True when *work* is done; False when the bucket has been unresponsive or failing for too long."""
        while not work.done():
            await asyncio.wait({work}, timeout=_LOOK_S)
            if not work.done() and (self._blocked or self._survey.pulse.silent_ms > self._silence_ms):
                return False
        return True

    def _begun(self, asking: Coroutine[Any, Any, Result]) -> "asyncio.Task[Result]":
        task = asyncio.create_task(asking)
        self._asking.add(task)
        task.add_done_callback(self._asking.discard)
        return task

    async def close(self) -> None:
        tasks = [*self._asking] if self._later is None else [self._later, *self._asking]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _lost(run: Run, detail: str) -> Taken:
    return Taken(Claim(state=ClaimState.LOST, epoch=run.epoch, detail=detail), run, None)


def _not_in_silence(task: "asyncio.Task[None]") -> None:
    """What nobody expects goes to the loop's handler: a claim must not stay pending because of it."""
    if not task.cancelled():
        task.result()
