"""The catalog: a SQLite cache of remote segments, partitions and topics, which can be rebuilt from the bucket.

`copied_to` is a partition's remote end offset, where the next upload starts. A topic or a head (a
partition's metadata object) is dirty if it must be rewritten in the bucket.

The queries by offset are in segment_queries.py. The older segments of a partition may not be loaded yet
(unloaded_pages.py). A query whose result depends on them raises NotLoaded.
"""

import json
import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from itertools import batched
from pathlib import Path
from typing import Any, Literal, Self

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers
from tierd.reader.catalog import partition_records, schema
from tierd.reader.catalog.caches import Key, RowCache, SegmentRangeCache, to_key
from tierd.reader.catalog.group_commit import SqliteGroupCommitter
from tierd.reader.catalog.partition_records import (
    HEAD_PREFIX,
    DroppedOffsets,
    ErasedOffsets,
    ExpiryRecords,
    HeadStates,
    OffsetRanges,
    forget_expiry,
    forget_written_head,
    subtract_committed,
)
from tierd.reader.catalog.remote_segment import RemoteSegment, TopicState
from tierd.reader.catalog.schema import (
    COLUMNS,
    INSERT_SEGMENT,
    MIGRATIONS,
    CatalogPartition,
    CatalogSegment,
    CopyState,
    from_row,
    parse_epochs,
    to_row,
    truncate_segments,
)
from tierd.reader.catalog.segment_queries import (
    MAX_OFFSET,
    OF,
    OF_SEGMENT,
    READABLE,
    UNFINISHED,
    SegmentQueries,
    WindowedQueries,
)
from tierd.reader.catalog.segment_totals import Block, SegmentTotals, store_full_blocks
from tierd.reader.catalog.unloaded_pages import CatalogPages
from tierd.remote.format.head_pages import Page
from tierd.remote.format.heads import Expiry, Gap
from tierd.remote.format.rewrites import NO_REWRITES, RewriteState
from tierd.remote.format.views import RemotePartition
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.storage.fs.database import BUSY_TIMEOUT_S, DatabaseDamaged, open_database, translate_errors

# Keys of the `meta` table.
ARCHIVE_ID = "archive_id"
OFFERED_ARCHIVE_ID = "archive_offered"
"""The id of the archive that a first start creates, stored before the bucket gets it."""
HELD_EPOCH = "held_epoch"
"""The epoch of the last claim that was held with this catalog."""
OTHER_OWNER = "other_owner"
"""Describes the other owner that the bucket has been found to have since then, if any."""
HEADS_MS = "heads_ms"
"""The `updated_ms` of the latest heads, stored before they are written. It always increases, so even a recent backup of
the catalog has a smaller value than any head written since."""
GAPS = "accepted_gaps"
_DROPPED = "dropped"
_HOLES = "holes"
_NEVER_UPLOADED = "never_uploaded"
_PURGED = "purged"
_PREFIX = "key_prefix"
IN_MEMORY = Path(":memory:")
"""A database with this path is private to its connection."""
_HAS_BLOCKS = "has_blocks"
_MAX_VARIABLES = 10_000
_BULK_ROWS = 100
_MAX_CACHED_ROWS = 512
"""Topics and expiry records are cached for the uploads in progress, and not for every partition."""
_DELETE_SEGMENT = f"DELETE FROM segments {OF_SEGMENT}"  # noqa: S608
_NOT_KEPT = READABLE + "AND is_kept IS NULL "
_PARTITIONS = (
    "SELECT topic_id, partition, topic, copied_to, log_start, delete_delay_ms, head_dirty, rewrites FROM partitions "
)
_TOPICS = "SELECT topic_id, topic, partitions, config, created_ms, deleted_ms, adopted, dirty, revisions FROM topics "
_TOMBSTONED = "SELECT topic_id FROM topics WHERE deleted_ms IS NOT NULL AND dirty = 0"
_INTO_TOPICS = (
    "INTO topics (topic_id, topic, partitions, config, created_ms, deleted_ms, adopted, revisions, dirty)"
    " VALUES (?, ?, ?, ?, ?, ?, ?, ?"
)


