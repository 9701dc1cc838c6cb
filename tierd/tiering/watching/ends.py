"""Tracks which partitions need a query of their end offsets."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId
from tierd.storage import names
from tierd.tiering.watching.values import Ends, Replica

Mark = tuple[int, int, int]
"""The base offset, size and mtime of an active segment."""


def marks_of(replicas: Iterable[Replica]) -> dict[PartitionId, Mark]:
    """Blocking. A replica whose active segment has just disappeared is omitted."""
    marks: dict[PartitionId, Mark] = {}
    for replica in replicas:
        base = replica.bases[-1]
        try:
            stat = os.stat(f"{replica.directory}/{names.log_file(base)}")
        except OSError:
            continue  # the next scan will show what happened to it
        marks[replica.id] = (base, stat.st_size, stat.st_mtime_ns)
    return marks


@dataclass(slots=True)
class EndsBook:
    """The last known end offsets, and the state of each active segment when they were queried."""

    known: dict[PartitionId, Ends] = field(default_factory=dict)
    _queried: dict[PartitionId, tuple[Mark, bool]] = field(default_factory=dict)
    """The flag is true if the segment was unchanged between the last two queries."""

    def due(self, marks: Mapping[PartitionId, Mark]) -> set[PartitionId]:
        """Return the partitions to query. The high watermark lags, so one more query follows the last write."""
        return {part for part, mark in marks.items() if self._queried.get(part) != (mark, True)}

    def answered(self, marks: Mapping[PartitionId, Mark], ends: Mapping[PartitionId, Ends]) -> None:
        """*marks* must have been taken before the query. A partition without a response stays due."""
        for part in ends.keys() & marks.keys():
            before = self._queried.get(part)
            self._queried[part] = (marks[part], before is not None and before[0] == marks[part])
        self.learn(ends)

    def learn(self, ends: Mapping[PartitionId, Ends]) -> dict[PartitionId, Ends]:
        """Store and return the end offsets that are newer than the known ones. Responses can arrive out of order."""
        newer = {
            part: new
            for part, new in ends.items()
            if part not in self.known or _sort_key(new) > _sort_key(self.known[part])
        }
        self.known.update(newer)
        return newer

    def keep(self, parts: Iterable[PartitionId]) -> None:
        kept = set(parts)
        for gone in self.known.keys() - kept:
            del self.known[gone]
        for gone in self._queried.keys() - kept:
            del self._queried[gone]


def _sort_key(ends: Ends) -> tuple[int, int, int]:
    return ends.leader_epoch, ends.last_stable, ends.high_watermark
