"""Detects data directories below `tierd.disk.evict.bytes`, from which uploaded segments are evicted early."""

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.text import counted
from tierd.config.topic_settings import MIB
from tierd.storage.fs.disk_reserve import is_low_on_space
from tierd.storage.view import SegmentView

log = logging.getLogger(__name__)

_POLL_MS = 1000


@dataclass(slots=True)
class _Measurement:
    measured_ms: int
    free_bytes: int
    is_low: bool


class DiskSpaceMonitor:
    """Tracks, for each data directory, whether its free space is below the limit. Event loop thread only."""

    def __init__(self, limit_bytes: int | None, clock: Clock, free_bytes: Callable[[Path], int]) -> None:
        self.limit_bytes = limit_bytes
        self._clock = clock
        self._free_bytes = free_bytes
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
            free_bytes = self._free_bytes(directory)
        except OSError as error:
            log.warning("cannot determine free disk space: %s", error, extra={"directory": str(directory)})
            return was_low
        is_low = is_low_on_space(free_bytes, self.limit_bytes, before=was_low)
        self._measurements[directory] = _Measurement(now_ms, free_bytes, is_low)
        if is_low != was_low:
            message = "low disk space: evicting uploaded segments early" if is_low else "disk space has recovered"
            log.warning(message, extra={"directory": str(directory), "free_bytes": free_bytes})
        return is_low

    def status_note(self, directory: Path, backlog: Iterable[tuple[str, SegmentView]]) -> str | None:
        """Return a status line if *directory* is low on space. *backlog* has its segments that await upload."""
        if not self.is_low(directory):
            return None
        by_name: Counter[str] = Counter()
        for name, segment in backlog:
            by_name[name] += segment.size_bytes
        free_space = f"{_mib(self._measurements[directory].free_bytes)} free, below tierd.disk.evict.bytes"
        text = f"{directory}: {free_space}; evicting uploaded segments early"
        if not by_name:
            return f"{text}; no closed segment awaits upload"
        largest = max(by_name, key=lambda name: by_name[name])
        waiting = f"{_mib(sum(by_name.values()))} in {counted(len(by_name), 'partition')} await upload"
        return f"{text}; {waiting}, the most in {largest}: {_mib(by_name[largest])} (see `tierd why {largest}`)"


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / MIB:.1f} MiB"
