"""Chooses what a run of new seeds does next, so that each scenario gets its share of the CPU time."""

import random
from collections import Counter
from fnmatch import fnmatch

CASE = "case"
"""Stands for the scripted cases, each of which runs once."""
_SHARES = {
    CASE: 4,
    "own_clients": 4,
    "own_wal": 6,
    "own_mishaps": 8,
    "own_mishaps-wal": 4,
    "mirror_mishaps": 4,
    "mirror_wal": 2,
    "watch_outages": 4,
    "mirror_outages": 3,
    "recovery": 3,
    "own": 2,
    "mirror_apps": 2,
    "watch_apps": 2,
}
"""Mishaps, and short seeds with strict checks, find most faults. Any other scenario has one share."""
_SHARES_PER_FAILURE = 4
"""A scenario that has failed gets more time for the rest of the run."""
_LEAST_SEED_S = 1
"""Charged when a seed starts, so that the cores do not all choose one scenario."""
_FULL_CASES = (
    "*_has_every_mishap",
    "producers_outlive_restarts_*_wal",
    "producers_outlive_a_rollback_with_*",
    "producers_outlive_a_rollback_into_*_wal",
    "producers_outlive_the_disk_*_without_wal",
    "producers_outlive_the_disk_with_the_groups_with_bucket_acks",
    "producers_outlive_the_disk_with_the_coordinator_with_wal",
    "mirror-plan",
    "*_source_expires_records_before_the_first_start",
    "*_source_keeps_a_tombstone_through_an_outage",
    "watch_reports_the_overdue_recovery_point_of_another_node",
    "watch-plan*",
    "watch_has_no_false_alarm_from_*",
    "mirror_has_no_false_alarm_from_retention",
    "slow_clock_then_state_rollback",
    "state_rollback_under_a_slow_clock",
    "watch_purge_*_offsets",
    "watch_purge_splits_a_transaction",
    "watch_purge_has_another_reader",
    "watch_purge_may_be_retention",
    "mirror_data_has_an_earlier_topic",
    "mirror_host_has_the_only_copy",
    "mirror_state_has_an_earlier_topic",
    "mirror_short_gap_reaches_the_remote_status",
    "pending_claim_that_skips_epochs_is_delayed",
    "new_log_starts_with_the_archive",
    "deleted_topic_has_the_old_history",
)
"""Long cases, and variants of one that CI runs."""


def find_suite(case):
    return "full" if any(fnmatch(case, pattern) for pattern in _FULL_CASES) else "ci"


class Schedule:
    def __init__(self, scenarios, cases):
        self._rng = random.Random()
        self._cases = self._rng.sample(cases, len(cases))
        self._scenarios = scenarios
        self._spent_s = Counter()
        self._seeds = Counter()
        self._failures = Counter()

    def choose_seed(self):
        """Return a scenario and a seed, or `CASE` and a name."""
        names = [*self._scenarios, CASE] if self._cases else self._scenarios
        name = min(names, key=lambda name: (self._spent_s[name] + _LEAST_SEED_S) / self._count_shares(name))
        self._spent_s[name] += _LEAST_SEED_S
        return name, self._cases.pop() if name == CASE else self._rng.randrange(10**9)

    def _count_shares(self, name):
        return _SHARES.get(name, 1) + _SHARES_PER_FAILURE * self._failures[name]

    def record_end(self, name, cpu_s, *, has_failed):
        self._spent_s[name] += cpu_s - _LEAST_SEED_S
        self._seeds[name] += 1
        self._failures[name] += has_failed

    def format_failure_rates(self):
        """Return a line for each scenario that has run."""
        return [
            f"{name:<22} {self._failures[name]:>4} of {seeds:>5} failed ({self._failures[name] / seeds:.1%})"
            for name, seeds in sorted(self._seeds.items())
        ]
