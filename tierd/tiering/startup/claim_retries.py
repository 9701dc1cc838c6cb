"""Retries the requests of a claim, and decides when the startup stops waiting for them. Event loop only.

The retries themselves never end. The startup continues without their result, normally with a pending claim
(`claim_acquirer.py`), as soon as one of these is true:

- The bucket has not responded for the timeout. Any response counts (`response_timer.py`), so a slow or busy bucket
  is no failure.
- So many attempts have failed that the delay before the next one has lasted for the timeout.
- It has returned only errors that need an operator, such as denied access, for the timeout.
- It is full.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterator

from tierd.base.backoff import Backoff
from tierd.base.errors import TierdError
from tierd.base.text import printable
from tierd.remote.errors import BucketFull
from tierd.remote.status.failures import error_text, is_permanent
from tierd.tiering.startup.response_timer import ResponseTimer

log = logging.getLogger(__name__)

OnClaimError = Callable[[TierdError, int | None], None]
"""Receives each error. If a full bucket is all that prevents the claim, it also receives the epoch of this catalog's
previous run, which still owns the bucket. Expired segments can be deleted under that epoch to free space."""

_POLL_S = 0.1


class ClaimRetries:
    def __init__(
        self,
        timer: ResponseTimer,
        *,
        timeout_ms: int,
        retry_ms: int,
        blocking: Callable[[Callable[[], object]], Awaitable[object]],
        on_error: OnClaimError,
    ) -> None:
        self._timer = timer
        self._timeout_ms = timeout_ms
        self._retry_ms = retry_ms
        self._blocking = blocking
        self._on_error = on_error
        self.last_error: TierdError | None = None
        """A later success does not clear it."""
        self._permanent_since_ms: int | None = None
        self._is_waiting_pointless = False
        self._paused_since_ms: int | None = None

    async def run[Result](
        self, work: Callable[[], Result], *, retried: tuple[type[TierdError], ...], owned_epoch: int | None = None
    ) -> Result:
        """Run *work* in a thread until it raises none of the *retried* errors. See `OnClaimError` for *owned_epoch*."""
        delays_s = self.iter_delays_s()
        while True:
            try:
                return await self._blocking(work)  # type: ignore[return-value]
            except retried as error:
                self.record_failure(error, owned_epoch)
            await self.pause(next(delays_s))

    async def pause(self, delay_s: float) -> None:
        """Wait before another attempt."""
        self._paused_since_ms = self._timer.clock.monotonic_ms()
        try:
            await asyncio.sleep(delay_s)
        finally:
            self._paused_since_ms = None

    def iter_delays_s(self) -> Iterator[float]:
        for delay_s in Backoff(self._retry_ms, 30 * self._retry_ms).delays_s():
            yield delay_s * random.uniform(0.5, 1)  # noqa: S311 (jitter)

    def record_failure(self, error: TierdError, owned_epoch: int | None = None) -> None:
        log.warning("cannot claim the bucket yet", extra={"detail": error})
        self.last_error = error
        now_ms = self._timer.clock.monotonic_ms()
        if is_permanent(error):
            if self._permanent_since_ms is None:
                self._permanent_since_ms = now_ms
            permanent_for_ms = now_ms - self._permanent_since_ms
        else:
            self._permanent_since_ms = None
            permanent_for_ms = 0
        is_bucket_full = isinstance(error, BucketFull)
        self._is_waiting_pointless = is_bucket_full or permanent_for_ms > self._timeout_ms
        self._on_error(error, owned_epoch if is_bucket_full else None)

    async def wait_for[Result](self, work: asyncio.Future[Result], *, limits_retries: bool = False) -> bool:
        """Return True once *work* is done, or False if the startup should continue without it. It is not cancelled.

        With *limits_retries*, work that has failed gets only the timeout, even if some of its requests succeed.
        """
        clock = self._timer.clock
        started_ms = clock.monotonic_ms()
        earlier_error = self.last_error
        while not work.done():
            await asyncio.wait({work}, timeout=_POLL_S)
            if work.done():
                break
            now_ms = clock.monotonic_ms()
            paused_ms = 0 if self._paused_since_ms is None else now_ms - self._paused_since_ms
            is_unresponsive = max(self._timer.elapsed_ms, paused_ms) > self._timeout_ms
            is_failing = limits_retries and self.last_error is not earlier_error
            has_waited = now_ms - started_ms > self._timeout_ms
            if self._is_waiting_pointless or (has_waited and (is_unresponsive or is_failing)):
                return False
        return True


def pending_detail(url: str, error: BaseException) -> str:
    """Return what the status shows for a claim that is pending because of *error*."""
    return f"cannot claim {url}: {printable(error_text(error))}"
