"""Prices bucket requests and storage for `tierd cost` and `tierd plan`. No I/O."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import islice, takewhile
from math import ceil
from pathlib import Path
from typing import Any

from tierd.base.clock import Clock
from tierd.base.files import Disk, write_atomically
from tierd.base.text import counted
from tierd.config.bucket import FROZEN, Prices
from tierd.config.topic_settings import DAY_MS, GIB
from tierd.reader.listing.folders import list_topics
from tierd.reader.segments.log_stream import stoppable_group
from tierd.remote.features.bucket_config import (
    BucketConfig,
    find_days_until_expiry,
    find_unchecked_rules,
    find_unchecked_versioning,
)
from tierd.remote.features.not_checked import GOOGLE_SOFT_DELETE, NotChecked, unknown_protection
from tierd.remote.features.server import MIN_BILLED_DAYS, Protection, ServerKind, find_unknown_classes
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.object_keys import MAX_PROGRESS_BYTES
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.metering import price_class
from tierd.tiering.context.bucket_usage import StoredRow, UsageRow

STANDARD = "STANDARD"


def request_price(prices: Prices, operation: str) -> float:
    """Return the price of a single request."""
    by_class = {"write": prices.write_requests, "read": prices.read_requests, "delete": prices.delete_requests}
    return by_class[price_class(operation)] / 1000


def storage_price(prices: Prices, size_bytes: float, storage_class: str | None) -> float:
    """Return the monthly price of storing *size_bytes*. A *storage_class* of None means STANDARD."""
    return size_bytes / GIB * prices.storage.of(storage_class or STANDARD)


def cost_document(
    prices: Prices,
    rows: Iterable[UsageRow],
    stored: Iterable[StoredRow],
    *,
    month: str,
    storage_class: str | None = None,
) -> dict[str, Any]:
    """Return the JSON document of `tierd cost`: the usage in *month*, and the monthly cost of what is stored now.

    Requests that belong to no topic are listed under the topic null. `apply_class_usage` fills `storage_classes`, and
    `add_wal_usage` fills `wal`.
    """
    stored_by_topic = {row.topic: row for row in stored}
    usage_by_topic: dict[str, list[UsageRow]] = {topic: [] for topic in stored_by_topic}
    for row in rows:
        usage_by_topic.setdefault(row.topic, []).append(row)
    topics = [
        _topic_costs(prices, topic, usage, stored_by_topic.get(topic, StoredRow(topic, 0, 0)), storage_class)
        for topic, usage in sorted(usage_by_topic.items())
    ]
    summed_fields = [
        name for name in _topic_costs(prices, "", (), StoredRow("", 0, 0), None) if name not in ("topic", "operations")
    ]
    return {
        "month": month,
        "currency": prices.currency,
        "prices": prices.model_dump(exclude={"currency"}),
        "storage_class": storage_class or STANDARD,
        "storage_classes": None,
        "wal": None,
        "topics": topics,
        "total": {name: sum(topic[name] for topic in topics) for name in summed_fields},
    }


def add_shared_storage(document: Mapping[str, Any], stored_bytes: int, cost: float) -> dict[str, Any]:
    """Return a `cost_document` with storage that belongs to no topic."""

    def add(row: Mapping[str, Any]) -> dict[str, Any]:
        added = {"stored_bytes": stored_bytes, "storage_cost_per_month": cost}
        return {**row, **{key: row[key] + value for key, value in added.items()}}

    rows = {row["topic"]: row for row in document["topics"]}
    shared = rows.pop(None, None) or _topic_costs(Prices(), "", (), StoredRow("", 0, 0), None)
    return {**document, "topics": [add(shared), *rows.values()], "total": add(document["total"])}


def _topic_costs(
    prices: Prices, topic: str, rows: Iterable[UsageRow], stored: StoredRow, storage_class: str | None
) -> dict[str, Any]:
    operations = [_operation_costs(prices, row) for row in sorted(rows, key=lambda row: row.operation)]
    received = sum(operation["received_bytes"] for operation in operations)
    return {
        "topic": topic or None,
        "operations": operations,
        "requests": sum(operation["requests"] for operation in operations),
        "sent_bytes": sum(operation["sent_bytes"] for operation in operations),
        "received_bytes": received,
        "requests_cost": sum(operation["cost"] for operation in operations),
        "egress_cost": received / GIB * prices.egress,
        "segments": stored.segments,
        "stored_bytes": stored.bytes,
        "storage_cost_per_month": storage_price(prices, stored.bytes, storage_class),
    }


def _operation_costs(prices: Prices, row: UsageRow) -> Mapping[str, Any]:
    fields = {name: value for name, value in asdict(row).items() if name not in ("month", "topic")}
    cost = row.requests * request_price(prices, row.operation)
    return {**fields, "class": price_class(row.operation), "cost": cost}


# --- Prices segment objects by their actual storage class.
# A lifecycle rule changes the class without notifying tierd, so only a listing of the bucket shows it.
_MIN_BILLED_BYTES = dict.fromkeys(("STANDARD_IA", "ONEZONE_IA", "GLACIER_IR", "Cool", "Cold", "Archive"), 128 * 1024)
_GLACIER_INDEX_BYTES = 32 * 1024
"""S3 adds this to each object in an archive storage class, at the price of that class."""
_GLACIER_NAME_BYTES = 8 * 1024
"""It also adds this, at the price of STANDARD."""


@dataclass(slots=True)
class ClassUsage:
    """The objects of one folder that are in one storage class."""

    topic: str
    storage_class: str
    objects: int = 0
    stored_bytes: int = 0
    billed_bytes: int = 0
    """Includes the minimum object size and the overhead that are billed in this class."""

    def add(self, size_bytes: int) -> None:
        overhead_bytes = _GLACIER_INDEX_BYTES if self.storage_class in FROZEN else 0
        self.objects += 1
        self.stored_bytes += size_bytes
        self.billed_bytes += max(size_bytes, _MIN_BILLED_BYTES.get(self.storage_class, 0)) + overhead_bytes

    def monthly_cost(self, prices: Prices) -> float:
        name_bytes = self.objects * _GLACIER_NAME_BYTES if self.storage_class in FROZEN else 0
        return storage_price(prices, self.billed_bytes, self.storage_class) + storage_price(prices, name_bytes, None)


def sum_by_class(topic: str, objects: Iterable[ObjectInfo]) -> list[ClassUsage]:
    by_class: dict[str, ClassUsage] = {}
    for info in objects:
        name = info.storage_class or STANDARD
        if name not in by_class:
            by_class[name] = ClassUsage(topic, name)
        by_class[name].add(info.size)
    return list(by_class.values())


def apply_class_usage(document: Mapping[str, Any], usage: Iterable[ClassUsage]) -> dict[str, Any]:
    """Return a `cost_document` with the storage costs of the listed classes, at the document's own prices."""
    prices = Prices.model_validate(document["prices"])
    by_topic, by_class = defaultdict(list), defaultdict(list)
    for row in usage:
        by_topic[row.topic].append(row)
        by_class[row.storage_class].append(row)
    topics = [_reprice_topic(prices, topic, by_topic[topic["topic"]]) for topic in document["topics"]]
    total_cost = sum(topic["storage_cost_per_month"] for topic in topics)
    return {
        **document,
        "topics": topics,
        "total": {**document["total"], "storage_cost_per_month": total_cost},
        "storage_classes": [_describe_class(prices, name, by_class[name]) for name in sorted(by_class)],
    }


