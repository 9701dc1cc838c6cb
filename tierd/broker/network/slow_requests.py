"""Logs requests that take unexpectedly long, with the place in the broker where they are waiting.

The wait may be legitimate (a slow disk, a batch with very many records) and is never cut short, but a hanging client
should always have an explanation in the log. Fetch, JoinGroup and SyncGroup wait by design and are ignored.
"""

import logging
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from tierd.wire.api_versions import ApiKey

log = logging.getLogger(__name__)

SLOW_REQUEST_S: Final = 10.0
"""Logged after this time, and again whenever the longest wait at the same place has doubled."""
_BLOCKING_APIS: Final = frozenset({int(ApiKey.FETCH), int(ApiKey.JOIN_GROUP), int(ApiKey.SYNC_GROUP)})
_MAX_CHAIN_LENGTH: Final = 8


class PendingRequest(NamedTuple):
    """A request in progress."""

    api_key: int | None
    """None if the client has not authenticated yet."""
    elapsed_s: float
    coroutine: object


class SlowRequestLog:
    """Logs slow requests, and logs them again each time their wait has doubled. Event loop thread only."""

    def __init__(self) -> None:
        self._next_s: dict[tuple[str, str], float] = {}

    def report(self, requests: Iterable[PendingRequest]) -> None:
        """Take all requests in progress, and log one line for each API and place with slow requests."""
        found: dict[tuple[str, str], list[float]] = {}
        for request in requests:
            if request.elapsed_s >= SLOW_REQUEST_S and request.api_key not in _BLOCKING_APIS:
                name = "?" if request.api_key is None else ApiKey(request.api_key).name
                found.setdefault((name, describe_await_chain(request.coroutine)), []).append(request.elapsed_s)
        self._next_s = {kind: self._next_s.get(kind, 0.0) for kind in found}
        for kind, seconds in found.items():
            longest_s = max(seconds)
            if longest_s >= self._next_s[kind]:
                self._next_s[kind] = 2 * longest_s
                fields = {"api": kind[0], "requests": len(seconds), "longest_s": round(longest_s), "at": kind[1]}
                log.warning("requests are slow to complete", extra=fields)


def describe_await_chain(coroutine: object) -> str:
    """Return the names of the coroutines that *coroutine* is awaiting, outermost first and starting with itself."""
    names: list[str] = []
    step: Any = coroutine
    while step is not None and len(names) < _MAX_CHAIN_LENGTH:
        if (code := getattr(step, "cr_code", None)) is not None:
            names.append(code.co_qualname)
        step = getattr(step, "cr_await", None)
    return ", ".join(names)
