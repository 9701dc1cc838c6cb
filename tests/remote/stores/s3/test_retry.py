"""Retries with backoff, and the estimate of the server's time."""

import threading
from collections.abc import Callable

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import AccessRefused, BucketMissing, NotFound, Throttled, TransferCorrupted
from tierd.remote.stores.http.retry import Retrier, RetryPolicy, ServerClock


class Waits(threading.Event):
    """Records delays and advances the fake clock instead of sleeping."""

    def __init__(self, clock: FakeClock) -> None:
        super().__init__()
        self.clock = clock
        self.pauses_ms: list[int] = []

    def wait(self, timeout: float | None = None) -> bool:
        pause_ms = round((timeout or 0) * 1000)
        self.pauses_ms.append(pause_ms)
        self.clock.advance(pause_ms)
        return self.is_set()


def failing(error: Exception, times: int) -> Callable[[int], int]:
    def request(failures: int) -> int:
        if failures < times:
            raise error
        return failures

    return request


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def waits(clock: FakeClock) -> Waits:
    return Waits(clock)


@pytest.mark.parametrize("error", [RemoteUnavailable("x"), Throttled("x"), TransferCorrupted("x")])
def test_transient_errors_are_retried(clock: FakeClock, waits: Waits, error: Exception) -> None:
    assert Retrier(RetryPolicy(tries=4), clock, waits).run(failing(error, 3)) == 3
    assert len(waits.pauses_ms) == 3


@pytest.mark.parametrize("error", [AccessRefused("x"), BucketMissing("x"), NotFound("x")])
def test_access_and_final_errors_are_not_retried(clock: FakeClock, waits: Waits, error: Exception) -> None:
    with pytest.raises(type(error)):
        Retrier(RetryPolicy(), clock, waits).run(failing(error, 1))
    assert waits.pauses_ms == []


def test_attempts_are_bounded(clock: FakeClock, waits: Waits) -> None:
    with pytest.raises(RemoteUnavailable):
        Retrier(RetryPolicy(tries=3), clock, waits).run(failing(RemoteUnavailable("x"), 9))
    assert len(waits.pauses_ms) == 2


def test_throttling_is_retried_longer_while_the_bucket_serves_such_requests(clock: FakeClock, waits: Waits) -> None:
    retrier = Retrier(RetryPolicy(), clock, waits)
    retrier.run(failing(Throttled("x"), 1))
    assert retrier.run(failing(Throttled("x"), 12)) == 12
    with pytest.raises(Throttled):
        retrier.run(failing(Throttled("x"), 99))
    clock.advance(RetryPolicy().limit_ms)
    with pytest.raises(Throttled):
        retrier.run(failing(Throttled("x"), 5))


def test_total_retry_time_is_bounded(clock: FakeClock, waits: Waits) -> None:
    with pytest.raises(RemoteUnavailable):
        Retrier(RetryPolicy(tries=100, limit_ms=10_000), clock, waits).run(failing(RemoteUnavailable("x"), 99))
    assert sum(waits.pauses_ms) <= 10_000


def test_delays_double_and_are_longer_when_throttled(clock: FakeClock, waits: Waits) -> None:
    policy = RetryPolicy(first_ms=100, longest_ms=350)
    assert [policy.pause_ms(n, throttled=False) for n in (1, 2, 3, 4)] == [100, 200, 350, 350]
    assert policy.pause_ms(1, throttled=True) == 400
    Retrier(policy, clock, waits).run(failing(RemoteUnavailable("x"), 2))
    assert 50 <= waits.pauses_ms[0] <= 100
    assert 100 <= waits.pauses_ms[1] <= 200


def test_close_interrupts_the_delay(clock: FakeClock, waits: Waits) -> None:
    retrier = Retrier(RetryPolicy(), clock, waits)
    retrier.close()
    with pytest.raises(RemoteUnavailable):
        retrier.run(failing(RemoteUnavailable("x"), 1))
    assert len(waits.pauses_ms) == 1


def test_server_clock_advances_with_the_monotonic_clock(clock: FakeClock) -> None:
    server = ServerClock(clock)
    server.saw(None)
    server.saw("soon")
    assert server.now_ms() is None
    server.saw("Mon, 30 Nov 2026 12:00:00 GMT")
    clock.advance(1500)
    clock.step_wall(-3_600_000)
    assert server.now_ms() == 1_796_040_001_500


def test_server_clock_ignores_a_single_wrong_date(clock: FakeClock) -> None:
    server, hours = ServerClock(clock), []
    for hour in (12, 17, 12, 12, 7, 7):
        server.saw(f"Thu, 01 Jan 1970 {hour:02}:00:00 GMT")
        hours.append((server.now_ms() or 0) // 3_600_000)
    assert hours == [12, 12, 12, 12, 12, 7]
