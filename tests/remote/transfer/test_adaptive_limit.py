"""The concurrency limit against simulated servers."""

import pytest

from tierd.remote.transfer.concurrency import INITIAL_CONCURRENCY, MAX_CONCURRENCY, AdaptiveLimit

ROUND_MS = 50


class Simulation:
    """Sends rounds of concurrent requests to a server that serves *capacity* of them at full speed."""

    def __init__(self, capacity=10_000):
        self.limit, self.capacity, self.now_ms = AdaptiveLimit(), capacity, 0

    def run(self, rounds, *, demand=10_000, throttle_above=10_000):
        """Return the limit after each round."""
        limits = []
        for _ in range(rounds):
            sent, generation = min(demand, self.limit.value), self.limit.generation
            for in_flight in range(1, sent + 1):
                self.limit.on_start(self.now_ms, in_flight)
            for _ in range(sent - throttle_above):
                self.limit.on_overload(self.now_ms, generation, timed_out=False)
            self.now_ms += round(ROUND_MS * max(1, sent / self.capacity))
            for _ in range(min(sent, throttle_above)):
                self.limit.on_success(self.now_ms)
            limits.append(self.limit.value)
        return limits


def test_limit_grows_to_the_maximum_while_throughput_grows():
    assert Simulation().run(40)[-1] == MAX_CONCURRENCY


@pytest.mark.parametrize(("capacity", "usual"), [(4, INITIAL_CONCURRENCY), (50, 48)])
def test_increase_without_more_throughput_is_undone(capacity, usual):
    limits = Simulation(capacity).run(500)[100:]
    assert limits.count(usual) > 0.7 * len(limits)
    assert max(limits) == usual * 3 // 2


def test_unused_limit_does_not_grow():
    assert set(Simulation().run(200, demand=10)) == {INITIAL_CONCURRENCY}


@pytest.mark.parametrize("allowed", [1, 5, 20])
def test_limit_stays_near_the_throttling_threshold_and_recovers(allowed):
    simulation = Simulation()
    limits = simulation.run(600, throttle_above=allowed)[20:]
    assert sum(limit > allowed for limit in limits) < 0.1 * len(limits)
    assert min(limits) >= allowed * 2 // 3
    assert simulation.run(400)[-1] == MAX_CONCURRENCY


def test_timeouts_leave_a_minimum_and_the_limit_is_reset_after_an_idle_period():
    limit = AdaptiveLimit()
    for _ in range(20):
        limit.on_overload(1000, limit.generation, timed_out=True)
    limit.on_start(2000, 1)
    assert limit.value == 4
    limit.on_start(31_000, 1)
    assert limit.value == INITIAL_CONCURRENCY
