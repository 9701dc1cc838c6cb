"""The high watermarks that watch mode has archived with the group offsets. Blocking."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count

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

    def of(self, part: PartitionId) -> int | None:
        row = self.offsets.get(part.topic_id, ())
        return row[part.partition] if part.partition < len(row) else None


class EndOffsetHistory:
    """Consumes *newest_first* only as far as needed. Its methods raise whatever that raises."""

    def __init__(self, newest_first: Iterable[ClusterEnds] = ()) -> None:
        self._unread, self._read = iter(newest_first), list[ClusterEnds]()

    def __iter__(self) -> Iterator[ClusterEnds]:
        for at in count():
            if at == len(self._read):
                if (ends := next(self._unread, None)) is None:
                    return
                self._read.append(ends)
            yield self._read[at]

    def until(self, time_ms: int) -> Iterator[ClusterEnds]:
        """Yield those of *time_ms* and earlier, newest first."""
        return (ends for ends in self if ends.time_ms <= time_ms)

    def around(self, time_ms: int) -> tuple[ClusterEnds | None, ClusterEnds | None]:
        """Return the last entry until *time_ms*, and the first that was requested after it."""
        after = None
        for ends in self:
            if ends.time_ms <= time_ms:
                return ends, after
            if ends.requested_ms >= time_ms:
                after = ends
        return None, after


def read_end_offsets(bucket: Bucket) -> Iterator[ClusterEnds]:
    """Yield the archived end offsets, newest first. Raises NewerFormat, RemoteUnavailable."""
    listed = list_snapshots(bucket.store, bucket.keys, KafkaSeries.GROUPS)
    for file in read_snapshots(bucket.store, listed, parse_kafka_groups):
        if file.end_offsets is not None:
            taken_ms = file.offsets.taken_ms
            yield ClusterEnds(min(file.ends_requested_ms or taken_ms, taken_ms), taken_ms, file.end_offsets)
