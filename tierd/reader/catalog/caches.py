"""Caches of the catalog's queries, which a commit invalidates."""

import sqlite3
import threading
from collections.abc import Callable, Sequence
from typing import Any

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span

# --- Caches one result for each partition, until one of its segments changes.
Key = tuple[bytes, int]
"""The topic id and the partition number."""


def to_key(part: PartitionId) -> Key:
    return part.topic_id.raw, part.partition


class SegmentRangeCache[T]:
    """Returns what a query would return: results from committed rows only. Thread-safe.

    Triggers on the writing connection report each changed row, which discards the result of its partition.
    """

    def __init__(self, writer: sqlite3.Connection) -> None:
        self._lock = threading.Lock()
        self._results: dict[Key, list[T]] = {}
        """A change removes the partition's list, so a query that it has overtaken fills the discarded one."""
        self._changing: dict[Key, Span] = {}
        """The base offsets that the open transaction may have changed."""
        self.on_changed: Callable[[Key], None] = lambda key: None
        """Receives each changed partition after a transaction, in the thread that has ended it."""
        writer.create_function("segment_changed", 3, self._on_change)
        for event, row in (("INSERT", "NEW"), ("UPDATE", "OLD"), ("DELETE", "OLD")):
            writer.execute(
                f"CREATE TEMP TRIGGER segments_{event} AFTER {event} ON segments"
                f" BEGIN SELECT segment_changed({row}.topic_id, {row}.partition, {row}.base); END"
            )

    def get(self, key: Key, query: Callable[[Key], T]) -> T:
        """Return `query(key)`, which may read only the partition's segments."""
        with self._lock:
            results = [] if key in self._changing else self._results.setdefault(key, [])
        if not results:
            results[:] = [query(key)]
        return results[0]

    def peek(self, key: Key) -> T | None:
        """Like `get`, but return None instead of running the query."""
        with self._lock:
            return None if key in self._changing else next(iter(self._results.get(key, ())), None)

    def list_changing(self) -> list[tuple[Key, Span]]:
        """Return the base offsets that the open transaction may have changed."""
        with self._lock:
            return list(self._changing.items())

    def mark_changing(self, key: Key, bases: Span) -> None:
        """Report a change that no trigger sees. Call this inside its transaction."""
        self._on_change(*key, bases[0])
        self._on_change(*key, bases[1] - 1)

    def discard(self, key: Key) -> None:
        """Discard the result of a partition, also that of a query in progress."""
        with self._lock:
            self._results.pop(key, None)

    def on_transaction_end(self) -> None:
        """Call this after each commit or rollback, before the next transaction begins."""
        with self._lock:
            for key in self._changing:
                self._results.pop(key, None)
                self.on_changed(key)
            self._changing.clear()

    def _on_change(self, topic_id: bytes, partition: int, base: int) -> None:
        with self._lock:
            start, stop = self._changing.get((topic_id, partition), (base, base))
            self._changing[topic_id, partition] = min(start, base), max(stop, base + 1)


# --- Caches lookups by primary key in one of the catalog's tables, which are repeated many times for each upload.
# A query costs more than its own time, because it passes the GIL to another thread several times.
class RowCache[RowKey: tuple[Any, ...], Row]:
    """Returns what a query would return: committed rows only. Thread-safe.

    Triggers on the writing connection report each changed row, which is then not cached until its transaction ends.
    """

    def __init__(
        self,
        writer: sqlite3.Connection,
        table: str,
        key_columns: Sequence[str],
        *,
        key_prefix: str = "",
        max_rows: int | None = None,
    ) -> None:
        """Only keys whose first column begins with *key_prefix* may be requested.

        With *max_rows*, a full cache evicts its oldest entry, and the absence of a row is cached too.
        """
        self._max_rows = max_rows
        self._lock = threading.Lock()
        self._rows: dict[RowKey, Row | None] = {}
        self._loading: dict[RowKey, object] = {}
        """A token for each query in progress. It is withdrawn if the query's result may be outdated."""
        self._changing: set[RowKey] = set()
        writer.execute("PRAGMA temp_store = MEMORY")
        writer.create_function(f"{table}_changed", len(key_columns), self._on_change)
        for event, row in (("INSERT", "NEW"), ("UPDATE", "OLD"), ("DELETE", "OLD")):
            columns = [f"{row}.{column}" for column in key_columns]
            condition = f"WHEN {columns[0]} GLOB '{key_prefix}*'" if key_prefix else ""
            writer.execute(
                f"CREATE TEMP TRIGGER {table}_{event} AFTER {event} ON {table} {condition}"
                f" BEGIN SELECT {table}_changed({', '.join(columns)}); END"
            )

    def get(self, key: RowKey, query: Callable[[RowKey], Row | None]) -> Row | None:
        try:
            return self._rows[key]
        except KeyError:
            token = self._loading[key] = object()
        row = query(key)
        with self._lock:
            is_current = self._loading.pop(key, None) is token and key not in self._changing
            if is_current and (row is not None or self._max_rows is not None):
                if len(self._rows) == self._max_rows:
                    del self._rows[next(iter(self._rows))]
                self._rows[key] = row
        return row

    def on_transaction_end(self) -> None:
        """Call this after each commit or rollback, before the next transaction begins."""
        with self._lock:
            for key in self._changing:
                self._loading.pop(key, None)
            self._changing.clear()

    def _on_change(self, *columns: Any) -> None:
        key: Any = columns
        with self._lock:
            self._changing.add(key)
            self._rows.pop(key, None)
