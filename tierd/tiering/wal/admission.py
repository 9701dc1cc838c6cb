"""Decides which partitions of a cut can be logged now, and first writes the metadata that a recovery of them needs.

A partition that is left out does not fail the cut. Its `logged_end` stays, nothing more is acknowledged for it as being
in the bucket, and the broker offers it again. It is left out if:

- its topic is deleted, or the topic's file could not be written to the bucket,
- an erasure has passed the log start offset of the cut, whose batches may therefore include erased records,
- its local files cannot be read, or
- it passes a gap in the local log, or an empty segment, that the partition's head in the bucket does not describe yet.
  Readers would take these offsets for damage to the WAL.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.status.failures import Operation
from tierd.remote.wal.cut import Cut, PartitionUpdate
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.model.options import COMMIT_WITHIN_MS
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
        names = await self._publish_topics(cut)
        left_out = await self._select_unreadable(cut.partitions)
        for partition in cut.partitions:
            part = partition.part
            is_being_erased = partition.log_start < self._context.catalog.erased.of(part)
            if part.topic_id not in names or is_being_erased:
                left_out.add(part)
            elif partition.passes_gap or partition.skips_uploaded:
                publish = self._publish_gaps if partition.passes_gap else self._publish_empty_segment
                if not await publish(partition):
                    left_out.add(part)
        return Admitted(names, left_out)

    async def _publish_topics(self, cut: Cut) -> dict[Uuid, str]:
        """Write the changed topic files, and return the names of the cut's live topics that have one."""
        topic_ids = dict.fromkeys(partition.part.topic_id for partition in cut.partitions)
        topics = [found[0] for found in map(self._context.catalog.topic, topic_ids) if found is not None]
        refused = await self._publisher.write_topics()
        live = (topic for topic in topics if topic.deleted_ms is None and topic.topic_id not in refused)
        return {topic.topic_id: topic.topic for topic in live}

    async def find_unreadable(self, partitions: Sequence[PartitionUpdate]) -> None:
        """Read *partitions* after a failed upload, so that the next one can leave out all that are still unreadable."""
        self._unreadable.update(await asyncio.to_thread(_find_read_errors, partitions))

    async def _select_unreadable(self, partitions: Sequence[PartitionUpdate]) -> set[PartitionId]:
        """Report and return the partitions that the broker could not read, or that are still unreadable here."""
        if self._unreadable:
            suspects = [partition for partition in partitions if partition.part in self._unreadable]
            self._unreadable = await asyncio.to_thread(_find_read_errors, suspects)
        errors = self._unreadable | {partition.part: partition.error for partition in partitions if partition.error}
        unreadable = set(errors)
        for deleted in (partition.part for partition in partitions if partition.is_deleted):
            del errors[deleted]
        self._context.failures.retain(Operation.WAL, errors)
        for part, error in errors.items():
            self._context.partition_failed(Operation.WAL, TierdError(error), part)
        return unreadable

    async def _publish_gaps(self, partition: PartitionUpdate) -> bool:
        """Record which missing offsets are lost or purged, and return whether that has succeeded.

        A new gap does not make the head dirty until the uploads reach it, so a clean head is written too.
        """
        view = self._context.views.get(partition.part)
        if view is None or any(start < partition.logged_end for start, _ in self._context.purges.list_in(view)):
            return False
        if not await self._context.ownership.verify(COMMIT_WITHIN_MS):
            return False
        return await self._publisher.write_heads([partition.part])

    async def _publish_empty_segment(self, partition: PartitionUpdate) -> bool:
        """Return whether the bucket shows the uploaded end. An empty segment has no objects; only the head has it."""
        last = self._context.catalog.last(partition.part)
        return last is None or bool(last.remote.size_bytes) or await self._publisher.ensure_head_current(partition.part)


def _find_read_errors(partitions: Sequence[PartitionUpdate]) -> dict[PartitionId, str]:
    return {partition.part: error for partition in partitions if (error := find_read_error(partition.ranges))}
