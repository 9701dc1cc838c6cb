"""Bounded retries with backoff, for requests that are safe to repeat."""

import secrets
import threading
from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.backoff import Backoff
from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import (
    AccessRefused,
    BucketMissing,
    NotFound,
    PreconditionFailed,
    RequestRefused,
    SourceChanged,
    Throttled,
)
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.wrappers.availability import report_queued


class CredentialsUnavailable(AccessRefused):
    """The source of the credentials has failed, so the request had no effect. It is retried like a network error."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """How often and how long a failed request is retried.

    Delays double from *first_ms* to *longest_ms*, and are quadrupled when throttled. Jitter removes up to half.

    A bucket is *busy* for *limit_ms* after it has served a request that it had throttled. Its throttling is then no
    outage, so a throttled request is retried beyond *tries*, every *longest_ms*.
    """

    tries: int = 5
    first_ms: int = 100
    longest_ms: int = 2_000
    limit_ms: int = 30_000
    """No attempt starts later than this after the first one."""

    def pause_ms(self, failures: int, *, throttled: bool) -> int:
        """Return the delay without jitter after this many failures (1 or more)."""
        pause = Backoff(self.first_ms, self.longest_ms).delay_ms(failures)
        return pause * 4 if throttled else pause


class Retrier:
    """Runs requests under a retry policy. Thread-safe; `close` interrupts all delays."""

    def __init__(
        self,
        policy: RetryPolicy,
        clock: Clock,
        closing: threading.Event | None = None,
        below: Callable[[int], int] = secrets.randbelow,
        limiter: ConcurrencyLimiter | None = None,
    ) -> None:
        """Create a retrier whose attempts each hold a slot of *limiter*.

        *below* is the source of jitter: it returns a random integer in [0, argument).
        """
        self._limiter = limiter or ConcurrencyLimiter(clock)
        self._below = below
        self._policy = policy
        self._clock = clock
        self._closing = closing or threading.Event()
        self._busy_until_ms = clock.monotonic_ms()

    def run[T](self, request: Callable[[int], T]) -> T:
        """Return the result of *request*, which is called with the number of failed attempts so far.

        Only RemoteUnavailable is retried. The bucket's AccessRefused and BucketMissing take longer to resolve, and
        SourceChanged needs a new checksum, so retrying them is left to the caller.
        """
        start_ms: int | None = None
        failures, was_sent = 0, False
        was_throttled = False
        while True:
            try:
                with self._limiter.request(self._on_wait):
                    if start_ms is None:
                        start_ms = self._clock.monotonic_ms()
                    result = request(failures)
            except NotFound, PreconditionFailed, RequestRefused:
                self._record_response(was_throttled=was_throttled)
                raise
            except SourceChanged:
                raise
            except RemoteUnavailable as error:
                if isinstance(error, AccessRefused | BucketMissing):
                    error.at_once = not was_sent
                    if not isinstance(error, CredentialsUnavailable):
                        raise
                else:
                    was_sent = True
                failures += 1
                was_throttled = isinstance(error, Throttled)
                if start_ms is None or not self._wait_for_retry(failures, start_ms, was_throttled=was_throttled):
                    raise
            else:
                self._record_response(was_throttled=was_throttled)
                return result

    def _record_response(self, *, was_throttled: bool) -> None:
        now_ms = self._limiter.responded_ms = self._clock.monotonic_ms()
        if was_throttled:
            self._busy_until_ms = now_ms + self._policy.limit_ms

    def _wait_for_retry(self, failures: int, start_ms: int, *, was_throttled: bool) -> bool:
        """Return False if the request must not be sent again."""
        policy = self._policy
        now_ms = self._clock.monotonic_ms()
        is_busy = was_throttled and now_ms < self._busy_until_ms
        if is_busy:
            self._limiter.responded_ms = now_ms
        if failures < policy.tries:
            pause_ms = policy.pause_ms(failures, throttled=was_throttled)
        elif is_busy:
            pause_ms = policy.longest_ms
        else:
            return False
        is_late = now_ms + pause_ms - start_ms > policy.limit_ms
        return not is_late and not self._wait(pause_ms)

    def _on_wait(self) -> None:
        report_queued()
        if self._closing.is_set():
            raise RemoteUnavailable("the store is closed")

    def _wait(self, pause_ms: int) -> bool:
        """Sleep with jitter. Return True if interrupted by `close`."""
        jitter_ms = self._below(pause_ms // 2 + 1)
        return self._closing.wait((pause_ms - jitter_ms) / 1000)

    def close(self) -> None:
        self._closing.set()
