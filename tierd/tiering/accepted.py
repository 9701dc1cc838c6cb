"""Catalog records of gaps, which are offset ranges that are permanently lost and that consumers skip.

A gap is either accepted by an operator (`tierd gaps accept`) or dropped before upload because a disk was full.
"""

import json
import threading
from collections.abc import Callable, Iterable

from tierd.base.ids import PartitionId
from tierd.base.spans import Span, merge_spans


class AcceptedGaps:
    """The accepted gaps of all partitions, ascending, as also recorded in their heads. Thread-safe."""

    def __init__(self, stored_json: str | None, save: Callable[[str], None]) -> None:
        self._save = save
        self._lock = threading.Lock()
        self._spans: dict[str, list[Span]] = {
            part: [(start, stop) for start, stop in spans] for part, spans in json.loads(stored_json or "{}").items()
        }

    def add(self, part: PartitionId, spans: Iterable[Span], save_with: Callable[[str], None] | None = None) -> None:
        """Add gaps; duplicates are ignored. If given, *save_with* is always called and replaces the normal save, so
        that the caller can commit other changes in the same transaction."""
        with self._lock:
            old = self._spans.get(str(part), [])
            new = merge_spans((*old, *spans))
            if new != old or save_with is not None:
                after = {**self._spans, str(part): new}
                (save_with or self._save)(json.dumps(after))
                self._spans = after

    def drop(self, part: PartitionId) -> None:
        with self._lock:
            if str(part) in self._spans:
                self._spans = {other: spans for other, spans in self._spans.items() if other != str(part)}
                self._save(json.dumps(self._spans))

    def spans(self, part: PartitionId) -> tuple[Span, ...]:
        return tuple(self._spans.get(str(part), ()))

    def covers(self, part: PartitionId, start: int, stop: int) -> bool:
        return any(first <= start and stop <= last for first, last in self._spans.get(str(part), []))