class Catalog(SegmentQueries):
    """The SQLite database that caches the metadata of the bucket's segments, partitions and topics.

    Thread-safe. Each write is atomic and durable when it returns, and may raise DiskFull. Concurrent writes share one
    fsync. Reads use their own connection, so they see only committed changes and never wait for a write.
    """

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        self._db = connection
        self._path = path
        with translate_errors(path, opening=True):
            self._partition_cache = RowCache[Key, CatalogPartition](connection, "partitions", ("topic_id", "partition"))
            self._topic_cache = RowCache[tuple[bytes], tuple[TopicState, bool]](
                connection, "topics", ("topic_id",), max_rows=_MAX_CACHED_ROWS
            )
            self._expiry_cache = RowCache[tuple[str], Expiry](
                connection, "meta", ("key",), key_prefix=partition_records.EXPIRY_PREFIX, max_rows=_MAX_CACHED_ROWS
            )
            self._range_cache = SegmentRangeCache[Sequence[Block]](connection)
        self._committer = SqliteGroupCommitter(connection, path, self._on_transaction_end, self._store_full_blocks)
        self._reader = None if path == IN_MEMORY else _open_reader(path)
        self._read_lock = threading.Lock()
        pages = CatalogPages(self._rows, self._commit, self._range_cache)
        super().__init__(self._rows, pages, SegmentTotals(self._rows, self._range_cache, pages))
        self.for_reads = WindowedQueries(self._rows, pages, self._totals)
        self.gaps = OffsetRanges(self.get(GAPS), lambda text: self.put(GAPS, text))
        """The accepted gaps, as also recorded in the heads."""
        self.purged = OffsetRanges(self.get(_PURGED), lambda text: self.put(_PURGED, text))
        """The parts of `gaps` that an application had consumed and purged."""
        self.never_uploaded = OffsetRanges(self.get(_NEVER_UPLOADED), lambda text: self.put(_NEVER_UPLOADED, text))
        """The `lost` ranges of the heads that were loaded. They outlive the local log that recorded them."""
        self.holes = OffsetRanges(self.get(_HOLES), lambda text: self.put(_HOLES, text))
        """The uploaded offsets that had no segment at the last full check. Some may have been repaired since."""
        self.dropped = DroppedOffsets(self.get(_DROPPED))
        self.heads = HeadStates(self._rows, self._commit)
        self.erased = ErasedOffsets(self._rows, self._commit)
        self.expiries = ExpiryRecords(self._rows, self._commit, self._expiry_cache)
        self._add_first_blocks()

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open or create the catalog. Raises DatabaseDamaged, DiskFull, OSError, StartRefused (see `open_database`)."""
        return cls(open_database(path, MIGRATIONS, "catalog"), path)

    @property
    def directory(self) -> Path | None:
        """The directory of the database file, or None if the database is in memory."""
        return None if self._path == IN_MEMORY else self._path.parent

    @property
    def has_held_claim(self) -> bool:
        """Whether a run has held a claim with this catalog. Only own and mirror mode have claims, watch mode never."""
        return self.get(HELD_EPOCH) is not None

    def close(self) -> None:
        if self._reader is not None:
            with self._read_lock:
                self._reader.close()
        self._committer.close()

    def check_integrity(self) -> None:
        """Read the whole database. Raises DatabaseDamaged."""
        if (result := self._rows("PRAGMA integrity_check(1)")[0][0]) != "ok":
            raise DatabaseDamaged(f"{self._path} is corrupt ({result})")

    def _commit(self, *, durable: bool = True, rows: int = 0) -> AbstractContextManager[sqlite3.Connection]:
        return self._committer.write(durable=durable, is_bulk=rows >= _BULK_ROWS)

    def _add_first_blocks(self) -> None:
        """Summarize the segments of a catalog that an earlier release wrote. Without that, queries are only slower."""
        if self.get(_HAS_BLOCKS) is None:
            with suppress(DiskFull), self._commit(durable=False) as db:
                keys = db.execute("SELECT topic_id, partition FROM partitions").fetchall()
                store_full_blocks(db, ((key, (0, MAX_OFFSET)) for key in keys))
                db.execute("INSERT OR REPLACE INTO meta VALUES (?, '')", (_HAS_BLOCKS,))

    def _store_full_blocks(self) -> None:
        store_full_blocks(self._db, self._range_cache.list_changing())

    def _on_transaction_end(self) -> None:
        for cache in (self._partition_cache, self._topic_cache, self._expiry_cache, self._range_cache):
            cache.on_transaction_end()

    def _rows(self, query: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        if self._reader is None:
            with self._commit() as db:
                return db.execute(query, values).fetchall()
        with self._read_lock, translate_errors(self._path):
            return self._reader.execute(query, values).fetchall()

    def query(self, sql: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Run a SELECT. The caller must check that the ranges on which its result depends are loaded."""
        return self._rows(sql, values)

    def _update(self, table: str, assignments: str, new: Sequence[Any], where: str, values: Sequence[Any]) -> int:
        """Update the matching rows and return how many. If none matches, do not wait for other writers."""
        if not self._rows(f"SELECT 1 FROM {table} {where} LIMIT 1", values):  # noqa: S608
            return 0
        with self._commit() as db:
            return db.execute(f"UPDATE {table} SET {assignments} {where}", (*new, *values)).rowcount  # noqa: S608

    def get(self, key: str) -> str | None:
        rows = self._rows("SELECT value FROM meta WHERE key = ?", (key,))
        return rows[0][0] if rows else None

    def put(self, key: str, value: str) -> None:
        with self._commit() as db:
            db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (key, value))

    def meta_items(self) -> dict[str, str]:
        """Return the `meta` table, except for the written heads."""
        return dict(self._rows("SELECT key, value FROM meta WHERE key NOT GLOB ?", (HEAD_PREFIX + "*",)))

    def is_loaded(self, part: PartitionId, start: int = 0, stop: int = MAX_OFFSET) -> bool:
        return self.pages.find_unloaded(part, start, stop) is None

    def use_prefix(self, keys: Keys) -> None:
        """Rewrite the object keys of all segments if the archive has been relocated to another prefix."""
        if self.get(_PREFIX) == keys.prefix:
            return
        moved = []
        rows = self._rows("SELECT topic, topic_id, partition, base, segment_id, stem FROM segments")
        for topic, topic_id, partition, base, segment_id, stem in rows:
            name = SegmentName(topic, Uuid(topic_id), partition, base, Uuid(segment_id))
            if (expected := keys.stem(name)) != stem:
                moved.append((expected, topic_id, partition, base, segment_id))
        try:
            with self._commit() as db:
                db.executemany(f"UPDATE segments SET stem = ? {OF_SEGMENT}", moved)  # noqa: S608
                db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_PREFIX, keys.prefix))
        except DiskFull:
            if moved:
                raise

    def watch_segments(self, listener: Callable[[PartitionId], None]) -> None:
        """Pass each partition whose segments change to *listener*, in any thread. It must not use the catalog."""
        self._range_cache.on_changed = lambda key: listener(PartitionId(Uuid(key[0]), key[1]))

    # --- segments ----------------------------------------------------------------------------------------------------

    def find_committed(self, segment_ids: Set[Uuid]) -> set[Uuid]:
        """Return those of *segment_ids* that are loaded and committed. A row in an unloaded page may be outdated."""
        found = (row.remote for row in self.find_by_ids(segment_ids))
        return {item.segment_id for item in found if not self.pages.find_unloaded(item.part, item.base, item.base + 1)}

    def find_by_ids(self, segment_ids: Iterable[Uuid]) -> Iterator[CatalogSegment]:
        """Yield the committed rows with these ids. Each ten thousand of them cost a scan of all rows."""
        for batch in batched((segment_id.raw for segment_id in segment_ids), _MAX_VARIABLES, strict=False):
            yield from self._segments(f"WHERE segment_id IN ({', '.join('?' * len(batch))}) {READABLE}", batch)

    def in_state(self, state: Literal[CopyState.COPY_STARTED, CopyState.DELETE_STARTED]) -> list[CatalogSegment]:
        """Return the rows of all unfinished uploads or deletes. Committed segments are too many to be read at once."""
        return self._segments(UNFINISHED + "ORDER BY topic_id, partition, base", (int(state),))

    def list_due_deletes(self, now_ms: int) -> list[CatalogSegment]:
        """Return the DELETE_STARTED rows that are due. A day of merged segments may be waiting besides."""
        where = UNFINISHED + "AND coalesce(due_ms, ?2) <= ?2 ORDER BY topic_id, partition, base"
        return self._segments(where, (int(CopyState.DELETE_STARTED), now_ms))

    def list_key_ids(self) -> list[str]:
        """Return the key ids of `key_uses`, without reading all rows."""
        where = f"WHERE key_id > ? AND state <> {int(CopyState.DELETE_STARTED)}"
        query, found = f"SELECT key_id FROM segments INDEXED BY segments_key {where} ORDER BY key_id LIMIT 1", [""]  # noqa: S608
        while rows := self._rows(query, found[-1:]):
            found.append(rows[0][0])
        return found[1:]

    def key_uses(self) -> dict[str, tuple[int, int]]:
        """Return the number of loaded segments and their `.log` bytes for each key id, except those being deleted."""
        query = (
            "SELECT key_id, count(*), coalesce(sum(stored_bytes), 0) FROM segments"  # noqa: S608
            f" WHERE key_id IS NOT NULL AND state <> {int(CopyState.DELETE_STARTED)} GROUP BY key_id"
        )
        return {key_id: (segments, size_bytes) for key_id, segments, size_bytes in self._rows(query)}

    def stored_by_topic(self) -> list[tuple[str, int, int]]:
        """Return (topic, segments, bytes) for each topic that has objects in the bucket.

        The segments that are not loaded count with their original size.
        """
        blocks: dict[str, list[Block]] = {}
        for row in self.partitions():
            blocks.setdefault(row.topic, []).extend(item for item in self.list_blocks(row.part) if item.stored_segments)
        return [
            (topic, sum(block.stored_segments for block in found), sum(block.stored_bytes for block in found))
            for topic, found in sorted(blocks.items())
            if found
        ]

    def list_archived_ends(self) -> dict[PartitionId, tuple[str, int]]:
        """Return the topic name and the end of the last segment with objects, for each partition that has one."""
        query = (
            "SELECT topic_id, partition, topic, (SELECT next_base FROM segments AS s WHERE s.topic_id = p.topic_id "
            "AND s.partition = p.partition AND state = ? AND size_bytes > 0 ORDER BY base DESC LIMIT 1) "
            "FROM partitions AS p"
        )
        rows = self._rows(query, (int(CopyState.COPY_FINISHED),))
        return {PartitionId(Uuid(topic_id), number): (topic, end) for topic_id, number, topic, end in rows if end}

    def deleted_topics_with_segments(self, default_delay_ms: int) -> list[tuple[str, Uuid, int, int, int, int]]:
        """Return (topic, id, partitions, time of deletion, bytes, delete delay) for each, latest deletion first."""
        query = (
            "SELECT topics.topic, topic_id, topics.partitions, deleted_ms, sum(size_bytes),"  # noqa: S608
            " max(coalesce(delete_delay_ms, ?)) FROM topics CROSS JOIN segments USING (topic_id)"
            " LEFT JOIN partitions USING (topic_id, partition)"
            f" WHERE deleted_ms IS NOT NULL AND state <> {int(CopyState.COPY_STARTED)}"
            " GROUP BY topic_id ORDER BY deleted_ms DESC"
        )
        rows = self._rows(query, (default_delay_ms,))
        return [(topic, Uuid(raw), count, at_ms, size, delay_ms) for topic, raw, count, at_ms, size, delay_ms in rows]

    def segments_with_key(self, key_id: str, limit: int) -> list[CatalogSegment]:
        return self._segments(f"WHERE key_id = ? {READABLE}LIMIT ?", (key_id, limit))

    def partitions_with_other_keys(self, key_id: str) -> list[PartitionId]:
        """Return the partitions that have a committed segment that is encrypted with a key other than *key_id*."""
        self.pages.require_all_loaded()
        where = f"WHERE key_id IS NOT NULL AND key_id <> ? {READABLE}"
        query = f"SELECT DISTINCT topic_id, partition FROM segments {where}"  # noqa: S608
        return sorted(PartitionId(Uuid(raw), number) for raw, number in self._rows(query, (key_id,)))

    def record_rewrap(self, segment: CatalogSegment, key_id: str, manifest_bytes: int) -> None:
        """Record that key rotation rewrote the segment's manifest, and mark the head dirty."""
        with self._commit() as db:
            query = f"UPDATE segments SET key_id = ?, manifest_bytes = ? {OF_SEGMENT}"  # noqa: S608
            db.execute(query, (key_id, manifest_bytes, *_segment_key(segment.remote)))
            _mark_head_dirty(db, segment.remote.part)

    def record_etag(self, segment: RemoteSegment, kind: ObjectKind, etag: str) -> None:
        """Store the new ETag of a `.log` or `.indexes` object whose content has been checked."""
        column = "log_etag" if kind is ObjectKind.LOG else "indexes_etag"
        with self._commit() as db:
            query = f"UPDATE segments SET {column} = ? {OF_SEGMENT}"  # noqa: S608
            db.execute(query, (etag, *_segment_key(segment)))

    def record_manifest(self, segment: RemoteSegment, etag: str | None, crc: int | None) -> None:
        """Store the ETag and the CRC-32C of a manifest that is known to be intact."""
        with self._commit() as db:
            query = f"UPDATE segments SET manifest_etag = ?, manifest_crc = ? {OF_SEGMENT}"  # noqa: S608
            db.execute(query, (etag, crc, *_segment_key(segment)))

    def mark_copy_started(self, segment: CatalogSegment) -> None:
        """Record the segment as COPY_STARTED. Call this before the first byte is uploaded."""
        schema.check_transition(segment.remote.stem, CopyState.COPY_STARTED, segment.state)
        with self._commit() as db:
            _insert(db, replace(segment, state=CopyState.COPY_STARTED))

    def mark_copy_finished(self, *segments: CatalogSegment) -> None:
        """Record the segments as committed (COPY_FINISHED), and advance the remote end offset past them."""
        with self._commit(rows=len(segments)) as db:
            _finish_copies(db, segments)

    def mark_delete_started(self, *segments: CatalogSegment, due_ms: int | None = None) -> None:
        """Record the segments as DELETE_STARTED. Their objects are kept until *due_ms*, by the bucket's clock."""
        if not segments:
            return
        with self._commit(rows=len(segments)) as db:
            _start_deletes(db, segments, due_ms)

    def replace_segments(
        self, hidden: Sequence[CatalogSegment], removed: Sequence[CatalogSegment], added: Sequence[CatalogSegment]
    ) -> None:
        """Mark these as DELETE_STARTED, DELETE_FINISHED and COPY_FINISHED at once, so that no reader sees a gap."""
        if hidden or removed or added:
            with self._commit(rows=len(hidden) + len(removed) + len(added)) as db:
                _start_deletes(db, hidden, None)
                _finish_deletes(db, removed)
                _finish_copies(db, added)

    def commit_rewrite(self, old: Sequence[CatalogSegment], new: Sequence[CatalogSegment], *, due_ms: int) -> bool:
        """Replace the *old* segments, which are deleted at *due_ms*, by the uploaded *new* ones.

        Return False, and change nothing, if an old one is no longer live or a new one has been deleted.
        """
        query = f"SELECT {COLUMNS} FROM segments {OF_SEGMENT}"  # noqa: S608
        with self._commit(rows=len(old)) as db:
            found = [from_row(item) for row in (*old, *new) for item in db.execute(query, _segment_key(row.remote))]
            live = [row for row in found if row.state is CopyState.COPY_FINISHED and row.released_ms is None]
            if len(found) < len(old) + len(new) or len(live) < len(old):
                return False
            _start_deletes(db, live, due_ms)
            _finish_deletes(db, [*new, *(row for row in live if not row.remote.size_bytes)])
            _finish_copies(db, new)
        return True

    def discard_rewrite(self, new: Sequence[CatalogSegment], *, due_ms: int) -> None:
        """Have uploaded segments that replace nothing deleted, like failed uploads."""
        self.mark_delete_started(*(replace(row, manifest_bytes=0) for row in new), due_ms=due_ms)

    def store_page(
        self, part: PartitionId, page: Page, added: Sequence[CatalogSegment], removed: Sequence[CatalogSegment] = ()
    ) -> bool:
        """Complete the load of an unloaded page. Return False, and change nothing, if it is no longer unloaded."""

        def write(db: sqlite3.Connection) -> None:
            db.executemany(_DELETE_SEGMENT, (_segment_key(row.remote) for row in removed))
            db.executemany(INSERT_SEGMENT, map(to_row, added))
            _mark_head_dirty(db, part)

        return self.pages.finish_load(part, page, write)

    def store_window(self, part: PartitionId, page: Page, window: Span, rows: Sequence[CatalogSegment]) -> bool:
        """Add *rows* to a page that stays unloaded. Return False if it is not, or has other rows in *window*."""
        wanted = {row.remote.segment_id: row for row in rows}

        def write(db: sqlite3.Connection) -> bool:
            query = f"SELECT {COLUMNS} FROM segments {OF} AND base >= ? AND base < ?"  # noqa: S608
            for old in map(from_row, db.execute(query, (*to_key(part), *window)).fetchall()):
                new = wanted.pop(old.remote.segment_id, None)
                if (new and new.remote) != (old.remote if old.state is CopyState.COPY_FINISHED else None):
                    return False
            db.executemany(INSERT_SEGMENT, map(to_row, wanted.values()))
            return True

        return self.pages.write_if_unloaded(part, page, write)

    def discard_unsent(self, segment: CatalogSegment) -> None:
        """Remove the COPY_STARTED row of an upload that stored nothing."""
        with self._commit() as db:
            db.execute(_DELETE_SEGMENT + "AND state = ?", (*_segment_key(segment.remote), int(CopyState.COPY_STARTED)))

    def mark_delete_finished(self, *segments: CatalogSegment) -> None:
        """Remove the rows of deleted segments. All their objects must be confirmed deleted."""
        with self._commit(rows=len(segments)) as db:
            _finish_deletes(db, segments)

    def accept_gaps(self, part: PartitionId, spans: Sequence[Span], segments: Sequence[CatalogSegment]) -> None:
        """Record *spans* as accepted gaps and remove the rows of *segments* atomically. Their objects are kept."""

        def save(text: str) -> None:
            with self._commit() as db:
                db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (GAPS, text))
                for segment in segments:
                    db.execute(_DELETE_SEGMENT, _segment_key(segment.remote))
                _mark_head_dirty(db, part)

        self.gaps.add(part, spans, save)

    def release(self, part: PartitionId, log_start: int, now_ms: int) -> int:
        """Mark the segments below *log_start* as released, which starts their delete delay. Return how many.

        The deletion is final unless `expiries.begin` has announced it. Those that are not loaded yet are left out.
        """
        expiry = self.expiries.get(part)
        if expiry is not None and log_start > expiry.stop:
            self.expiries.finalize(part, log_start, now_ms)
        where, released = OF + READABLE + "AND base >= ? AND base < ? AND next_base <= ? AND released_ms IS NULL", 0
        for block in self.list_blocks(part):
            if block.live_start is None or block.live_start >= log_start:
                continue
            values = (*to_key(part), block.start, min(block.stop, log_start), log_start)
            if expiry is not None and log_start <= expiry.stop and (rows := self._segments(where, values)):
                self.expiries.add_released(part, rows)
            released += self._update("segments", "released_ms = ?", (now_ms,), where, values)
        if released:  # a head that is being written may have the log start offset, but not these deadlines
            self._update("partitions", "head_dirty = 1", (), OF + "AND head_dirty != 1", to_key(part))
        return released

    def release_times(self, part: PartitionId, log_start: int) -> list[tuple[int, int]]:
        """Return the end offset and the time of each release below *log_start* that still has segments, ascending."""
        where = OF + _NOT_KEPT + "AND base < ? AND released_ms IS NOT NULL"
        query = f"SELECT max(next_base), released_ms FROM segments {where} GROUP BY released_ms ORDER BY 1"  # noqa: S608
        return [(stop, released_ms) for stop, released_ms in self._rows(query, (*to_key(part), log_start))]

    def partitions_due_for_deletion(self, now_ms: int, default_delay_ms: int) -> list[PartitionId]:
        """Return the partitions that have a released segment whose delete delay has elapsed."""
        query = (
            "SELECT DISTINCT topic_id, partition FROM segments INDEXED BY segments_released"  # noqa: S608
            " LEFT JOIN partitions USING (topic_id, partition)"
            " WHERE released_ms <= ?1 - (SELECT min(?2, coalesce(min(delete_delay_ms), ?2)) FROM partitions)"
            f" AND released_ms <= ?1 - coalesce(delete_delay_ms, ?2) {_NOT_KEPT}"
        )
        return sorted(PartitionId(Uuid(raw), number) for raw, number in self._rows(query, (now_ms, default_delay_ms)))

    def release_deleted_topics(self) -> None:
        """Release all segments of the deleted topics whose tombstone is in the bucket, as of the time of deletion."""
        with self._commit() as db:
            db.execute(
                "UPDATE segments SET released_ms = (SELECT deleted_ms FROM topics WHERE topic_id = segments.topic_id)"  # noqa: S608
                f", is_kept = NULL WHERE topic_id IN ({_TOMBSTONED}) AND (released_ms IS NULL OR is_kept) {READABLE}"
            )

    def emptied_partitions(self) -> list[CatalogPartition]:
        """Return the partitions without segments of the deleted topics whose tombstone is in the bucket."""
        where = (
            f"WHERE topic_id IN ({_TOMBSTONED}) AND NOT EXISTS"  # noqa: S608
            " (SELECT 1 FROM segments WHERE topic_id = partitions.topic_id AND partition = partitions.partition)"
        )
        unloaded = set(self.pages.list_partitions())
        return [row for row in map(_partition, self._rows(_PARTITIONS + where)) if row.part not in unloaded]

    def released_before(
        self, part: PartitionId, limit_ms: int, *, start: int = 0, limit: int = -1
    ) -> list[CatalogSegment]:
        """Return the segments from base offset *start* on that were released by *limit_ms*, unless they are kept."""
        stop = max((block.stop for block in self.list_blocks(part) if block.live < block.committed), default=0)
        where = _NOT_KEPT + "AND base >= ? AND base < ? AND released_ms <= ? ORDER BY base LIMIT ?"
        return self._segments_of(part, where, (start, stop, limit_ms, limit))

    # --- partitions --------------------------------------------------------------------------------------------------
    def partitions(self) -> list[CatalogPartition]:
        return [_partition(row) for row in self._rows(_PARTITIONS + "ORDER BY topic, partition")]

    def partition(self, part: PartitionId) -> CatalogPartition | None:
        return self._partition_cache.get(to_key(part), self._query_partition)

    def copied_to(self, part: PartitionId) -> int:
        """Return the partition's remote end offset, or 0 if it has none."""
        row = self.partition(part)
        return 0 if row is None else row.copied_to or 0

    def read_rewrites(self, part: PartitionId) -> RewriteState:
        row = self.partition(part)
        return NO_REWRITES if row is None else row.rewrites

    def update_rewrites(
        self, part: PartitionId, change: Callable[[RewriteState], RewriteState], *, is_urgent: bool = True
    ) -> None:
        """Store `change(state)`. Unless that *is_urgent*, it waits for the next fsync and the next head."""
        with self._commit(durable=is_urgent) as db:
            for (text,) in db.execute(f"SELECT rewrites FROM partitions {OF}", to_key(part)).fetchall():  # noqa: S608
                if (new := change(old := schema.parse_rewrites(text))) != old:
                    query = f"UPDATE partitions SET rewrites = ?, head_dirty = iif(?, 1, head_dirty) {OF}"  # noqa: S608
                    db.execute(query, (schema.REWRITE_STATE.encode(new).decode(), is_urgent, *to_key(part)))

    def _query_partition(self, key: tuple[bytes, int]) -> CatalogPartition | None:
        rows = self._rows(_PARTITIONS + OF, key)
        return _partition(rows[0]) if rows else None

    def ensure_partition(self, part: PartitionId, topic: str, delete_delay_ms: int | None = None) -> None:
        """Create the partition's row if necessary. An existing row keeps its offsets."""
        self.ensure_partitions([(part, topic, delete_delay_ms)])

    def ensure_partitions(self, parts: Iterable[tuple[PartitionId, str, int | None]]) -> None:
        """Like `ensure_partition`, in one transaction, because startup may register thousands of partitions.

        It needs no fsync, because every startup registers the partitions again. A new delay marks the head dirty if
        that has the deadlines of released segments.
        """
        with self._commit(durable=False) as db:
            db.executemany(
                "INSERT INTO partitions (topic_id, partition, topic, delete_delay_ms) VALUES (?, ?, ?, ?)"
                " ON CONFLICT DO UPDATE SET topic = excluded.topic,"
                " delete_delay_ms = coalesce(excluded.delete_delay_ms, delete_delay_ms),"
                " head_dirty = CASE WHEN excluded.delete_delay_ms <> delete_delay_ms AND EXISTS (SELECT 1 FROM segments"
                " WHERE topic_id = excluded.topic_id AND partition = excluded.partition AND released_ms IS NOT NULL)"
                " THEN 1 ELSE head_dirty END",
                [(*to_key(part), topic, delay_ms) for part, topic, delay_ms in parts],
            )

    def set_log_start(self, part: PartitionId, log_start: int) -> bool:
        """Raise the log start offset and mark the head dirty. Return False if it is already that high."""
        return self._move_log_start(part, log_start, "coalesce(log_start, -1) < ?")

    def lower_log_start(self, part: PartitionId, log_start: int) -> None:
        """Lower the log start offset. Only an import does this, if its source has older records than the archive."""
        self._move_log_start(part, log_start, "log_start > ?")
        self.expiries.truncate(part, log_start)
        self.update_rewrites(part, lambda state: state.repeat_from(log_start), is_urgent=False)

    def _move_log_start(self, part: PartitionId, log_start: int, condition: str) -> bool:
        where, values = f"{OF} AND {condition}", (*to_key(part), log_start)
        return self._update("partitions", "log_start = ?, head_dirty = 1", (log_start,), where, values) > 0

    def set_copied_to(self, part: PartitionId, copied_to: int) -> None:
        """Raise the remote end offset to the head's value, which matters once all segments have expired."""
        where = OF + "AND coalesce(copied_to, -1) < ?"
        self._update("partitions", "copied_to = ?", (copied_to,), where, (*to_key(part), copied_to))

    def drop_uncopied(self, part: PartitionId, topic: str, gap: Gap) -> None:
        """Atomically record that *gap* will never be uploaded, and advance the remote end offset past it."""
        text = self.dropped.json_with(part, gap)
        with self._commit() as db:
            db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_DROPPED, text))
            _advance_copied_to(db, part, topic, gap.stop)
        self.dropped.load(text)

    def list_dropped(self, part: PartitionId) -> tuple[Gap, ...]:
        """Return the dropped ranges, except for uploads that seemed to fail and were committed after all."""
        if not (gaps := self.dropped.of(part)):
            return ()
        return subtract_committed(gaps, self.list_spans(part))

    def is_known_gap(self, part: PartitionId, start: int, stop: int) -> bool:
        """Return whether all of [start, stop) is accepted as lost or was dropped, so that readers may skip it."""
        dropped = ((gap.start, gap.stop) for gap in self.dropped.of(part))
        return covers((*self.gaps.spans(part), *dropped), start, stop)

    def dirty_heads(self) -> list[PartitionId]:
        rows = self._rows("SELECT topic_id, partition FROM partitions WHERE head_dirty <> 0")
        return [PartitionId(Uuid(raw), number) for raw, number in rows]

    def mark_head_dirty(self, part: PartitionId) -> None:
        with self._commit() as db:
            _mark_head_dirty(db, part)

    def drop_partition(self, *parts: PartitionId) -> None:
        for part in parts:
            self.pages.set_unloaded(part, ())
            self.gaps.drop(part)
            self.purged.drop(part)
            self.never_uploaded.drop(part)
            self.holes.drop(part)
            if self.dropped.of(part):
                text = self.dropped.json_without(part)
                self.put(_DROPPED, text)
                self.dropped.load(text)
        with self._commit() as db:
            for part in parts:
                db.execute(f"DELETE FROM partitions {OF}", to_key(part))  # noqa: S608
                forget_written_head(db, part)
                forget_expiry(db, part)

    def reset_partition(self, part: PartitionId) -> None:
        """Remove the partition so that it can be reloaded. The rows of unresolved uploads are kept."""
        self.pages.set_unloaded(part, ())  # first, so that a load in progress adds nothing
        self.discard_segments(part)
        self.drop_partition(part)

    def abandon_partition(self, part: PartitionId) -> None:
        """Like `reset_partition`, but leave the segments that await no deletion to `discard_segments`."""
        self.pages.set_unloaded(part, ())
        released = "INDEXED BY segments_released WHERE released_ms IS NOT NULL AND state <> ? "
        with self._commit() as db:
            for where, state in ((UNFINISHED, CopyState.DELETE_STARTED), (released, CopyState.COPY_STARTED)):
                query = f"DELETE FROM segments {where} AND topic_id = ? AND partition = ?"  # noqa: S608
                db.execute(query, (int(state), *to_key(part)))
        self.drop_partition(part)

    def discard_segments(self, part: PartitionId) -> None:
        """Delete the partition's rows, except those of unresolved uploads. The time depends on their number."""
        with self._commit(rows=self.count_segments(part)) as db:
            db.execute(f"DELETE FROM segments {OF} AND state <> {int(CopyState.COPY_STARTED)}", to_key(part))  # noqa: S608

    def reset_all(self) -> None:
        """Like `reset_partition` for every partition, without the work for each row."""
        parts = [row.part for row in self.partitions()]
        for part in parts:
            self.pages.set_unloaded(part, ())
        if parts or self._rows("SELECT 1 FROM segments LIMIT 1"):
            with self._commit(rows=_BULK_ROWS) as db:
                truncate_segments(db)
                for part in parts:
                    self._range_cache.mark_changing(to_key(part), (0, MAX_OFFSET))
            self.drop_partition(*parts)

    def rewind(self, part: PartitionId, copied_to: int) -> None:
        """Lower the remote end offset, because the data after it belongs to a truncated history."""
        self.update_rewrites(part, lambda state: state.truncate_to(copied_to), is_urgent=False)
        with self._commit() as db:
            db.execute(f"UPDATE partitions SET copied_to = ?, head_dirty = 1 {OF}", (copied_to, *to_key(part)))  # noqa: S608

    def remote_partition(self, part: PartitionId) -> RemotePartition:
        """Summarize the partition. Released segments and those being deleted count only in `deleting_bytes`."""
        row = self.partition(part)
        blocks = self.list_blocks(part)
        last = self._rows(f"SELECT epochs FROM segments {OF} {READABLE} ORDER BY base DESC LIMIT 1", to_key(part))  # noqa: S608
        epochs = parse_epochs(last[0][0]) if last else ()
        return RemotePartition(
            id=part,
            start=next((block.live_start for block in blocks if block.live_start is not None), None),
            copied_to=row.copied_to if row else None,
            log_start=row.log_start if row else None,
            size_bytes=sum(block.live_bytes for block in blocks),
            leader_epoch=epochs[-1].epoch if epochs else None,
            deleting_bytes=sum(block.deleting_bytes for block in blocks),
            rewrites=row.rewrites if row else NO_REWRITES,
        )

    # --- topics -------------------------------------------------------------------------------------------------------
    def set_topic(self, state: TopicState) -> bool:
        """Store the registry's state of a topic. Return whether its topic file is dirty."""
        old = self.topic(state.topic_id)
        if old is not None and (old[0] == state or old[0].deleted_ms is not None):
            return old[1]
        with self._commit() as db:
            db.execute(f"INSERT OR REPLACE {_INTO_TOPICS}, 1)", _topic_row(state))
        return True

    def load_topic_file(self, state: TopicState, *, refresh: bool = False) -> None:
        """Store a topic from the bucket unless it is known. A tombstone always takes effect.

        With *refresh*, also replace a live topic whose changes have all been written to the bucket.
        """
        insert = f"INSERT {_INTO_TOPICS}, 0) ON CONFLICT DO "
        with self._commit() as db:
            if refresh:
                db.execute(
                    "DELETE FROM topics WHERE topic_id = ? AND dirty = 0 AND deleted_ms IS NULL", (state.topic_id.raw,)
                )
            if state.deleted_ms is None:
                db.execute(insert + "NOTHING", _topic_row(state))
            else:
                db.execute(insert + "UPDATE SET deleted_ms = ?, dirty = 0", (*_topic_row(state), state.deleted_ms))

    def topic(self, topic_id: Uuid) -> tuple[TopicState, bool] | None:
        """Return the topic and whether its topic file is dirty."""
        return self._topic_cache.get((topic_id.raw,), self._query_topic)

    def _query_topic(self, key: tuple[bytes]) -> tuple[TopicState, bool] | None:
        rows = self._rows(_TOPICS + "WHERE topic_id = ?", key)
        return (_topic(rows[0]), bool(rows[0][7])) if rows else None

    def topics(self, *, dirty: bool = False) -> list[TopicState]:
        return [_topic(row) for row in self._rows(_TOPICS + ("WHERE dirty = 1" if dirty else ""))]

    def is_topic_deleted(self, topic_id: Uuid) -> bool:
        found = self.topic(topic_id)
        return found is not None and found[0].deleted_ms is not None

    def is_topic_dirty(self, topic_id: Uuid) -> bool:
        found = self.topic(topic_id)
        return found is not None and found[1]

    def mark_topic_dirty(self, topic_id: Uuid) -> bool:
        """Flag the topic's file in the bucket for rewriting. Return False if the topic is unknown."""
        with self._commit() as db:
            return db.execute("UPDATE topics SET dirty = 1 WHERE topic_id = ?", (topic_id.raw,)).rowcount > 0

    def mark_topic_clean(self, state: TopicState) -> None:
        """Record that *state* was written to the bucket. The topic stays dirty if it has changed meanwhile."""
        with self._commit() as db:
            db.execute(
                "UPDATE topics SET dirty = 0 WHERE topic_id = ? AND config = ? AND partitions = ? AND deleted_ms IS ?",
                (state.topic_id.raw, json.dumps(state.config, sort_keys=True), state.partitions, state.deleted_ms),
            )


