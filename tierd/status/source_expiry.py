"""Decides whether a mirror is about to lose offsets to the retention of its source.

A backlog is at risk when it takes up half of a retention limit and is not shrinking. The second condition keeps a first
catch-up quiet, which begins at the oldest record and therefore at the limit.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from tierd.base.text import parse_unsigned
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.units import show_bytes, show_ms
from tierd.status.text import age, size

RETENTION_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceRetention:
    """The limits at which the source deletes a partition's records. None is unlimited or unknown."""

    retention_ms: int | None = None
    retention_bytes: int | None = None

    @classmethod
    def parse(cls, config: Mapping[str, str | None]) -> Self:
        """Parse a topic's retention limits.

        *config* has the effective settings of a topic, as DescribeConfigs returns them.
        """
        if not CleanupPolicy.of(config).may_have_retention:
            return cls()
        return cls(
            retention_ms=parse_unsigned(config.get("retention.ms")),
            retention_bytes=parse_unsigned(config.get("retention.bytes")),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Backlog:
    """The offsets [start, stop) that were not fetched yet at the monotonic time *at_ms*."""

    at_ms: int
    start: int
    stop: int
    age_ms: int
    """The age of the oldest of them."""
    source_log_start: int
    may_be_older: bool = False
    """Whether they cannot be fetched, and were in the source for an unknown time before the mirror saw them."""

    @property
    def offsets(self) -> int:
        return self.stop - self.start


def find_expiry_risk(
    before: Backlog, now: Backlog, retention: SourceRetention, *, bytes_per_offset: float, is_source_deleting: bool
) -> str | None:
    """Return why the backlog is at risk, or None. *is_source_deleting* says that its log start offset has moved."""
    shrunk = before.offsets - now.offsets
    if retention.retention_ms is not None and now.age_ms > max(retention.retention_ms / 2, before.age_ms):
        # Records that were produced in a burst all have the same age, however fast they are fetched.
        left_ms = retention.retention_ms - now.age_ms
        if shrunk <= 0 or now.offsets / shrunk * (now.at_ms - before.at_ms) > left_ms / 2:
            return f"the oldest is {age(now.age_ms)} old, and retention.ms is {show_ms(retention.retention_ms)}"
    if shrunk > 0:
        return None
    if retention.retention_ms is not None and before.may_be_older and now.may_be_older:
        return f"their age is unknown, and retention.ms is {show_ms(retention.retention_ms)}"
    size_bytes = int(now.offsets * bytes_per_offset)
    if retention.retention_bytes is not None and size_bytes > retention.retention_bytes / 2:
        return f"they take about {size(size_bytes)}, and retention.bytes is {show_bytes(retention.retention_bytes)}"
    if is_source_deleting and now.offsets > now.start - now.source_log_start:
        return f"its log start offset has advanced to {now.source_log_start}"
    return None
