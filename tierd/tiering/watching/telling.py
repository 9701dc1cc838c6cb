"""What the broker's process is told of Kafka's partitions on this disk: only what has changed. Loop thread only."""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from tierd.base.ids import PartitionId
from tierd.storage.view import FollowedPartition
from tierd.tiering.watching.values import Ends, Replica, Stock, joined_from

_AT_ONCE = 500
"""Partitions in one answer."""


@dataclass(slots=True)
class Telling:
    """`tell` what is there now, `moved` ends in between; `news` waits for a difference."""

    _now: dict[PartitionId, FollowedPartition] = field(default_factory=dict)
    _changed: dict[PartitionId, None] = field(default_factory=dict)
    _gone: dict[PartitionId, None] = field(default_factory=dict)
    _some: asyncio.Event = field(default_factory=asyncio.Event)

    def tell(self, partitions: Iterable[FollowedPartition]) -> None:
        """All that lie here now."""
        now = {one.id: one for one in partitions}
        for part in self._now.keys() - now.keys():
            self._changed.pop(part, None)
            self._gone[part] = None
        for part, one in now.items():
            if self._now.get(part) != one:
                self._changed[part] = None
                self._gone.pop(part, None)
        self._now = now
        if self._changed or self._gone:
            self._some.set()

    def moved(self, ends: Mapping[PartitionId, Ends]) -> None:
        """The broker has been told these in another way."""
        for part, one in ends.items():
            if part in self._now:
                self._now[part] = with_ends(self._now[part], one)

    async def news(self) -> tuple[tuple[FollowedPartition, ...], tuple[PartitionId, ...], bool]:
        """What has changed, what has gone, and whether that is all; waits until there is any."""
        await self._some.wait()
        parts = list(self._changed)[:_AT_ONCE]
        for part in parts:
            del self._changed[part]
        gone, self._gone = tuple(self._gone), {}
        complete = not self._changed
        if complete:
            self._some.clear()
        return tuple(self._now[part] for part in parts), gone, complete


def followed(replica: Replica, stock: Stock | None, ends: Ends, topic_partitions: int) -> FollowedPartition:
    """*stock*: what is kept of it, if only because Kafka deletes it."""
    has_assigned_id = replica.kafka_topic_id != replica.id.topic_id
    return FollowedPartition(
        name=replica.name,
        id=replica.id,
        topic_partitions=topic_partitions,
        directories=(replica.directory,) if stock is None else (replica.directory, stock.directory),
        start=replica.bases[0] if stock is None else joined_from(stock.closed, replica.bases[0]),
        active_base=replica.bases[-1],
        high_watermark=ends.high_watermark,
        last_stable=ends.last_stable,
        leader_epoch=ends.leader_epoch,
        directory_identity=replica.identity.digest if replica.identity and has_assigned_id else None,
    )


def with_ends(one: FollowedPartition, ends: Ends) -> FollowedPartition:
    return replace(
        one, high_watermark=ends.high_watermark, last_stable=ends.last_stable, leader_epoch=ends.leader_epoch
    )
