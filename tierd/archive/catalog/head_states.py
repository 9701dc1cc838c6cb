"""Records which heads (per-partition metadata objects) are up to date in the bucket, and their last versions."""

import itertools
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Protocol

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.metadata.heads import HEAD, StoredHead

KEY_PREFIX = "head:"
"""Starts the keys of the `meta` table that hold the written heads."""
_OF = "WHERE topic_id = ? AND partition = ?"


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
                db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_meta_key(write.part), text))

    def written(self) -> dict[PartitionId, StoredHead]:
        """Return the last head that was written for each partition, without its entries."""
        rows = self._query("SELECT key, value FROM meta WHERE key GLOB ?", (KEY_PREFIX + "*",))
        found = filter(None, itertools.starmap(_parse_written_head, rows))
        return {PartitionId(stored.head.topic_id, stored.head.partition): stored for stored in found}

    def find_written(self, part: PartitionId) -> StoredHead | None:
        rows = self._query("SELECT key, value FROM meta WHERE key = ?", (_meta_key(part),))
        return _parse_written_head(*rows[0]) if rows else None


def _parse_written_head(key: str, text: str) -> StoredHead | None:
    etag, _, document = text.partition("\n")
    try:
        return StoredHead(HEAD.parse(document.encode(), key), etag)
    except CorruptFile:
        return None  # the head is then read from the bucket and rewritten


def forget_written_head(db: sqlite3.Connection, part: PartitionId) -> None:
    db.execute("DELETE FROM meta WHERE key = ?", (_meta_key(part),))


def _meta_key(part: PartitionId) -> str:
    return f"{KEY_PREFIX}{part}"


def _row_key(part: PartitionId) -> tuple[bytes, int]:
    return part.topic_id.raw, part.partition
