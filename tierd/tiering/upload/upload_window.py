"""Limits the segment bytes in flight, so that a slow link finishes started segments before it is given others."""

import threading
from collections.abc import Callable

from tierd.config.model import RemoteSettings
from tierd.remote.transfer.scheduler import TransferScheduler

SLOW_REQUEST_MS = 20_000
"""A request that takes longer shares the link with too many others."""
_INITIAL_PARTS = 16
_RATE_LIMITED_S = 2
"""Under a rate limit, the window holds the bytes of this many seconds."""


class UploadWindow:
    """The number of bytes that uploads should have in flight. Thread-safe.

    It grows by the size of each fast request and shrinks by that of each slow one. It never exceeds one part per
    concurrent request, nor what the rate limit lets through in a moment. Callers may always send two parts or segments.
    """

    def __init__(self, transfers: TransferScheduler, settings: Callable[[], RemoteSettings]) -> None:
        self._transfers = transfers
        self._settings = settings
        self._lock = threading.Lock()
        self._size_bytes = _INITIAL_PARTS * settings().part_bytes

    @property
    def size_bytes(self) -> int:
        settings = self._settings()
        size_bytes = min(self._size_bytes, self._max_parts() * settings.part_bytes)
        rate = settings.upload_per_second
        return size_bytes if rate is None else min(size_bytes, rate * _RATE_LIMITED_S)

    def _max_parts(self) -> int:
        """Return the limit on parts in progress. It is lower while consumers read, because validation needs CPU."""
        concurrency = self._transfers.concurrency
        congested = concurrency.congestion_limit
        return concurrency.limit if congested is None else min(concurrency.limit, congested * 3 // 2)

    def record(self, size_bytes: int, took_ms: int) -> None:
        """Adapt to a successful request that sent *size_bytes*."""
        with self._lock:
            if took_ms > SLOW_REQUEST_MS:
                self._size_bytes = max(0, self._size_bytes - size_bytes)
            elif self._size_bytes <= self.size_bytes:
                self._size_bytes += size_bytes
