"""Retries requests, and tracks an endpoint: whether it is local, whether it responds, and its time."""

import functools
import ipaddress
import logging
import secrets
import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.base.retry import Backoff
from tierd.remote.errors import (
    AccessRefused,
    BucketMissing,
    NotFound,
    PreconditionFailed,
    RequestRefused,
    SourceChanged,
    Throttled,
    TransferCorrupted,
)
from tierd.remote.store import FileRange, ObjectInfo, ObjectStore, UploadData, verified_pieces
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.wrappers.availability import report_queued

log = logging.getLogger(__name__)


# --- Bounded retries with backoff, for requests that are safe to repeat.
class CredentialsUnavailable(AccessRefused):
    """The source of the credentials has failed, so the request had no effect. It is retried like a network error."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """How often and how long a failed request is retried.

    Delays double from *first_ms* to *longest_ms*, and are quadrupled when throttled. Jitter removes up to half.

    A bucket is *busy* for *limit_ms* after it has served a request that it had throttled. Its throttling is then no
    outage, so a throttled request is retried beyond *tries*, every *longest_ms*.
    """

    tries: int = 5
    first_ms: int = 100
    longest_ms: int = 2_000
    limit_ms: int = 30_000
    """No attempt starts later than this after the first one."""

    def pause_ms(self, failures: int, *, throttled: bool) -> int:
        """Return the delay without jitter after this many failures (1 or more)."""
        pause = Backoff(self.first_ms, self.longest_ms).delay_ms(failures)
        return pause * 4 if throttled else pause


class Retrier:
    """Runs requests under a retry policy. Thread-safe; `close` interrupts all delays."""

    def __init__(
        self,
        policy: RetryPolicy,
        clock: Clock,
        closing: threading.Event | None = None,
        below: Callable[[int], int] = secrets.randbelow,
        limiter: ConcurrencyLimiter | None = None,
    ) -> None:
        """Create a retrier whose attempts each hold a slot of *limiter*.

        *below* is the source of jitter: it returns a random integer in [0, argument).
        """
        self._limiter = limiter or ConcurrencyLimiter(clock)
        self._below = below
        self._policy = policy
        self._clock = clock
        self._closing = closing or threading.Event()
        self._busy_until_ms = clock.monotonic_ms()

    def run[T](self, request: Callable[[int], T]) -> T:
        """Return the result of *request*, which is called with the number of failed attempts so far.

        Only RemoteUnavailable is retried. The bucket's AccessRefused and BucketMissing take longer to resolve, and
        SourceChanged needs a new checksum, so retrying them is left to the caller.
        """
        start_ms: int | None = None
        failures, was_sent = 0, False
        was_throttled = False
        while True:
            try:
                with self._limiter.request(self._on_wait):
                    if start_ms is None:
                        start_ms = self._clock.monotonic_ms()
                    result = request(failures)
            except NotFound, PreconditionFailed, RequestRefused:
                self._record_response(was_throttled=was_throttled)
                raise
            except SourceChanged:
                raise
            except RemoteUnavailable as error:
                if isinstance(error, AccessRefused | BucketMissing):
                    error.at_once = not was_sent
                    if not isinstance(error, CredentialsUnavailable):
                        raise
                else:
                    was_sent = True
                failures += 1
                was_throttled = isinstance(error, Throttled)
                if start_ms is None or not self._wait_for_retry(failures, start_ms, was_throttled=was_throttled):
                    raise
            else:
                self._record_response(was_throttled=was_throttled)
                return result

    def _record_response(self, *, was_throttled: bool) -> None:
        now_ms = self._limiter.responded_ms = self._clock.monotonic_ms()
        if was_throttled:
            self._busy_until_ms = now_ms + self._policy.limit_ms

    def _wait_for_retry(self, failures: int, start_ms: int, *, was_throttled: bool) -> bool:
        """Return False if the request must not be sent again."""
        policy = self._policy
        now_ms = self._clock.monotonic_ms()
        is_busy = was_throttled and now_ms < self._busy_until_ms
        if is_busy:
            self._limiter.responded_ms = now_ms
        if failures < policy.tries:
            pause_ms = policy.pause_ms(failures, throttled=was_throttled)
        elif is_busy:
            pause_ms = policy.longest_ms
        else:
            return False
        is_late = now_ms + pause_ms - start_ms > policy.limit_ms
        return not is_late and not self._wait(pause_ms)

    def _on_wait(self) -> None:
        report_queued()
        if self._closing.is_set():
            raise RemoteUnavailable("the store is closed")

    def _wait(self, pause_ms: int) -> bool:
        """Sleep with jitter. Return True if interrupted by `close`."""
        jitter_ms = self._below(pause_ms // 2 + 1)
        return self._closing.wait((pause_ms - jitter_ms) / 1000)

    def close(self) -> None:
        self._closing.set()


# --- Retries a PUT, and finds out what the failure of its condition means.
@dataclass(frozen=True, slots=True)
class ConditionalPut:
    """The arguments of `ObjectStore.put`."""

    key: str
    body: UploadData
    crc32c: int
    metadata: Mapping[str, str] = field(default_factory=dict)
    if_none_match: bool = False
    if_match: str | None = None

    def condition_holds(self, current: ObjectInfo | None) -> bool:
        """Return whether the PUT's conditions hold for *current*, the object now stored under the key, if any."""
        if self.if_none_match and current is not None:
            return False
        return self.if_match is None or (current is not None and is_same_etag(current.etag, self.if_match))

    def has_content(self, content: bytes) -> bool:
        """Return whether *content* equals the PUT's body."""
        if not isinstance(self.body, FileRange):
            return content == memoryview(self.body)
        return content == b"".join(verified_pieces(self.key, self.body, self.crc32c))


