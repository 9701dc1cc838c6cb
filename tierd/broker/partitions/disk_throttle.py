"""Throttles producers, as a quota does, when a data directory is low on space. The fuller it is, the longer the delay.

This gives uploads, or the operator, more time before Produce is rejected. Event loop thread only.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tierd.base.clock import Clock
from tierd.broker.partitions.data_dirs import DataDir, DataDirs
from tierd.broker.partitions.partition import Partition
from tierd.storage.fs.disk_reserve import is_low_on_space

MAX_DELAY_MS: Final = 1000
MIN_DELAY_MS: Final = 20
_POLL_MS: Final = 1000


def throttle_delay_ms(free_bytes: int, limit_bytes: int, reserve_bytes: int) -> int:
    """Return the delay per request: from MIN_DELAY_MS at *limit_bytes* of free space to MAX_DELAY_MS at the reserve."""
    if free_bytes <= reserve_bytes or limit_bytes <= reserve_bytes:
        return MAX_DELAY_MS
    share = (limit_bytes - free_bytes) / (limit_bytes - reserve_bytes)
    return max(MIN_DELAY_MS, int(MAX_DELAY_MS * share))


@dataclass(slots=True)
class _Sample:
    polled_ms: int
    is_low: bool
    pause_ms: int


class DiskThrottle:
    """Computes how long to delay producers, separately for each data directory that is low on space."""

    def __init__(self, data_dirs: DataDirs, clock: Clock, limit_bytes: int | None, reserve_bytes: int) -> None:
        self._data_dirs = data_dirs
        self._clock = clock
        self._reserve_bytes = reserve_bytes
        self._samples: dict[DataDir, _Sample] = {}
        self._due_ms = 0
        self.set_limit(limit_bytes)

    def set_limit(self, limit_bytes: int | None) -> None:
        """Set the free space below which producers are throttled. None disables throttling."""
        self._limit_bytes = limit_bytes or 0
        self.enabled = self._limit_bytes > 0
        self._samples.clear()

    def wrap_append_callback(self, callback: Callable[[Partition], None]) -> Callable[[Partition], None]:
        """Return a callback that charges the directory's delay to the current request, and then calls *callback*."""

        def on_append(partition: Partition) -> None:
            if self.enabled:
                self._due_ms = max(self._due_ms, self.delay_for(self._data_dirs.of(partition.log)))
            callback(partition)

        return on_append

    def take_delay_ms(self) -> int:
        """Return and reset the longest delay that was charged since the last call."""
        due_ms, self._due_ms = self._due_ms, 0
        return due_ms

    def delay_for(self, data_dir: DataDir) -> int:
        """Return the directory's delay, or 0 if it has enough space. Free space is polled at most once a second."""
        sample, now_ms = self._samples.get(data_dir), self._clock.monotonic_ms()
        if sample is None or now_ms >= sample.polled_ms + _POLL_MS:
            sample = self._samples[data_dir] = self._poll(data_dir, now_ms, before=sample is not None and sample.is_low)
        return sample.pause_ms

    def _poll(self, data_dir: DataDir, now_ms: int, *, before: bool) -> _Sample:
        space = data_dir.space()
        if space is None or not is_low_on_space(space[1], self._limit_bytes, before=before):
            return _Sample(now_ms, False, 0)
        return _Sample(now_ms, True, throttle_delay_ms(space[1], self._limit_bytes, self._reserve_bytes))

    def throttled_dirs(self) -> list[DataDir]:
        """Return the directories whose producers are being throttled."""
        return [data_dir for data_dir in self._data_dirs if self.enabled and self.delay_for(data_dir)]
