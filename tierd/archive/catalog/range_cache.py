"""Caches one result for each partition, until one of its segments changes."""

import sqlite3
import threading
from collections.abc import Callable

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span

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
