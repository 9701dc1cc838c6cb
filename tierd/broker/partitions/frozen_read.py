"""A consumer's failed read of a segment in an archive storage class. No I/O."""

from dataclasses import dataclass

_REPORT_MS = 300_000
"""Kafka's default `max.poll.interval.ms`. A consumer that still needs the offset tries again within this time."""


@dataclass(frozen=True, slots=True)
class FrozenRead:
    """The segment is intact, so unlike damage, it is a problem only while a consumer waits for it."""

    offset: int
    detail: str
    failed_ms: int
    """A monotonic time."""

    def is_recent(self, now_ms: int) -> bool:
        return now_ms - self.failed_ms <= _REPORT_MS
