"""Shares one ownership check, a LIST request, among concurrent callers. `ownership.py` explains the whole rule.

A check proves only that the run was the owner when the check started. So a caller must never pass on a check that
started earlier than it allows, even if that check ends during its call. Its age counts from its start.

For example, ten uploads write their manifests while check 1 is in flight, and each calls `require(0)`. Check 1 says
nothing about their manifests. They wait for it to end, one of them runs check 2, and all ten get that outcome.

Blocking and thread-safe.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field

from tierd.base.clock import Clock


@dataclass(frozen=True, slots=True)
class _Attempt:
    sequence: int
    """Counts from 1. It orders checks and calls exactly, which a clock in milliseconds cannot."""
    started_ms: int
    outcome: Future[None] = field(default_factory=Future)


class SharedCheck:
    """Runs *check* in one thread at a time, and gives its outcome to every caller for which it is recent enough."""

    def __init__(self, check: Callable[[], None], clock: Clock) -> None:
        self._check = check
        self._clock = clock
        self._lock = threading.Lock()
        self._started_count = 0
        self._latest: _Attempt | None = None
        self.passed_ms: int | None = None
        """Monotonic start time of the last successful check."""

    def is_fresh(self, max_age_ms: int) -> bool:
        """Return whether a successful check started less than *max_age_ms* ago. Does not block."""
        passed_ms = self.passed_ms
        return passed_ms is not None and self._clock.monotonic_ms() - passed_ms < max_age_ms

    def require(self, max_age_ms: int) -> None:
        """Return once a check has passed that started during this call, or less than *max_age_ms* before its end.

        Raises the error of a check that started during this call, or that was recent enough when the call began.
        """
        with self._lock:
            count_before_call = self._started_count
            called_ms = self._clock.monotonic_ms()
        while True:
            with self._lock:
                if self.is_fresh(max_age_ms):
                    return
                attempt = self._find_shared_attempt(count_before_call)
                runs_here = attempt is None
                if attempt is None:
                    attempt = self._begin_attempt()
            if runs_here:
                self._run(attempt)

            error = attempt.outcome.exception()  # waits for the check
            has_started_during_call = attempt.sequence > count_before_call
            if has_started_during_call:
                return attempt.outcome.result()
            was_recent_at_call = called_ms - attempt.started_ms < max_age_ms
            if error is not None and was_recent_at_call:
                raise error
            # The check preceded this call. If it has passed, the next turn decides whether it is still recent enough.

    def _find_shared_attempt(self, count_before_call: int) -> _Attempt | None:
        """Return the check to wait for, or None if the caller must run one. Requires the lock."""
        latest = self._latest
        if latest is None:
            return None
        is_in_flight = not latest.outcome.done()
        has_started_during_call = latest.sequence > count_before_call
        return latest if is_in_flight or has_started_during_call else None

    def _begin_attempt(self) -> _Attempt:
        """Requires the lock."""
        self._started_count += 1
        self._latest = _Attempt(sequence=self._started_count, started_ms=self._clock.monotonic_ms())
        return self._latest

    def _run(self, attempt: _Attempt) -> None:
        try:
            self._check()
        except BaseException as error:  # noqa: BLE001 (every caller raises it)
            attempt.outcome.set_exception(error)
        else:
            self.passed_ms = attempt.started_ms
            attempt.outcome.set_result(None)
