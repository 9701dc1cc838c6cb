"""Tracks the failing operations, and decides when an outage of the bucket begins and ends. Thread-safe."""

import logging
import re
import threading
from collections.abc import Callable, Container, Hashable, Iterable
from dataclasses import dataclass, replace

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.base.text import printable
from tierd.remote.errors import AccessRefused, RequestTimedOut
from tierd.remote.format.failures import Failure, Operation, error_text, is_permanent, is_unavailability
from tierd.status.problems import Outage
from tierd.status.text import age, sanitize

log = logging.getLogger(__name__)

# --- Tracks the failing operations that `tierd status`, `/health` and the metrics report.
REPORT_AFTER_ATTEMPTS = 2
"""A transient error is reported from this many consecutive failures on. Each includes the store's own retries."""

FailureSource = Callable[[], Iterable[Failure]]


@dataclass(frozen=True, slots=True)
class _Entry:
    failure: Failure
    reported: bool


class FailureTracker:
    """Tracks the operations that are currently failing. Event loop thread only.

    An operation that is retried calls `failed` and `succeeded`. A component that already keeps the state of its
    failures registers a source, which is polled.
    """

    def __init__(self) -> None:
        self._entries: dict[Operation, dict[Hashable, _Entry]] = {operation: {} for operation in Operation}
        self._sources: list[FailureSource] = []
        self.failed_uploads = 0
        """Failed attempts to upload a segment. A source of upload failures increments it itself."""

    def failed(
        self,
        operation: Operation,
        error: BaseException,
        key: Hashable = None,
        *,
        topic: str | None = None,
        partition: int | None = None,
    ) -> None:
        """Record a failed attempt. *key* distinguishes the subjects of one operation, such as partition ids."""
        if operation is Operation.UPLOAD:
            self.failed_uploads += 1
        previous = self._entries[operation].get(key)
        attempts = 1 if previous is None else (previous.failure.attempts or 0) + 1
        failure = Failure(
            operation=operation,
            error=error_text(error),
            topic=topic,
            partition=partition,
            attempts=attempts,
            awaits_bucket=is_unavailability(error),
        )
        self._entries[operation][key] = _Entry(failure, is_reportable(error, attempts))

    def succeeded(self, operation: Operation, key: Hashable = None) -> None:
        self._entries[operation].pop(key, None)

    def retain(self, operation: Operation, keys: Container[Hashable]) -> None:
        """Drop the failures of all other keys, whose work is no longer pending."""
        self._entries[operation] = {key: entry for key, entry in self._entries[operation].items() if key in keys}

    def add_source(self, source: FailureSource) -> None:
        """Register a function that returns a component's current failures.

        *source* is called on the event loop every few seconds. It must be quick and must not access the bucket.
        """
        self._sources.append(source)

    def current(self) -> list[Failure]:
        recorded = [entry.failure for by_key in self._entries.values() for entry in by_key.values() if entry.reported]
        return [*(failure for source in self._sources for failure in source()), *recorded]


def is_reportable(error: BaseException, attempts: int) -> bool:
    """Whether an operation counts as failing after *attempts* consecutive errors, of which *error* is the last."""
    return attempts >= REPORT_AFTER_ATTEMPTS or is_permanent(error)


# --- Decides when an outage of the bucket begins and ends, and logs both. Thread-safe.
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
