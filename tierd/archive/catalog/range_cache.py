"""Caches queries over ranges of a partition's segments, so that an upload does not read all rows of a long one."""

import sqlite3
import threading
from collections.abc import Callable
from typing import Any

from tierd.base.offset_ranges import Span

Key = tuple[bytes, int]
"""The topic id and the partition number."""


class SegmentRangeCache:
    """Returns what a query would return: results from committed rows only. Thread-safe.

    Triggers on the writing connection report each changed row, which discards the results whose range contains it.
    """

    def __init__(self, writer: sqlite3.Connection) -> None:
        self._lock = threading.Lock()
        self._results: dict[Key, dict[tuple[object, Span], Any]] = {}
        """A change replaces the partition's dictionary, so a query that it has overtaken fills the discarded one."""
        self._changing: dict[Key, Span] = {}
        """The base offsets that the open transaction may have changed."""
        self.on_changed: Callable[[Key, Span], None] = lambda key, bases: None
        """Receives those base offsets after each transaction, in the thread that has ended it."""
        writer.create_function("segment_changed", 3, self._on_change)
        for event, row in (("INSERT", "NEW"), ("UPDATE", "OLD"), ("DELETE", "OLD")):
            writer.execute(
                f"CREATE TEMP TRIGGER segments_{event} AFTER {event} ON segments"
                f" BEGIN SELECT segment_changed({row}.topic_id, {row}.partition, {row}.base); END"
            )

    def get[T](self, query: Callable[[Key, Span], T], key: Key, bases: Span) -> T:
        """Return `query(key, bases)`, which may read only the partition's segments with these base offsets."""
        with self._lock:
            is_changing = _overlaps(bases, self._changing.get(key, (0, 0)))
            results = {} if is_changing else self._results.setdefault(key, {})
            result: T | None = results.get((query, bases))
        if result is None:
            result = query(key, bases)
            with self._lock:
                results[query, bases] = result
        return result

    def peek[T](self, query: Callable[[Key, Span], T], key: Key, bases: Span) -> T | None:
        """Like `get`, but return None instead of running the query."""
        with self._lock:
            is_changing = _overlaps(bases, self._changing.get(key, (0, 0)))
            result: T | None = None if is_changing else self._results.get(key, {}).get((query, bases))
        return result

    def list_changing(self) -> list[tuple[Key, Span]]:
        """Return the base offsets that the open transaction may have changed."""
        with self._lock:
            return list(self._changing.items())

    def mark_changing(self, key: Key, bases: Span) -> None:
        """Report a change that no trigger sees. Call this inside its transaction."""
        self._on_change(*key, bases[0])
        self._on_change(*key, bases[1] - 1)

    def discard(self, key: Key) -> None:
        """Discard all results for a partition, including those of the queries in progress."""
        with self._lock:
            self._results.pop(key, None)

    def on_transaction_end(self) -> None:
        """Call this after each commit or rollback, before the next transaction begins."""
        with self._lock:
            for key, changed in self._changing.items():
                results = self._results.pop(key, {})
                if kept := {name: result for name, result in results.items() if not _overlaps(name[1], changed)}:
                    self._results[key] = kept
                self.on_changed(key, changed)
            self._changing.clear()

    def _on_change(self, topic_id: bytes, partition: int, base: int) -> None:
        with self._lock:
            start, stop = self._changing.get((topic_id, partition), (base, base))
            self._changing[topic_id, partition] = min(start, base), max(stop, base + 1)


def _overlaps(first: Span, second: Span) -> bool:
    return first[0] < second[1] and second[0] < first[1]
