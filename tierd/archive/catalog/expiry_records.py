"""Stores each partition's `Expiry` in the catalog's `meta` table, and marks the segments whose delete is cancelled."""

import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from tierd.archive.catalog.head_states import Commit
from tierd.archive.catalog.row_cache import RowCache
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.ids import PartitionId
from tierd.remote.metadata.expiry import Expiry
from tierd.remote.metadata.json_document import DocumentCodec

KEY_PREFIX = "expiry:"
_CODEC = DocumentCodec(Expiry)
_READ = "SELECT value FROM meta WHERE key = ?"
_OF = "WHERE topic_id = ? AND partition = ?"
_READ_LOG_START = f"SELECT coalesce(max(log_start), 0) FROM partitions {_OF}"  # noqa: S608
_MARK_DIRTY = f"UPDATE partitions SET head_dirty = 1 {_OF}"  # noqa: S608
_BELOW = f"{_OF} AND state = {int(CopyState.COPY_FINISHED)} AND base < ?"


class ExpiryRecords:
    """The catalog's record of each partition's `Expiry`.

    Thread-safe. Writes are durable, and may raise DiskFull. Without a record, all deletions are final.

    A record may end above the log start offset, because it is written before that moves.
    """

    def __init__(
        self,
        query: Callable[[str, Sequence[Any]], list[tuple[Any, ...]]],
        commit: Commit,
        cache: RowCache[tuple[str], Expiry],
    ) -> None:
        self._query = query
        self._commit = commit
        self._cache = cache

    def get(self, part: PartitionId) -> Expiry | None:
        return self._cache.get((_meta_key(part),), lambda key: _parse(self._query(_READ, key), part))

    def begin(self, part: PartitionId, log_start: int, target: int) -> None:
        """Record that a retention limit is about to move the log start offset from *log_start* to *target*."""
        self._change(
            part, lambda old: (old.finalize_below(log_start) if log_start > old.stop else old).extend_to(target)
        )

    def finalize(self, part: PartitionId, offset: int, now_ms: int) -> None:
        """Make the deletion of the offsets below *offset* final."""
        self._change(part, lambda old: old.finalize_below(offset))
        self.release_kept(part, offset, now_ms)

    def load(self, part: PartitionId, other: Expiry) -> None:
        """Add the record of a head, or of an earlier catalog."""
        self._change(part, lambda old: old.merge(other), initial=other)

    def truncate(self, part: PartitionId, log_start: int) -> None:
        if self.get(part) is not None:
            self._change(part, lambda old: old.truncate_to(log_start))

    def add_released(self, part: PartitionId, rows: Sequence[CatalogSegment]) -> None:
        self._change(part, lambda old: old.add_segments(row.remote for row in rows))

    def add_superseded(self, part: PartitionId, rows: Iterable[CatalogSegment]) -> None:
        self._change(part, lambda old: old.add_superseded(row.remote.segment_id for row in rows))

    def find_kept_from(self, part: PartitionId) -> int | None:
        """Return the first offset whose delete is cancelled, or None."""
        if (expiry := self.get(part)) is None:
            return None
        query = f"SELECT base FROM segments {_BELOW} AND is_kept ORDER BY base LIMIT 1"  # noqa: S608
        rows = self._query(query, (*_row_key(part), expiry.stop))
        return max(rows[0][0], expiry.start) if rows else None

    def keep(self, part: PartitionId, start: int, log_start: int) -> int:
        """Cancel the deletes of the released segments that end above *start*. Return how many."""
        condition = "next_base > ? AND released_ms IS NOT NULL AND is_kept IS NULL"
        return self._update_segments(part, "is_kept = ?", 1, condition, (log_start, start))

    def release_kept(self, part: PartitionId, stop: int, now_ms: int) -> int:
        """Start a new delete delay for the kept segments that end at or below *stop*. Return how many."""
        assignments = "is_kept = NULL, released_ms = ?"
        return self._update_segments(part, assignments, now_ms, "next_base <= ? AND is_kept", (stop, stop))

    def _update_segments(
        self, part: PartitionId, assignments: str, value: int, condition: str, offsets: tuple[int, int]
    ) -> int:
        where, values = f"{_BELOW} AND {condition}", (*_row_key(part), *offsets)
        if not self._query(f"SELECT 1 FROM segments {where} LIMIT 1", values):  # noqa: S608
            return 0
        with self._commit() as db:
            db.execute(_MARK_DIRTY, _row_key(part))
            return db.execute(f"UPDATE segments SET {assignments} {where}", (value, *values)).rowcount  # noqa: S608

    def _change(self, part: PartitionId, change: Callable[[Expiry], Expiry], initial: Expiry | None = None) -> None:
        with self._commit() as db:
            old = _parse(db.execute(_READ, (_meta_key(part),)).fetchall(), part)
            (log_start,) = db.execute(_READ_LOG_START, _row_key(part)).fetchone()
            new = change(old or initial or Expiry(start=log_start, stop=log_start))
            if new != old:
                db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_meta_key(part), _CODEC.encode(new).decode()))
                db.execute(_MARK_DIRTY, _row_key(part))


def forget_expiry(db: sqlite3.Connection, part: PartitionId) -> None:
    db.execute("DELETE FROM meta WHERE key = ?", (_meta_key(part),))


def _parse(rows: Sequence[tuple[Any, ...]], part: PartitionId) -> Expiry | None:
    return _CODEC.parse(rows[0][0].encode(), f"the catalog's {_meta_key(part)}") if rows else None


def _meta_key(part: PartitionId) -> str:
    return f"{KEY_PREFIX}{part}"


def _row_key(part: PartitionId) -> tuple[bytes, int]:
    return part.topic_id.raw, part.partition
