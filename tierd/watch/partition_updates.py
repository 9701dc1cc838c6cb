"""Queues changes of the local Kafka replicas for tierd's own broker process, which serves them. Event loop only."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import islice

from tierd.base.ids import PartitionId
from tierd.storage.view import FollowedPartition
from tierd.watch.model.replicas import EndOffsets, PinnedSegments, Replica, contiguous_start

_MAX_PER_REPLY = 500
"""The maximum number of partitions in one reply."""


@dataclass(slots=True)
class PartitionUpdates:
    """Tracks the differences between the current replicas and those that the broker process has received."""

    _current: dict[PartitionId, FollowedPartition] = field(default_factory=dict)
    _changed: dict[PartitionId, None] = field(default_factory=dict)
    _removed: dict[PartitionId, None] = field(default_factory=dict)
    _has_changes: asyncio.Event = field(default_factory=asyncio.Event)

    def update(self, part: PartitionId, partition: FollowedPartition | None) -> None:
        """Record the current state of a replica; None if it is not served."""
        if self._current.get(part) == partition:
            return
        if partition is None:
            del self._current[part]
            self._changed.pop(part, None)
            self._removed[part] = None
        else:
            self._current[part] = partition
            self._changed[part] = None
            self._removed.pop(part, None)
        self._has_changes.set()

    def update_ends(self, ends: Mapping[PartitionId, EndOffsets]) -> None:
        """Apply end offsets that the broker process has already received in another message."""
        for part, offsets in ends.items():
            if part in self._current:
                self._current[part] = with_ends(self._current[part], offsets)

    async def next_changes(self) -> tuple[tuple[FollowedPartition, ...], tuple[PartitionId, ...], bool]:
        """Wait for changes. Return the changed and removed partitions, and whether no more changes are queued."""
        await self._has_changes.wait()
        parts = list(islice(self._changed, _MAX_PER_REPLY))
        for part in parts:
            del self._changed[part]
        gone, self._removed = tuple(self._removed), {}
        complete = not self._changed
        if complete:
            self._has_changes.clear()
        return tuple(self._current[part] for part in parts), gone, complete


def describe_replica(
    replica: Replica, pinned: PinnedSegments | None, ends: EndOffsets, topic_partitions: int, first_start: int = 0
) -> FollowedPartition:
    """Describe a Kafka replica for tierd's broker process, which serves it to consumers.

    *pinned* extends the replica with segments that Kafka may have deleted.
    """
    has_assigned_id = replica.kafka_topic_id != replica.id.topic_id
    start = replica.bases[0]
    if pinned is not None:
        start = contiguous_start(
            [segment for segment in pinned.closed if segment.base >= pinned.contiguous_from], start
        )
    return FollowedPartition(
        name=replica.name,
        id=replica.id,
        topic_partitions=topic_partitions,
        directories=(replica.directory,) if pinned is None else (replica.directory, pinned.directory),
        start=start,
        log_start=first_start,
        active_base=replica.bases[-1],
        high_watermark=ends.high_watermark,
        last_stable=ends.decided_to,
        leader_epoch=ends.leader_epoch,
        directory_identity=replica.identity.digest if replica.identity and has_assigned_id else None,
    )


def with_ends(partition: FollowedPartition, ends: EndOffsets) -> FollowedPartition:
    return replace(
        partition, high_watermark=ends.high_watermark, last_stable=ends.decided_to, leader_epoch=ends.leader_epoch
    )
