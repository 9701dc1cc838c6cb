"""What the catalog records of each partition besides its segments: gaps, erasures, expiry and the state of its head."""

import itertools
import json
import sqlite3
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from typing import Any, Protocol

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, merge_spans, uncovered
from tierd.reader.catalog.caches import RowCache
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.heads import HEAD, Expiry, Gap, StoredHead

# --- The offset up to which each partition has been erased, stored in the catalog's `meta` table.
ERASED_PREFIX = "erased:"


class ErasedOffsets:
    """Offsets that only rise, and that outlive their partitions' rows. Thread-safe. Reads use no query."""

    def __init__(self, query: Callable[[str, Sequence[Any]], list[tuple[Any, ...]]], commit: Commit) -> None:
        self._commit = commit
        self._lock = threading.Lock()
        rows = query("SELECT key, value FROM meta WHERE key GLOB ?", (ERASED_PREFIX + "*",))
        self._offsets = {PartitionId.parse(key.removeprefix(ERASED_PREFIX)): int(value) for key, value in rows}

    def of(self, part: PartitionId) -> int:
        return self._offsets.get(part, 0)

    def to_dict(self) -> dict[PartitionId, int]:
        return self._offsets.copy()

    def advance(self, offsets: Mapping[PartitionId, int]) -> None:
        """Durably raise the offsets. Raises DiskFull."""
        with self._lock:
            higher = {part: offset for part, offset in offsets.items() if offset > self.of(part)}
            if higher:
                rows = [(f"{ERASED_PREFIX}{part}", str(offset)) for part, offset in higher.items()]
                with self._commit() as db:
                    db.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", rows)
                self._offsets.update(higher)


# --- Stores each partition's `Expiry` in the catalog's `meta` table, and marks the segments whose delete is cancelled.
EXPIRY_PREFIX = "expiry:"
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
        return self._cache.get((_expiry_key(part),), lambda key: _parse(self._query(_READ, key), part))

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
            old = _parse(db.execute(_READ, (_expiry_key(part),)).fetchall(), part)
            (log_start,) = db.execute(_READ_LOG_START, _row_key(part)).fetchone()
            new = change(old or initial or Expiry(start=log_start, stop=log_start))
            if new != old:
                db.execute(
                    "INSERT OR REPLACE INTO meta VALUES (?, ?)", (_expiry_key(part), _CODEC.encode(new).decode())
                )
                db.execute(_MARK_DIRTY, _row_key(part))


def forget_expiry(db: sqlite3.Connection, part: PartitionId) -> None:
    db.execute("DELETE FROM meta WHERE key = ?", (_expiry_key(part),))


def _parse(rows: Sequence[tuple[Any, ...]], part: PartitionId) -> Expiry | None:
    return _CODEC.parse(rows[0][0].encode(), f"the catalog's {_expiry_key(part)}") if rows else None


def _expiry_key(part: PartitionId) -> str:
    return f"{EXPIRY_PREFIX}{part}"


def _row_key(part: PartitionId) -> tuple[bytes, int]:
    return part.topic_id.raw, part.partition


# --- Catalog records of gaps, which are offset ranges that are permanently lost and that consumers skip.
# A gap is either accepted by an operator (`tierd gaps accept`) or dropped before upload because a disk was full.
class OffsetRanges:
    """Ascending offset ranges of all partitions, stored as one value of the catalog. Thread-safe."""

    def __init__(self, stored_json: str | None, save: Callable[[str], None]) -> None:
        self._save = save
        self._lock = threading.Lock()
        self._spans: dict[str, list[Span]] = {
            part: [(start, stop) for start, stop in spans] for part, spans in json.loads(stored_json or "{}").items()
        }

    def add(self, part: PartitionId, spans: Iterable[Span], save_with: Callable[[str], None] | None = None) -> None:
        """Add ranges; duplicates are ignored. If given, *save_with* is always called and replaces the normal save, so
        that the caller can commit other changes in the same transaction."""
        with self._lock:
            old = self._spans.get(str(part), [])
            new = merge_spans((*old, *spans))
            if new != old or save_with is not None:
                after = {**self._spans, str(part): new}
                (save_with or self._save)(json.dumps(after))
                self._spans = after

    def replace(self, part: PartitionId, spans: Iterable[Span]) -> bool:
        """Set the partition's ranges, and return whether they have changed."""
        new = merge_spans(spans)
        with self._lock:
            if new == self._spans.get(str(part), []):
                return False
            after = {key: ranges for key, ranges in {**self._spans, str(part): new}.items() if ranges}
            self._save(json.dumps(after))
            self._spans = after
            return True

    def drop(self, part: PartitionId) -> None:
        self.replace(part, ())

    def spans(self, part: PartitionId) -> tuple[Span, ...]:
        return tuple(self._spans.get(str(part), ()))

    def covers(self, part: PartitionId, start: int, stop: int) -> bool:
        return any(first <= start and stop <= last for first, last in self._spans.get(str(part), []))


GapsByPartition = dict[str, tuple[Gap, ...]]


