"""Runs copies: a few partitions at a time, one segment each, in turn; failed ones again after a pause with jitter."""

import asyncio
import logging
import random
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from tierd.base.backoff import Backoff
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.remote.errors import ClaimLost
from tierd.remote.failures import Failure, Operation, error_text, is_permanent, printable
from tierd.remote.view import Waiting
from tierd.remote.watched import WatchedStore
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.copier import Abandoned
from tierd.tiering.failure_tracker import is_reportable
from tierd.tiering.passed import passed_to
from tierd.tiering.plan import CopyFacts, CopyPlan, plan_copy, plan_mends, rolled, uncopied, why_waiting
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.state import TierState
from tierd.tiering.tries import Tries

log = logging.getLogger(__name__)

_RIPENING_LOOK_S = 10.0
_DELETION_NOTICE_MS = 5_000
"""A missing segment file is no error if the broker reports within this time that it deleted the segment."""
_PASSED_MS = 1000
"""No more often retention is asked to let one partition's next segment go."""


@dataclass(slots=True)
class Attempt:
    """What is going on with one partition."""

    segment: SegmentView | None = None
    """Being copied now."""
    begun_ms: int = 0
    """Monotonic time at which that began."""
    task: asyncio.Task[None] | None = None
    """Of the copy that ran last."""
    failures: int = 0
    error: TierdError | OSError | None = None
    failed: int | None = None
    """Base of the segment whose last try failed."""
    failed_ms: int = 0
    """Monotonic time of that failure."""
    timer: asyncio.TimerHandle | None = None
    """Set while a failed copy pauses."""
    passed_ms: int = -_PASSED_MS
    """Monotonic time at which retention was last asked to let the next segment go."""


@dataclass(slots=True)
class Totals:
    """Counted since the start; the verbs show differences."""

    segments: int = 0
    bytes: int = 0
    finished: list[Callable[[], None]] = field(default_factory=list)
    """Called after every copy, good or bad."""


