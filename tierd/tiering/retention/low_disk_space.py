"""Detects data directories below `tierd.disk.evict.bytes`, from which uploaded segments are evicted early.

See `broker/maintenance/space_keeper.py` for the whole rule.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.shell_command import format_topic_command
from tierd.base.text import counted
from tierd.config.topic_settings import MIB
from tierd.storage.fs.disk_space import FILES_PER_SEGMENT, DiskSpace, measure_disk_space
from tierd.storage.view import SegmentView

log = logging.getLogger(__name__)

_POLL_MS = 1000
_URGENT_FACTOR = 2
"""A backlog is urgent once less than this many times its size is left, which is before producers are throttled."""


@dataclass(slots=True)
class _Measurement:
    measured_ms: int
    space: DiskSpace
    is_low: bool


class DiskSpaceMonitor:
    """Tracks, for each data directory, whether it is low on space or inodes. Event loop thread only."""

    def __init__(
        self, limit_bytes: int | None, clock: Clock, measure: Callable[[Path], DiskSpace] = measure_disk_space
    ) -> None:
        self.limit_bytes = limit_bytes
        self._clock = clock
        self._measure = measure
        self._measurements: dict[Path, _Measurement] = {}

    def is_low(self, directory: Path) -> bool:
        """Return whether *directory* is low on free space, which is measured at most once per second.

        On an error, keep the previous state: the broker handles disk failures.
        """
        if not self.limit_bytes:
            return False
        last, now_ms = self._measurements.get(directory), self._clock.monotonic_ms()
        if last is not None and now_ms < last.measured_ms + _POLL_MS:
            return last.is_low
        was_low = last is not None and last.is_low
        try:
            space = self._measure(directory)
        except OSError as error:
            log.warning("cannot determine free disk space: %s", error, extra={"directory": str(directory)})
            return was_low
        is_low = space.is_low(self.limit_bytes, before=was_low)
        self._measurements[directory] = _Measurement(now_ms, space, is_low)
        if is_low != was_low:
            message = "low disk space" if is_low else "disk space has recovered"
            fields = {"directory": str(directory), "free_bytes": space.free_bytes, "free_inodes": space.free_inodes}
            log.warning(message, extra=fields)
        return is_low

    def is_backlog_urgent(self, directory: Path, backlog: Sequence[SegmentView], reserve_bytes: int) -> bool:
        """Return whether the segments that await upload in a low *directory* take much of what is left there."""
        space = self._measurements[directory].space
        backlog_bytes = sum(segment.size_bytes for segment in backlog)
        return not space.has_free(
            reserve_bytes + _URGENT_FACTOR * backlog_bytes, _URGENT_FACTOR * FILES_PER_SEGMENT * len(backlog)
        )

    def status_note(
        self, directory: Path, backlog: Iterable[tuple[str, SegmentView]], *, can_evict: bool
    ) -> str | None:
        """Return a status line if *directory* is low on space. *backlog* has its segments that await upload."""
        if not self.is_low(directory):
            return None
        by_name: Counter[str] = Counter()
        for name, segment in backlog:
            by_name[name] += segment.size_bytes
        space = self._measurements[directory].space
        free_space = f"{_mib(space.free_bytes)} free, below tierd.disk.evict.bytes"
        if space.is_low_on_inodes(before=True):
            free_space = f"{_mib(space.free_bytes)} and only {counted(space.free_inodes, 'inode')} free"
        action = "evicting uploaded segments early" if can_evict else "eviction waits for the bucket"
        text = f"{directory}: {free_space}; {action}"
        if not by_name:
            return f"{text}; no closed segment awaits upload"
        largest = max(by_name, key=lambda name: by_name[name])
        waiting = f"{_mib(sum(by_name.values()))} in {counted(len(by_name), 'partition')} await upload"
        why = format_topic_command("why", largest)
        return f"{text}; {waiting}, the most in {largest}: {_mib(by_name[largest])} (see {why})"


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / MIB:.1f} MiB"
