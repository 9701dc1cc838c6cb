"""Every reader draws the same conclusions from the reports in a bucket."""

import pytest

from kit.harnesses.inventory import InventoryHarness
from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.inventory.partition_scanner import ScanOptions
from tierd.reader.verify.listing import list_bucket
from tierd.remote.format.node_reports import COVERAGE, CoverageReport, NodeReport, RecoveryPoint, put_node

PART = PartitionId(Uuid(b"g" * 16), 0)


@pytest.fixture
def harness(tmp_path):
    harness = InventoryHarness(tmp_path)
    yield harness
    harness.catalog.close()


def put_node_report(store, keys, point):
    counts = {"partitions": 1, "waiting_segments": 0, "waiting_bytes": 0, "only_here_bytes": 0}
    report = NodeReport(
        node=1, host="h", tierd="0.1.0", written_ms=1, oldest_waiting_ms=None, recovery_points=(point,), **counts
    )
    put_node(store, keys, report)


def put_coverage_report(store, keys, point):
    COVERAGE.put(store, keys.coverage, CoverageReport(recovery_points=(point,)))


@pytest.mark.parametrize("put_report", [put_node_report, put_coverage_report])
@pytest.mark.parametrize("is_clock_fast", [False, True])
def test_point_of_a_fast_clock_is_no_evidence_of_a_partition(harness, put_report, is_clock_fast):
    bucket = harness.inventory.bucket
    time_ms = harness.store.now_ms() + CLOCK_LIMIT_MS + is_clock_fast
    point = RecoveryPoint(topic="gone", topic_id=PART.topic_id, partitions=(0,), time_ms=time_ms)
    put_report(harness.store, bucket.keys, point)
    expected = [] if is_clock_fast else [PART]

    harness.inventory.scan(ScanOptions(reads_coverage=True))
    assert list(harness.inventory.vanished) == expected
    assert [key.part for key in list_bucket(bucket).vanished] == expected