def _reprice_topic(prices: Prices, topic: Mapping[str, Any], rows: Sequence[ClassUsage]) -> Mapping[str, Any]:
    """A watch mode node reports only its own partitions, so it gets the share of the cost that its bytes have."""
    listed_bytes = sum(row.stored_bytes for row in rows)
    if not listed_bytes:
        return topic
    share = topic["stored_bytes"] / listed_bytes
    return {**topic, "storage_cost_per_month": share * sum(row.monthly_cost(prices) for row in rows)}


def _describe_class(prices: Prices, name: str, rows: Sequence[ClassUsage]) -> dict[str, Any]:
    return {
        "storage_class": name,
        "has_price": prices.storage.find(name) is not None,
        "objects": sum(row.objects for row in rows),
        "stored_bytes": sum(row.stored_bytes for row in rows),
        "billed_bytes": sum(row.billed_bytes for row in rows),
        "storage_cost_per_month": sum(row.monthly_cost(prices) for row in rows),
    }


# --- Lists the bucket for `tierd cost`, and adds up its objects by storage class. Blocking.
# A partition's folder is the unit of work: folders are listed in parallel, and a finished one can be saved.
_MAX_SHARED_OBJECTS = 3_000
"""A topic with more objects is listed folder by folder."""
_FOLDERS_IN_FLIGHT = 16
_SAVE_INTERVAL_MS = 5_000
_OBJECTS_PER_REPORT = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ListingProgress:
    url: str
    started_ms: int
    usage_by_folder: Mapping[str, tuple[ClassUsage, ...]]
    """The folders that have been listed. A small topic has its own folder here, and not those of its partitions."""


