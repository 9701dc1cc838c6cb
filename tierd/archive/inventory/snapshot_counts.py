"""Dates added partitions by the groups snapshots, if no node report does, as in an archive of 0.3.0. Blocking."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from tierd.archive.inventory.topic_history import find_times_before_addition
from tierd.base.ids import PartitionId
from tierd.remote.metadata.kafka_group_offsets import parse_kafka_groups
from tierd.remote.metadata.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.metadata.node_reports import PartitionCount
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.store_factory import Bucket


@dataclass(frozen=True, slots=True)
class SnapshotCounts:
    """Searches for each partition once, because later snapshots never have fewer."""

    bucket: Bucket
    _times_ms: dict[PartitionId, int | None] = field(default_factory=dict)

    def find_times_before_addition(self, parts: Collection[PartitionId]) -> dict[PartitionId, int]:
        """Raises NewerFormat, RemoteUnavailable."""
        if wanted := set(parts) - self._times_ms.keys():
            for counts in self._read_newest_first():
                found = find_times_before_addition(wanted, counts)
                self._times_ms.update(found)
                wanted -= found.keys()
                if not wanted:
                    break
            self._times_ms.update(dict.fromkeys(wanted))
        return {part: time_ms for part in parts if (time_ms := self._times_ms[part]) is not None}

    def _read_newest_first(self) -> Iterator[list[PartitionCount]]:
        """A snapshot has no time for its listing of the partitions, but that followed the previous snapshot."""
        store, keys = self.bucket.store, self.bucket.keys
        files = read_snapshots(store, list_snapshots(store, keys, KafkaSeries.GROUPS), parse_kafka_groups)
        for file, previous in pairwise(files):
            yield [
                PartitionCount(topic_id=topic_id, partitions=len(ends), time_ms=previous.offsets.taken_ms)
                for topic_id, ends in (file.end_offsets or {}).items()
            ]
