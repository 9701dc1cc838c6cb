"""Caches lookups by primary key in one of the catalog's tables, which are repeated many times for each upload.

A query costs more than its own time, because it passes the GIL to another thread several times.
"""

import sqlite3
import threading
from collections.abc import Callable, Sequence
from typing import Any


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
