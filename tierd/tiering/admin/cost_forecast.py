"""`tierd plan`: estimates the bucket requests, storage and cost of tiering before it is enabled. No I/O.

The estimate covers segment uploads and the daemon's other requests: ownership checks, head writes, and the listings
before evictions. Request counts are rounded up.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tierd.config.model import RemoteSettings
from tierd.config.prices import Prices
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.tiering.admin.cost_report import STANDARD, request_price, storage_price
from tierd.tiering.model.options import OWNER_CHECK_INTERVAL_MS
from tierd.tiering.upload.multipart import is_single_put

MONTH_MS = 30 * DAY_MS
MANIFEST_BYTES = 2_000
"""The approximate size of a manifest."""
_KEYS_PER_LIST = 1000
_MIN_SPAN_MS = DAY_MS // 24
"""Segments that span less time than this are too few to estimate a write rate."""
_MONTHS = (1, 12)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionSizes:
    """The sizes and settings of a local partition."""

    topic: str
    closed: tuple[tuple[int, int], ...]
    """For each closed segment, oldest first: the size of its `.log` file and the wall clock time of its last append."""
    index_bytes: int
    """The total size of the indexes and snapshots that are uploaded with the closed segments."""
    active_bytes: int
    settings: TopicSettings
    adopted: bool
    """The topic's settings are unknown, so future segments are assumed to be as large as the existing ones."""

    @property
    def closed_bytes(self) -> int:
        return sum(size for size, _ in self.closed)

    @property
    def bytes_per_day(self) -> float | None:
        """The write rate between the first and the last closed segment, or None if it cannot be estimated."""
        if len(self.closed) < 2:
            return None
        span_ms = self.closed[-1][1] - self.closed[0][1]
        return sum(size for size, _ in self.closed[1:]) * DAY_MS / span_ms if span_ms >= _MIN_SPAN_MS else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Assumptions:
    """The inputs that the user supplies."""

    rate_bytes_s: int
    """The upload rate."""
    bytes_per_day: int | None = None
    """The total write rate, divided among partitions by size. If None, each partition's observed rate is used."""
    read_per_day: int = 0
    """Bytes read from the bucket per day."""


