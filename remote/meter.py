"""Counts billable bucket requests and transferred bytes per topic and operation. Thread-safe.

Every attempt counts as a request when it is sent. Only the bytes of request and response bodies are counted.
"""

import functools
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from tierd.remote.keys import OWN_FOLDER, Keys

NO_TOPIC = ""
"""The topic name under which requests for no topic are counted, such as claims and listings of the whole bucket."""

_FREE = ("Delete", "Abort")
_READS = ("Get", "Head")


@dataclass(frozen=True, slots=True)
class RequestUsage:
    """The usage of one operation by one topic."""

    requests: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0

    def plus(self, other: "RequestUsage") -> "RequestUsage":
        return RequestUsage(
            self.requests + other.requests,
            self.sent_bytes + other.sent_bytes,
            self.received_bytes + other.received_bytes,
        )


UsageTotals = Mapping[tuple[str, str], RequestUsage]
"""Usage by (topic, operation). Operations have their S3 names, such as PutObject."""


def price_class(operation: str) -> str:
    """Return the S3 price class: `write` (PUT, COPY, POST, LIST), `read` (GET, HEAD) or `delete` (free on AWS)."""
    if operation.startswith(_FREE):
        return "delete"
    return "read" if operation.startswith(_READS) else "write"


def create_topic_resolver(keys: Keys) -> Callable[[str], str]:
    """Return a function that maps an object key or listing prefix to its topic, or to NO_TOPIC."""

    @functools.lru_cache(maxsize=10_000)
    def topic_of_folder(folder: str) -> str:
        parsed = keys.parse_topic_folder(f"{keys.prefix}{folder}/")
        return NO_TOPIC if parsed is None else parsed[0]

    def topic_of_key(key: str) -> str:
        path = key.removeprefix(keys.prefix)
        if not path.startswith(OWN_FOLDER):
            return topic_of_folder(path.partition("/")[0])
        parts = path.split("/")
        return topic_of_folder(parts[2].removesuffix(".json")) if len(parts) > 2 else NO_TOPIC

    return topic_of_key


class UsageMeter:
    """The usage accumulated since this object was created."""

    def __init__(self, topic: Callable[[str], str] = lambda _: NO_TOPIC) -> None:
        self._topic = topic
        self._lock = threading.Lock()
        self._used: dict[tuple[str, str], RequestUsage] = {}

    def sent(self, operation: str, key: str, sent_bytes: int = 0) -> None:
        """Count a request for *key*. *operation* is the S3 name (`PutObject`) or the boto3 name (`put_object`)."""
        self._add(operation, key, RequestUsage(1, sent_bytes))

    def received(self, operation: str, key: str, received_bytes: int) -> None:
        """Count the bytes of a response body."""
        self._add(operation, key, RequestUsage(0, 0, received_bytes))

    def _add(self, operation: str, key: str, used: RequestUsage) -> None:
        entry = self._topic(key), _to_s3_name(operation)
        with self._lock:
            self._used[entry] = used.plus(self._used.get(entry, RequestUsage()))

    @property
    def totals(self) -> UsageTotals:
        with self._lock:
            return dict(self._used)


@functools.lru_cache(maxsize=100)
def _to_s3_name(operation: str) -> str:
    """`list_objects_v2` -> `ListObjectsV2`."""
    return "".join(word[:1].upper() + word[1:] for word in operation.split("_"))
