"""Decides which partitions of a cut can be logged now, and first writes the metadata that they need."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.status.failures import Operation
from tierd.remote.wal.cut import Cut, PartitionUpdate
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.wal.range_reader import find_read_error


@dataclass(frozen=True, slots=True)
class Admitted:
    names: dict[Uuid, str]
    """The live topics of the cut whose topic file is in the bucket."""
    left_out: set[PartitionId]


class CutAdmission:
    """Event loop thread only."""

    def __init__(self, context: TiererContext, publisher: MetadataPublisher) -> None:
        self._context = context
        self._publisher = publisher
        self._unreadable: dict[PartitionId, str] = {}
        """The ranges of these partitions are checked before an upload. The others are read only once."""

    async def admit(self, cut: Cut) -> Admitted:
        """Raise RemoteUnavailable."""
        topic_ids = dict.fromkeys(partition.part.topic_id for partition in cut.partitions)
        topics = [found[0] for found in map(self._context.catalog.topic, topic_ids) if found is not None]
        refused = await self._publisher.write_topics()
        live = (topic for topic in topics if topic.deleted_ms is None and topic.topic_id not in refused)
        names = {topic.topic_id: topic.topic for topic in live}
        left_out = await self._select_failed(cut.partitions)
        for partition in cut.partitions:
            part = partition.part
            is_being_erased = partition.log_start < self._context.catalog.erased.of(part)
            is_allowed = part.topic_id in names and not is_being_erased
            if not is_allowed or (partition.passes_gap and not await self._publish_gaps(partition)):
                left_out.add(part)
        return Admitted(names, left_out)

    async def find_unreadable(self, partitions: Sequence[PartitionUpdate]) -> None:
        """Read *partitions* after a failed upload, so that the next one can leave out all that are still unreadable."""
        self._unreadable.update(await asyncio.to_thread(_find_read_errors, partitions))

    async def _select_failed(self, partitions: Sequence[PartitionUpdate]) -> set[PartitionId]:
        if self._unreadable:
            suspects = [partition for partition in partitions if partition.part in self._unreadable]
            self._unreadable = await asyncio.to_thread(_find_read_errors, suspects)
        errors = self._unreadable | {partition.part: partition.error for partition in partitions if partition.error}
        self._context.failures.retain(Operation.WAL, errors)
        for part, error in errors.items():
            self._context.partition_failed(Operation.WAL, TierdError(error), part)
        return set(errors)

    async def _publish_gaps(self, partition: PartitionUpdate) -> bool:
        """Return whether the head says which missing offsets are purged. A recovery reports the others as lost."""
        view = self._context.views.get(partition.part)
        if view is None or any(start < partition.logged_end for start, _ in self._context.purges.list_in(view)):
            return False
        return await self._publisher.ensure_head_current(partition.part)


def _find_read_errors(partitions: Sequence[PartitionUpdate]) -> dict[PartitionId, str]:
    return {partition.part: error for partition in partitions if (error := find_read_error(partition.ranges))}