class DroppedOffsets:
    """Offsets that were deleted locally before upload (`tierd.disk.drop.bytes`), ascending for each partition.

    They are kept until the partition is deleted, so that its head can record them once the bucket is reachable. The
    catalog commits the result of `json_with` or `json_without` and then calls `load`.
    """

    def __init__(self, stored_json: str | None) -> None:
        self._gaps: GapsByPartition = {}
        self.load(stored_json or "{}")

    def __bool__(self) -> bool:
        return bool(self._gaps)

    def load(self, stored_json: str) -> None:
        self._gaps = {part: tuple(Gap(**gap) for gap in gaps) for part, gaps in json.loads(stored_json).items()}

    def of(self, part: PartitionId) -> tuple[Gap, ...]:
        return self._gaps.get(str(part), ())

    def json_with(self, part: PartitionId, gap: Gap) -> str:
        """Return the JSON with *gap* appended, merged with the previous gap if the two are adjacent."""
        gaps = self.of(part)
        if gaps and gaps[-1].stop == gap.start:
            gaps, gap = gaps[:-1], replace(gap, start=gaps[-1].start)
        return _to_json({**self._gaps, str(part): (*gaps, gap)})

    def json_without(self, part: PartitionId) -> str:
        return _to_json({other: gaps for other, gaps in self._gaps.items() if other != str(part)})


def _to_json(gaps: GapsByPartition) -> str:
    return json.dumps({part: [asdict(gap) for gap in ranges] for part, ranges in gaps.items()})


def subtract_committed(gaps: Iterable[Gap], committed: Sequence[tuple[int, int]]) -> tuple[Gap, ...]:
    """Return *gaps* without the *committed* ranges. An upload that seemed to fail may have been committed anyway."""
    missing = ((gap, span) for gap in gaps for span in uncovered(committed, gap.start, gap.stop))
    return tuple(replace(gap, start=start, stop=stop) for gap, (start, stop) in missing)


# --- Records which heads (per-partition metadata objects) are up to date in the bucket, and their last versions.
HEAD_PREFIX = "head:"
"""Starts the keys of the `meta` table that hold the written heads."""


class Commit(Protocol):
    def __call__(self, *, durable: bool = True, rows: int = 0) -> AbstractContextManager[sqlite3.Connection]: ...


@dataclass(frozen=True, slots=True)
class HeadWrite:
    """A head write in progress. The column `head_dirty` holds *token* until the partition changes again."""

    part: PartitionId
    token: int


class HeadStates:
    """Tracks head writes, so that a head stays dirty until a write that includes its last change has succeeded.

    Thread-safe. `begin_write` and `finish_write` need no fsync, because losing either leaves the head dirty.
    """

    def __init__(self, query: Callable[[str, Sequence[Any]], list[tuple[Any, ...]]], commit: Commit) -> None:
        self._query = query
        self._commit = commit
        self._tokens = itertools.count(2)  # 0 is clean, and every change stores 1

    def mark_dirty(self, parts: Iterable[PartitionId]) -> None:
        with self._commit() as db:
            db.executemany(f"UPDATE partitions SET head_dirty = 1 {_OF}", map(_row_key, parts))  # noqa: S608

    def begin_write(self, part: PartitionId) -> HeadWrite:
        """Call this before reading the rows for a head."""
        write = HeadWrite(part, next(self._tokens))
        with self._commit(durable=False) as db:
            db.execute(f"UPDATE partitions SET head_dirty = ? {_OF}", (write.token, *_row_key(part)))  # noqa: S608
        return write

    def finish_write(self, write: HeadWrite, stored: StoredHead | None) -> None:
        """Record the written head, and mark it clean unless the partition has changed since `begin_write`."""
        with self._commit(durable=False) as db:
            query = f"UPDATE partitions SET head_dirty = 0 {_OF} AND head_dirty = ?"  # noqa: S608
            db.execute(query, (*_row_key(write.part), write.token))
            if stored is not None:
                text = f"{stored.etag}\n{HEAD.encode(replace(stored.head, entries=())).decode()}"
                db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_head_key(write.part), text))

    def written(self) -> dict[PartitionId, StoredHead]:
        """Return the last head that was written for each partition, without its entries."""
        rows = self._query("SELECT key, value FROM meta WHERE key GLOB ?", (HEAD_PREFIX + "*",))
        found = filter(None, itertools.starmap(_parse_written_head, rows))
        return {PartitionId(stored.head.topic_id, stored.head.partition): stored for stored in found}

    def find_written(self, part: PartitionId) -> StoredHead | None:
        rows = self._query("SELECT key, value FROM meta WHERE key = ?", (_head_key(part),))
        return _parse_written_head(*rows[0]) if rows else None


def _parse_written_head(key: str, text: str) -> StoredHead | None:
    etag, _, document = text.partition("\n")
    try:
        return StoredHead(HEAD.parse(document.encode(), key), etag)
    except CorruptFile:
        return None  # the head is then read from the bucket and rewritten


def forget_written_head(db: sqlite3.Connection, part: PartitionId) -> None:
    db.execute("DELETE FROM meta WHERE key = ?", (_head_key(part),))


def _head_key(part: PartitionId) -> str:
    return f"{HEAD_PREFIX}{part}"
