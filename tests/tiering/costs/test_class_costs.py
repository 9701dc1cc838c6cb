"""The storage cost of listed objects."""

import pytest

from tierd.config.bucket import Prices, Storage
from tierd.remote.store import ObjectInfo
from tierd.tiering.context.bucket_usage import StoredRow
from tierd.tiering.costs.report import apply_class_usage, cost_document, sum_by_class

PER_KIB = 2**20
PRICES = Prices(storage=Storage(standard=10 * PER_KIB, glacier_ir=3 * PER_KIB, glacier=PER_KIB, azure_cold=2 * PER_KIB))


def price(storage_class, own_kib=201):
    """Price an object of 1 KiB and one of 200 KiB."""
    objects = [
        ObjectInfo(key="k", size=kib * 1024, etag="", modified_ms=0, storage_class=storage_class) for kib in (1, 200)
    ]
    document = cost_document(PRICES, [], [StoredRow("t", 2, own_kib * 1024)], month="2026-12")
    return apply_class_usage(document, sum_by_class("t", objects))


@pytest.mark.parametrize(
    ("storage_class", "cost", "has_price"),
    [
        (None, 2010, True),
        ("Hot", 2010, True),
        ("GLACIER_IR", 3 * (128 + 200), True),
        ("Cold", 2 * (128 + 200), True),
        ("GLACIER", 201 + 2 * (32 + 8 * 10), True),
        ("ARCHIVE", 2010, False),
        ("COPY", 2010, False),
    ],
)
def test_minimum_sizes_and_overheads_apply_to_each_object(storage_class, cost, has_price):
    document = price(storage_class)
    (row,) = document["storage_classes"]
    assert document["total"]["storage_cost_per_month"] == row["storage_cost_per_month"] == cost
    assert row["has_price"] == has_price


def test_watch_node_gets_its_share_of_a_topic():
    assert price("GLACIER_IR", own_kib=67)["total"]["storage_cost_per_month"] == pytest.approx(128 + 200)
