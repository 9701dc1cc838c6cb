"""Builds a partition that is long for lowered thresholds, and measures how much of it a command has in memory."""

from dataclasses import replace

from kit.builders.competing_segments import CompetingSegments
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from tierd.reader.catalog import overlap_resolution
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.remote.stores.factory import Bucket

SEGMENTS, WINDOW = 40, 4


def build_long_partition(monkeypatch):
    """Return the builder and the head's entries. Each segment has two offsets."""
    for name, value in {
        "remote.format.head_pages.MAX_PAGE_ENTRIES": 7,
        "remote.format.head_pages.MAX_HEAD_ENTRIES": 2,
        "reader.inventory.segment_list._BLOCK_ROWS": 3,
        "reader.listing.partition_windows.WINDOW_SEGMENTS": WINDOW,
        "reader.verify.partition_check._PLAIN_SEGMENTS": 0,
    }.items():
        monkeypatch.setattr(f"tierd.{name}", value)
    set_long_partition_entries(monkeypatch, 5)
    log = CompetingSegments(Bucket(MemoryStore(FakeClock()), KEYS, "memory:"))
    for epoch in range(1, 7):
        log.claim(epoch, 0 if epoch == 1 else 2 * SEGMENTS)
    entries = [log.upload(base, base + 2, {1: 0}, owner_epoch=1) for base in range(0, 2 * SEGMENTS, 2)]
    entries = [replace(entry, records=2) for entry in entries]
    log.write_head(6, entries)
    return log, entries


def set_long_partition_entries(monkeypatch, entries):
    depth = ScanDepth(partition_entries=entries, reads_all_pages=True)
    monkeypatch.setattr("tierd.recovery.restore.plan.FOR_TABLES", depth)


def record_selections(monkeypatch):
    """Return a list that receives the number of segments to which the overlap rule is applied at once."""
    sizes, select = [], overlap_resolution._select_by_rules
    monkeypatch.setattr(
        overlap_resolution, "_select_by_rules", lambda rows, criteria: sizes.append(len(rows)) or select(rows, criteria)
    )
    return sizes
