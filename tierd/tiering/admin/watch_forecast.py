"""The parts of `tierd plan` that differ in watch mode: the write rate, and partial uploads. No I/O."""

import math
from dataclasses import dataclass

from tierd.config.topic_settings import DAY_MS, HOUR_MS

MONTH_MS = 30 * DAY_MS
KAFKA_SEGMENT_MS = 7 * DAY_MS
"""Kafka's default `segment.ms`."""
_IDLE_AFTER_MS = 7 * DAY_MS
_MIN_SPAN_MS = HOUR_MS
_MIN_AGE_MS = 6_000
"""New records are noticed within about this time, so a lower age limit has no further effect."""
_END_OFFSET_AGE_MS = 2_500
"""An upload ends at the last polled offset, so the next one is due this much sooner on average."""
_LONG_AGE_MS = 60_000
"""From this age limit on, that is negligible."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteHistory:
    """What was appended to a partition after *since_ms*, including its active segment."""

    since_ms: int
    last_append_ms: int
    size_bytes: int
    records: int

    def is_idle(self, now_ms: int) -> bool:
        return not self.size_bytes or now_ms - self.last_append_ms > _IDLE_AFTER_MS

    def bytes_per_day(self, now_ms: int) -> float | None:
        """Return the average write rate, or None if the history is too short."""
        if self.is_idle(now_ms):
            return 0
        return self.size_bytes * DAY_MS / (now_ms - self.since_ms) if now_ms - self.since_ms >= _MIN_SPAN_MS else None

    def record_interval_ms(self, now_ms: int) -> float:
        """Return the average time between records. It is 0 if unknown, as for continuous writes."""
        return (now_ms - self.since_ms) / max(1, self.records) if self.bytes_per_day(now_ms) else 0


def count_uploads(roll_interval_ms: float, max_age_ms: int | None, record_interval_ms: float) -> tuple[int, int]:
    """Return the number of segments that Kafka closes per month, and the number of partial uploads in between.

    Closing a segment uploads its rest, which restarts the age. An upload needs at least one new record.
    """
    rolls = MONTH_MS / max(roll_interval_ms, 1)
    if max_age_ms is None:
        return math.ceil(rolls), 0
    interval_ms = max_age_ms - _END_OFFSET_AGE_MS if max_age_ms < _LONG_AGE_MS else max_age_ms
    per_segment = math.ceil(roll_interval_ms / max(interval_ms, record_interval_ms, _MIN_AGE_MS))
    return math.ceil(rolls), max(0, round(rolls * per_segment) - math.ceil(rolls))
