"""Writes transaction markers (commit or abort) to user topics and to `__consumer_offsets`."""

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import TopicPartition
from tierd.broker.common.error_codes import error_code_for
from tierd.broker.common.ports import RemoteTier, is_fenced
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.group_commit import GroupCommitter
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.ports import Marker
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.storage.errors import AppendRefused, StorageFailed
from tierd.wire.errors import ErrorCode

log = logging.getLogger(__name__)

_MARKERS_PER_YIELD = 64


class PendingOffsetCommits(Protocol):
    """The group coordinator's side of transactions that commit offsets."""

    async def ready(self, partition: int) -> bool:
        """Load the partition of `__consumer_offsets` if necessary. Return False if that is not possible now."""

    def ended(self, partition: int, producer_id: int, *, commit: bool) -> None:
        """Called after the marker is written: make the transaction's offsets visible, or discard them."""


class MarkerWriter:
    """Appends commit and abort markers to partitions, implementing `MarkerChannel`. Event loop thread only."""

    def __init__(
        self,
        partitions: PartitionManager,
        tier: RemoteTier | None,
        clock: Clock,
        commits: GroupCommitter,
        offsets: PendingOffsetCommits,
        *,
        appended: Callable[[Partition], None],
    ) -> None:
        self._partitions = partitions
        self._tier = tier
        self._clock = clock
        self._commits = commits
        self._offsets = offsets
        self._appended = appended

    async def write(self, marker: Marker, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, ErrorCode]:
        """Append *marker* to each partition, wait for any required flush, and return the error codes."""
        codes: dict[TopicPartition, ErrorCode] = {}
        flushes: list[tuple[TopicPartition, Awaitable[None]]] = []
        async for name in iter_yielding(partitions, _MARKERS_PER_YIELD):
            if name.topic == OFFSETS_TOPIC and not await self._offsets.ready(name.partition):
                codes[name] = ErrorCode.NOT_LEADER_OR_FOLLOWER  # As in Kafka while the groups are loading.
                continue
            codes[name], durable = self._append(name, marker)
            if durable is not None:
                flushes.append((name, durable))
        for name, durable in flushes:
            try:
                await durable
            except StorageFailed as error:
                codes[name] = error_code_for(error)
        return codes

    def _append(self, name: TopicPartition, marker: Marker) -> tuple[ErrorCode, Awaitable[None] | None]:
        """Return the error code, and a flush to await if the topic's settings require one."""
        partition = self._partitions.get(name.topic, name.partition)
        if partition is None:
            return self._partitions.missing_error(name.topic, name.partition), None
        if partition.tiered and is_fenced(self._tier):
            return ErrorCode.KAFKA_STORAGE_ERROR, None
        local_log = partition.log
        try:
            wrote = local_log.end_transaction(
                *marker[:3],
                commit=marker.commit,
                now_ms=self._clock.now_ms(),
                raised=marker.epoch_bumped,
                decided=marker.from_local_coordinator,
            )
        except AppendRefused as error:
            log.warning("cannot write transaction marker", extra={"partition": str(partition), "why": str(error)})
            return error_code_for(error), None
        except (TierdError, OSError) as error:
            return self._partitions.handle_error(partition, error, "cannot write transaction marker"), None
        if wrote and name.topic == OFFSETS_TOPIC:
            self._offsets.ended(name.partition, marker.producer_id, commit=marker.commit)
        if wrote:
            self._appended(partition)
        return ErrorCode.NONE, self._commits.wait(partition) if local_log.commits and local_log.commit_due else None
