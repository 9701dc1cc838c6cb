"""The free space and the free inodes of a file system.

A file system that reports no blocks, as some FUSE drivers do, has an unknown size. It never counts as low on space, so
only a failed write shows that it is full.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull
from tierd.base.files import Disk

FILES_PER_SEGMENT = 4
"""The log, two indexes and a producer snapshot."""
_MAX_INODE_LIMIT = 10_000
_INODE_LIMIT_DIVISOR = 4
_UNLIMITED_BYTES = 1 << 62


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSpace:
    total_bytes: int
    """0 if the size is unknown."""
    free_bytes: int
    """For decisions. It exceeds every threshold if the size is unknown, so show only `reported_bytes`."""
    total_inodes: int = 0
    """0 if the file system has no fixed number, or does not know how many are free."""
    free_inodes: int = 0

    @property
    def reported_bytes(self) -> tuple[int, int] | None:
        """The total and the free bytes, or None if they are unknown."""
        return (self.total_bytes, self.free_bytes) if self.total_bytes else None

    @property
    def inode_limit(self) -> int:
        """The counterpart of `tierd.disk.evict.bytes` for inodes."""
        return min(_MAX_INODE_LIMIT, self.total_inodes // _INODE_LIMIT_DIVISOR)

    def is_low_on_inodes(self, *, before: bool) -> bool:
        return is_low_on_space(self.free_inodes, self.inode_limit, before=before)

    def is_low(self, evict_bytes: int, *, before: bool) -> bool:
        """Return whether space or inodes must be freed. *before* is the result of the previous check."""
        return is_low_on_space(self.free_bytes, evict_bytes, before=before) or self.is_low_on_inodes(before=before)

    def has_free(self, size_bytes: int, inodes: int) -> bool:
        return self.free_bytes >= size_bytes and (not self.total_inodes or self.free_inodes >= inodes)


def measure_disk_space(path: Path) -> DiskSpace:
    """Return what is available to this process on the file system of *path*. Raises OSError."""
    stat = os.statvfs(path)
    total_bytes = stat.f_blocks * stat.f_frsize
    has_inode_count = 0 <= stat.f_favail <= stat.f_files  # CephFS reports its number of objects, and -1 as free
    return DiskSpace(
        total_bytes=total_bytes,
        free_bytes=stat.f_bavail * stat.f_frsize if total_bytes else _UNLIMITED_BYTES,
        total_inodes=stat.f_files if has_inode_count else 0,
        free_inodes=stat.f_favail if has_inode_count else 0,
    )


# --- The free space that appends may not use, so that rolls, checkpoints and evictions can still be written.
# The broker's own appends may use half of it: a transaction that cannot be ended would block the uploads and evictions
# that free space.
_POLL_INTERVAL_MS = 1000
_HYSTERESIS_DIVISOR = 8
"""Hysteresis: low space ends only when free space is 1/8 above the limit."""
_PROBE_FILES = 8
"""A roll or a new partition creates at most this many files."""


def is_low_on_space(free_bytes: int, limit_bytes: int | None, *, before: bool) -> bool:
    """Return whether free space is below the limit. *before* is the result of the previous check."""
    if not limit_bytes:
        return False
    return free_bytes < limit_bytes + (limit_bytes // _HYSTERESIS_DIVISOR if before else 0)


@dataclass(frozen=True, slots=True)
class WriteRefusal:
    """Why a data directory that is online refuses writes."""

    detail: str
    is_full: bool = True
    """False for another cause, such as the open file limit."""


class DiskReserve:
    """Rejects appends that would use a data directory's reserved free space, and knows whether writes are refused.

    It queries the free space about once a second and before a refusal, and subtracts the bytes written in between. A
    refusal lasts until the largest refused write would succeed, so a smaller write does not end it.
    """

    def __init__(self, directory: Path, disk: Disk, clock: Clock, reserve_bytes: int) -> None:
        self._directory = directory
        self._disk = disk
        self._clock = clock
        self._reserve_bytes = reserve_bytes
        self._left_bytes = 0
        self._next_poll_ms = -1
        self._refused_bytes = 0
        """The size of the largest write that the reserve has refused since there was last enough space for it."""
        self._failed: WriteRefusal | None = None
        """The last refusal by the operating system, until `probe` succeeds."""
        self._failed_bytes = 0

    def _has_space(self, size_bytes: int) -> bool:
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._next_poll_ms or size_bytes > self._left_bytes:  # An eviction may have freed space since.
            self._next_poll_ms = now_ms + _POLL_INTERVAL_MS
            self._left_bytes = self._disk.free_bytes(self._directory) - self._reserve_bytes
        return size_bytes <= self._left_bytes

    def take(self, size_bytes: int, *, internal: bool = False) -> None:
        """Account for a write of *size_bytes* (by the broker itself if *internal*), or raise DiskFull."""
        if not self._has_space(size_bytes - (self._reserve_bytes // 2 if internal else 0)):
            self._refused_bytes = max(self._refused_bytes, size_bytes)
            raise DiskFull(f"{self._directory}: {self._describe_shortage(size_bytes)}")
        self._left_bytes -= size_bytes

    def _describe_shortage(self, size_bytes: int) -> str:
        needed = f", which leaves too few for {size_bytes} bytes" if self._left_bytes > 0 else ""
        return (
            f"only {self._left_bytes + self._reserve_bytes} bytes are free, and {self._reserve_bytes} are reserved "
            f"(tierd.disk.reserve.bytes){needed}"
        )

    def note_failure(self, error: DiskFull | OSError, size_bytes: int = 0) -> None:
        """Record that the operating system has refused a write that the reserve allowed. Safe in any thread."""
        self._failed_bytes = max(self._failed_bytes, size_bytes)
        self._failed = WriteRefusal(str(error), is_full=isinstance(error, DiskFull))

    def find_refusal(self) -> WriteRefusal | None:
        """Return why writes are refused now, or None. Raises OSError."""
        self._next_poll_ms = -1
        wanted_bytes = max(self._refused_bytes, 1)
        if not self._has_space(wanted_bytes):
            return WriteRefusal(self._describe_shortage(wanted_bytes))
        self._refused_bytes = 0
        return self._failed

    @property
    def needs_probe(self) -> bool:
        return self._failed is not None

    def probe(self) -> None:
        """End a refusal by the operating system if such a write succeeds now. The free space does not show a lack of
        inodes or descriptors, or a quota. Safe in any thread, one call at a time."""
        failed = self._failed
        paths = [self._directory / f"tierd-probe-{number}.tmp" for number in range(_PROBE_FILES)]
        try:
            if self._disk.free_bytes(self._directory) < self._failed_bytes:
                return
            for path in paths:
                self._disk.write_new(path, bytes(self._failed_bytes) if path is paths[-1] else b"\0")
        except DiskFull, OSError:
            return
        finally:
            for path in paths:
                with suppress(OSError):
                    self._disk.unlink(path)
        if self._failed is failed:
            self._failed = None
            self._failed_bytes = 0
