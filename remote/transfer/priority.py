"""The priorities of bucket work, and the priority of the current thread."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum

from tierd.remote.wrappers.rate_limits import RequestPriority, request_priority


class Priority(IntEnum):
    """The order in which waiting requests are sent. Lower values go first, but each has a guaranteed share."""

    CONSUMER = 0
    """A client is waiting for the result."""
    METADATA = 1
    """Small requests that other work waits for: claims, heads, commits and eviction checks."""
    PREFETCH = 2
    """Read-ahead."""
    BULK = 3
    """Segment data of uploads, imports and restores."""
    BACKGROUND = 4
    """Verification, sweeps, deletes and key rotation."""


_RATE_LIMIT_PRIORITY = {
    Priority.CONSUMER: RequestPriority.CLIENT,
    Priority.METADATA: RequestPriority.OWN,
    Priority.PREFETCH: RequestPriority.CLIENT,
    Priority.BULK: RequestPriority.OWN,
    Priority.BACKGROUND: RequestPriority.LATER,
}


class _ThreadState(threading.local):
    priority = Priority.METADATA


_THREAD = _ThreadState()


def current_priority() -> Priority:
    return _THREAD.priority


@contextmanager
def use_priority(priority: Priority) -> Iterator[None]:
    """Set the priority of this thread's requests, reservations and tasks within the block."""
    before, _THREAD.priority = _THREAD.priority, priority
    try:
        with request_priority(_RATE_LIMIT_PRIORITY[priority]):
            yield
    finally:
        _THREAD.priority = before
