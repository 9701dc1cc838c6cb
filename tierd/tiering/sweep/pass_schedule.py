"""Decides when a pass over the archive begins and how fast it advances, and stores its position in the catalog.

Every pass makes the full check. It is a sweep as well if one is due, and both then share one listing. Times are the
bucket's, and intervals count from the start of one pass to the start of the next.
"""

import json
import math
from contextlib import suppress
from dataclasses import dataclass, field, fields

from tierd.archive.catalog.catalog import Catalog
from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import DAY_MS

_SCHEDULED = "sweep_pass"
_REQUESTED = "sweep_command_pass"
_POLLED_MS = "sweep_polled_ms"
_SWEPT_MS = "swept_ms"
_CHECKED_MS = "checked_ms"
_LISTED_KEYS = "swept_keys"
_MIN_FIRST_POLL_MS = 60_000
"""An overdue poll leaves a starting daemon this much time to claim the bucket and to catch up."""


@dataclass(slots=True, kw_only=True)
class ArchivePass:
    """The position of an unfinished pass. The field names are stored."""

    started_ms: int
    is_sweep: bool
    is_requested: bool = False
    """Whether `tierd sweep` makes the pass. Its position is stored separately from the scheduled one."""
    after: str | None = None
    """The last key that the sweep has handled, without the archive's prefix."""
    is_listed: bool = False
    """Whether the sweep's listing has ended."""
    keys: int = 0
    """The number of objects that were listed so far."""
    has_refusals: bool = False
    checked_to: dict[PartitionId, int] = field(default_factory=dict)
    """The base offset below which each partition's segments are checked."""


class PassSchedule:
    """Writes are durable, and may raise DiskFull."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

    def plan_first_poll(self, now_ms: int, poll_ms: int) -> int:
        """Return the delay of a daemon's first poll. It counts from the previous poll, or from the first start."""
        if (last := self._catalog.get(_POLLED_MS)) is None:
            self.record_poll(now_ms)
            return poll_ms
        return min(max(int(last) + poll_ms - now_ms, _MIN_FIRST_POLL_MS), poll_ms)

    def record_poll(self, now_ms: int) -> None:
        with suppress(DiskFull):  # the next start then polls earlier
            self._catalog.put(_POLLED_MS, str(now_ms))

    def begin_requested(self, now_ms: int) -> ArchivePass:
        """Return the pass of a `tierd sweep` that began within a day and was interrupted, or else a new one."""
        position = self._load(_REQUESTED)
        if position is not None and 0 <= now_ms - position.started_ms < DAY_MS:
            return position
        return ArchivePass(started_ms=now_ms, is_sweep=True, is_requested=True)

    def load(self) -> ArchivePass | None:
        """Return the unfinished scheduled pass."""
        return self._load(_SCHEDULED)

    def _load(self, key: str) -> ArchivePass | None:
        if not (text := self._catalog.get(key)):
            return None
        stored = json.loads(text)
        stored["checked_to"] = {
            PartitionId(Uuid.parse(topic_id), partition): base for topic_id, partition, base in stored["checked_to"]
        }
        return ArchivePass(**{item.name: stored[item.name] for item in fields(ArchivePass) if item.name in stored})

    def save(self, position: ArchivePass) -> None:
        stored = {item.name: getattr(position, item.name) for item in fields(ArchivePass)}
        stored["checked_to"] = [
            (str(part.topic_id), part.partition, base) for part, base in position.checked_to.items()
        ]
        self._catalog.put(_REQUESTED if position.is_requested else _SCHEDULED, json.dumps(stored))

    def finish(self, position: ArchivePass) -> None:
        """Record a complete pass, which also replaces the scheduled one."""
        if position.is_sweep:
            self._catalog.put(_SWEPT_MS, str(position.started_ms))
        self._catalog.put(_CHECKED_MS, str(position.started_ms))
        self._catalog.put(_LISTED_KEYS, str(position.keys))
        self._catalog.put(_SCHEDULED, "")
        if position.is_requested:
            self._catalog.put(_REQUESTED, "")

    @property
    def last_key_count(self) -> int:
        return int(self._catalog.get(_LISTED_KEYS) or 0)

    def begin_if_due(self, now_ms: int, sweep_interval_ms: int, poll_ms: int) -> ArchivePass | None:
        """Return a new pass, or None if none is due. An interval of 0 means that no sweep may run."""
        is_sweep_due = bool(sweep_interval_ms) and self._has_elapsed(_SWEPT_MS, sweep_interval_ms, now_ms, poll_ms)
        if not is_sweep_due and not self._has_elapsed(_CHECKED_MS, DAY_MS, now_ms, poll_ms):
            return None
        return ArchivePass(started_ms=now_ms, is_sweep=is_sweep_due or 0 < sweep_interval_ms <= DAY_MS)

    def _has_elapsed(self, key: str, interval_ms: int, now_ms: int, poll_ms: int) -> bool:
        """The nearest poll counts, so that a small delay does not add a whole poll to each interval."""
        last = self._catalog.get(key)
        return last is None or not 0 <= now_ms - int(last) < interval_ms - poll_ms // 2


def find_due_keys(total_keys: int, elapsed_ms: int, sweep_interval_ms: int, poll_ms: int) -> float:
    """Return how many of about *total_keys* a pass must have listed when it pauses until the next poll.

    The last poll before the next pass is due has no limit, because the total is an estimate.
    """
    period_ms = min(sweep_interval_ms or DAY_MS, DAY_MS) - poll_ms // 2
    if elapsed_ms < 0 or elapsed_ms + poll_ms >= period_ms:
        return math.inf
    return total_keys * (elapsed_ms + poll_ms) / period_ms
