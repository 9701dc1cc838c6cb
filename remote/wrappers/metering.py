"""Counts billable bucket requests and transferred bytes per topic and operation. Thread-safe.

Every attempt counts as a request when it is sent, and only the bytes of bodies are counted. The S3 and Azure stores
report their own. `MeteredStore` meters and rate-limits a `file:` bucket as if each call were the matching S3 request.
"""

import functools
import threading
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tierd.base.clock import SystemClock
from tierd.remote.object_keys import OWN_FOLDER, Keys
from tierd.remote.store import (
    PART_BYTES,
    DeleteOutcome,
    ObjectInfo,
    ObjectStore,
    Upload,
    UploadData,
    UploadInfo,
    size_of,
)
from tierd.remote.wrappers.rate_limits import RateLimits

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

    def plus(self, other: RequestUsage) -> RequestUsage:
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
    """Counts bucket requests and transferred bytes per topic and operation, from its creation on."""

    def __init__(self, topic: Callable[[str], str] = lambda _: NO_TOPIC) -> None:
        self._topic = topic
        self._lock = threading.Lock()
        self._used: dict[tuple[str, str], RequestUsage] = {}
        self.latencies = LatencyRecorder()

    def sent(self, operation: str, key: str, sent_bytes: int = 0) -> None:
        """Count a request for *key*. *operation* is the S3 name (`PutObject`) or the boto3 name (`put_object`)."""
        self._add(operation, key, RequestUsage(1, sent_bytes))

    def received(self, operation: str, key: str, received_bytes: int) -> None:
        """Count the bytes of a response body."""
        self._add(operation, key, RequestUsage(0, 0, received_bytes))

    def finished(self, operation: str, duration_ms: int) -> None:
        """Record how long one attempt took, whether or not it succeeded."""
        self.latencies.record(_to_s3_name(operation), duration_ms)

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
    """Convert a boto3 method name such as `list_objects_v2` to the S3 operation name, `ListObjectsV2`."""
    return "".join(word[:1].upper() + word[1:] for word in operation.split("_"))


_KEYS_PER_REQUEST = 1000
"""The number of keys that one S3 request lists or deletes."""


class MeteredUpload:
    """An Upload whose parts are metered."""

    def __init__(self, upload: Upload, key: str, asks: Callable[[str, str, int], None]) -> None:
        self._upload = upload
        self._key = key
        self._charge = asks

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        self._charge("UploadPart", self._key, size_of(data))
        self._upload.put_part(number, data, crc32c=crc32c)

    def complete(self) -> ObjectInfo:
        self._charge("CompleteMultipartUpload", self._key, 0)
        return self._upload.complete()

    def abort(self) -> None:
        self._charge("AbortMultipartUpload", self._key, 0)
        self._upload.abort()


class MeteredStore:
    """Wraps the store *plain* to meter and rate-limit its calls."""

    def __init__(self, plain: ObjectStore, meter: UsageMeter, limits: RateLimits | None = None) -> None:
        self.plain = plain
        self._meter = meter
        self._limits = limits or RateLimits(SystemClock())

    def _charge(self, operation: str, key: str, size_bytes: int = 0) -> None:
        """Wait for the rate limits, then count a request with a body of *size_bytes*."""
        self._limits.request()
        self._limits.upload(size_bytes)
        self._meter.sent(operation, key, size_bytes)

    def put(
        self,
        key: str,
        data: UploadData,
        *,
        crc32c: int,
        metadata: Mapping[str, str] | None = None,
        if_none_match: bool = False,
        if_match: str | None = None,
    ) -> ObjectInfo:
        self._charge("PutObject", key, size_of(data))
        return self.plain.put(
            key, data, crc32c=crc32c, metadata=metadata, if_none_match=if_none_match, if_match=if_match
        )

    def begin_upload(
        self, key: str, metadata: Mapping[str, str] | None = None, *, part_bytes: int = PART_BYTES
    ) -> MeteredUpload:
        self._charge("CreateMultipartUpload", key)
        return MeteredUpload(self.plain.begin_upload(key, metadata, part_bytes=part_bytes), key, self._charge)

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        self._charge("GetObject", key)
        body = self.plain.get(key, start, stop, if_match=if_match)
        self._limits.download(len(body))
        self._meter.received("GetObject", key, len(body))
        return body

    def pieces[Result](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], Result], *, if_match: str | None = None
    ) -> Result:
        def metered(pieces: Iterator[bytes]) -> Result:
            self._charge("GetObject", key)
            return use(self._received(key, pieces))

        return self.plain.pieces(key, start, stop, metered, if_match=if_match)

    def _received(self, key: str, pieces: Iterator[bytes]) -> Iterator[bytes]:
        for piece in pieces:
            self._limits.download(len(piece))
            self._meter.received("GetObject", key, len(piece))
            yield piece

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        self._charge("GetObject", key)
        info, body = self.plain.get_with_info(key)
        self._limits.download(len(body))
        self._meter.received("GetObject", key, len(body))
        return info, body

    def head(self, key: str) -> ObjectInfo:
        self._charge("HeadObject", key)
        return self.plain.head(key)

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        return self._pages("ListObjectsV2", prefix, self.plain.list(prefix, start_after))

    def list_folders(self, prefix: str) -> Iterator[str]:
        return self._pages("ListObjectsV2", prefix, self.plain.list_folders(prefix))

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        for at in range(0, len(keys), _KEYS_PER_REQUEST):
            self._charge("DeleteObjects", keys[at])
        return self.plain.delete(keys)

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        return self._pages("ListMultipartUploads", prefix, self.plain.list_uploads(prefix))

    def abort_upload(self, key: str, upload_id: str) -> None:
        self._charge("AbortMultipartUpload", key)
        self.plain.abort_upload(key, upload_id)

    def now_ms(self) -> int | None:
        return self.plain.now_ms()

    def close(self) -> None:
        self._limits.close()
        self.plain.close()

    def _pages[Item](self, operation: str, prefix: str, items: Iterator[Item]) -> Iterator[Item]:
        self._charge(operation, prefix)
        for number, item in enumerate(items):
            if number and number % _KEYS_PER_REQUEST == 0:
                self._charge(operation, prefix)
            yield item


# --- Histograms of the duration of S3 requests, by operation.
BOUNDS_MS = (5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000, 60_000)
"""The inclusive upper bounds of the histogram's intervals. One more interval counts all longer requests."""


@dataclass(frozen=True, slots=True)
class Latencies:
    """The durations of the requests of one S3 operation."""

    operation: str
    counts: tuple[int, ...]
    """The number of requests in each interval; not cumulative."""
    total_ms: int

    def plus(self, other: Latencies) -> Latencies:
        counts = tuple(mine + theirs for mine, theirs in zip(self.counts, other.counts, strict=True))
        return Latencies(self.operation, counts, self.total_ms + other.total_ms)


class LatencyRecorder:
    """Collects `Latencies` from its creation on. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: dict[str, list[int]] = {}
        self._totals_ms: dict[str, int] = {}

    def record(self, operation: str, duration_ms: int) -> None:
        with self._lock:
            if operation not in self._counts:
                self._counts[operation], self._totals_ms[operation] = [0] * (len(BOUNDS_MS) + 1), 0
            self._counts[operation][bisect_left(BOUNDS_MS, duration_ms)] += 1
            self._totals_ms[operation] += duration_ms

    def snapshot(self) -> tuple[Latencies, ...]:
        with self._lock:
            return tuple(Latencies(name, tuple(counts), self._totals_ms[name]) for name, counts in self._counts.items())
