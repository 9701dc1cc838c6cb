"""A promotion reads only the end of a long partition, and leaves what a complete listing would."""

from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kit.builders.competing_segments import PART, TOPIC_ID, CompetingSegments
from kit.builders.long_partition import record_selections
from kit.builders.small_partitions import RequestLog
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.verify import replaced
from tierd.base.ids import Uuid
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.recovery.promotion import planner
from tierd.recovery.promotion.procedure import InPlaceCut
from tierd.remote.format.claims import ClaimHolder, read_cut_record
from tierd.remote.format.heads import read_head
from tierd.remote.format.node_reports import NodeReport, RecoveryPoint, put_node
from tierd.remote.object_keys import ObjectKind
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.options import OpenRequest, RunIdentity, TiererOptions

LATER = 2
"""The number of segments after the cut. Segment *n* has the offsets 2n and 2n + 1, and their timestamps."""


@pytest.fixture(autouse=True)
def _short_times(monkeypatch):
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 10)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_HEAD_ENTRIES", 4)
    for module in ("planner", "procedure"):
        monkeypatch.setattr(f"tierd.recovery.promotion.{module}.LOOK_BACK_MS", 20)
    monkeypatch.setattr(planner, "_EXPECTED_LAG_MS", 4)


def build_archive(segments, *, newest_ms=None):
    """Return a watch archive, and its entries. Another topic's recovery point is at *newest_ms*."""
    log = CompetingSegments(Bucket(MemoryStore(FakeClock()), KEYS, "memory:"))
    entries = [log.upload(2 * n, 2 * n + 2, owner_epoch=3) for n in range(segments)]
    entries = [replace(entry, append_ms=entry.largest_timestamp_ms, records=2) for entry in entries]
    log.write_head(3, entries, node=1)
    points = [RecoveryPoint(topic="t", topic_id=TOPIC_ID, partitions=(0,), time_ms=1000 + 2 * (segments - LATER))]
    if newest_ms is not None:
        points.append(RecoveryPoint(topic="other", topic_id=Uuid(bytes(16)), partitions=(0,), time_ms=newest_ms))
    counts = {"partitions": 1, "waiting_segments": 0, "waiting_bytes": 0, "only_here_bytes": 0}
    report = NodeReport(
        node=1, host="h", tierd="1", written_ms=1, oldest_waiting_ms=None, recovery_points=tuple(points), **counts
    )
    put_node(log.bucket.store, KEYS, report)
    return log, entries


def promote(log, tmp_path):
    """Return the end of the log."""
    holder = ClaimHolder(directory_id="d", machine_id="m", inode=1)
    identity = RunIdentity(holder=holder, host="h", incarnation=TOPIC_ID)
    request = OpenRequest(
        views=(), topics=(), local_epoch=-1, identity=identity, claimed=None, may_take_over=True, lost_host=True
    )
    assert InPlaceCut(
        bucket=log.bucket,
        disk=PosixDisk(),
        clock=FakeClock(),
        options=TiererOptions(remote=RemoteSettings(url="s3://bucket"), state_dir=tmp_path, fence_wait_ms=0),
        request=request,
        remove_local_logs=lambda _: None,
        check_stop=lambda: None,
    ).run()
    return read_cut_record(log.bucket.store, KEYS).topics[0].first_append[0]


def read_ids(log):
    return [entry.segment_id for entry in read_head(log.bucket.store, KEYS, "t", TOPIC_ID, 0).head.entries]


def plan(log, views=()):
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        return planner.plan_cut(BucketInventory(log.bucket, catalog), views)


def lose(log, entry):
    log.bucket.store.delete([log.key(entry, kind) for kind in ObjectKind])


def test_requests_and_rows_do_not_grow_with_age(tmp_path, monkeypatch):
    sizes, costs = record_selections(monkeypatch), []
    for segments in (100, 1_000):
        log, entries = build_archive(segments)
        requests = RequestLog(log.bucket.store)
        sizes.clear()
        assert promote(log, tmp_path) == 2 * (segments - LATER)
        costs.append((requests.lists, requests.gets.total(), sum(sizes)))
        assert read_ids(log) == [entry.segment_id for entry in entries[:-LATER]]
        assert [log.exists(entry) for entry in entries[-LATER - 1 :]] == [True, False, False]
    assert costs[0] == costs[1]


def test_old_loss_stays_in_the_head_for_the_new_owner_to_report(tmp_path):
    log, entries = build_archive(100)
    lose(log, entries[5])
    promote(log, tmp_path)
    assert read_ids(log) == [entry.segment_id for entry in entries[:-LATER]]


@pytest.mark.parametrize("newest_ms", [None, 5_000])
def test_recent_loss_is_found_however_far_back_the_cut_is(newest_ms):
    log, entries = build_archive(100, newest_ms=newest_ms)
    lose(log, entries[90])
    assert [(item.start, item.stop) for item in plan(log).cut.time.absent] == [(180, 182)]


def test_old_loss_is_found_if_the_local_log_may_have_the_records():
    log, entries = build_archive(100)
    lose(log, entries[5])
    name = SimpleNamespace(topic="t")
    view = SimpleNamespace(id=PART, name=name, settings=TopicSettings(), local_start=10, log_end=200)
    (tail,) = plan(log, [view]).tails
    assert tail.archived.missing == ((10, 12),)


def test_corrupt_recent_page_is_replaced(tmp_path):
    log, entries = build_archive(100)
    keys = [info.key for info in log.bucket.store.list(KEYS.partitions_folder) if not info.key.endswith("/0.json")]
    replaced(log.bucket.store, keys[-2], lambda _: b"{")
    assert promote(log, tmp_path) == 2 * (100 - LATER)
    assert read_ids(log) == [entry.segment_id for entry in entries[:-LATER]]
