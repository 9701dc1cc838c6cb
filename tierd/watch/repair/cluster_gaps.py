"""`tierd gaps` in watch mode, which also covers partitions that another broker leads or that have no leader."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.inventory.holder_index import HolderIndex
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span, covers, merge_spans
from tierd.remote.metadata.heads import Gap, read_head
from tierd.remote.status.failures import BUCKET_ERRORS
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.model.gap_rows import (
    GapRow,
    MissingRange,
    accepted_row,
    find_holes,
    select_ranges,
    subtract_accepted,
    unaccepted_row,
)
from tierd.tiering.repair.gap_manager import GapManager
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.watch.repair.gap_filler import GapFiller


class ClusterGaps(GapManager):
    """Lists and accepts gaps (lost offset ranges) in watch mode. Event loop only.

    For partitions that this broker does not lead, it uses their metadata (heads) from the last bucket scan.
    """

    def __init__(
        self,
        context: TiererContext,
        scheduler: UploadScheduler,
        publisher: MetadataPublisher,
        inventory: BucketInventory,
        filler: Callable[[TopicPartition, PartitionId], GapFiller],
        on_accepted: Callable[[], None],
    ) -> None:
        super().__init__(context, scheduler, publisher)
        self._inventory = inventory
        self._filler = filler
        self._on_accepted = on_accepted

    async def list_gaps(self) -> tuple[GapRow, ...]:
        return await self._with_holders(await self._list_by_partition())

    async def list_losses(
        self, list_pinned: Callable[[PartitionId], Iterable[Span]]
    ) -> list[tuple[PartitionId, GapRow]]:
        """Return the gaps of the led and the deleted partitions, unless they are accepted or a node holds them.

        The catalog does not show what was filled from pins until the partition is loaded again.
        """
        rows = []
        for row in self._live_partitions():
            for lost in subtract_accepted(self._missing(row), self._all_accepted(row.part, ())):
                head = self._inventory.heads.get(row.part)
                elsewhere = merge_spans((*list_pinned(row.part), *(() if head is None else head.spans)))
                if not covers(elsewhere, lost.start, lost.stop):
                    rows.append((row.part, unaccepted_row(row.topic, row.part.partition, lost)))
        for part, head in await self._reload_deleted_heads():
            pinned = merge_spans(list_pinned(part))
            unpinned = (lost for lost in _open_gaps(head) if not covers(pinned, lost.start, lost.stop))
            rows += [(part, unaccepted_row(head.topic, head.partition, lost)) for lost in unpinned]
        with_holders = zip(rows, await self._with_holders(rows), strict=True)
        return [(part, row) for (part, _), row in with_holders if not row.held_by]

    async def _reload_deleted_heads(self) -> list[tuple[PartitionId, HeadSummary]]:
        """Return the heads of the deleted partitions with a gap, which may have been accepted since the last scan."""
        bucket = self._context.bucket
        heads = {part: head for part, head in self._unled_heads() if head.ended_at is not None and _open_gaps(head)}

        async def reload(part: PartitionId) -> None:
            name = heads[part].topic, part.topic_id, part.partition
            read = partial(read_head, bucket.store, bucket.keys, *name, omits=lambda page: True)
            if (stored := await self._context.blocking(read)) is not None:
                heads[part] = replace(heads[part], gaps=stored.head.gaps)

        with suppress(*BUCKET_ERRORS):
            await bucket.transfers.for_each(list(heads), reload)
        return list(heads.items())

    async def _list_by_partition(self, topic: str | None = None) -> list[tuple[PartitionId, GapRow]]:
        rows = await super()._list_by_partition(topic)
        for part, head in self._unled_heads(topic):
            rows += [(part, accepted_row(head.topic, head.partition, gap)) for gap in head.gaps]
            rows += [(part, unaccepted_row(head.topic, head.partition, span)) for span in _open_gaps(head)]
        return rows

    async def accept(
        self, topic: str, partition: int, start: int | None, stop: int | None, *, who: str, why: str, dry: bool
    ) -> tuple[GapRow, ...]:
        found = [
            (part, head) for part, head in self._unled_heads(topic) if head.partition == partition and _open_gaps(head)
        ]
        if not found:
            part = self._find_partition(topic, partition).part
            rows = await super().accept(topic, partition, start, stop, who=who, why=why, dry=dry)
            self._on_accepted()
            return await self._with_holders([(part, row) for row in rows])
        part, head = found[0]  # topics that shared a name are handled one per call
        return await self._accept_unled(part, head, start, stop, who=who, why=why, dry=dry)

    async def _accept_partition(self, part: PartitionId, *, who: str, why: str, dry: bool) -> tuple[GapRow, ...]:
        if not self._context.ownership.owns(part) and (head := self._inventory.heads.get(part)) is not None:
            return await self._accept_unled(part, head, None, None, who=who, why=why, dry=dry)
        rows = await super()._accept_partition(part, who=who, why=why, dry=dry)
        self._on_accepted()
        return await self._with_holders([(part, row) for row in rows])

    async def _accept_unled(
        self,
        part: PartitionId,
        head: HeadSummary,
        start: int | None,
        stop: int | None,
        *,
        who: str,
        why: str,
        dry: bool,
    ) -> tuple[GapRow, ...]:
        name, now_ms = TopicPartition(head.topic, head.partition), self._context.clock.now_ms()
        missing = select_ranges(_open_gaps(head), start, stop, str(name))
        gaps = [Gap(start=span.start, stop=span.stop, reason=why, who=who, accepted_ms=now_ms) for span in missing]
        if not dry:
            await self._context.blocking(lambda: self._filler(name, part).record(gaps))
            self._on_accepted()
        return await self._with_holders([(part, accepted_row(head.topic, head.partition, gap)) for gap in gaps])

    async def _with_holders(self, rows: Sequence[tuple[PartitionId, GapRow]]) -> tuple[GapRow, ...]:
        """Add the nodes that hold the offsets. If the node reports cannot be read, the last scan's result is used."""
        if not rows:
            return ()
        try:
            index = await self._context.blocking(partial(HolderIndex.load, self._context.bucket))
        except BUCKET_ERRORS:
            index = self._inventory.holders
        return tuple(replace(row, held_by=index.find(part, row.start, row.stop)) for part, row in rows)

    def _unled_heads(self, topic: str | None = None) -> Iterator[tuple[PartitionId, HeadSummary]]:
        """Yield the heads of the partitions that this node does not own.

        *topic* may be `NAME.TOPIC_ID`, which is how `tierd status` names an earlier topic.
        """
        for part, head in self._inventory.heads.items():
            is_selected = topic in (None, head.topic, f"{head.topic}.{part.topic_id}")
            if is_selected and not self._context.ownership.owns(part):
                yield part, head


def _open_gaps(head: HeadSummary) -> list[MissingRange]:
    return subtract_accepted(find_holes(head.spans, head.log_start, head.copied_to or 0), head.gaps)