def is_same_etag(one: str, other: str) -> bool:
    """Compare without quotes, which some servers omit in some responses."""
    return one.strip('"') == other.strip('"')


def retry_put(
    store: ObjectStore,
    retrier: Retrier,
    request: ConditionalPut,
    send: Callable[[], ObjectInfo],
    *,
    confirm_conflict: bool,
) -> ObjectInfo:
    """Call *send*, which makes one attempt, with retries. A retry that finds its own bytes succeeds.

    With *confirm_conflict*, PreconditionFailed is raised only if a read confirms that the condition does not hold.
    Otherwise the refusal is no evidence of another writer, and counts as a transient error.
    """

    def attempt(failures: int) -> ObjectInfo:
        try:
            return send()
        except (PreconditionFailed, NotFound) as error:  # AWS answers If-Match on a missing key with NoSuchKey
            if failures or confirm_conflict:
                current, content = read_current(store, request.key)
                if failures and current is not None and _has_body_of(store, request, current, content):
                    return current  # an earlier attempt succeeded, and its response was lost
                if confirm_conflict and request.condition_holds(current):
                    raise RemoteUnavailable(f"{error}; the server refused a write whose condition holds") from error
            if isinstance(error, NotFound):
                raise PreconditionFailed(request.key, "the object does not exist") from error
            raise

    return retrier.run(attempt)


def read_current(store: ObjectStore, key: str) -> tuple[ObjectInfo | None, bytes]:
    try:
        return store.get_with_info(key)
    except NotFound:
        return None, b""


def _has_body_of(store: ObjectStore, request: ConditionalPut, current: ObjectInfo, content: bytes) -> bool:
    """Return whether *current*, which was read as *content*, has the body of *request*.

    Without a stored checksum, only a second read can tell another writer's data from corruption in transit. Raise
    TransferCorrupted if the two reads differ.
    """
    if request.has_content(content):
        return True
    if current.crc32c is None and read_current(store, request.key)[1] != content:
        raise TransferCorrupted(f"{request.key}: two reads of the object returned different data")
    return False


# --- Tells the user of a command that the endpoint is not responding, long before the retries are used up.
_NOTICE_AFTER_S = 3.0


def describe_endpoint(url: str) -> str:
    """Return the scheme, host and port of *url*, without credentials."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


class EndpointNotice:
    """Logs one warning if a store's first request gets no response for a while. Thread-safe."""

    def __init__(self, url: str) -> None:
        message = ("no response from %s yet; still trying", describe_endpoint(url))
        self._timer = threading.Timer(_NOTICE_AFTER_S, log.warning, message)
        self._timer.daemon = True
        self._started = threading.Lock()

    def start(self) -> None:
        if self._started.acquire(blocking=False):
            self._timer.start()

    def cancel(self) -> None:
        if not self._timer.finished.is_set():
            self._timer.cancel()


# --- Recognizes an endpoint on this host, without a DNS lookup.
def is_on_this_host(url: str) -> bool:
    """Return whether *url* has one of this host's addresses, its name, or `localhost`."""
    host = urlsplit(url).hostname or ""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host in ("localhost", socket.gethostname().lower())
    return address.is_loopback or _can_bind(host, socket.AF_INET if address.version == 4 else socket.AF_INET6)


def _can_bind(address: str, family: socket.AddressFamily) -> bool:
    """The kernel allows that only for an address of its own. Nothing is sent."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


# --- Estimates the server's time from the `Date` headers of its responses.
_SAME_CLOCK_MS = 60_000
"""A `Date` header of this host's own clock is at most this far off, even in a slow response."""


class ServerClock:
    """An estimate of the server's time.

    It uses the median of the last three `Date` headers, so that a single wrong one cannot change when data is deleted.
    Thread-safe, because each tuple is replaced by one assignment.
    """

    def __init__(self, clock: Clock, *, is_on_this_host: bool = False) -> None:
        self._clock = clock
        self._is_on_this_host = is_on_this_host
        self._agreements: tuple[bool, ...] = ()
        """For an endpoint on this host, whether each of the last three dates agreed with the wall clock."""
        self._offsets_ms: tuple[int, ...] = ()
        """The offsets of the last three dates from the monotonic clock."""

    def saw(self, date: str | None) -> None:
        """Record a response's `Date` header. A missing or invalid one is ignored."""
        if date is None or (date_ms := _parse_date_ms(date)) is None:
            return
        ahead_ms = date_ms - self._clock.monotonic_ms()
        self._offsets_ms = (*(self._offsets_ms[1:] or (ahead_ms, ahead_ms)), ahead_ms)
        if self._is_on_this_host:
            agrees = abs(date_ms - self._clock.now_ms()) <= _SAME_CLOCK_MS
            self._agreements = (*(self._agreements[1:] or (agrees, agrees)), agrees)

    @property
    def is_shared(self) -> bool:
        """Whether the server seems to read this host's clock, so that it would confirm any jump of it.

        An endpoint on this host that reports another time is a proxy or a tunnel, whose server has its own clock.
        """
        return sum(self._agreements) >= 2

    def now_ms(self) -> int | None:
        """Return the server's time, accurate to one second, or None before the first response."""
        return sorted(self._offsets_ms)[1] + self._clock.monotonic_ms() if self._offsets_ms else None


@functools.lru_cache(maxsize=4)
def _parse_date_ms(date: str) -> int | None:
    from email.utils import parsedate_to_datetime

    try:
        return int(parsedate_to_datetime(date).timestamp() * 1000)
    except ValueError:
        return None
