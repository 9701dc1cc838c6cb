"""The free space that appends may not use, so that rolls, checkpoints and evictions can still be written.

The broker's own appends may use half of it: a transaction that cannot be ended would block the uploads and evictions
that free space.
"""

from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import DiskFull

_POLL_INTERVAL_MS = 1000
_HYSTERESIS_DIVISOR = 8
"""Hysteresis: low space ends only when free space is 1/8 above the limit."""


def is_low_on_space(free_bytes: int, limit_bytes: int | None, *, before: bool) -> bool:
    """Return whether free space is below the limit. *before* is the result of the previous check."""
    if not limit_bytes:
        return False
    return free_bytes < limit_bytes + (limit_bytes // _HYSTERESIS_DIVISOR if before else 0)


class DiskReserve:
    """Rejects appends that would use a data directory's reserved free space.

    It queries the free space about once a second, and subtracts the bytes written in between.
    """

    def __init__(self, directory: Path, disk: Disk, clock: Clock, reserve_bytes: int) -> None:
        self._directory = directory
        self._disk = disk
        self._clock = clock
        self._reserve_bytes = reserve_bytes
        self._left_bytes = 0
        self._next_poll_ms = -1

    def _has_space(self, size_bytes: int) -> bool:
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._next_poll_ms:
            self._next_poll_ms = now_ms + _POLL_INTERVAL_MS
            self._left_bytes = self._disk.free_bytes(self._directory) - self._reserve_bytes
        return size_bytes <= self._left_bytes

    def take(self, size_bytes: int, *, internal: bool = False) -> None:
        """Account for a write of *size_bytes* (by the broker itself if *internal*), or raise DiskFull."""
        if not self._has_space(size_bytes - (self._reserve_bytes // 2 if internal else 0)):
            raise DiskFull(
                f"{self._directory}: only {self._left_bytes + self._reserve_bytes} bytes are free, and "
                f"{self._reserve_bytes} are reserved (tierd.disk.reserve.bytes); "
                "run `tierd evict`, delete records or add space"
            )
        self._left_bytes -= size_bytes
