"""The division of the CPU time between scenarios."""

from collections import Counter

from simulation.schedule import Schedule


def test_scenario_that_has_failed_gets_more_time():
    schedule = Schedule(["first", "second"], [])
    schedule.record_end("first", 1, has_failed=True)
    chosen = Counter(schedule.choose_seed()[0] for _ in range(60))
    assert chosen == {"first": 50, "second": 10}


def test_failure_rate_is_that_of_each_scenario():
    schedule = Schedule(["first", "second"], [])
    for name, has_failed in [("first", True), *3 * [("first", False)], ("second", False)]:
        schedule.record_end(name, 1, has_failed=has_failed)
    lines = [" ".join(line.split()) for line in schedule.format_failure_rates()]
    assert lines == ["first 1 of 4 failed (25.0%)", "second 0 of 1 failed (0.0%)"]
