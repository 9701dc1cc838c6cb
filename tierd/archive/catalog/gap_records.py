"""Catalog records of gaps, which are offset ranges that are permanently lost and that consumers skip.

A gap is either accepted by an operator (`tierd gaps accept`) or dropped before upload because a disk was full.
"""

import json
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, replace

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, merge_spans, uncovered
from tierd.remote.metadata.heads import Gap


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
