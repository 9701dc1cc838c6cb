"""`tierd plan`: estimates the bucket requests, storage and cost of an archive before anything is uploaded. No I/O."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any

from tierd.config.bucket import COLD, Prices
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import DAY_MS, HOUR_MS, TopicSettings
from tierd.reader.wal.tail import has_wal_keys
from tierd.remote.features.bucket_config import read_bucket_config
from tierd.remote.features.server import as_protected_store
from tierd.remote.format.head_pages import MAX_HEAD_ENTRIES, MAX_PAGE_ENTRIES
from tierd.remote.format.node_reports import MARGIN_MS
from tierd.remote.stores.factory import Bucket
from tierd.tiering.costs.report import (
    STANDARD,
    DeletedBilling,
    add_shared_storage,
    find_azure_billing,
    find_s3_billing,
    request_price,
    storage_price,
    sum_by_class,
)
from tierd.tiering.costs.rewrite_load import RewriteLoad
from tierd.tiering.interface.options import (
    COMMIT_WITHIN_MS,
    ERASURE_CHECK_INTERVAL_MS,
    MAX_PROBED_TOPICS,
    OWNER_CHECK_INTERVAL_MS,
    TOPIC_CHECK_INTERVAL_MS,
    choose_report_intervals_ms,
)
from tierd.tiering.upload.log_object import is_single_put
from tierd.tiering.wal.release_policy import GRACE_MS, MAX_HOLD_MS

# --- The parts of `tierd plan` that differ in watch mode: the write rate, and partial uploads. No I/O.
MONTH_MS = 30 * DAY_MS
KAFKA_SEGMENT_MS = 7 * DAY_MS
"""Kafka's default `segment.ms`."""
_IDLE_AFTER_MS = 7 * DAY_MS
_MIN_WATCH_SPAN_MS = HOUR_MS
_MIN_AGE_MS = 6_000
"""New records are noticed within about this time, so a lower age limit has no further effect."""
_END_OFFSET_AGE_MS = 2_500
"""An upload ends at the last polled offset, so the next one is due this much sooner on average."""
_LONG_AGE_MS = 60_000
"""From this age limit on, that is negligible."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteHistory:
    """What was appended to a partition after *since_ms*, including its active segment."""

    since_ms: int
    last_append_ms: int
    size_bytes: int
    records: int

    def is_idle(self, now_ms: int) -> bool:
        return not self.size_bytes or now_ms - self.last_append_ms > _IDLE_AFTER_MS

    def bytes_per_day(self, now_ms: int) -> float | None:
        """Return the average write rate, or None if the history is too short."""
        if self.is_idle(now_ms):
            return 0
        return (
            self.size_bytes * DAY_MS / (now_ms - self.since_ms)
            if now_ms - self.since_ms >= _MIN_WATCH_SPAN_MS
            else None
        )

    def record_interval_ms(self, now_ms: int) -> float:
        """Return the average time between records. It is 0 if unknown, as for continuous writes."""
        return (now_ms - self.since_ms) / max(1, self.records) if self.bytes_per_day(now_ms) else 0


def count_uploads(roll_interval_ms: float, max_age_ms: int | None, record_interval_ms: float) -> tuple[int, int]:
    """Return the number of segments that Kafka closes per month, and the number of partial uploads in between.

    Closing a segment uploads its rest, which restarts the age. An upload needs at least one new record.
    """
    rolls = MONTH_MS / max(roll_interval_ms, 1)
    if max_age_ms is None:
        return math.ceil(rolls), 0
    interval_ms = max_age_ms - _END_OFFSET_AGE_MS if max_age_ms < _LONG_AGE_MS else max_age_ms
    per_segment = math.ceil(roll_interval_ms / max(interval_ms, record_interval_ms, _MIN_AGE_MS))
    return math.ceil(rolls), max(0, round(rolls * per_segment) - math.ceil(rolls))


# --- The forecast of requests and costs.
MANIFEST_BYTES = 2_000
"""The approximate size of a manifest."""
_MIN_SPAN_MS = DAY_MS // 24
"""Segments that span less time than this are too few to estimate a write rate."""
_MONTHS = (1, 12)
_MONTHS_UNTIL_MERGED = 1.5 / 30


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
    rewrites: RewriteLoad = field(default_factory=RewriteLoad)

    @property
    def uploads(self) -> int:
        return self.segments + self.partial_uploads

    def count_stored(self, months: float) -> float:
        """Return the segments that the uploads of *months* leave. Those of the last days are not replaced yet."""
        recent = min(months, _MONTHS_UNTIL_MERGED)
        return self.uploads * (recent + (months - recent) * self.rewrites.kept_share)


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
    growths = zip(partitions, estimate_growth(partitions, remote, assumptions), strict=True)
    growing = [(sizes, _with_rewrites(sizes.settings, growth, remote, assumptions)) for sizes, growth in growths]
    by_topic: dict[str, list[tuple[PartitionSizes, _Growth]]] = {}
    for partition, growth in growing:
        by_topic.setdefault(partition.topic, []).append((partition, growth))
    topics = [_estimate_topic(prices, model, by_topic[name], assumptions) for name in sorted(by_topic)]
    shared = model.count_shared(_list_activities(model, growing, _MONTHS[-1]))
    reads = _count_reads(remote, assumptions)
    wal, rewrites = _estimate_wal(prices, model, growing), _estimate_rewrites(prices, remote, growing)
    months = [_estimate_month(prices, model, topics, growing, assumptions, month) for month in _MONTHS]
    return {
        "currency": prices.currency,
        "prices": prices.model_dump(exclude={"currency"}),
        "storage_class": remote.s3.storage_class.log or STANDARD,
        "rate_bytes_s": assumptions.rate_bytes_s,
        "watch_nodes": nodes,
        "topics": topics,
        "upload": _sum_uploads(topics),
        "beside": _price_requests(prices, shared),
        "reads": {**_price_requests(prices, reads), "egress_cost": _egress_cost(prices, assumptions)},
        "wal": wal,
        "rewrites": rewrites,
        "months": [reduce(_add_item, filter(None, (wal, rewrites)), month) for month in months],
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


def _with_rewrites(
    settings: TopicSettings, growth: _Growth, remote: RemoteSettings, assumptions: Assumptions
) -> _Growth:
    if remote.s3.storage_class.log in COLD:
        return growth
    has_source = assumptions.is_mirror or assumptions.watch_nodes is not None
    compacts = settings.tierd_archive_compact if has_source else settings.compacted
    load = RewriteLoad.estimate(settings, growth.uploads, growth.bytes_per_day or 0, compacts=compacts)
    return replace(growth, rewrites=load)


def _estimate_rewrites(prices: Prices, remote: RemoteSettings, partitions: _Partitions) -> dict[str, Any] | None:
    """Estimate a month of merging and compaction, if there is any. What compaction saves depends on the keys."""
    loads = [(sizes.settings, growth.rewrites) for sizes, growth in partitions if growth.rewrites.written]
    if not loads:
        return None
    requests: Counter[str] = Counter()
    for _, load in loads:
        requests += load.count_requests() + _count_monthly_objects(load.written_bytes / 30, round(load.written), remote)
    priced = _price_requests(prices, requests)
    stored_bytes = round(sum(load.measure_replaced(settings.tierd_delete_delay_ms) for settings, load in loads))
    storage_cost = storage_price(prices, stored_bytes, remote.s3.storage_class.log)
    return {
        "segments_per_month": round(sum(load.written for _, load in loads)),
        "requests": priced["requests"],
        "requests_cost": priced["cost"],
        "stored_bytes": stored_bytes,
        "storage_cost": storage_cost,
        "cost": priced["cost"] + storage_cost,
    }


def _add_item(month: dict[str, Any], item: Mapping[str, Any]) -> dict[str, Any]:
    requests = Counter(month["requests"]) + Counter(item["requests"])
    sums = {key: month[key] + item[key] for key in ("stored_bytes", "storage_cost", "requests_cost", "cost")}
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
            expiries=growth.uploads * growth.rewrites.kept_share * min(1, max(0, month - retained_months)),
            stored=len(partition.closed) + growth.count_stored(min(month - 0.5, retained_months)),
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
    added = sum(
        growth.count_stored(min(month, _estimate_retained_months(sizes, growth))) for sizes, growth in partitions
    )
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


def _sum_uploads(topics: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    requests: Counter[str] = Counter()
    for topic in topics:
        requests.update(topic["upload"]["requests"])
    return {
        "segments": sum(topic["segments"] for topic in topics),
        "bytes": sum(topic["stored_bytes"] for topic in topics),
        "requests": dict(sorted(requests.items())),
        "cost": sum(topic["upload"]["cost"] for topic in topics),
        "seconds": sum(topic["upload"]["seconds"] for topic in topics),
    }


# --- Estimates the monthly requests that accompany the uploads, for `tierd plan`. No I/O.
# It assumes that consumer groups commit continuously. `tests/simulation/cost_cases.py` compares it with the daemons.
CHECKS_PER_CONCURRENT_UPLOAD = 0.25
"""Uploads that finish together share their ownership checks."""
_KEYS_PER_LIST = 1000
_OBJECTS_PER_SEGMENT = 3
_MONTHS_UNTIL_SWEPT = 1.5 / 30
"""How long a replaced head page stays on average, once retention applies."""
_ROLL_STEP_MS = 250
"""The broker reports the segments that it has closed within this time together."""
_HEADS_PER_EXPIRY = 3
"""After the log start offset moves, and before and after the objects are deleted."""
_LISTS_PER_POLL = 4
"""Group offsets, topic settings, ACLs and topic ids."""
_LISTS_PER_RECOVERY_READ = 4
"""Node reports, topic files, topic settings and group offsets."""
_LISTS_PER_SCAN = 4
"""Claims, topic files, topic ids and notices."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """What happens to one partition in a month. All numbers count segments."""

    topic: str
    uploads: int
    evictions: int
    expiries: float
    stored: float
    """The average during the month."""

    @property
    def pages(self) -> int:
        return 0 if self.stored < MAX_HEAD_ENTRIES else math.ceil(self.stored / MAX_PAGE_ENTRIES)


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestModel:
    """The daemons that write one archive."""

    remote: RemoteSettings
    watch_nodes: int
    """0 in own and mirror mode."""
    is_mirror: bool
    retention_check_ms: int
    default_age_ms: int | None

    def count_for_partition(self, activity: Activity) -> Counter[str]:
        """Count the writes of its head, the listings before evictions, and in watch mode the scans by all nodes."""
        heads = self._count_heads(activity)
        pages = self._count_page_writes(activity)
        scans = min(heads, MONTH_MS / self.remote.refresh_interval_ms)
        # A scan reads the head and its new pages, lists the partition's end, and reads the newest segment's indexes.
        reads = scans + min(pages, scans) + min(activity.uploads, scans)
        return _round_counts(
            PutObject=heads + pages,
            ListObjectsV2=activity.evictions + self.watch_nodes * scans,
            GetObject=self.watch_nodes * reads,
        )

    def count_shared(self, activities: Sequence[Activity]) -> Counter[str]:
        """Count the requests that belong to no partition, except for those of `count_listings`.

        Partitions may upload at the same moments or at unrelated ones, so this takes the mean of both cases.
        """
        uploads = [activity.uploads for activity in activities]
        together, apart = max(uploads, default=0), sum(uploads)
        both = self._count_for_bursts(activities, together) + self._count_for_bursts(activities, apart)
        mean = _round_counts(**{operation: number / 2 for operation, number in both.items()})
        return mean + self._count_periodic() + self._count_recovery_reads() + self._count_topic_checks(activities)

    @property
    def daily_listings(self) -> float:
        """How often each object is listed per day: by each sweep or else the full check, and each node's full scan."""
        interval_ms = self.remote.sweep_interval_ms
        sweeps = DAY_MS / max(interval_ms, HOUR_MS) if interval_ms else 0
        return max(0, 1 - sweeps) + (self.watch_nodes or 1) * sweeps + self.watch_nodes

    def count_listings(self, activities: Sequence[Activity]) -> Counter[str]:
        """Count the listings that grow with the archive: of all objects, and in watch mode of the heads."""
        objects = _OBJECTS_PER_SEGMENT * sum(activity.stored for activity in activities)
        daily = 30 * self.daily_listings * math.ceil(objects / _KEYS_PER_LIST)
        replaced = sum(self._count_page_writes(activity) for activity in activities if activity.expiries)
        heads_and_pages = replaced * _MONTHS_UNTIL_SWEPT + sum(1 + activity.pages for activity in activities)
        return _round_counts(ListObjectsV2=daily + self._scans * math.ceil(heads_and_pages / _KEYS_PER_LIST))

    @property
    def _scans(self) -> float:
        return self.watch_nodes * MONTH_MS / self.remote.refresh_interval_ms

    @property
    def _has_source(self) -> bool:
        return self.is_mirror or self.watch_nodes > 0

    def _count_expiry_rounds(self, activity: Activity) -> float:
        return min(activity.expiries, MONTH_MS / self.retention_check_ms)

    def _count_page_writes(self, activity: Activity) -> float:
        return activity.uploads / MAX_HEAD_ENTRIES + self._count_expiry_rounds(activity) if activity.pages else 0

    def _count_heads(self, activity: Activity) -> float:
        """A head is written once in each interval in which it changes."""
        intervals = MONTH_MS / self.remote.head_interval_ms
        changes = [activity.uploads, *[self._count_expiry_rounds(activity)] * _HEADS_PER_EXPIRY]
        return intervals * (1 - math.prod(max(0, 1 - number / intervals) for number in changes))

    def _count_for_bursts(self, activities: Sequence[Activity], bursts: int) -> Counter[str]:
        """Count the reports, deletes and ownership checks, if the uploads happen at *bursts* different moments."""
        nodes, uploads = self.watch_nodes or 1, sum(activity.uploads for activity in activities)
        expiries = sum(activity.expiries for activity in activities) * bursts / max(1, uploads)
        delete_rounds = nodes * _count_busy_intervals(expiries / nodes, self.retention_check_ms)
        if self.watch_nodes:
            lists = nodes * self._count_erasure_checks(bursts / nodes)
        else:
            lists = self._count_ownership_checks(uploads, bursts, delete_rounds)
        reports = nodes * self._count_report_writes(bursts / nodes)
        return _round_counts(PutObject=reports, DeleteObjects=2 * delete_rounds, ListObjectsV2=lists)

    def _count_erasure_checks(self, bursts: float) -> float:
        """Count one node's listings of the erased keys: before its uploads, and else once per refresh interval."""
        idle_ms = self.remote.refresh_interval_ms
        before_uploads = _count_busy_intervals(bursts, ERASURE_CHECK_INTERVAL_MS)
        return before_uploads + MONTH_MS / idle_ms * _idle_share(bursts, idle_ms)

    def _count_report_writes(self, bursts: float) -> float:
        """Count one node's reports. With a Kafka cluster, a file of the commit history precedes each."""
        if not self._has_source:
            return _count_busy_intervals(bursts, self.remote.groups_interval_ms)
        busy_ms, idle_ms = choose_report_intervals_ms(self.remote.head_interval_ms, self.default_age_ms)
        if self.is_mirror:
            busy_ms = self.remote.head_interval_ms  # it does not check more often
        return 2 * (_count_busy_intervals(bursts, max(1, busy_ms)) + MONTH_MS / idle_ms * _idle_share(bursts, idle_ms))

    def _count_ownership_checks(self, uploads: int, bursts: int, delete_rounds: float) -> float:
        steps = _count_busy_intervals(bursts, _ROLL_STEP_MS)
        before_commits = steps * _idle_share(bursts, COMMIT_WITHIN_MS)
        after_commits = steps + CHECKS_PER_CONCURRENT_UPLOAD * (uploads - steps)
        before_heads = _count_busy_intervals(bursts + 2 * delete_rounds, self.remote.head_interval_ms)
        before_retention = _count_busy_intervals(bursts, self.retention_check_ms) + delete_rounds
        periodic = MONTH_MS / OWNER_CHECK_INTERVAL_MS * _idle_share(bursts, OWNER_CHECK_INTERVAL_MS // 2)
        return before_commits + after_commits + before_heads + before_retention + periodic

    def _count_periodic(self) -> Counter[str]:
        """Count the snapshots of group offsets, and in watch mode the scans and the checks that the archive exists."""
        snapshots = MONTH_MS / self.remote.groups_interval_ms
        lists_per_snapshot = (self.watch_nodes or 1) + (_LISTS_PER_POLL if self._has_source else 0)
        return _round_counts(
            PutObject=snapshots,
            ListObjectsV2=snapshots * lists_per_snapshot + self._scans * _LISTS_PER_SCAN,
            GetObject=self._scans + self.watch_nodes * MONTH_MS / OWNER_CHECK_INTERVAL_MS,
        )

    def _count_recovery_reads(self) -> Counter[str]:
        """Count the reads of the recovery point that each node makes for its health, if nothing scrapes it."""
        nodes = self.watch_nodes or 1
        reads = nodes * MONTH_MS / MARGIN_MS if self._has_source else 0
        return _round_counts(ListObjectsV2=reads * _LISTS_PER_RECOVERY_READ, GetObject=reads * (nodes + 1))

    def _count_topic_checks(self, activities: Sequence[Activity]) -> Counter[str]:
        """Count the checks that no topic was emptied. Many idle topics share a listing."""
        uploads: Counter[str] = Counter()
        for activity in activities:
            uploads[activity.topic] += activity.uploads
        checks = (self.watch_nodes or 1) * MONTH_MS / TOPIC_CHECK_INTERVAL_MS
        if len(uploads) <= MAX_PROBED_TOPICS:
            return _round_counts(HeadObject=checks * len(uploads))
        probes = checks + sum(min(number, checks) for number in uploads.values())
        return _round_counts(HeadObject=probes, ListObjectsV2=checks * math.ceil(len(uploads) / _KEYS_PER_LIST))


def count_put_requests(size_bytes: int, part_bytes: int) -> Counter[str]:
    """Count the requests that store one object."""
    if is_single_put(size_bytes, part_bytes):
        return Counter(PutObject=1)
    return Counter(CreateMultipartUpload=1, UploadPart=-(-size_bytes // part_bytes), CompleteMultipartUpload=1)


def _idle_share(events: float, interval_ms: int) -> float:
    """Return the share of intervals without any of a month's *events*, which happen at random times."""
    return math.exp(-events * interval_ms / MONTH_MS)


def _count_busy_intervals(events: float, interval_ms: int) -> float:
    return MONTH_MS / interval_ms * (1 - _idle_share(events, interval_ms))


def _round_counts(**requests: float) -> Counter[str]:
    return +Counter({operation: round(number) for operation, number in requests.items()})


# --- Prices the write-ahead log for `tierd plan` and `tierd cost`.
_UPKEEP_INTERVAL_MS = 60_000
_UPKEEP_REQUESTS = {"PutObject": 2, "ListObjectsV2": 3, "GetObject": 12, "DeleteObjects": 1}
"""At most: the updates of the WAL record, the search for objects that segments cover, and their deletion."""
_TABLE_BYTES_PER_PARTITION = 20
"""Roughly, a partition's compressed rows in each object."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalLoad:
    """A daemon that is written continuously, which is the most expensive case."""

    interval_ms: int
    record_bytes_per_day: float = 0
    partitions: int = 0
    segment_age_ms: float = 0
    """How long the slowest partition takes to roll a segment. It holds every object for that long."""
    acks_interval_ms: int | None = None
    """None unless a topic has `tierd.acks.durability=bucket`."""

    @property
    def objects_per_month(self) -> int:
        interval_ms = min(self.interval_ms, self.acks_interval_ms or self.interval_ms)
        return math.ceil(MONTH_MS / interval_ms)

    @property
    def bytes_per_day(self) -> float:
        return self.record_bytes_per_day + self.objects_per_month / 30 * self.partitions * _TABLE_BYTES_PER_PARTITION

    @property
    def stored_bytes(self) -> int:
        return round(self.bytes_per_day * (min(self.segment_age_ms, MAX_HOLD_MS) + GRACE_MS) / DAY_MS)

    def count_requests(self, part_bytes: int) -> Counter[str]:
        """Count a month's uploads, updates of the WAL record, deletes and ownership checks."""
        objects = self.objects_per_month
        per_object = count_put_requests(math.ceil(self.bytes_per_day * 30 / objects), part_bytes)
        uploads = Counter({operation: number * objects for operation, number in per_object.items()})
        rounds = min(objects, MONTH_MS // _UPKEEP_INTERVAL_MS)
        checks = 0 if self.acks_interval_ms is None else objects
        upkeep = Counter({operation: number * rounds for operation, number in _UPKEEP_REQUESTS.items()})
        return uploads + upkeep + Counter(ListObjectsV2=checks)


def add_wal_usage(document: Mapping[str, Any], bucket: Bucket, *, sweeps_versions: bool) -> dict[str, Any]:
    """List the WAL, and return a `cost_document` that includes its storage. Raise RemoteUnavailable.

    Old versions are too many to list, so their cost follows from what the month's requests without a topic have sent.
    """
    if not has_wal_keys(bucket):
        return dict(document)
    prices = Prices.model_validate(document["prices"])
    classes = sum_by_class("", bucket.store.list(bucket.keys.wal_folder))
    stored_bytes = sum(row.stored_bytes for row in classes)
    cost = sum(row.monthly_cost(prices) for row in classes)
    sent_bytes = sum(row["sent_bytes"] for row in document["topics"] if row["topic"] is None)
    billing = _read_billing(bucket, {row.storage_class for row in classes}, sweeps_versions)
    deleted_cost = storage_price(prices, sent_bytes, billing.longest_billed_class)
    wal = {
        "objects": sum(row.objects for row in classes),
        "stored_bytes": stored_bytes,
        "storage_cost_per_month": cost,
        "deleted_billed": billing.duration,
        "deleted_cost_per_month": None if billing.duration is None else deleted_cost,
        "not_checked": [note.reason for note in billing.not_checked],
    }
    return {**add_shared_storage(document, stored_bytes, cost), "wal": wal}


def _read_billing(bucket: Bucket, classes: set[str], sweeps_versions: bool) -> DeletedBilling:
    if (store := as_protected_store(bucket.store)) is not None:
        tiers = classes - {STANDARD}  # that stands for a blob without a tier
        return find_azure_billing(store.read_protection(bucket.keys.wal_record), tiers)
    if (config := read_bucket_config(bucket.store)) is not None:
        return find_s3_billing(config, bucket.keys.wal_folder, classes, sweeps_versions=sweeps_versions)
    return DeletedBilling()
