"""Reads the body of a download within the rate limit and the watchdog's deadlines."""

from collections.abc import Callable, Iterator

from tierd.remote.errors import RequestRefused, TransferCorrupted
from tierd.remote.http.watchdog import Watchdog
from tierd.remote.store import PIECE_BYTES
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.wrappers.rate_limits import RateLimits


def stream_body(
    key: str,
    read: Callable[[int], bytes],
    length: int,
    limits: RateLimits,
    watchdog: Watchdog,
    limiter: ConcurrencyLimiter,
) -> Iterator[bytes]:
    """Yield *length* bytes from *read* in pieces. Raise TransferCorrupted if the body ends early."""
    remaining, piece_bytes = length, limits.download_piece(PIECE_BYTES)
    while remaining:
        size = min(piece_bytes, remaining)
        limits.download(size)
        with watchdog.reading(size):
            piece = read(size)
        if not piece:
            raise TransferCorrupted(f"{key}: received {length - remaining} of {length} bytes")
        remaining -= len(piece)
        limiter.record_bytes(len(piece))
        yield piece


def range_ignored_error(key: str) -> RequestRefused:
    error = RequestRefused(key, "NoRange", "the server ignores Range headers, which tierd needs to read segments")
    error.is_server_wide = True
    return error
