"""The free space and the free inodes of a file system.

A file system that reports no blocks, as some FUSE drivers do, has an unknown size. It never counts as low on space, so
only a failed write shows that it is full.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from tierd.storage.fs.disk_reserve import is_low_on_space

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
