"""A restore of a long partition has only a window of it in memory, and finds what a complete scan does."""

from dataclasses import replace

import pytest

from kit.builders.long_partition import (
    SEGMENTS,
    WINDOW,
    build_long_partition,
    record_selections,
    set_long_partition_entries,
)
from kit.builders.small_partitions import RequestLog
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.restore import DyingDisk, RestoreHarness
from kit.harnesses.verify import replaced
from tierd.reader.catalog.schema import from_row
from tierd.recovery.restore.lost_ranges import predict_dropped
from tierd.recovery.restore.planner import check_keys, predict_lost_ranges
from tierd.remote.object_keys import ObjectKind
from tierd.storage.fs.posix_disk import PosixDisk


def test_dry_run_lists_once_and_reads_few_rows(tmp_path, monkeypatch):
    log, _ = build_long_partition(monkeypatch)
    sizes, requests, decoded = record_selections(monkeypatch), RequestLog(log.bucket.store), []
    monkeypatch.setattr(
        "tierd.reader.inventory.segment_list.from_row", lambda row: decoded.append(row) or from_row(row)
    )
    plan = RestoreHarness(log.bucket, tmp_path).plan()
    (partition,) = plan.partitions
    check_keys(log.bucket, plan)
    assert predict_lost_ranges(log.bucket, plan, reads_indexes=True) == {partition.name: ()}
    assert (len(partition.prefixes), partition.missing, predict_dropped(log.bucket, partition)) == (SEGMENTS, (), ())
    assert plan.size_bytes > 0
    assert max(sizes) <= WINDOW
    assert len(decoded) <= WINDOW
    assert requests.lists <= 10
    assert set(requests.gets.values()) == {1}


@pytest.mark.parametrize("damage", ["objects", "reupload", "page", "claim", "checkpoint"])
def test_old_damage_is_found_as_by_a_complete_scan(tmp_path, monkeypatch, damage):
    log, entries = build_long_partition(monkeypatch)
    store, sizes = log.bucket.store, record_selections(monkeypatch)
    if damage in ("objects", "reupload"):
        store.delete([log.key(entry, kind) for entry in entries[:20] for kind in ObjectKind])
    if damage == "reupload":
        log.upload(6, 10, {1: 0}, owner_epoch=6)
    if damage in ("page", "claim"):
        keys = [info.key for info in store.list(KEYS.owner_folder if damage == "claim" else KEYS.partitions_folder)]
        replaced(store, next(key for key in keys if not key.endswith("/0.json")), lambda _: b"{")
    if damage == "checkpoint":
        replaced(store, log.key(entries[-1], ObjectKind.INDEXES), lambda raw: bytes(len(raw)))
    harness = RestoreHarness(log.bucket, tmp_path)
    plan = harness.plan()
    assert damage == "page" or max(sizes) <= 2 * WINDOW
    missing = {"objects": ((0, 40),), "reupload": ((0, 6), (10, 40))}.get(damage, ())
    assert (next(plan.partitions).missing, bool(plan.unreadable)) == (missing, damage == "claim")
    set_long_partition_entries(monkeypatch, SEGMENTS)
    complete = harness.plan()
    assert (list(complete.partitions), replace(complete, topics=())) == (
        list(plan.partitions),
        replace(plan, topics=()),
    )


def test_restore_resumes_in_the_middle_of_a_partition(tmp_path, monkeypatch):
    log, _ = build_long_partition(monkeypatch)
    harness = RestoreHarness(log.bucket, tmp_path, DyingDisk(300), threads=1)
    with pytest.raises(OSError, match="Errno 5"):
        harness()
    done = len(list(harness.target.rglob("*.log")))
    assert 0 < done < SEGMENTS
    harness.disk, requests = PosixDisk(), RequestLog(log.bucket.store)
    (restored,) = harness()
    assert (restored.log_start, restored.log_end, restored.lost) == (0, 2 * SEGMENTS, ())
    assert sum(key.endswith(".log") for key in requests.gets) == SEGMENTS - done
