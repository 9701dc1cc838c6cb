"""The connection limit per IP address, and rate-limited logging of rejected and closed connections.

Untrusted clients trigger these log lines, so there is a limit per minute and the rest are only counted.
"""

import logging

from tierd.base.clock import Clock
from tierd.broker.common.audit_log import LogRateLimiter

log = logging.getLogger(__name__)


class RejectionLog:
    """Logs connection events up to a limit per minute. Event loop thread only."""

    def __init__(self, clock: Clock) -> None:
        self._limiter = LogRateLimiter(clock)

    def log(self, level: int, event: str, **fields: object) -> None:
        """Log the event, or count it as suppressed."""
        if self._limiter.try_acquire():
            log.log(level, event, extra=fields)

    def log_suppressed(self) -> None:
        """Log the number of suppressed lines. Call periodically."""
        if suppressed := self._limiter.take_suppressed():
            log.warning("suppressed log lines about rejected or closed connections", extra={"left_out": suppressed})


class ConnectionsPerIp:
    """Counts the connections of each client address. Event loop thread only."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._connections: dict[str, int] = {}

    def try_add(self, host: str) -> bool:
        """Count a new connection from *host*. Return False if the address is at its limit."""
        number = self._connections.get(host, 0)
        if number >= self._limit:
            return False
        self._connections[host] = number + 1
        return True

    def remove(self, host: str) -> None:
        number = self._connections.pop(host) - 1
        if number:
            self._connections[host] = number
