"""Of which partitions the ends have to be asked for: where Kafka writes, and once more when it has stopped."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId
from tierd.storage import names
from tierd.tiering.watching.values import Ends, Replica

Mark = tuple[int, int, int]
"""Base, size and mtime of the segment that is written to."""


def marks_of(replicas: Iterable[Replica]) -> dict[PartitionId, Mark]:
    """Blocking. A file that has just gone is missing."""
    found: dict[PartitionId, Mark] = {}
    for replica in replicas:
        base = replica.bases[-1]
        try:
            facts = os.stat(f"{replica.directory}/{names.log_file(base)}")
        except OSError:
            continue  # the next scan says what has become of it
        found[replica.id] = (base, facts.st_size, facts.st_mtime_ns)
    return found


@dataclass(slots=True)
class EndsBook:
    """What is known of the ends, and of which state of the file that was."""

    known: dict[PartitionId, Ends] = field(default_factory=dict)
    _asked: dict[PartitionId, tuple[Mark, bool]] = field(default_factory=dict)
    """With whether it was the same as when it was asked for before."""

    def due(self, marks: Mapping[PartitionId, Mark]) -> set[PartitionId]:
        """The high watermark follows the file: what was asked while somebody wrote is asked once more."""
        return {part for part, mark in marks.items() if self._asked.get(part) != (mark, True)}

    def answered(self, marks: Mapping[PartitionId, Mark], ends: Mapping[PartitionId, Ends]) -> None:
        """*marks* are from before the question; one without an answer stays due."""
        for part in ends.keys() & marks.keys():
            before = self._asked.get(part)
            self._asked[part] = (marks[part], before is not None and before[0] == marks[part])
        self.learn(ends)

    def learn(self, ends: Mapping[PartitionId, Ends]) -> dict[PartitionId, Ends]:
        """Gives those that are news: answers overtake each other."""
        news = {part: one for part, one in ends.items() if part not in self.known or _age(one) > _age(self.known[part])}
        self.known.update(news)
        return news

    def keep(self, parts: Iterable[PartitionId]) -> None:
        """Forget all others."""
        kept = set(parts)
        for gone in self.known.keys() - kept:
            del self.known[gone]
        for gone in self._asked.keys() - kept:
            del self._asked[gone]


def _age(ends: Ends) -> tuple[int, int, int]:
    return ends.leader_epoch, ends.last_stable, ends.high_watermark
