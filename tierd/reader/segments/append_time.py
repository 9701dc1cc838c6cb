"""Tells possible record timestamps from impossible ones, by the time of their segment's last append."""

from tierd.base.clock import END_OF_TIME_MS
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS

_FIRST_KAFKA_MS = 1_293_840_000_000
"""The year 2011. An earlier append time comes from a file that has lost its modification time."""


def latest_plausible_ms(append_ms: int) -> int:
    """Return the latest timestamp that a correct clock can have given to a record which was appended by *append_ms*.

    A later timestamp says nothing about the time of its record, and must not decide where a time range ends.
    """
    return END_OF_TIME_MS if append_ms < _FIRST_KAFKA_MS else append_ms + MAX_CLOCK_SKEW_MS