_PROGRESS = DocumentCodec(ListingProgress, MAX_PROGRESS_BYTES)


def load_progress(path: Path) -> ListingProgress | None:
    """Return None if there is no such file. Raises CorruptFile."""
    try:
        return _PROGRESS.load(path)
    except FileNotFoundError:
        return None


def save_progress(disk: Disk, path: Path, progress: ListingProgress) -> None:
    write_atomically(disk, path, _PROGRESS.encode_within_limits(progress, str(path)))


@dataclass(slots=True)
class ClassLister:
    bucket: Bucket
    clock: Clock
    save: Callable[[ListingProgress], None]
    report: Callable[[int, int, int], None]
    """Receives, in any thread, the number of finished folders, of known folders, and of the objects of this run."""
    _is_stopped: bool = False
    _folder_counts: tuple[int, int] = (0, 0)
    _objects: int = 0
    """Only for the progress, so the threads share it without a lock."""

    def run(self, saved: ListingProgress | None) -> list[ClassUsage]:
        """List what *saved* lacks, or everything if that is of another bucket or over a day old. Call it once.

        Raises RemoteUnavailable. The progress is saved even then.
        """
        url, started_ms = self.bucket.url, self.clock.now_ms()
        if saved is None or saved.url != url or not 0 <= started_ms - saved.started_ms < DAY_MS:
            saved = ListingProgress(url=url, started_ms=started_ms, usage_by_folder={})
        usage, saved_ms = dict(saved.usage_by_folder), self.clock.monotonic_ms()
        topics = {self.bucket.keys.topic_folder(*topic): topic[0] for topic in list_topics(self.bucket)}
        folders = dict(topics)
        with stoppable_group(self.bucket) as (_, group):
            try:
                while unlisted := [item for item in folders.items() if item[0] not in usage]:
                    done = len(folders) - len(unlisted)
                    self._folder_counts = done, len(folders)
                    results = group.imap_unordered(
                        lambda item: self._list(*item, item[0] in topics), unlisted, _FOLDERS_IN_FLIGHT
                    )
                    for folder, found in results:
                        if isinstance(found, list):
                            folders |= dict.fromkeys(found, folders.pop(folder))
                            continue
                        usage[folder], done = found, done + 1
                        self._folder_counts = done, len(folders)
                        self.report(*self._folder_counts, self._objects)
                        if self.clock.monotonic_ms() - saved_ms >= _SAVE_INTERVAL_MS:
                            self.save(replace(saved, usage_by_folder=usage))
                            saved_ms = self.clock.monotonic_ms()
            except BaseException:
                self._is_stopped = True  # the group waits for tasks whose results are discarded
                self.save(replace(saved, usage_by_folder=usage))
                raise
        return [row for folder in folders for row in usage[folder]]

    def _list(self, folder: str, topic: str, is_topic: bool) -> tuple[str, tuple[ClassUsage, ...] | list[str]]:
        """Return the folder with its usage, or with its subfolders if it is that of a large topic."""
        objects = takewhile(self._count_object, self.bucket.store.list(folder))
        usage = tuple(sum_by_class(topic, islice(objects, _MAX_SHARED_OBJECTS if is_topic else None)))
        if is_topic and sum(row.objects for row in usage) == _MAX_SHARED_OBJECTS:
            return folder, list(self.bucket.store.list_folders(folder))
        return folder, usage

    def _count_object(self, _: ObjectInfo) -> bool:
        """Return whether the listing continues."""
        self._objects += 1
        if self._objects % _OBJECTS_PER_REPORT == 0:
            self.report(*self._folder_counts, self._objects)
        return not self._is_stopped


