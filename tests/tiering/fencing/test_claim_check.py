"""Concurrent ownership checks share a request only if it is recent enough for each of them."""

import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue

import pytest

from kit.fakes.clock import FakeClock
from tierd.remote.errors import ClaimLost
from tierd.tiering.fencing.ownership import SharedCheck

_TIMEOUT_S = 10


class Checks(FakeClock):
    """A shared check whose requests end when the test says so. It is also the clock, to see callers arrive."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        super().__init__()
        self.pool = pool
        self.check = SharedCheck(self._request, self)
        self.requests: SimpleQueue[Future[None]] = SimpleQueue()
        self._arrived = threading.Semaphore(0)
        self._thread = threading.local()

    def _request(self) -> None:
        self.requests.put(response := Future())
        response.result(_TIMEOUT_S)

    def monotonic_ms(self) -> int:
        now_ms = super().monotonic_ms()
        if vars(self._thread).pop("is_arriving", False):
            self._arrived.release()
        return now_ms

    def call(self, max_age_ms: int) -> Future[None]:
        def require() -> None:
            self._thread.is_arriving = True
            self.check.require(max_age_ms)

        future = self.pool.submit(require)
        assert self._arrived.acquire(timeout=_TIMEOUT_S)
        return future

    def next_request(self) -> Future[None]:
        return self.requests.get(timeout=_TIMEOUT_S)


@pytest.fixture
def checks() -> Iterator[Checks]:
    with ThreadPoolExecutor(8) as pool:
        yield (checks := Checks(pool))
    assert checks.requests.empty()


def test_commits_share_a_recent_request(checks: Checks) -> None:
    calls = [checks.call(1_000) for _ in range(8)]
    checks.next_request().set_result(None)
    assert [call.result(_TIMEOUT_S) for call in calls] == [None] * 8
    checks.advance(999)
    assert checks.check.is_fresh(1_000)
    checks.advance(1)
    assert not checks.check.is_fresh(1_000)


@pytest.mark.parametrize(("max_age_ms", "takes_ms"), [(0, 0), (1_000, 1_000)])
def test_callers_share_the_next_request_if_the_running_one_is_too_old(
    checks: Checks, max_age_ms: int, takes_ms: int
) -> None:
    first, running = checks.call(max_age_ms), checks.next_request()
    later = [checks.call(max_age_ms) for _ in range(7)]
    checks.advance(takes_ms)
    running.set_result(None)
    first.result(_TIMEOUT_S)
    checks.next_request().set_exception(ClaimLost("fenced"))
    assert [type(call.exception(_TIMEOUT_S)) for call in later] == [ClaimLost] * 7
