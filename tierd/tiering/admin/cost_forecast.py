"""`tierd plan`: estimates the bucket requests, storage and cost of an archive before anything is uploaded. No I/O.

`request_forecast` counts the requests other than those that store segments.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tierd.config.model import RemoteSettings
from tierd.config.prices import Prices
from tierd.config.topic_settings import DAY_MS, HOUR_MS, TopicSettings
from tierd.tiering.admin.cost_report import STANDARD, request_price, storage_price
from tierd.tiering.admin.request_forecast import (
    CHECKS_PER_CONCURRENT_UPLOAD,
    Activity,
    RequestModel,
    count_put_requests,
)
from tierd.tiering.admin.wal_costs import WalLoad
from tierd.tiering.admin.watch_forecast import (
    KAFKA_SEGMENT_MS,
    MONTH_MS,
    WriteHistory,
    count_uploads,
)

MANIFEST_BYTES = 2_000
"""The approximate size of a manifest."""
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
    history: WriteHistory | None = None
    """Required in watch mode."""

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
    watch_nodes: int | None = None
    """The number of tierd instances in watch mode. None in the other modes."""
    is_mirror: bool = False
    retention_check_ms: int = 30_000
    default_age_ms: int | None = HOUR_MS
    """The `tierd.archive.max.age.ms` of topics without their own, which sets the interval of node reports."""


@dataclass(frozen=True, slots=True)
class _Growth:
    """What one partition adds per month."""

    bytes_per_day: float | None
    segments: int = 0
    partial_uploads: int = 0
    requests: Mapping[str, int] = field(default_factory=dict)
    """Those that store the objects."""

    @property
    def uploads(self) -> int:
        return self.segments + self.partial_uploads


_Partitions = Sequence[tuple[PartitionSizes, _Growth]]


def count_upload_requests(size_bytes: int, part_bytes: int) -> Counter[str]:
    """Count the requests that upload one segment alone: three objects and two ownership checks, unless it is empty."""
    return _count_object_requests(size_bytes, part_bytes) + Counter(ListObjectsV2=2 if size_bytes else 0)


def _count_object_requests(size_bytes: int, part_bytes: int) -> Counter[str]:
    if not size_bytes:
        return Counter()
    return Counter(PutObject=2) + count_put_requests(size_bytes, part_bytes)


def _count_monthly_objects(bytes_per_day: float, uploads: int, remote: RemoteSettings) -> Counter[str]:
    per_upload = _count_object_requests(max(1, round(bytes_per_day * 30 / uploads)), remote.part_bytes)
    return Counter({operation: number * uploads for operation, number in per_upload.items()})


def forecast_costs(
    prices: Prices, remote: RemoteSettings, sizes: Iterable[PartitionSizes], assumptions: Assumptions
) -> dict[str, Any]:
    """Return the JSON document of `tierd plan`.

    In watch mode, the cost of partial uploads is the difference from a forecast with `tierd.archive.max.age.ms=-1`.
    """
    partitions = list(sizes)
    document = baseline = _forecast(prices, remote, partitions, assumptions)
    if assumptions.watch_nodes is not None:
        closed_only = [replace(p, settings=replace(p.settings, tierd_archive_max_age_ms=None)) for p in partitions]
        baseline = _forecast(prices, remote, closed_only, replace(assumptions, default_age_ms=None))
    for topic, without in zip(document["topics"], baseline["topics"], strict=True):
        topic["partial_cost"] = topic["per_month"]["cost"] - without["per_month"]["cost"]
    for month, without in zip(document["months"], baseline["months"], strict=True):
        month["partial_cost"] = month["cost"] - without["cost"]
    uploads = sum(topic["partial_uploads_per_month"] for topic in document["topics"])
    cost = sum(topic["partial_cost"] for topic in document["topics"])
    return {**document, "partial": {"uploads": uploads, "objects": 3 * uploads, "cost": cost}}


def _forecast(
    prices: Prices, remote: RemoteSettings, partitions: Sequence[PartitionSizes], assumptions: Assumptions
) -> dict[str, Any]:
    nodes = assumptions.watch_nodes
    model = RequestModel(
        remote=remote,
        watch_nodes=nodes or 0,
        is_mirror=assumptions.is_mirror,
        retention_check_ms=assumptions.retention_check_ms,
        default_age_ms=assumptions.default_age_ms,
    )
    estimate_growth = _estimate_own_growth if nodes is None else _estimate_watch_growth
    growing = list(zip(partitions, estimate_growth(partitions, remote, assumptions), strict=True))
    by_topic: dict[str, list[tuple[PartitionSizes, _Growth]]] = {}
    for partition, growth in growing:
        by_topic.setdefault(partition.topic, []).append((partition, growth))
    topics = [_estimate_topic(prices, model, by_topic[name], assumptions) for name in sorted(by_topic)]
    shared = model.count_shared(_list_activities(model, growing, _MONTHS[-1]))
    reads = _count_reads(remote, assumptions)
    wal = _estimate_wal(prices, model, growing)
    months = [_estimate_month(prices, model, topics, growing, assumptions, month) for month in _MONTHS]
    return {
        "currency": prices.currency,
        "prices": prices.model_dump(exclude={"currency"}),
        "storage_class": remote.s3.storage_class.log or STANDARD,
        "rate_bytes_s": assumptions.rate_bytes_s,
        "watch_nodes": nodes,
        "topics": topics,
        "upload": _sum_topics(topics, "upload"),
        "beside": _price_requests(prices, shared),
        "reads": {**_price_requests(prices, reads), "egress_cost": _egress_cost(prices, assumptions)},
        "wal": wal,
        "months": months if wal is None else [_add_wal(month, wal) for month in months],
    }


def _estimate_wal(prices: Prices, model: RequestModel, partitions: _Partitions) -> dict[str, Any] | None:
    """Estimate a month of the write-ahead log, if there is one. Its objects are always in STANDARD."""
    remote = model.remote
    if remote.wal_interval_ms is None or model.watch_nodes:
        return None
    has_bucket_acks = any(sizes.settings.waits_for_bucket for sizes, _ in partitions)
    load = WalLoad(
        interval_ms=remote.wal_interval_ms,
        record_bytes_per_day=sum(growth.bytes_per_day or 0 for _, growth in partitions),
        partitions=len(partitions),
        segment_age_ms=max((MONTH_MS / growth.segments for _, growth in partitions if growth.segments), default=0),
        acks_interval_ms=remote.wal_acks_interval_ms if has_bucket_acks and not model.is_mirror else None,
    )
    priced = _price_requests(prices, load.count_requests(remote.part_bytes))
    storage_cost = storage_price(prices, load.stored_bytes, STANDARD)
    return {
        "interval_ms": load.interval_ms,
        "objects_per_month": load.objects_per_month,
        "requests": priced["requests"],
        "requests_cost": priced["cost"],
        "stored_bytes": load.stored_bytes,
        "storage_cost": storage_cost,
        "cost": priced["cost"] + storage_cost,
        "cost_per_retained_day": storage_price(prices, load.bytes_per_day, STANDARD),
    }


def _add_wal(month: Mapping[str, Any], wal: Mapping[str, Any]) -> dict[str, Any]:
    requests = Counter(month["requests"]) + Counter(wal["requests"])
    sums = {key: month[key] + wal[key] for key in ("stored_bytes", "storage_cost", "requests_cost", "cost")}
    return {**month, **sums, "requests": dict(sorted(requests.items()))}


def _divide_by_size(bytes_per_day: int, partitions: Sequence[PartitionSizes]) -> list[float]:
    sizes = [partition.closed_bytes + partition.active_bytes for partition in partitions]
    total_bytes = sum(sizes)
    return [bytes_per_day * (size / total_bytes if total_bytes else 1 / len(sizes)) for size in sizes]


def _estimate_own_growth(
    partitions: Sequence[PartitionSizes], remote: RemoteSettings, assumptions: Assumptions
) -> Iterator[_Growth]:
    rates: Sequence[float | None] = [partition.bytes_per_day for partition in partitions]
    if assumptions.bytes_per_day is not None:
        rates = _divide_by_size(assumptions.bytes_per_day, partitions)
    for partition, rate in zip(partitions, rates, strict=True):
        if not rate:
            yield _Growth(rate)
            continue
        settings = partition.settings
        limits_ms = (_segment_bytes(partition) * DAY_MS / rate, settings.roll_ms, settings.archive_roll_ms)
        roll_interval_ms = min(limit_ms for limit_ms in limits_ms if limit_ms is not None)
        segments = math.ceil(MONTH_MS / max(roll_interval_ms, 1))
        yield _Growth(rate, segments, requests=_count_monthly_objects(rate, segments, remote))


def _estimate_watch_growth(
    partitions: Sequence[PartitionSizes], remote: RemoteSettings, assumptions: Assumptions
) -> Iterator[_Growth]:
    """A partition whose rate is given or unknown is taken to be written continuously, which is the most expensive."""
    histories = [partition.history for partition in partitions if partition.history is not None]
    # The latest append stands for the present, so that a backup of the directories gives the same result.
    now_ms = max((history.last_append_ms for history in histories), default=0)
    rates = [(history.bytes_per_day(now_ms), history.record_interval_ms(now_ms)) for history in histories]
    if assumptions.bytes_per_day is not None:
        rates = [(rate, 0) for rate in _divide_by_size(assumptions.bytes_per_day, partitions)]
    for partition, (rate, record_interval_ms) in zip(partitions, rates, strict=True):
        if rate == 0:
            yield _Growth(0)
            continue
        settings = partition.settings
        roll_interval_ms: float = KAFKA_SEGMENT_MS
        if rate is not None:
            roll_interval_ms = min(roll_interval_ms, _segment_bytes(partition) * DAY_MS / rate)
        segments, partial = count_uploads(roll_interval_ms, settings.tierd_archive_max_age_ms, record_interval_ms)
        yield _Growth(rate, segments, partial, _count_monthly_objects(rate or 0, segments + partial, remote))


def _estimate_topic(
    prices: Prices, model: RequestModel, partitions: _Partitions, assumptions: Assumptions
) -> dict[str, Any]:
    settings = partitions[0][0].settings
    segments = [size for partition, _ in partitions for size, _ in partition.closed]
    uploads = list(segments)
    if assumptions.watch_nodes is not None and settings.tierd_archive_max_age_ms is not None:
        uploads += [partition.active_bytes for partition, _ in partitions if partition.active_bytes]
    stored = sum(uploads) + sum(partition.index_bytes for partition, _ in partitions) + MANIFEST_BYTES * len(uploads)
    upload = Counter(PutObject=1 + len(partitions))  # the topic file and the heads
    for size in uploads:
        upload += _count_object_requests(size, model.remote.part_bytes)
    if assumptions.watch_nodes is None:
        upload += Counter(ListObjectsV2=math.ceil(CHECKS_PER_CONCURRENT_UPLOAD * len(uploads)))
    rates = [growth.bytes_per_day for _, growth in partitions if growth.bytes_per_day is not None]
    if len(rates) < len(partitions) and not any(rates):
        rates = []  # idle partitions say nothing about the rate of the others
    return {
        "topic": partitions[0][0].topic,
        "partitions": len(partitions),
        "segments": len(segments),
        "bytes": sum(segments),
        "stored_bytes": stored,
        "active_bytes": sum(partition.active_bytes for partition, _ in partitions),
        "bytes_per_day": None if not rates else round(sum(rates)),
        "segments_per_month": None if not rates else sum(growth.segments for _, growth in partitions),
        "partial_uploads_per_month": sum(growth.partial_uploads for _, growth in partitions),
        "retention_ms": settings.retention_ms if settings.deletes else None,
        "retention_bytes": settings.retention_bytes if settings.deletes else None,
        "upload": {**_price_requests(prices, upload), "seconds": round(stored / assumptions.rate_bytes_s)},
        "per_month": _price_requests(prices, _count_partition_requests(model, partitions, _MONTHS[-1])),
    }


def _segment_bytes(partition: PartitionSizes) -> float:
    if partition.adopted and partition.closed_bytes:
        return partition.closed_bytes / len(partition.closed)
    return partition.settings.roll_bytes


def _estimate_retained_months(partition: PartitionSizes, growth: _Growth) -> float:
    """Return how long a segment stays in the bucket, which may be infinite."""
    settings, limits_ms = partition.settings, [math.inf]
    if settings.deletes and settings.retention_ms is not None:
        limits_ms.append(settings.retention_ms)
    if settings.deletes and settings.retention_bytes is not None and growth.bytes_per_day:
        limits_ms.append(settings.retention_bytes * DAY_MS / growth.bytes_per_day)
    return (min(limits_ms) + settings.tierd_delete_delay_ms) / MONTH_MS


def _list_activities(model: RequestModel, partitions: _Partitions, month: int) -> list[Activity]:
    """Describe each partition in the given month, counted from 1."""
    activities = []
    for partition, growth in partitions:
        settings, retained_months = partition.settings, _estimate_retained_months(partition, growth)
        has_local_limit = settings.local_retention_ms is not None or settings.local_retention_bytes is not None
        activity = Activity(
            topic=partition.topic,
            uploads=growth.uploads,
            evictions=growth.uploads if has_local_limit and not model.watch_nodes else 0,
            expiries=growth.uploads * min(1, max(0, month - retained_months)),
            stored=len(partition.closed) + growth.uploads * min(month - 0.5, retained_months),
        )
        activities.append(activity)
    return activities


def _count_partition_requests(model: RequestModel, partitions: _Partitions, month: int) -> Counter[str]:
    requests: Counter[str] = Counter()
    for (_, growth), activity in zip(partitions, _list_activities(model, partitions, month), strict=True):
        requests.update(growth.requests)
        requests.update(model.count_for_partition(activity))
    return requests


def _count_reads(remote: RemoteSettings, assumptions: Assumptions) -> Counter[str]:
    return Counter(GetObject=-(-assumptions.read_per_day * 30 // remote.range_bytes))


def _estimate_month(
    prices: Prices,
    model: RequestModel,
    topics: Sequence[Mapping[str, Any]],
    partitions: _Partitions,
    assumptions: Assumptions,
    month: int,
) -> dict[str, Any]:
    """Estimate the requests during the given month and the storage at its end, taking retention into account."""
    added = sum(growth.uploads * min(month, _estimate_retained_months(sizes, growth)) for sizes, growth in partitions)
    stored = sum(_stored_bytes_after(topic, month) for topic in topics) + MANIFEST_BYTES * round(added)
    activities = _list_activities(model, partitions, month)
    requests = _count_partition_requests(model, partitions, month) + _count_reads(model.remote, assumptions)
    priced = _price_requests(prices, requests + model.count_shared(activities) + model.count_listings(activities))
    storage = storage_price(prices, stored, model.remote.s3.storage_class.log)
    egress = _egress_cost(prices, assumptions)
    return {
        "month": month,
        "stored_bytes": stored,
        "storage_cost": storage,
        "requests": priced["requests"],
        "requests_cost": priced["cost"],
        "egress_cost": egress,
        "cost": storage + priced["cost"] + egress,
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
