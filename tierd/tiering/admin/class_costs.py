"""Prices segment objects by their actual storage class.

A lifecycle rule changes the class without notifying tierd, so only a listing of the bucket shows it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tierd.config.prices import Prices
from tierd.config.s3 import FROZEN
from tierd.remote.store import ObjectInfo
from tierd.tiering.admin.cost_report import STANDARD, storage_price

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
