"""Chooses the WAL's interval for all daemons of a seed."""

from simulation import programs, thresholds

INTERVAL = "remote.wal.interval.ms"


def enable_wal(rng):
    """Call it before the first `Node` is created."""
    programs.common_settings[INTERVAL] = rng.choice([1_000, 2_000, 5_000])
    programs.refuse_connections_during_shutdown()
    thresholds.lower_for_wal(rng)
