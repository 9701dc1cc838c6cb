"""Lowers the sizes at which tierd changes its method, so that small logs use pages, windows and pieces."""

import importlib
import pkgutil
import sys
from collections import Counter
from dataclasses import replace

from simulation.kernel import kernel
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory import partition_scanner
from tierd.tiering.context.tierer_context import OwnedPages
from tierd.tiering.rewrite import plan, rewriter
from tierd.tiering.wal import object_uploader

_SMALL_VALUES = {
    "remote.format.head_pages.MAX_PAGE_ENTRIES": (2, 3, 5, 12),
    "remote.format.head_pages.MAX_HEAD_ENTRIES": (1, 2, 3),
    "reader.catalog.segment_totals._BLOCK_ROWS": (1, 3),
    "reader.inventory.archived_topics._FEW_PARTITIONS": (0,),
    "reader.inventory.archived_topics._MAX_CHUNK_OBJECTS": (7, 40),
    "reader.inventory.bucket_poller._BATCH_SEGMENTS": (1, 30),
    "reader.inventory.segment_list.KEPT_SEGMENTS": (2, 6),
    "reader.inventory.segment_list._FIRST_WINDOW_SEGMENTS": (1, 3),
    "reader.inventory.segment_list._MAX_BRIDGED_SEGMENTS": (0, 1),
    "reader.inventory.segment_list._BLOCK_ROWS": (1, 3),
    "reader.listing.partition_windows.WINDOW_SEGMENTS": (1, 2, 5),
    "reader.listing.folders.PAGE_SEGMENTS": (2, 5),
    "reader.key_index._SEEK_BYTES": (1,),
    "query.records.batch_builder._SMALL_BYTES": ({0: 1}, {0: 90}, {0: 4_096}),
    "query.records.downloads._RANGE_BYTES": (100, 500),
    "query.records.interleaved_read._ALL_PIECES_BYTES": (1,),
    "query.records.interleaved_read._MIN_PIECE_BYTES": (80,),
    "query.records.interleaved_read._MIN_PIECE_ENTRIES": (0,),
    "query.records.interleaved_read._ALL_PLANNED_STEPS": (2,),
    "query.records.pieces._LARGE_BYTES": (1,),
    "query.records.pieces._FIRST_PIECE_BYTES": (1, 150),
    "query.records.pieces._MAX_ROUND_PIECES": (1, 3),
    "query.records.downloads._UNINDEXED_BYTES": (0,),
    "query.records.time_order._POOL_BYTES": (1, 1_000),
    "query.records.time_order._MEMORY_BYTES": (1, 2_000),
    "query.records.transactions._INDEXES_AHEAD": (1,),
    "reader.segments.log_stream.RANGE_BYTES": (100, 500),
    "reader.verify.partition_check._PLAIN_SEGMENTS": (0, 3),
    "storage.log.mirror_appender._MIN_PRUNED_ENTRIES": (0, 1),
    "storage.segment.log_reader._MAX_SPANS": (1, 2),
    "storage.segment.log_reader._WINDOW_BYTES": (100, 300),
    "tiering.snapshots.commit_archiver.MAX_UNWRITTEN_ROWS": (10, 50),
    "tiering.snapshots.commit_archiver.MAX_FILES_PER_CHECKPOINT": (2, 5, 20),
    "tiering.snapshots.commit_archiver.MIN_ROWS_PER_CHECKPOINT": (1, 100),
    "tiering.snapshots.commit_source.PARTITION_READ_BYTES": (400, 2_000),
    "tiering.upload.head_writer.REPLACED_PAGE_DELAY_MS": (0,),
    "query.export.exporter.CHECKPOINT_INTERVAL_MS": (0, 100, 10_000),
    "query.export.exporter._MAX_HELD_BYTES": (1, 10_000),
    "recovery.replay.topic_writer._FULL_BATCHES": (1, 2),
    "recovery.replay.topic_writer._FULL_BYTES": (1,),
    "recovery.replay.topic_writer._MAX_CHECKPOINT_ENTRIES": (3, 8),
    "recovery.replay.topic_writer._MAX_STORED_ENTRIES": (1,),
    "recovery.replay.topic_writer._MIN_PARTITION_ENTRIES": (4, 10),
    "recovery.replay.topic_writer._MAX_TOMBSTONES": (2,),
    "recovery.replay.writer._COMMIT_INTERVAL_MS": (30, 300),
}
_SMALL_KEY_SCAN_VALUES = {
    "query.latest.key_scan._MEMORY_BYTES": (1, 400),
    "query.latest.hash_files._FILE_BITS": (1, 2),
    "query.latest.shared_keys._MAX_HASHES": (20, 100),
    "query.latest.key_scan._CHUNK_OFFSETS": (1, 3),
    "query.records.offset_file._MEMORY_BYTES": (1, 40),
}
_SMALL_MAINTENANCE_VALUES = {
    "reader.catalog.segment_scans._BATCH_ROWS": (1, 3),
    "tiering.repair.checker._STARTUP_SEGMENTS": (0, 10, 5_000),
    "tiering.repair.listings.WINDOW_SEGMENTS": (1, 4),
    "tiering.retention.manager._STEP_SEGMENTS": (1, 3),
    "tiering.retention.remote_deleter._FIRST_WINDOW_SEGMENTS": (1, 2),
    "tiering.retention.remote_deleter._WINDOW_SEGMENTS": (2, 5),
    "tiering.retention.remote_deleter._ROUND_SEGMENTS": (1, 8),
    "tiering.sweep.passes.WINDOW_KEYS": (1, 10, 50),
}
_SMALL_JOURNAL_VALUES = {
    "broker.maintenance.group_commit.MAX_ENTRY_BYTES": (250, 600),
    "broker.maintenance.group_commit._MAX_LOGS_PER_ROUND": (1, 1024),
    "broker.maintenance.housekeeping.JOURNAL_MS": (2_000, 60_000),
    "storage.logdir.commit_journal.RESERVED_BYTES": (1_024,),
    "storage.logdir.commit_journal.MAX_FILE_BYTES": (1_024, 4_096, 16_384),
    "storage.logdir.commit_journal._GROWTH_BYTES": (512,),
    "storage.logdir.commit_journal._SLACK_BYTES": (128,),
}
_SMALL_WAL_VALUES = {
    "reader.wal.conversion.SEGMENT_BYTES": (200, 1_000),
    "reader.wal.conversion._BUFFER_BYTES": (1, 500),
    "reader.wal.downloads._FRONT_BYTES": (100, 700),
    "reader.wal.downloads._SMALL_OBJECT_BYTES": (0,),
    "reader.wal.downloads.PIECE_BYTES": (300, 1_000),
    "reader.wal.segment_builder._INDEX_INTERVAL_BYTES": (1, 150),
    "reader.wal.spool._UNBUFFERED_BYTES": (1, 200),
    "reader.wal.stored_logs._MANY_PARTITIONS": (0,),
    "broker.wal.cursor.OVERDUE_BYTES": (300, 2_000),
    "broker.wal.cursor.MIN_SEGMENT_BYTES": (1, 400),
    "broker.wal.cursor._CATCH_UP_ROLL_MS": (2_000,),
    "remote.format.wal.objects.CHUNK_BYTES": (150, 1_000),
    "tiering.repair.wal_recovery._MIN_SPOOLED_BYTES": (1, 500),
    "tiering.repair.wal_recovery._SHARE_OF_FREE_SPACE": (0,),
    "tiering.wal.release_policy.GRACE_MS": (0, 5_000, 20_000),
    "tiering.wal.release_policy.MAX_HOLD_MS": (30_000, 60_000),
}
_SMALL_WAL_PART_BYTES = 700
_SMALL_READER_OPTIONS = {
    "first_bytes": (100, 300),
    "stretch_bytes": (100, 600),
    "range_bytes": (400, 1_200),
    "whole_indexes_bytes": (0, 10_000),
    "index_window_bytes": (16, 64),
    "spans": (2, 16),
}


