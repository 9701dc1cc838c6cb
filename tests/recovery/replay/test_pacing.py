"""The rate limit and the send window of a replay."""

import pytest

from kit.fakes.clock import FakeClock
from tierd.recovery.replay.pacing import RateLimit, SendWindow

MIB = 1 << 20


def test_rate_limit_applies_the_stricter_limit_and_saves_no_credit():
    clock = FakeClock()
    limit = RateLimit(100, 1000, clock)
    assert [limit.reserve(100, 1), limit.reserve(1, 2000), limit.reserve(1, 1)] == [0, 1, 3]
    clock.advance(3_600_000)
    assert [limit.reserve(100, 1), limit.reserve(1, 1)] == [0, pytest.approx(0.9)]


def fill(window, owner):
    """Return how many batches of 1 MiB fit."""
    count = 0
    while window._has_space():
        window.acquire(owner, MIB, 1, 1)
        count += 1
    return count


def test_window_follows_the_throughput_between_its_limits():
    clock = FakeClock()
    window = SendWindow(RateLimit(None, None, clock), 2000, clock)

    def round_trip(duration_ms):
        for _ in range(count := fill(window, "a")):
            clock.advance(duration_ms)
            window.release("a", MIB)
        return count

    assert [round_trip(1) for _ in range(8)] == [1, 3, 12, 32, 32, 32, 32, 32]
    assert [round_trip(2000) for _ in range(2)] == [32, 3]


def test_failed_owner_holds_nothing():
    window = SendWindow(RateLimit(None, None, FakeClock()), 2000, FakeClock())
    assert fill(window, "failed") == 1
    window.close("failed")
    window.acquire("failed", MIB, 1, 1)
    assert fill(window, "other") == 1
