"""Chooses what a run of new seeds does next, so that each scenario gets its share of the CPU time."""

import random
from collections import Counter

CASE = "case"
"""Stands for the scripted cases, each of which runs once."""
_SHARES = {
    CASE: 4,
    "own_clients": 4,
    "watch_outages": 4,
    "mirror_outages": 3,
    "recovery": 3,
    "own": 2,
    "mirror_apps": 2,
    "watch_apps": 2,
}
"""Short seeds with strict checks find most faults. Any other scenario has one share."""
_LEAST_SEED_S = 1
"""Charged when a seed starts, so that the cores do not all choose one scenario."""


class Schedule:
    def __init__(self, scenarios, cases):
        self._rng = random.Random()
        self._cases = self._rng.sample(cases, len(cases))
        self._scenarios = scenarios
        self._spent_s = Counter()

    def choose_seed(self):
        """Return a scenario and a seed, or `CASE` and a name."""
        names = [*self._scenarios, CASE] if self._cases else self._scenarios
        name = min(names, key=lambda name: (self._spent_s[name] + _LEAST_SEED_S) / _SHARES.get(name, 1))
        self._spent_s[name] += _LEAST_SEED_S
        return name, self._cases.pop() if name == CASE else self._rng.randrange(10**9)

    def record_end(self, name, cpu_s):
        self._spent_s[name] += cpu_s - _LEAST_SEED_S
