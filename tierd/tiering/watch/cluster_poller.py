"""Polls the Kafka cluster for the leaders and end offsets of the local replicas. Event loop only."""

import asyncio
import logging
import os
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import TypeVar

from tierd.base.ids import PartitionId
from tierd.base.log_output import FailureLogThrottle
from tierd.storage.format import file_names
from tierd.tiering.watch.broker_state import BrokerState
from tierd.tiering.watch.cluster_client import ClusterClient, ClusterUnavailable
from tierd.tiering.watch.kafka_checkpoints import applicable_ends, ends_from_checkpoints
from tierd.tiering.watch.replicas import EndOffsets, Replica

log = logging.getLogger(__name__)
ActiveSegmentStat = tuple[int, int, int]
"""The base offset, size and mtime of an active segment."""


def stat_active_segments(replicas: Iterable[Replica]) -> dict[PartitionId, ActiveSegmentStat]:
    """Return the base offset, size and mtime of each replica's active segment.

    Blocking. A replica whose active segment has just disappeared is omitted.
    """
    stats: dict[PartitionId, ActiveSegmentStat] = {}
    for replica in replicas:
        base = replica.bases[-1]
        try:
            stat = os.stat(f"{replica.directory}/{file_names.log_file(base)}")
        except OSError:
            continue  # the next scan will show what happened to it
        stats[replica.id] = (base, stat.st_size, stat.st_mtime_ns)
    return stats


@dataclass(slots=True)
class EndOffsetCache:
    """The last known end offsets, and the state of each active segment when they were queried."""

    by_partition: dict[PartitionId, EndOffsets] = field(default_factory=dict)
    _queried: dict[PartitionId, tuple[ActiveSegmentStat, bool]] = field(default_factory=dict)
    """The flag is true if the segment was unchanged between the last two queries."""

    def due(self, stats: Mapping[PartitionId, ActiveSegmentStat]) -> set[PartitionId]:
        """Return the partitions to query. The high watermark lags, so one more query follows the last write."""
        return {part for part, mark in stats.items() if self._queried.get(part) != (mark, True)}

    def record_response(
        self, stats: Mapping[PartitionId, ActiveSegmentStat], ends: Mapping[PartitionId, EndOffsets]
    ) -> None:
        """Store the end offsets that a query returned, and the state of the active segments at that query.

        *stats* must have been taken before the query. A partition without a response stays due.
        """
        for part in ends.keys() & stats.keys():
            before = self._queried.get(part)
            self._queried[part] = (stats[part], before is not None and before[0] == stats[part])
        self.update(ends)

    def update(self, ends: Mapping[PartitionId, EndOffsets]) -> dict[PartitionId, EndOffsets]:
        """Store and return the end offsets that are newer than the known ones. Responses can arrive out of order."""
        known = self.by_partition
        newer = {
            part: new for part, new in ends.items() if part not in known or _sort_key(new) > _sort_key(known[part])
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


Result = TypeVar("Result")


@dataclass(slots=True)
class ClusterPoller:
    """Polls the Kafka cluster for topic metadata and end offsets, and updates `broker.topics` and `end_offsets`."""

    broker: BrokerState
    cluster: ClusterClient
    threads: Executor
    """Separate from the threads that wait for the bucket."""
    end_offsets: EndOffsetCache = field(default_factory=EndOffsetCache)
    error: str | None = None
    """Why the last poll failed, or None."""
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)

    async def poll(self, extra_partitions: Callable[[], set[PartitionId]]) -> None:
        """Refresh the metadata, then the end offsets of the replicas being written and of *extra_partitions*."""
        on_disk, stale = {}, set[str]()
        for replica in self.broker.replicas.values():
            on_disk[replica.name.topic] = replica.kafka_topic_id
            # If retention deletes segments of a topic that is cached as compacted, its policy may have changed.
            # Without a topic id, a new directory is the only sign that a topic was created again with other settings.
            if (replica.expired and not self.broker.is_wanted(replica)) or replica.is_provisional:
                stale.add(replica.name.topic)
        try:
            self.broker.topics = await self.run_in_thread(lambda: self.cluster.topics(on_disk, stale))
        except ClusterUnavailable as error:
            self.error = f"cannot refresh partition leaders; using the last known ones: {error}"
            if (times := self._log_throttle.failed("cluster")) is not None:
                log.warning("%s", self.error, extra={"times": times})
            return
        self.error = None
        self._log_throttle.well("cluster")
        replicas = self.broker.replicas
        stats = await self.run_in_thread(lambda: stat_active_segments(replicas.values()))
        ends = await self._ends(self.end_offsets.due(stats) | extra_partitions())
        self.end_offsets.retain(replicas)
        self.end_offsets.record_response(stats, ends)

    async def poll_changed_ends(self, parts: Iterable[PartitionId]) -> dict[PartitionId, EndOffsets]:
        """Query the end offsets of *parts*, and return those that have advanced."""
        return self.end_offsets.update(await self._ends(parts))

    async def _ends(self, parts: Iterable[PartitionId]) -> dict[PartitionId, EndOffsets]:
        replicas = list(filter(self.broker.is_current, self._replicas(parts)))
        names = [replica.name for replica in replicas]
        return await self.run_in_thread(lambda: applicable_ends(replicas, self.cluster.ends(names)))

    def _replicas(self, parts: Iterable[PartitionId]) -> Iterable[Replica]:
        return filter(None, map(self.broker.replicas.get, parts))

    async def read_local_ends(self, parts: Iterable[PartitionId]) -> None:
        """Read the end offsets from the broker's own files for the partitions that have no reachable leader."""
        replicas = [replica for replica in self._replicas(parts) if self.error or self.broker.is_leaderless(replica.id)]
        if replicas:
            self.end_offsets.update(await self.run_in_thread(lambda: ends_from_checkpoints(replicas)))

    async def run_in_thread(self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self.threads, work)
