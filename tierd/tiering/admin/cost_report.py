"""Prices bucket requests and storage for `tierd cost` and `tierd plan`. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import Any

from tierd.config.prices import Prices
from tierd.config.topic_settings import GIB
from tierd.remote.wrappers.metering import price_class
from tierd.tiering.core.bucket_usage import StoredRow, UsageRow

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