# --- Finds out for how long a bucket bills the deleted objects of the write-ahead log, for `doctor` and `cost`. No I/O.
_PURGE_AGE_DAYS = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedBilling:
    retention: str | None = None
    """Says how long the bucket keeps deleted objects, if it is known to."""
    rule_days: int | None = None
    """A lifecycle rule ends the retention after this many days."""
    is_purged: bool = False
    """The sweep ends the retention."""
    storage_classes: Collection[str] = ()
    """The classes of the objects."""
    not_checked: tuple[NotChecked, ...] = ()
    """Further reasons for which they may be billed."""

    @property
    def longest_billed_class(self) -> str | None:
        """The class with the longest minimum duration, or None if none has one."""
        billed = (name for name in self.storage_classes if name in MIN_BILLED_DAYS)
        return max(billed, key=MIN_BILLED_DAYS.__getitem__, default=None)

    def find_billed_days(self, sweep_interval_ms: int) -> int | None:
        """Return for how many days deleted objects are billed, if only a rule or the sweep decides that."""
        if self.longest_billed_class is not None:
            return None
        limits = [] if self.rule_days is None else [self.rule_days]
        if self.is_purged and sweep_interval_ms:
            limits.append(_PURGE_AGE_DAYS + ceil(sweep_interval_ms / DAY_MS))
        return min(limits, default=None)

    @property
    def duration(self) -> str | None:
        """Completes "deleted objects are billed ...". None if they are not known to be."""
        if (name := self.longest_billed_class) is None:
            return self.retention
        minimum = f"for the minimum of {MIN_BILLED_DAYS[name]} days in {name}"
        return minimum if self.retention is None else f"{minimum}, and {self.retention}"


def find_s3_billing(
    config: BucketConfig, folder: str, storage_classes: Collection[str], *, sweeps_versions: bool
) -> DeletedBilling:
    """Return how S3 retains and bills deleted objects. *folder* is the key prefix of the objects."""
    is_purged = sweeps_versions and config.lists_versions
    rule_days = find_days_until_expiry(config, folder)
    not_checked = (*find_unknown_classes(storage_classes, config.server), *_find_unchecked_in_s3(config, folder))
    return DeletedBilling(
        retention=_describe_s3_retention(config, rule_days, is_purged=is_purged),
        rule_days=None if config.lock else rule_days,
        is_purged=is_purged and not config.lock,
        storage_classes=storage_classes,
        not_checked=tuple(dict.fromkeys(not_checked)),
    )


def find_azure_billing(protection: Protection, tiers: Collection[str]) -> DeletedBilling:
    effects = protection.describe()
    known = " and ".join(filter(None, effects.values()))
    unknown = [unknown_protection(feature) for feature, effect in effects.items() if effect is None]
    return DeletedBilling(
        retention=f"because {known}" if known else None,
        storage_classes=tiers,
        not_checked=(*find_unknown_classes(tiers, ServerKind.AZURE), *unknown),
    )


def _describe_s3_retention(config: BucketConfig, rule_days: int | None, *, is_purged: bool) -> str | None:
    if config.versioning != "Enabled" and not config.lock:
        return None
    lock = f"at least as long as Object Lock requires: {config.lock}"
    if is_purged:
        return lock if config.lock else "until the sweep deletes old versions"
    if rule_days is None:
        return "indefinitely, unless old versions are deleted" + (f", and {lock}" if config.lock else "")
    return lock if config.lock else f"until a lifecycle rule expires old versions, after {counted(rule_days, 'day')}"


def _find_unchecked_in_s3(config: BucketConfig, folder: str) -> Iterator[NotChecked]:
    if config.server is ServerKind.GOOGLE:
        yield GOOGLE_SOFT_DELETE
    yield from find_unchecked_versioning(config)
    yield from find_unchecked_rules(config, config.rules_for_folder(folder))
