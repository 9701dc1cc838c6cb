"""Offsets that left the disk before they were ever copied, because somebody asked for that: `dropping` decides.

They are kept in the catalog until the partition goes, so that its head can say so whenever the bucket answers again.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace

from tierd.base.ids import PartitionId
from tierd.base.spans import uncovered
from tierd.remote.heads import Gap

By = dict[str, tuple[Gap, ...]]


class DroppedOffsets:
    """By partition, ascending. The catalog writes what `with_one` and `without` give, then says `now`."""

    def __init__(self, kept: str | None) -> None:
        self._gaps: By = {}
        self.now(kept or "{}")

    def __bool__(self) -> bool:
        return bool(self._gaps)

    def now(self, kept: str) -> None:
        """*kept* is durable."""
        self._gaps = {part: tuple(Gap(**gap) for gap in gaps) for part, gaps in json.loads(kept).items()}

    def of(self, part: PartitionId) -> tuple[Gap, ...]:
        return self._gaps.get(str(part), ())

    def with_one(self, part: PartitionId, gap: Gap) -> str:
        """All of them with *gap*, which lies behind those that are there: one that it touches goes on with it."""
        gaps = self.of(part)
        if gaps and gaps[-1].stop == gap.start:
            gaps, gap = gaps[:-1], replace(gap, start=gaps[-1].start)
        return _text({**self._gaps, str(part): (*gaps, gap)})

    def without(self, part: PartitionId) -> str:
        """All but those of *part*."""
        return _text({other: gaps for other, gaps in self._gaps.items() if other != str(part)})


def _text(gaps: By) -> str:
    return json.dumps({part: [asdict(gap) for gap in some] for part, some in gaps.items()})


def still_missing(gaps: Iterable[Gap], there: Sequence[tuple[int, int]]) -> tuple[Gap, ...]:
    """*gaps* without the ranges that are *there* after all: a copy may be committed though nobody has heard of it."""
    return tuple(
        replace(gap, start=start, stop=stop) for gap in gaps for start, stop in uncovered(there, gap.start, gap.stop)
    )
