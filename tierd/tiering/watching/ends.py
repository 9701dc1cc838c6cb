"""Tracks which partitions need a query of their end offsets."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId
from tierd.storage import names
from tierd.tiering.watching.values import EndOffsets, Replica

ActiveSegmentStat = tuple[int, int, int]
"""The base offset, size and mtime of an active segment."""


def stat_active_segments(replicas: Iterable[Replica]) -> dict[PartitionId, ActiveSegmentStat]:
    """Blocking. A replica whose active segment has just disappeared is omitted."""
    marks: dict[PartitionId, ActiveSegmentStat] = {}
    for replica in replicas:
        base = replica.bases[-1]
        try:
            stat = os.stat(f"{replica.directory}/{names.log_file(base)}")
        except OSError:
            continue  # the next scan will show what happened to it
        marks[replica.id] = (base, stat.st_size, stat.st_mtime_ns)
    return marks


@dataclass(slots=True)
class EndOffsetCache:
    """The last known end offsets, and the state of each active segment when they were queried."""

    by_partition: dict[PartitionId, EndOffsets] = field(default_factory=dict)
    _queried: dict[PartitionId, tuple[ActiveSegmentStat, bool]] = field(default_factory=dict)
    """The flag is true if the segment was unchanged between the last two queries."""

    def due(self, marks: Mapping[PartitionId, ActiveSegmentStat]) -> set[PartitionId]:
        """Return the partitions to query. The high watermark lags, so one more query follows the last write."""
        return {part for part, mark in marks.items() if self._queried.get(part) != (mark, True)}

    def record_response(
        self, marks: Mapping[PartitionId, ActiveSegmentStat], ends: Mapping[PartitionId, EndOffsets]
    ) -> None:
        """*marks* must have been taken before the query. A partition without a response stays due."""
        for part in ends.keys() & marks.keys():
            before = self._queried.get(part)
            self._queried[part] = (marks[part], before is not None and before[0] == marks[part])
        self.update(ends)

    def update(self, ends: Mapping[PartitionId, EndOffsets]) -> dict[PartitionId, EndOffsets]:
        """Store and return the end offsets that are newer than the known ones. Responses can arrive out of order."""
        newer = {
            part: new
            for part, new in ends.items()
            if part not in self.by_partition or _sort_key(new) > _sort_key(self.by_partition[part])
        }
        self.by_partition.update(newer)
        return newer

    def retain(self, parts: Iterable[PartitionId]) -> None:
        kept = set(parts)
        for gone in self.by_partition.keys() - kept:
            del self.by_partition[gone]
        for gone in self._queried.keys() - kept:
            del self._queried[gone]


def _sort_key(ends: EndOffsets) -> tuple[int, int, int]:
    return ends.leader_epoch, ends.last_stable, ends.high_watermark