def lower(rng):
    """Lower most thresholds. One seed in ten keeps all of them."""
    if rng.random() < 0.1:
        return
    kernel.count("small thresholds")
    for path, values in _SMALL_VALUES.items():
        if rng.random() < 0.9:
            _replace(path, rng.choice(values))
    _override("daemon.tierer.process.reader_options", {k: rng.choice(v) for k, v in _SMALL_READER_OPTIONS.items()})
    _override("tiering.upload.log_object.StorageEncoding", {"chunk_bytes": rng.choice([128, 500])})
    for depth in (
        partition_scanner.FOR_READING,
        partition_scanner.FOR_LISTING,
        partition_scanner.FOR_SERVING,
        partition_scanner.FOR_TABLES,
    ):
        object.__setattr__(depth, "partition_entries", rng.choice([3, 3, 6]))
        object.__setattr__(depth, "total_entries", 0)
    for path, values in (_SMALL_KEY_SCAN_VALUES | _SMALL_JOURNAL_VALUES | _SMALL_MAINTENANCE_VALUES).items():
        _replace(path, rng.choice(values))
    _delay_page_loads(rng)
    _replace("reader.catalog.segment_queries.WINDOW_SEGMENTS", rng.choice([1, 2, 3]))


def _delay_page_loads(rng):
    """Leave the older pages unloaded for a while, as in a large archive, and count their loads."""
    tick, skipped = OwnedPages.tick, rng.choice([0, 2, 6])
    store_page, store_window = Catalog.store_page, Catalog.store_window
    ticks = Counter()

    async def tick_late(pages):
        ticks[pages] += 1
        if ticks[pages] > skipped:
            await tick(pages)

    def store_counted(catalog, *arguments):
        kernel.count("page loaded after a start")
        return store_page(catalog, *arguments)

    def store_window_counted(catalog, *arguments):
        kernel.count("window of a page loaded for a read")
        return store_window(catalog, *arguments)

    OwnedPages.tick, Catalog.store_page, Catalog.store_window = tick_late, store_counted, store_window_counted


