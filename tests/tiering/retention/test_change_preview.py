"""The preview of a topic change: offsets 0-19 are only remote, 20-29 in both tiers, and 30-49 only local."""

from dataclasses import replace
from typing import Any

import pytest

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.topic_settings import TopicSettings
from tierd.storage.view import SegmentView
from tierd.tiering.retention.preview import ChangedLog, ChangePreview, preview_change, remote_only_view

SEGMENTS = [
    SegmentView(base=base, next_base=base + 10, size_bytes=100, largest_timestamp_ms=base, append_ms=base)
    for base in range(0, 50, 10)
]


def preview(*, delete_all: bool = False, **settings: Any) -> ChangePreview:
    view = remote_only_view(PartitionId(Uuid(b"t" * 16), 3), TopicPartition("t", 3), TopicSettings(**settings), 0, 50)
    view = replace(view, local_start=20, last_stable=25, closed=tuple(SEGMENTS[2:4]), active_base=40, active_bytes=100)
    return preview_change(ChangedLog(view, SEGMENTS[4]), SEGMENTS[:3], now_ms=100, delete_all=delete_all)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"retention_ms": 100}, None),
        ({"retention_ms": 85}, (20, 0, 200, 0, 10)),
        ({"retention_ms": 65}, (40, 200, 300, 0, 30)),  # the open transaction at 25 only delays this
        ({"retention_ms": 5}, (50, 300, 300, 0, 40)),
        ({"retention_bytes": 1}, (40, 200, 300, 0, 30)),
        ({"retention_bytes": 0}, (50, 300, 300, 0, 40)),
        ({"retention_ms": 5, "cleanup_policy": frozenset({"compact"})}, None),
        ({"delete_all": True}, (50, 300, 300, 0, 40)),
        ({"retention_ms": 65, "remote_log_copy_disable": True}, (40, 200, 300, 100, 30)),
    ],
)
def test_deleted_range(change: dict[str, Any], expected: tuple[int, ...] | None) -> None:
    row = preview(**change).deleted
    found = row and (row.stop, row.local_bytes, row.remote_bytes, row.local_only_bytes, row.max_timestamp_ms)
    assert found == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"local_retention_ms": 80}, None),
        ({"local_retention_bytes": 100}, (20, 40, 200)),
        ({"local_retention_ms": 5}, (20, 50, 300)),
        ({"local_retention_ms": 5, "remote_log_copy_disable": True}, (20, 30, 100)),
        ({"local_retention_ms": 65, "retention_ms": 75}, (30, 40, 100)),
        ({"local_retention_ms": 5, "remote_storage_enable": False}, None),
    ],
)
def test_evicted_range(change: dict[str, Any], expected: tuple[int, ...] | None) -> None:
    row = preview(**change).evicted
    assert (row and (row.start, row.stop, row.local_bytes)) == expected