def _finish_copies(db: sqlite3.Connection, segments: Sequence[CatalogSegment]) -> None:
    ends: dict[tuple[PartitionId, str], int] = {}
    for segment in segments:
        remote = segment.remote
        _check_transition(db, segment, CopyState.COPY_FINISHED)
        is_current = segment.state is CopyState.COPY_FINISHED and segment.due_ms is None
        _insert(db, segment if is_current else replace(segment, state=CopyState.COPY_FINISHED, due_ms=None))
        ends[remote.part, remote.topic] = max(remote.next_base, ends.get((remote.part, remote.topic), 0))
    for (part, topic), end in ends.items():
        _advance_copied_to(db, part, topic, end)


def _start_deletes(db: sqlite3.Connection, segments: Sequence[CatalogSegment], due_ms: int | None) -> None:
    for segment in segments:
        _check_transition(db, segment, CopyState.DELETE_STARTED)
        _insert(db, replace(segment, state=CopyState.DELETE_STARTED, due_ms=due_ms, is_kept=False))
    for part in {segment.remote.part for segment in segments}:
        _mark_head_dirty(db, part)


def _finish_deletes(db: sqlite3.Connection, segments: Sequence[CatalogSegment]) -> None:
    for segment in segments:
        _check_transition(db, segment, CopyState.DELETE_FINISHED)
        db.execute(_DELETE_SEGMENT, _segment_key(segment.remote))


