"""`tierd keys` in watch mode, which also covers the displaced topics. They have no leader, so any node rotates them.

A node cannot rotate the other partitions that it does not lead, so its result names those that still have an old key.
"""

import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_loader import rows_from_head
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, list_some
from tierd.remote.errors import ClaimLost, NotFound
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.head_pages import Page
from tierd.remote.metadata.heads import Head, list_heads, list_replaced_pages, read_head, update_head
from tierd.remote.object_keys import HeadKey
from tierd.remote.transfer.priority import Priority
from tierd.tiering.admin.key_rotation import KeyRotation, add_key_use
from tierd.tiering.core.context import TiererContext
from tierd.tiering.model.command_results import CommandOutcome, CommandResult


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