def lower_for_wal(rng):
    for path, values in _SMALL_WAL_VALUES.items():
        if rng.random() < 0.7:
            _replace(path, rng.choice(values))
    if rng.random() < 0.3:
        create = object_uploader.ObjectUpload
        object_uploader.ObjectUpload = lambda **options: create(**options | {"part_bytes": _SMALL_WAL_PART_BYTES})


def lower_for_rewrites(rng):
    """Let a day of merging take seconds."""
    day_ms = rng.choice([8_000, 32_000])
    for name, value in {"DAY_MS": day_ms, "_FIRST_MERGE_MS": 4_000, "_MERGE_SPREAD_MS": 4_000}.items():
        setattr(rewriter, name, value)
    plan.DAY_MS = day_ms
    rewriter._MERGE_AGE_MS = rng.choice([2_000, 15_000])
    rewriter._OWN_CUT_MARGIN_MS = rewriter._RECHECK_MS = rewriter._REUSE_MS = 3_000
    plan.MAX_GROUP_SEGMENTS = rng.choice([2, 4, 1_000])
    rewriter._MERGE_ROWS = 2 * plan.MAX_GROUP_SEGMENTS


def lower_for_promotion():
    _replace("remote.format.head_pages.MAX_PAGE_ENTRIES", 3)
    _replace("remote.format.head_pages.MAX_HEAD_ENTRIES", 2)
    _replace("recovery.promotion.planner.LOOK_BACK_MS", 60_000)
    _replace("recovery.promotion.planner._EXPECTED_LAG_MS", 10_000)
    object.__setattr__(partition_scanner.FOR_READING, "partition_entries", 3)


def lower_scan_depth():
    """Make a daemon's scans list only the end of a partition with more than three segments."""
    object.__setattr__(partition_scanner.FOR_SERVING, "partition_entries", 3)
    object.__setattr__(partition_scanner.FOR_SERVING, "total_entries", 0)


def remove_wal_grace():
    _replace("tiering.wal.release_policy.GRACE_MS", 0)


def _override(path, fields):
    """Change *fields* in the dataclass instances that the callable at *path* returns."""
    create = pkgutil.resolve_name(f"tierd.{path}")
    _replace(path, lambda *arguments, **options: replace(create(*arguments, **options), **fields))


def _replace(path, value):
    """Also replace a public constant in the modules that have imported it."""
    module_name, _, name = f"tierd.{path}".rpartition(".")
    home = importlib.import_module(module_name)
    old = getattr(home, name)
    others = [module for key, module in sys.modules.items() if key.startswith("tierd.") and name[0] != "_"]
    for module in (home, *others):
        if vars(module).get(name) is old:
            setattr(module, name, value)
