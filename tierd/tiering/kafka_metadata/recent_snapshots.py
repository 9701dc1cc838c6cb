"""The groups snapshots that a mirror takes between those of the bucket's series, for its write-ahead log. No I/O."""

from bisect import bisect_right
from dataclasses import dataclass, field
from typing import NamedTuple

from tierd.remote.metadata.kafka_group_offsets import KafkaGroupFile
from tierd.remote.wal.mirror_sections import SNAPSHOT_INTERVAL_MS

_MAX_SNAPSHOTS = 12
_CUT_MARGIN_MS = 6 * SNAPSHOT_INTERVAL_MS
"""A cut may try several snapshots before the recovery point, because it cannot use one from during a commit."""
_POLL_MS_PER_ROW = 2
"""Limits the CPU time and the size of the sections in a large cluster."""


class EncodedSnapshot(NamedTuple):
    taken_ms: int
    raw: bytes


@dataclass(slots=True)
class RecentSnapshots:
    _kept: list[EncodedSnapshot] = field(default_factory=list)

    def add(self, snapshot: EncodedSnapshot) -> None:
        """The oldest stay for a recovery point that is held back, and the newest for a promotion."""
        self._kept = [item for item in self._kept if item.taken_ms < snapshot.taken_ms]  # the clock may have stepped
        self._kept.append(snapshot)
        if len(self._kept) > _MAX_SNAPSHOTS:
            del self._kept[_MAX_SNAPSHOTS // 3]

    def select(self, recovery_point_ms: int) -> list[EncodedSnapshot]:
        """Drop those that no cut at this time needs, and return the others, oldest first."""
        earlier = bisect_right(self._kept, recovery_point_ms - _CUT_MARGIN_MS, key=lambda item: item.taken_ms)
        del self._kept[: max(earlier - 1, 0)]
        return list(self._kept)


def choose_snapshot_interval_ms(last: KafkaGroupFile) -> int:
    offsets = sum(len(group.offsets) for group in last.offsets.groups)
    partitions = sum(map(len, (last.end_offsets or {}).values()))
    return max(SNAPSHOT_INTERVAL_MS, (offsets + partitions) * _POLL_MS_PER_ROW)
