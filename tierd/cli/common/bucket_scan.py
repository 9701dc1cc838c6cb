"""Opens a bucket for the commands that scan it in their own process."""

import ctypes
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from tierd.config.model import Settings

if TYPE_CHECKING:
    from tierd.reader.inventory.bucket_inventory import BucketInventory


def scan_bucket(settings: Settings, url: str) -> AbstractContextManager[BucketInventory]:
    """Like `open_inventory`, and configure the allocator for large downloads."""
    from tierd.reader.inventory.bucket_inventory import open_inventory

    reuse_freed_buffers()
    return open_inventory(settings, url)


# --- Configures glibc's malloc for commands that stream large amounts of data through many threads.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_KEPT_BYTES = 128 * 1024 * 1024
_MAX_HEAP_ALLOCATION_BYTES = 8 * 1024 * 1024


def reuse_freed_buffers() -> None:
    """Keep freed memory for later buffers, in one arena. Call it before the process starts its threads.

    By default, malloc returns it to the kernel, and the page faults of new buffers cost a fifth of a download's time.
    """
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, _MAX_HEAP_ALLOCATION_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