def _open_reader(path: Path) -> sqlite3.Connection:
    with translate_errors(path):
        db = sqlite3.connect(path, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
        db.execute("PRAGMA query_only = ON")
        return db


def _segment_key(segment: RemoteSegment) -> tuple[bytes, int, int, bytes]:
    return *to_key(segment.part), segment.base, segment.segment_id.raw


def _insert(db: sqlite3.Connection, segment: CatalogSegment) -> None:
    db.execute(INSERT_SEGMENT, to_row(segment))


def _check_transition(db: sqlite3.Connection, segment: CatalogSegment, new: CopyState) -> None:
    query = f"SELECT state FROM segments {OF_SEGMENT}"  # noqa: S608
    for (old,) in db.execute(query, _segment_key(segment.remote)).fetchall():
        schema.check_transition(segment.remote.stem, CopyState(old), new)


def _advance_copied_to(db: sqlite3.Connection, part: PartitionId, topic: str, copied_to: int) -> None:
    db.execute(
        "INSERT INTO partitions (topic_id, partition, topic, copied_to, head_dirty) VALUES (?, ?, ?, ?, 1)"
        " ON CONFLICT DO UPDATE SET copied_to = max(coalesce(copied_to, 0), excluded.copied_to), head_dirty = 1",
        (*to_key(part), topic, copied_to),
    )


def _mark_head_dirty(db: sqlite3.Connection, part: PartitionId) -> None:
    db.execute(f"UPDATE partitions SET head_dirty = 1 {OF}", to_key(part))  # noqa: S608


def _partition(row: tuple[Any, ...]) -> CatalogPartition:
    return CatalogPartition(
        part=PartitionId(Uuid(row[0]), row[1]),
        topic=row[2],
        copied_to=row[3],
        log_start=row[4],
        delete_delay_ms=row[5],
        head_dirty=bool(row[6]),
        rewrites=schema.parse_rewrites(row[7]),
    )


def _topic_row(state: TopicState) -> tuple[Any, ...]:
    config = json.dumps(state.config, sort_keys=True)
    times = state.created_ms, state.deleted_ms
    return state.topic_id.raw, state.topic, state.partitions, config, *times, state.adopted, json.dumps(state.revisions)


def _topic(row: tuple[Any, ...]) -> TopicState:
    return TopicState(
        topic_id=Uuid(row[0]),
        topic=row[1],
        partitions=row[2],
        config=json.loads(row[3]),
        created_ms=row[4],
        deleted_ms=row[5],
        adopted=None if row[6] is None else bool(row[6]),
        revisions=json.loads(row[8] or "{}"),
    )
