"""Decides when an outage of the bucket begins and ends, and logs both. Thread-safe."""

import logging
import re
import threading
from collections.abc import Callable
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.base.text import printable
from tierd.remote.errors import AccessRefused, RequestTimedOut
from tierd.status.outage import Outage
from tierd.status.text import age, sanitize

log = logging.getLogger(__name__)

SILENCE_MS = 60_000
"""After this long without a usable response, there is an outage whatever the requests are."""
_MIN_NOTIFIED_MS = 5_000
"""The end of a shorter outage is not notified, so that a flapping link does not defeat the backoff of retries."""
_NO_RESPONSE = "no response"
_OBJECT_KEY = re.compile(r"^(?:\S*/\S*)?: ")
_MAX_CAUSE_CHARS = 300


class OutageDetector:
    """Observes the results of the calls to the bucket, each of which includes the store's retries.

    A call that fails while no other succeeds begins an outage, if it got no response or was a listing. An error
    response to another request may concern only one object or permission. The next success ends the outage,
    but only a listing ends that of a refused listing, which needs a permission of its own.
    """

    def __init__(self, endpoint: str, clock: Clock) -> None:
        self._endpoint = endpoint
        self._clock = clock
        self._lock = threading.Lock()
        self._outage: Outage | None = None
        self._began_ms = 0  # monotonic, like the next
        self._answered_ms = -1
        self._unanswered: Outage | None = None
        """Describes the failures since the last success, even if they are not an outage yet."""
        self._awaits_listing = False
        self.listeners: list[Callable[[], object]] = []
        """Called at the end of an outage, in the thread whose call has succeeded."""

    @property
    def is_active(self) -> bool:
        return self._outage is not None

    def current(self, silent_ms: int = 0) -> Outage | None:
        """Return the outage. *silent_ms* reveals one in which requests hang instead of failing."""
        with self._lock:
            if self._outage is None and silent_ms >= SILENCE_MS:
                hanging = Outage(endpoint=self._endpoint, since_ms=0, cause=_NO_RESPONSE)
                self._begin(self._unanswered or hanging, silent_ms)
            return self._outage

    def succeeded(self, *, is_listing: bool) -> None:
        with self._lock:
            if self._awaits_listing and not is_listing:
                return
            self._awaits_listing = False
            self._answered_ms, self._unanswered = self._clock.monotonic_ms(), None
            if self._outage is None:
                return
            self._outage = None
            lasted_ms = self._answered_ms - self._began_ms
            log.info("bucket reachable again after %s", age(lasted_ms), extra={"endpoint": self._endpoint})
        for listener in self.listeners if lasted_ms >= _MIN_NOTIFIED_MS else ():
            listener()

    def failed(self, error: RemoteUnavailable, begun_ms: int, *, is_listing: bool) -> None:
        message, network_error = _OBJECT_KEY.sub("", str(error)), _describe_network_error(error)
        with self._lock:
            self._unanswered = latest = Outage(
                endpoint=self._endpoint,
                since_ms=0,
                cause=printable(sanitize(network_error or message), _MAX_CAUSE_CHARS),
                is_reachable=network_error is None,
            )
            if self._outage is not None:
                self._outage = replace(latest, since_ms=self._outage.since_ms)
            elif self._answered_ms <= begun_ms and (is_listing or network_error is not None):
                self._begin(latest, self._clock.monotonic_ms() - begun_ms)
                self._awaits_listing = isinstance(error, AccessRefused)

    def _begin(self, outage: Outage, ago_ms: int) -> None:
        self._began_ms = self._clock.monotonic_ms() - ago_ms
        self._outage = replace(outage, since_ms=self._clock.now_ms() - ago_ms)
        log.warning("bucket unreachable: %s", self._outage)


def _describe_network_error(error: RemoteUnavailable) -> str | None:
    """Return why the request got no response, without its URL. Return None if it failed for another reason."""
    if isinstance(error, RequestTimedOut):
        return _NO_RESPONSE
    cause: BaseException | None = error if type(error) is RemoteUnavailable else None
    found = None
    while cause is not None:
        if isinstance(cause, OSError):
            found = cause.strerror or "the connection failed"
        cause = cause.__cause__ or cause.__context__
    return found
