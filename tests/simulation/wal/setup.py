"""Chooses the WAL's interval for all daemons of a seed, before its first `Node` is created."""

from functools import partial

from simulation import programs, thresholds

INTERVAL = "remote.wal.interval.ms"


def vary_wal(rng):
    programs.common_settings[INTERVAL] = rng.choice([1_000, 2_000, 5_000])
    thresholds.lower_for_wal(rng)


def disable_wal():
    programs.common_settings[INTERVAL] = 0


def without_wal(cases, *names):
    """Return the named *cases* with the WAL turned off, because it would prevent the loss that they are about."""

    def run(case, rng, root):
        disable_wal()
        case(rng, root)

    return {name: partial(run, cases[name]) for name in names}
