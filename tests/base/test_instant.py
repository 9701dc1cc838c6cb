"""An instant's wall clock time is never later than the instant was, by the clock as it is now."""

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.clock import Instant


@pytest.mark.parametrize(("step_ms", "expected_ms"), [(0, 100_000), (-30_000, 70_000), (30_000, 100_000)])
def test_only_a_step_back_changes_the_time(step_ms, expected_ms):
    clock = FakeClock(100_000)
    instant = Instant.now(clock)
    clock.advance(5_000)
    clock.step_wall(step_ms)
    assert instant.to_wall_ms(clock) == expected_ms
    assert instant < Instant.now(clock)
