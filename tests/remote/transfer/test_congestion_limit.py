"""Uploads yield while they delay consumers, against a simulated store."""

import random

from tierd.remote.transfer.concurrency import MIN_TRANSFERS, CongestionLimit

DEMAND = 32


def simulate(limit, latency_ms, seconds=60):
    """Run a consumer during a backlog of uploads. Return the uploads in flight at each of its requests."""
    seen = []
    for now_ms in range(0, seconds * 1000, 50):
        transfers = 0
        while transfers < DEMAND and limit.allows(now_ms, transfers):
            transfers += 1
        limit.on_response(now_ms, round(latency_ms(transfers)), transfers)
        seen.append(transfers)
    return seen


def test_uploads_stay_near_the_number_that_does_not_delay_consumers():
    seen = simulate(CongestionLimit(), lambda transfers: 30 + 40 * max(0, transfers - 6))
    assert seen[0] == DEMAND
    assert max(seen[40:]) == 7
    assert min(seen) == MIN_TRANSFERS


def test_variable_latency_that_uploads_do_not_cause_leaves_them_most_of_their_concurrency():
    rng = random.Random(1)
    seen = simulate(CongestionLimit(), lambda _: 100 * rng.lognormvariate(0, 0.5), seconds=600)
    assert sum(seen) / len(seen) > DEMAND / 2


def test_limit_ends_when_consumers_stop_reading():
    limit = CongestionLimit()
    simulate(limit, lambda transfers: 30 * transfers, seconds=5)
    assert not limit.allows(6000, 10)
    assert limit.allows(15_000, 10)


def test_limit_does_not_grow_after_a_slow_response():
    limit = CongestionLimit()
    limit.on_response(0, 30, 0)
    assert limit.allows(500, 2)
    limit.on_response(600, 100, 3)
    assert not limit.allows(1500, 3)
    limit.on_response(1600, 30, 3)
    assert limit.allows(1700, 3)