def count_upload_requests(size_bytes: int, part_bytes: int) -> Counter[str]:
    """Count the requests that upload one segment: three objects and an ownership check. An empty segment needs none."""
    if not size_bytes:
        return Counter()
    requests = Counter(PutObject=2, ListObjectsV2=1)
    if is_single_put(size_bytes, part_bytes):
        requests["PutObject"] += 1
    else:
        requests.update(CreateMultipartUpload=1, UploadPart=-(-size_bytes // part_bytes), CompleteMultipartUpload=1)
    return requests


def forecast_costs(
    prices: Prices, remote: RemoteSettings, sizes: Iterable[PartitionSizes], assumptions: Assumptions
) -> dict[str, Any]:
    """Return the JSON document of `tierd plan`."""
    partitions = list(sizes)
    rates = _write_rates(partitions, assumptions)
    by_topic: dict[str, list[int]] = {}
    for index, partition in enumerate(partitions):
        by_topic.setdefault(partition.topic, []).append(index)
    topics = [
        _estimate_topic(prices, remote, [(partitions[index], rates[index]) for index in indexes], assumptions)
        for _, indexes in sorted(by_topic.items())
    ]
    fixed = Counter(ListObjectsV2=MONTH_MS // OWNER_CHECK_INTERVAL_MS)
    reads = Counter(GetObject=-(-assumptions.read_per_day * 30 // remote.range_bytes))
    return {
        "currency": prices.currency,
        "prices": prices.model_dump(exclude={"currency"}),
        "storage_class": remote.s3.storage_class.log or STANDARD,
        "rate_bytes_s": assumptions.rate_bytes_s,
        "topics": topics,
        "upload": _sum_topics(topics, "upload"),
        "beside": _price_requests(prices, fixed),
        "reads": {**_price_requests(prices, reads), "egress_cost": _egress_cost(prices, assumptions)},
        "months": [_estimate_month(prices, remote, topics, assumptions, fixed + reads, months) for months in _MONTHS],
    }


def _write_rates(partitions: Sequence[PartitionSizes], assumptions: Assumptions) -> list[float | None]:
    """Return the write rate of each partition in bytes per day."""
    if assumptions.bytes_per_day is None:
        return [partition.bytes_per_day for partition in partitions]
    sizes = [partition.closed_bytes + partition.active_bytes for partition in partitions]
    total_bytes = sum(sizes)
    return [assumptions.bytes_per_day * (size / total_bytes if total_bytes else 1 / len(sizes)) for size in sizes]


def _estimate_topic(
    prices: Prices,
    remote: RemoteSettings,
    partitions: Sequence[tuple[PartitionSizes, float | None]],
    assumptions: Assumptions,
) -> dict[str, Any]:
    segments = [size for partition, _ in partitions for size, _ in partition.closed]
    size_bytes = sum(segments)
    stored = size_bytes + sum(partition.index_bytes for partition, _ in partitions) + MANIFEST_BYTES * len(segments)
    upload = sum(
        (count_upload_requests(size, remote.part_bytes) for size in segments), Counter(PutObject=1 + len(partitions))
    )
    rates = [rate for _, rate in partitions if rate is not None]
    monthly = [
        _estimate_monthly_requests(partition, rate, remote) for partition, rate in partitions if rate is not None
    ]
    settings = partitions[0][0].settings
    return {
        "topic": partitions[0][0].topic,
        "partitions": len(partitions),
        "segments": len(segments),
        "bytes": size_bytes,
        "stored_bytes": stored,
        "active_bytes": sum(partition.active_bytes for partition, _ in partitions),
        "bytes_per_day": None if not rates else round(sum(rates)),
        "segments_per_month": None if not rates else sum(count for count, _ in monthly),
        "retention_ms": settings.retention_ms if settings.deletes else None,
        "retention_bytes": settings.retention_bytes if settings.deletes else None,
        "upload": {**_price_requests(prices, upload), "seconds": round(stored / assumptions.rate_bytes_s)},
        "per_month": _price_requests(prices, sum((requests for _, requests in monthly), Counter())),
    }


def _estimate_monthly_requests(
    partition: PartitionSizes, bytes_per_day: float, remote: RemoteSettings
) -> tuple[int, Counter[str]]:
    """Return the number of segments that a partition rolls per month, and the requests that they cause."""
    settings = partition.settings
    if not bytes_per_day:
        return 0, Counter()
    segment_bytes = (
        partition.closed_bytes / len(partition.closed)
        if partition.adopted and partition.closed_bytes
        else settings.roll_bytes
    )
    max_ages_ms = (settings.roll_ms, settings.tierd_archive_max_age_ms)
    roll_interval_ms = min([segment_bytes * DAY_MS / bytes_per_day, *(age for age in max_ages_ms if age is not None)])
    count = -int(-MONTH_MS // max(roll_interval_ms, 1))
    per_segment = count_upload_requests(max(1, round(bytes_per_day * roll_interval_ms / DAY_MS)), remote.part_bytes)
    per_segment.update(PutObject=1, ListObjectsV2=3)  # the head, and the listings before the head and the eviction
    if settings.deletes and (settings.retention_ms is not None or settings.retention_bytes is not None):
        per_segment.update(DeleteObjects=2, PutObject=1, ListObjectsV2=1)  # segments expire as fast as they roll
    return count, Counter({operation: number * count for operation, number in per_segment.items()})


def _estimate_month(
    prices: Prices,
    remote: RemoteSettings,
    topics: Sequence[Mapping[str, Any]],
    assumptions: Assumptions,
    other_requests: Counter[str],
    months: int,
) -> dict[str, Any]:
    """Estimate the storage and cost after *months* months, taking retention into account."""
    stored = sum(_stored_bytes_after(topic, months) for topic in topics)
    listings = (
        -(-sum(3 * topic["segments"] for topic in topics) // _KEYS_PER_LIST) * 2 * 30
    )  # the daily sweep and integrity check
    requests = other_requests + Counter(ListObjectsV2=listings)
    cost = _price_requests(prices, requests)["cost"] + sum(topic["per_month"]["cost"] for topic in topics)
    storage = storage_price(prices, stored, remote.s3.storage_class.log)
    egress = _egress_cost(prices, assumptions)
    return {
        "month": months,
        "stored_bytes": stored,
        "storage_cost": storage,
        "requests_cost": cost,
        "egress_cost": egress,
        "cost": storage + cost + egress,
    }


def _stored_bytes_after(topic: Mapping[str, Any], months: int) -> int:
    per_day = topic["bytes_per_day"] or 0
    stored: int = topic["stored_bytes"] + per_day * 30 * months
    if topic["retention_ms"] is not None and per_day:
        stored = min(stored, round(per_day * topic["retention_ms"] / DAY_MS))
    if topic["retention_bytes"] is not None:
        stored = min(stored, topic["retention_bytes"] * topic["partitions"])
    return stored


def _egress_cost(prices: Prices, assumptions: Assumptions) -> float:
    return assumptions.read_per_day * 30 / 2**30 * prices.egress


def _price_requests(prices: Prices, requests: Mapping[str, int]) -> dict[str, Any]:
    cost = sum(number * request_price(prices, operation) for operation, number in requests.items())
    return {"requests": dict(sorted(requests.items())), "cost": cost}


def _sum_topics(topics: Sequence[Mapping[str, Any]], section: str) -> dict[str, Any]:
    requests: Counter[str] = Counter()
    for topic in topics:
        requests.update(topic[section]["requests"])
    return {
        "segments": sum(topic["segments"] for topic in topics),
        "bytes": sum(topic["stored_bytes"] for topic in topics),
        "requests": dict(sorted(requests.items())),
        "cost": sum(topic[section]["cost"] for topic in topics),
        "seconds": sum(topic[section]["seconds"] for topic in topics),
    }
