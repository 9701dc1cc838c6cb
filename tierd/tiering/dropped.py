"""Catalog records of offsets that were dropped before upload."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace

from tierd.base.ids import PartitionId
from tierd.base.spans import uncovered
from tierd.remote.heads import Gap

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
    return tuple(
        replace(gap, start=start, stop=stop)
        for gap in gaps
        for start, stop in uncovered(committed, gap.start, gap.stop)
    )
