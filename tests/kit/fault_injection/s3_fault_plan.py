"""The faults that the S3 proxy can inject, and a seeded plan that chooses them reproducibly."""

import random
import re
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from kit.fault_injection.http_message import Message


class Fault(Enum):
    """A fault that affects one request."""

    SLOW_DOWN = "503"
    INTERNAL = "500"
    RESET = "reset"
    """The connection is reset before the request is forwarded."""
    STALL = "stall"
    """The request is neither forwarded nor answered until the client disconnects."""
    TRUNCATED = "truncated response"
    """The response ends within its headers or body."""
    WRONG_BYTES = "wrong bytes"
    """One bit of an object is flipped, during a download or an upload."""
    LOST = "lost response"
    """The request is executed, but the connection is reset before the response."""
    DONE_500 = "500 after success"
    SLOW = "slow"
    """The response arrives in small pieces."""
    DRIP = "drip"
    """The response arrives byte by byte and never completes."""
    SKEWED = "wrong date"
    """The response's `Date` header is wrong by hours."""
    TOO_SKEWED = "403 clock"
    EXPIRED = "400 credentials"
    """The form that AWS uses."""
    EXPIRED_403 = "403 credentials"


ERRORS: Mapping[Fault, tuple[int, str]] = {
    Fault.SLOW_DOWN: (503, "SlowDown"),
    Fault.INTERNAL: (500, "InternalError"),
    Fault.DONE_500: (500, "InternalError"),
    Fault.TOO_SKEWED: (403, "RequestTimeTooSkewed"),
    Fault.EXPIRED: (400, "ExpiredToken"),
    Fault.EXPIRED_403: (403, "ExpiredToken"),
}
"""The HTTP status and error code of the responses that the proxy generates itself."""

_RARER = {Fault.STALL: 1, Fault.DRIP: 1, Fault.EXPIRED: 2, Fault.EXPIRED_403: 2}
WEIGHTS: Mapping[Fault, int] = dict.fromkeys(Fault, 4) | _RARER
"""Relative frequencies. Faults that cost a full timeout are rare, and two forms of one fault share its weight."""

_KEY = re.compile(rb"/[^/?]+/[^?]+")
"""A path that names an object of a bucket."""


@dataclass(frozen=True, slots=True)
class RequestInfo:
    """The properties of a request on which a plan may depend."""

    method: str
    path: str
    body_bytes: int
    body: bytes = b""

    @property
    def targets_object(self) -> bool:
        return _KEY.fullmatch(self.path.partition("?")[0].encode()) is not None

    @property
    def transfers_data(self) -> bool:
        """Whether the request transfers object data, which is protected by checksums."""
        query = self.path.partition("?")[2]
        plain = not query or "uploadId=" in query
        return (
            self.targets_object and plain and (self.method == "GET" or (self.method == "PUT" and self.body_bytes > 0))
        )


def describe_request(request: Message) -> RequestInfo:
    method, path, _ = request.first.split(b" ", 2)
    return RequestInfo(method.decode(), path.decode(), len(request.body), request.body)


class FaultPlan:
    """Chooses a fault for about *share* of the requests, up to *max_faults* in total. Thread-safe."""

    def __init__(
        self,
        seed: int,
        share: float,
        *,
        max_faults: int | None = None,
        weights: Mapping[Fault, int] = WEIGHTS,
        only: Callable[[RequestInfo], bool] = lambda _: True,
    ) -> None:
        self._random = random.Random(seed)
        self._share = share
        self._remaining = max_faults
        self._faults, self._weights = list(weights), list(weights.values())
        self._only = only
        self._lock = threading.Lock()
        self._stopped = False
        self.done: Counter[Fault] = Counter()
        """The faults that have been injected."""
        self.requests = 0

    def draw(self, request: RequestInfo) -> Fault | None:
        """Choose the fault for *request*, if any, and count it as injected."""
        with self._lock:
            self.requests += 1
            if self._stopped or self._remaining == 0 or not self._only(request) or self._random.random() >= self._share:
                return None
            (fault,) = self._random.choices(self._faults, self._weights)
            if fault is Fault.WRONG_BYTES and not request.transfers_data:
                fault = Fault.RESET
            if self._remaining is not None:
                self._remaining -= 1
            self.done[fault] += 1
            return fault

    def randrange(self, below: int) -> int:
        """Return a random number for a detail of a fault, such as the byte to corrupt."""
        with self._lock:
            return self._random.randrange(below)

    def stop(self) -> None:
        """Stop injecting faults."""
        with self._lock:
            self._stopped = True

    @property
    def exhausted(self) -> bool:
        """Whether all planned faults have been injected."""
        return self._remaining == 0

    def summary(self) -> str:
        kinds = ", ".join(f"{fault.value} {self.done[fault]}" for fault in self._faults if self.done[fault])
        return f"{self.done.total()} faults in {self.requests} requests: {kinds}"


def always(faults: Sequence[Fault], *, only: Callable[[RequestInfo], bool] = lambda _: True) -> FaultPlan:
    """Return a plan that injects one of *faults* into every request that *only* accepts."""
    return FaultPlan(1, 1.0, weights=dict.fromkeys(faults, 1), only=only)
