"""`tierd gaps` and `tierd keys` in watch mode, which also cover partitions that this broker does not lead."""

import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, covers, merge_spans
from tierd.base.text import counted, list_some
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_loader import rows_from_head
from tierd.reader.inventory.bucket_inventory import BucketInventory, HolderIndex
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.errors import ClaimLost, NotFound
from tierd.remote.format.failures import BUCKET_ERRORS
from tierd.remote.format.head_pages import Page
from tierd.remote.format.heads import Gap, Head, list_heads, list_replaced_pages, read_head, update_head
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.object_keys import HeadKey
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.command_results import (
    CommandOutcome,
    CommandResult,
    GapRow,
    MissingRange,
    accepted_row,
    find_holes,
    select_ranges,
    subtract_accepted,
    unaccepted_row,
)
from tierd.tiering.key_rotation import KeyRotation, add_key_use
from tierd.tiering.repair.gap_manager import GapManager
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.watch.repair.gap_filler import GapFiller


# --- `tierd gaps` in watch mode, which also covers partitions that another broker leads or that have no leader.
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


# --- `tierd keys` in watch mode, which also covers the displaced topics. They have no leader, so any node rotates them.
# A node cannot rotate the other partitions that it does not lead, so its result names those that still have an old key.
class WatchKeyRotation(KeyRotation):
    """The displaced segments are not in this node's catalog, so their heads are read and written directly."""

    def __init__(self, context: TiererContext, inventory: BucketInventory) -> None:
        super().__init__(context)
        self._inventory = inventory
        self._displaced: list[list[CatalogSegment]] = []
        self._rewrapped: list[CatalogSegment] = []
        """The displaced segments whose heads still name the old key."""
        self._elsewhere: Counter[str] = Counter()
        """By partition, the number of segments with an old key that only another node can rotate."""

    def _count_uses(self) -> dict[str, tuple[int, int]]:
        uses = super()._count_uses()
        for head in self._inventory.heads.values():
            if not is_displaced(head.topic, head.topic_id):
                continue
            for entry in head.read_newest_first():
                add_key_use(uses, entry.key_id, entry.stored_bytes)
        return uses

    async def _run(self, work: Callable[[str], Awaitable[CommandResult]]) -> CommandResult:
        result = await super()._run(work)
        if result.outcome is not CommandOutcome.DONE or not self._elsewhere:
            return result
        segments, names = counted(self._elsewhere.total(), "segment"), sorted(self._elsewhere)
        detail = (
            f"an old key remains on {segments} of {list_some(names)}, which this node does not lead; run the command "
            "on the other nodes too. Deleted and excluded topics keep needing their key"
        )
        return replace(result, detail=detail)

    async def _begin(self, active: str) -> None:
        read = partial(self._read_outdated, active)
        self._displaced, self._elsewhere = await self._context.blocking(read, Priority.BACKGROUND)

    async def _finish(self, active: str) -> None:
        by_partition: dict[PartitionId, list[CatalogSegment]] = {}
        while self._rewrapped:
            row = self._rewrapped.pop()
            by_partition.setdefault(row.remote.part, []).append(row)
        await self._context.bucket.transfers.for_each(
            by_partition.values(),
            lambda rows: self._context.blocking(partial(self._update_head, rows, active), Priority.BACKGROUND),
            self._inventory.count_at_once(by_partition),
        )

    def _pending(self, active: str) -> Iterator[list[CatalogSegment]]:
        yield from super()._pending(active)
        yield from self._displaced

    # --- blocking ----------------------------------------------------------------------------------------------------
    def _read_outdated(self, active: str) -> tuple[list[list[CatalogSegment]], Counter[str]]:
        """Find the segments with an old key that are not in this node's catalog.

        Return the displaced ones and the number of the others, both by partition.
        """
        bucket, catalog = self._context.bucket, self._context.catalog

        def read(key: HeadKey) -> list[CatalogSegment]:
            if catalog.partition(PartitionId(key.topic_id, key.partition)) is not None:
                return []
            try:
                stored = read_head(bucket.store, bucket.keys, key.topic, key.topic_id, key.partition)
                rows = [] if stored is None else list(rows_from_head(bucket.keys, stored.head, except_for=()))
            except CorruptFile, NotFound:
                if is_displaced(key.topic, key.topic_id):
                    raise
                return []  # its leader reports the damage, which must not stop this node's rotation
            return [row for row in rows if row.remote.key_id not in (None, active)]

        displaced, elsewhere, heads = [], Counter[str](), list(list_heads(bucket.store, bucket.keys))
        with bucket.transfers.group() as group:
            window = min(2 * group.width, self._inventory.count_at_once(key.part for key in heads))
            for key, rows in zip(heads, group.imap(read, heads, window), strict=True):
                if rows and is_displaced(key.topic, key.topic_id):
                    displaced.append(rows)
                elif rows:
                    elsewhere[f"{key.topic}-{key.partition}"] += len(rows)
        return displaced, elsewhere

    def _record_rewrap(self, row: CatalogSegment, active: str, manifest_bytes: int) -> None:
        if _is_of_displaced_topic(row):
            self._rewrapped.append(row)
        else:
            super()._record_rewrap(row, active, manifest_bytes)

    def _is_deleted(self, row: CatalogSegment) -> bool:
        if not _is_of_displaced_topic(row):
            return super()._is_deleted(row)
        bucket, remote = self._context.bucket, row.remote
        stored = read_head(bucket.store, bucket.keys, remote.topic, remote.part.topic_id, remote.part.partition)
        if stored is None or not stored.head.names(remote.segment_id):
            return True
        return remote.next_base <= min(stored.head.released_to, stored.head.stored_from)

    def _update_head(self, rows: Sequence[CatalogSegment], active: str) -> None:
        """Record the new key of *rows*, which are of one partition."""
        store, keys = self._context.bucket.store, self._context.bucket.keys
        topic, part = rows[0].remote.topic, rows[0].remote.part
        rewrapped = {row.remote.segment_id for row in rows}
        old_pages: set[Page] = set()

        def change(current: Head | None) -> Head:
            if current is None:
                raise ClaimLost(f"{topic}-{part.partition}: the partition's head has been deleted from the bucket")
            old_pages.update(current.pages)
            entries = tuple(replace(e, key_id=active) if e.segment_id in rewrapped else e for e in current.entries)
            return replace(
                current, entries=entries, incarnation=Uuid(os.urandom(16)), updated_ms=self._context.now_ms()
            )

        stored = update_head(store, keys, change, topic=topic, topic_id=part.topic_id, partition=part.partition)
        if replaced := list_replaced_pages(keys, old_pages, stored.head):
            store.delete(replaced)


def _is_of_displaced_topic(row: CatalogSegment) -> bool:
    return is_displaced(row.remote.topic, row.remote.part.topic_id)
