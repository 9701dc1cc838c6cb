"""The high watermarks of all partitions, which watch and mirror mode archive in each snapshot of the group offsets.

They show where the logs ended at known times, whatever the records' timestamps are. Blocking. remote/LAYOUT.md has the
format under "Kafka snapshots", and `cut_planner.py` explains their use.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.kafka_group_offsets import parse_kafka_groups
from tierd.remote.metadata.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.store_factory import Bucket


@dataclass(frozen=True, slots=True)
class ClusterEnds:
    """Where all partitions ended. The offsets are after all records before `requested_ms`, and none after `time_ms`."""

    requested_ms: int
    time_ms: int
    offsets: Mapping[Uuid, Sequence[int | None]]
    by_copy: bool = False
    """Whether `tierd copy --wait` has promised the records before them."""

    def of(self, part: PartitionId) -> int | None:
        row = self.offsets.get(part.topic_id, ())
        return row[part.partition] if part.partition < len(row) else None

    def lists(self, part: PartitionId) -> bool:
        """Whether Kafka reported the partition, even without an offset."""
        return part.partition < len(self.offsets.get(part.topic_id, ()))


class Neighbors(NamedTuple):
    """The snapshots around a time. One whose query was in progress at that time is neither."""

    before: ClusterEnds | None
    after: ClusterEnds | None


class EndOffsetHistory:
    """Consumes *newest_first* only as far as needed. Its methods raise whatever that raises."""

    def __init__(self, newest_first: Iterable[ClusterEnds] = ()) -> None:
        self._unread = iter(newest_first)
        self._read: list[ClusterEnds] = []

    def __iter__(self) -> Iterator[ClusterEnds]:
        for index in count():
            if index == len(self._read):
                ends = next(self._unread, None)
                if ends is None:
                    return
                self._read.append(ends)
            yield self._read[index]

    def until(self, time_ms: int) -> Iterator[ClusterEnds]:
        """Yield those of *time_ms* and earlier, newest first."""
        return (ends for ends in self if ends.time_ms <= time_ms)

    def around(self, time_ms: int) -> Neighbors:
        """Return the last entry until *time_ms*, and the first that was requested after it."""
        after = None
        for ends in self:
            if ends.time_ms <= time_ms:
                return Neighbors(ends, after)
            if ends.requested_ms >= time_ms:
                after = ends
        return Neighbors(None, after)


def read_end_offsets(bucket: Bucket) -> Iterator[ClusterEnds]:
    """Yield the archived end offsets, newest first. Raises NewerFormat, RemoteUnavailable."""
    listed = list_snapshots(bucket.store, bucket.keys, KafkaSeries.GROUPS)
    for file in read_snapshots(bucket.store, listed, parse_kafka_groups):
        if file.end_offsets is not None:
            taken_ms = file.offsets.taken_ms
            requested_ms = min(file.ends_requested_ms or taken_ms, taken_ms)
            yield ClusterEnds(requested_ms, taken_ms, file.end_offsets, file.by_copy)
