"""Lowers the sizes at which tierd changes its method, so that small logs use pages, windows and pieces."""

import importlib
import pkgutil
import sys
from collections import Counter
from dataclasses import replace

from simulation.kernel import kernel
from tierd.archive.catalog.catalog import Catalog
from tierd.archive.inventory import scan_depth
from tierd.tiering.core.owned_pages import OwnedPages
from tierd.tiering.wal import object_uploader

_SMALL_VALUES = {
    "remote.metadata.head_pages.MAX_PAGE_ENTRIES": (2, 3, 5, 12),
    "remote.metadata.head_pages.MAX_HEAD_ENTRIES": (1, 2, 3),
    "archive.catalog.segment_totals._BLOCK_ROWS": (1, 3),
    "archive.inventory.object_lister._FEW_PARTITIONS": (0,),
    "archive.inventory.object_lister._MAX_CHUNK_OBJECTS": (7, 40),
    "archive.inventory.scan_schedule._BATCH_SEGMENTS": (1, 30),
    "archive.inventory.segment_list.KEPT_SEGMENTS": (2, 6),
    "archive.inventory.segment_list._FIRST_WINDOW_SEGMENTS": (1, 3),
    "archive.inventory.segment_list._MAX_BRIDGED_SEGMENTS": (0, 1),
    "archive.inventory.segment_table._BLOCK_ROWS": (1, 3),
    "archive.listing.partition_windows.WINDOW_SEGMENTS": (1, 2, 5),
    "archive.listing.request_plan.PAGE_SEGMENTS": (2, 5),
    "archive.key_index.excluded_ranges._SEEK_BYTES": (1,),
    "archive.records.batch_builder._SMALL_BYTES": ({0: 1}, {0: 90}, {0: 4_096}),
    "archive.records.downloads._RANGE_BYTES": (100, 500),
    "archive.records.interleaved_read._ALL_PIECES_BYTES": (1,),
    "archive.records.interleaved_read._MIN_PIECE_BYTES": (80,),
    "archive.records.interleaved_read._MIN_PIECE_ENTRIES": (0,),
    "archive.records.interleaved_read._ALL_PLANNED_STEPS": (2,),
    "archive.records.pieces._LARGE_BYTES": (1,),
    "archive.records.pieces._FIRST_PIECE_BYTES": (1, 150),
    "archive.records.pieces._MAX_ROUND_PIECES": (1, 3),
    "archive.records.segment_indexes._UNINDEXED_BYTES": (0,),
    "archive.records.time_merge._POOL_BYTES": (1, 1_000),
    "archive.records.time_merge._MEMORY_BYTES": (1, 2_000),
    "archive.records.transactions._INDEXES_AHEAD": (1,),
    "archive.segments.log_stream.RANGE_BYTES": (100, 500),
    "archive.verify.packed_segments._PLAIN_SEGMENTS": (0, 3),
    "storage.log.mirror_appender._MIN_PRUNED_ENTRIES": (0, 1),
    "storage.segment.log_reader._MAX_SPANS": (1, 2),
    "storage.segment.log_reader._WINDOW_BYTES": (100, 300),
    "tiering.commit_history.commit_archiver.MAX_UNWRITTEN_ROWS": (10, 50),
    "tiering.commit_history.history_writer.MAX_FILES_PER_CHECKPOINT": (2, 5, 20),
    "tiering.commit_history.history_writer.MIN_ROWS_PER_CHECKPOINT": (1, 100),
    "tiering.commit_history.source.PARTITION_READ_BYTES": (400, 2_000),
    "tiering.metadata.replaced_pages.REPLACED_PAGE_DELAY_MS": (0,),
    "tools.export.exporter.CHECKPOINT_INTERVAL_MS": (0, 100, 10_000),
    "tools.export.dated_files._MAX_HELD_BYTES": (1, 10_000),
    "tools.replay.partition_queues._FULL_BATCHES": (1, 2),
    "tools.replay.partition_queues._FULL_BYTES": (1,),
    "tools.replay.topic_writer._MAX_CHECKPOINT_ENTRIES": (3, 8),
    "tools.replay.topic_writer._MAX_STORED_ENTRIES": (1,),
    "tools.replay.topic_writer._MIN_PARTITION_ENTRIES": (4, 10),
    "tools.replay.topic_writer._MAX_TOMBSTONES": (2,),
    "tools.replay.writer._COMMIT_INTERVAL_MS": (30, 300),
}
_SMALL_KEY_SCAN_VALUES = {
    "archive.records.key_table._MEMORY_BYTES": (1, 400),
    "archive.records.hash_files._FILE_BITS": (1, 2),
    "archive.records.shared_keys._MAX_HASHES": (20, 100),
    "archive.records.key_table._CHUNK_OFFSETS": (1, 3),
    "archive.records.offset_file._MEMORY_BYTES": (1, 40),
}
_SMALL_MAINTENANCE_VALUES = {
    "archive.catalog.segment_scans._BATCH_ROWS": (1, 3),
    "tiering.repair.checker._STARTUP_SEGMENTS": (0, 10, 5_000),
    "tiering.repair.listings.WINDOW_SEGMENTS": (1, 4),
    "tiering.retention.manager._STEP_SEGMENTS": (1, 3),
    "tiering.retention.remote_deleter._FIRST_WINDOW_SEGMENTS": (1, 2),
    "tiering.retention.remote_deleter._WINDOW_SEGMENTS": (2, 5),
    "tiering.retention.remote_deleter._ROUND_SEGMENTS": (1, 8),
    "tiering.sweep.listing_windows.WINDOW_KEYS": (1, 10, 50),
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
    "archive.wal.conversion.SEGMENT_BYTES": (200, 1_000),
    "archive.wal.conversion._BUFFER_BYTES": (1, 500),
    "archive.wal.downloads._FRONT_BYTES": (100, 700),
    "archive.wal.downloads._SMALL_OBJECT_BYTES": (0,),
    "archive.wal.downloads.PIECE_BYTES": (300, 1_000),
    "archive.wal.segment_indexer._INDEX_INTERVAL_BYTES": (1, 150),
    "archive.wal.spool._UNBUFFERED_BYTES": (1, 200),
    "archive.wal.stored_logs._MANY_PARTITIONS": (0,),
    "broker.wal.backlog.OVERDUE_BYTES": (300, 2_000),
    "broker.wal.backlog.MIN_SEGMENT_BYTES": (1, 400),
    "broker.wal.backlog._CATCH_UP_ROLL_MS": (2_000,),
    "remote.wal.chunks.CHUNK_BYTES": (150, 1_000),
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
    _override("tierer.resources.reader_options", {k: rng.choice(v) for k, v in _SMALL_READER_OPTIONS.items()})
    _override("tiering.upload.log_object.StorageEncoding", {"chunk_bytes": rng.choice([128, 500])})
    for depth in (
        scan_depth.FOR_READING,
        scan_depth.FOR_LISTING,
        scan_depth.FOR_SERVING,
        scan_depth.FOR_TABLES,
    ):
        object.__setattr__(depth, "partition_entries", rng.choice([3, 3, 6]))
        object.__setattr__(depth, "total_entries", 0)
    for path, values in (_SMALL_KEY_SCAN_VALUES | _SMALL_JOURNAL_VALUES | _SMALL_MAINTENANCE_VALUES).items():
        _replace(path, rng.choice(values))
    _delay_page_loads(rng)
    _replace("archive.catalog.page_windows.WINDOW_SEGMENTS", rng.choice([1, 2, 3]))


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


def lower_for_promotion():
    _replace("remote.metadata.head_pages.MAX_PAGE_ENTRIES", 3)
    _replace("remote.metadata.head_pages.MAX_HEAD_ENTRIES", 2)
    _replace("tools.restore.in_place.planner.LOOK_BACK_MS", 60_000)
    _replace("tools.restore.in_place.planner._EXPECTED_LAG_MS", 10_000)
    object.__setattr__(scan_depth.FOR_READING, "partition_entries", 3)


def lower_scan_depth():
    """Make a daemon's scans list only the end of a partition with more than three segments."""
    object.__setattr__(scan_depth.FOR_SERVING, "partition_entries", 3)
    object.__setattr__(scan_depth.FOR_SERVING, "total_entries", 0)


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