class Copying:
    """*is_told*: see `Publisher`. *on_copied* is told each committed segment, *on_passed* partitions whose next segment
    total retention lets go.

    Loop thread only; the copies themselves run in threads.
    """

    def __init__(
        self,
        state: TierState,
        is_told: Callable[[PartitionId], Awaitable[bool]],
        on_copied: Callable[[PartitionId], None],
        on_passed: Callable[[PartitionId], None] = lambda _: None,
    ) -> None:
        self._state = state
        self._is_told = is_told
        self._on_copied = on_copied
        self._on_passed = on_passed
        threads = state.options.remote.copy_threads
        self._copies = ThreadPoolExecutor(threads, "copy")
        self.tries = Tries(state, self._sent)
        self._queue: OrderedDict[PartitionId, None] = OrderedDict()
        self._attempts: dict[PartitionId, Attempt] = {}
        self._running: set[asyncio.Task[None]] = set()
        self._ripening: set[PartitionId] = set()
        self._ripening_timer: asyncio.TimerHandle | None = None
        self.totals = Totals()
        self._counting = threading.Lock()
        state.failures.add_source(self._failing_uploads)

    # --- what to do --------------------------------------------------------------------------------------------------
    def wake(self, part: PartitionId) -> None:
        """Something about *part* changed: look whether there is a segment to copy."""
        self._forgive(part)
        self._queue[part] = None
        self._pump()

    def _forgive(self, part: PartitionId) -> None:
        """The segment that could not be copied has left the log (retention took it): no reason to pause any more."""
        attempt, view = self._attempts.get(part), self._state.views.get(part)
        if attempt is None or view is None or attempt.timer is None:
            return
        if all(segment.base != attempt.failed for segment in view.closed):
            attempt.timer.cancel()
            attempt.failures, attempt.error, attempt.failed, attempt.timer = 0, None, None, None

    def wake_all(self) -> None:
        self._queue.update(dict.fromkeys(self._state.views))
        self._pump()

    def hurry(self) -> None:
        """Forget the pauses after failures; `tierd copy` asks for now."""
        for part, attempt in self._attempts.items():
            if attempt.timer is not None:
                attempt.timer.cancel()
                attempt.timer = None
                self._queue[part] = None
        self.wake_all()

    def forget(self, part: PartitionId) -> None:
        attempt = self._attempts.get(part)
        if attempt is not None and attempt.segment is None:
            if attempt.timer is not None:
                attempt.timer.cancel()
            del self._attempts[part]

    def plan(self, part: PartitionId, *, roll: bool = False) -> CopyPlan:
        """What is to be copied; with *roll* as if the active segment had been closed."""
        view, facts = self._state.views[part], self._facts(part)
        return plan_copy(rolled(view, facts.now_ms) if roll else view, facts)

    def idle(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """What waits for nothing but its turn or its next try; empty while a copy of *part* is under way."""
        return () if self.is_busy(part) else self.plan(part).segments

    def is_busy(self, part: PartitionId) -> bool:
        """Whether a copy of it is under way."""
        attempt = self._attempts.get(part)
        return attempt is not None and attempt.segment is not None

    def mends(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """Segments to copy again, because the bucket has lost them."""
        lost = self._lost(part)
        return plan_mends(self._state.views[part], self._facts(part), lost)[0] if lost else ()

    def _lost(self, part: PartitionId) -> dict[tuple[int, int], int]:
        return {(loss.base, loss.next_base): loss.size_bytes for loss in self._state.losses.of(part)}

    def waiting(self, part: PartitionId) -> Waiting | None:
        view, facts = self._state.views[part], self._facts(part)
        lost = self._state.losses.of(part)
        if not lost:
            waiting = why_waiting(view, facts)
            if waiting is not None and waiting.reason == "claim" and self._state.claim.detail:
                return Waiting("claim", f"{waiting.detail}: {self._state.claim.detail}")
            return waiting
        _, gone = plan_mends(view, facts, self._lost(part))
        first = next((loss for loss in lost if (loss.base, loss.next_base) in gone), lost[0])
        if gone:
            then = "and there is no such whole local segment any more: these offsets cannot be read from it"
        else:
            then = "it is copied again from the local one" + (f"; {facts.retrying}" if facts.retrying else "")
        return Waiting("lost", f"offsets {first.base} to {first.next_base - 1}: {first.why}; {then}")

    def _next(self, part: PartitionId, attempt: Attempt) -> SegmentView | None:
        """What to copy now: what was lost before what is new, unless that has just failed."""
        plan, mends = self.plan(part), self.mends(part)
        failed = attempt.failed if attempt.error is not None else None
        queue = [*(one for one in mends if one.base != failed), *plan.segments, *mends]
        if not queue:
            self._look_again(part, plan.waiting)
            self._let_go(part, attempt, plan.waiting)
        return queue[0] if queue else None

    def uncopied(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """Closed segments that are not in the bucket."""
        row = self._state.catalog.partition(part)
        return uncopied(self._state.views[part], row.copied_to if row else None)

    @property
    def under_way(self) -> int:
        """Copies that run now."""
        return len(self._running)

    def error(self, part: PartitionId) -> TierdError | OSError | None:
        """Of the last try, until one succeeds."""
        attempt = self._attempts.get(part)
        return attempt.error if attempt else None

    def needs_operator(self, part: PartitionId) -> bool:
        """Whether the last attempt failed with a permanent error."""
        attempt = self._attempts.get(part)
        if attempt is None or attempt.error is None:
            return False
        if isinstance(attempt.error, FileNotFoundError):
            return self._state.clock.monotonic_ms() - attempt.failed_ms >= _DELETION_NOTICE_MS
        return is_permanent(attempt.error)

    def failures(self, part: PartitionId) -> int:
        attempt = self._attempts.get(part)
        return attempt.failures if attempt else 0

    def _failing_uploads(self) -> Iterator[Failure]:
        for part, attempt in self._attempts.items():
            if attempt.error is None or not is_reportable(attempt.error, attempt.failures):
                continue
            view = self._state.views.get(part)
            if view is not None and (self.uncopied(part) or self._state.losses.of(part)):
                yield Failure(
                    operation=Operation.UPLOAD,
                    error=error_text(attempt.error),
                    topic=view.name.topic,
                    partition=part.partition,
                    attempts=attempt.failures,
                )

    def _facts(self, part: PartitionId) -> CopyFacts:
        row = self._state.catalog.partition(part)
        attempt = self._attempts.get(part, Attempt())
        store, limits = self._state.bucket.store, self._state.bucket.limits
        return CopyFacts(
            claim=self._state.claim.state,
            copied_to=row.copied_to if row else None,
            loaded=row is not None,
            copying=attempt.segment.base if attempt.segment else None,
            copying_ms=self._state.clock.monotonic_ms() - attempt.begun_ms,
            silent_ms=store.calls.silent_ms if isinstance(store, WatchedStore) and store.calls.refusal is None else 0,
            quota=None if limits is None else limits.holding_copies,
            retrying=None if attempt.error is None else _failures(attempt),
            passed_to=passed_to(self._state, self._state.views[part], row.copied_to if row else None),
            paused=None if self._state.paused is None else str(self._state.paused),
            now_ms=self._state.clock.now_ms(),
        )

    def _pump(self) -> None:
        """Start copies while a thread is free; each partition has one at a time, then goes to the end of the queue."""
        while self._queue and len(self._running) < self._state.options.remote.copy_threads:
            if not self._state.held or self._state.stopping or self._state.paused is not None:
                return
            part, _ = self._queue.popitem(last=False)
            attempt = self._attempts.setdefault(part, Attempt())
            if part not in self._state.views or attempt.segment is not None or attempt.timer is not None:
                continue
            segment = self._next(part, attempt)
            if segment is None:
                continue
            attempt.segment, attempt.begun_ms = segment, self._state.clock.monotonic_ms()
            task = asyncio.ensure_future(self._copy(self._state.views[part], segment, attempt))
            attempt.task = task
            self._running.add(task)
            task.add_done_callback(self._done)

    def _let_go(self, part: PartitionId, attempt: Attempt, waiting: Waiting | None) -> None:
        """Retention's own look may be far off, and what can be copied lies behind."""
        now_ms = self._state.clock.monotonic_ms()
        if waiting is None or waiting.reason != "passed" or now_ms < attempt.passed_ms + _PASSED_MS:
            return
        attempt.passed_ms = now_ms
        self._on_passed(part)

    def _look_again(self, part: PartitionId, waiting: Waiting | None) -> None:
        """Time alone may make it ready."""
        if waiting is None or waiting.reason not in ("uncleaned", "lag"):
            return
        self._ripening.add(part)
        if self._ripening_timer is None:
            self._ripening_timer = asyncio.get_running_loop().call_later(_RIPENING_LOOK_S, self._look_at_ripening)

    def _look_at_ripening(self) -> None:
        self._ripening_timer = None
        parts, self._ripening = self._ripening, set()
        self._queue.update(dict.fromkeys(parts))
        self._pump()

    async def hold(self, part: PartitionId) -> None:
        """Return once no copy of *part* runs and it is known of every earlier one what became of it.

        Its view says `cleaning`, so none begins meanwhile. Raises RemoteUnavailable.
        """
        attempt = self._attempts.get(part)
        if attempt is not None and attempt.segment is not None and attempt.task is not None:
            await asyncio.wait({attempt.task})
        if not self._state.held or self._state.catalog.partition(part) is None:
            raise RemoteUnavailable("what the bucket has of this partition is not known yet")
        await self._state.blocking(lambda: self.tries.settle(part))
        self._state.tell(part)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled():
            task.result()  # what is not handled in _copy is a bug: the loop's handler ends the process
        self._pump()
        if not self._running:
            self.tries.buffers.trim()

    # --- one copy ----------------------------------------------------------------------------------------------------
    async def _copy(self, view: PartitionView, segment: SegmentView, attempt: Attempt) -> None:
        state, part = self._state, view.id
        loop = asyncio.get_running_loop()
        begun_ms = state.clock.monotonic_ms()
        try:
            last = state.catalog.last(part)
            if last is not None and not last.remote.size_bytes and not await self._is_told(part):
                raise RemoteUnavailable(
                    f"the head does not name [{last.remote.base}, {last.remote.next_base}) as empty"
                )
            lost = {loss.segment_id for loss in state.losses.of(part)}
            retired = await loop.run_in_executor(self._copies, lambda: self.tries.run(view, segment, lost))
        except Abandoned:
            attempt.segment = None
            self._queue[part] = None  # for when a pause is over, which it may be already
        except ClaimLost as lost:  # nothing was committed; a row names the objects, which are the winner's to judge
            attempt.segment = None
            state.ownership.mark_fenced(part, str(lost))
        except (TierdError, OSError) as error:
            attempt.segment = None
            now = state.views.get(part)
            if isinstance(error, FileNotFoundError) and now is not None and now.directory != view.directory:
                self._queue[part] = None  # it has moved to another data directory: from there, at once
            else:
                self._failed(part, attempt, segment, error)
            self._forgive(part)
        else:
            attempt.segment, attempt.failures, attempt.error = None, 0, None
            self.totals.segments += 1
            took_ms = state.clock.monotonic_ms() - begun_ms
            facts = {"partition": str(view.name), "base": segment.base, "bytes": segment.size_bytes, "took_ms": took_ms}
            log.info("segment copied again" if retired else "segment copied", extra=facts)
            self._mended(part, retired)
            state.tell(part)
            self._on_copied(part)
            self._queue[part] = None
        for told in list(self.totals.finished):
            told()

    def _mended(self, part: PartitionId, retired: list[CatalogSegment]) -> None:
        for row in retired:
            self._state.forget(row.remote.segment_id)
        if retired:
            self._state.losses.mended(part, retired)

    def count(self, size_bytes: int) -> None:
        """A segment that went to the bucket in another way. Any thread."""
        with self._counting:
            self.totals.segments += 1
            self.totals.bytes += size_bytes

    def _sent(self, length: int) -> None:
        """Called by upload threads."""
        with self._counting:
            self.totals.bytes += length

    def _failed(self, part: PartitionId, attempt: Attempt, segment: SegmentView, error: TierdError | OSError) -> None:
        """Again after a pause: doubled each time; the longest at once when another try is unlikely to help."""
        attempt.failures += 1
        attempt.error, attempt.failed, attempt.failed_ms = error, segment.base, self._state.clock.monotonic_ms()
        backoff = Backoff(self._state.options.retry_ms, self._state.options.remote.retry_max_ms)
        pause_ms = backoff.delay_ms(attempt.failures) if isinstance(error, RemoteUnavailable) else backoff.max_ms
        pause_s = pause_ms / 1000 * random.uniform(0.5, 1)  # noqa: S311 (jitter)
        facts = {"base": segment.base, "failures": attempt.failures, "pause_s": pause_s}
        log.warning("copy failed: %s", error, extra={"partition": self._state.views.name_of(part), **facts})
        attempt.timer = asyncio.get_running_loop().call_later(pause_s, self._again, part, attempt)

    def _again(self, part: PartitionId, attempt: Attempt) -> None:
        attempt.timer = None
        self.wake(part)

    async def close(self) -> None:
        """*state.stopping* is set and the store is closed: copies give up soon; wait for them."""
        if self._ripening_timer is not None:
            self._ripening_timer.cancel()
        for attempt in self._attempts.values():
            if attempt.timer is not None:
                attempt.timer.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        self._copies.shutdown(wait=False, cancel_futures=True)
        self.tries.close()


def _failures(attempt: Attempt) -> str:
    """In words: how many, why the last one, and when it is tried again."""
    failed = f"try {attempt.failures} failed: {printable(str(attempt.error))}"
    if attempt.timer is None:
        return failed
    left_s = max(0.0, attempt.timer.when() - asyncio.get_running_loop().time())
    return f"{failed}; the next one begins in {left_s:.0f} s"
