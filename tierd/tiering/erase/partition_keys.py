"""Removes the records of erased keys from the objects of one partition that this daemon owns. Event loop thread only.

These are steps 4 and 5 in remote/PROTOCOLS.md, "Erasing keys". Every step can be repeated.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers, subtract
from tierd.base.text import counted, format_topic_command, printable
from tierd.reader.catalog.lost_segments import is_only_copy
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.key_index import ExcludedRanges, IndexedRange, group_index_objects
from tierd.reader.segments.log_stream import remote_batches
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.format.head_pages import segment_tag
from tierd.remote.format.key_erasures import ErasureEnd, KeyErasure
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.storage.compaction.archive_cleaner import Removal, RewrittenGroup
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.erase.own_eraser import may_be_in_flight
from tierd.tiering.erase.plan import (
    EraseTarget,
    Remainder,
    describe_offsets,
)
from tierd.tiering.erase.topic_objects import ListedObjects, TopicObjects
from tierd.tiering.retention.remote_deleter import RemoteDeleter, delete_segments
from tierd.tiering.rewrite.plan import Obstacle
from tierd.tiering.rewrite.replacement import Download, RewriteTotals
from tierd.tiering.rewrite.rewriter import Rewriter


@dataclass(slots=True, kw_only=True)
class PartitionErasure:
    """One attempt to erase the keys from one partition."""

    erasure: KeyErasure
    end: ErasureEnd
    keys: ErasedKeys
    """Those of all erasures, because an upload must have none of them."""
    has_keys: dict[Uuid, bool]
    """What is known of each segment. It outlives the attempt, so that a retry downloads nothing twice."""
    clean_index: set[str] = field(default_factory=set)
    """The objects of the key index that have none of the keys."""
    totals: RewriteTotals = field(default_factory=RewriteTotals)
    remainders: list[Remainder] = field(default_factory=list)
    is_settled: bool = True

    def add_remainder(self, detail: str, until_ms: int | None = None) -> None:
        self.remainders.append(Remainder.not_rewritten(self.erasure.topic, self.end.part, detail, until_ms))


@dataclass(frozen=True, slots=True)
class PartitionKeyEraser:
    """Methods raise TierdError and OSError."""

    context: TiererContext
    rewriter: Rewriter
    deleter: RemoteDeleter
    require_owned: Callable[[PartitionId], Awaitable[None]]
    """Asks the bucket, and raises if another writer may have added objects to the partition."""
    erase_expired: Callable[[PartitionErasure, int], Awaitable[None]]
    """Ends the delete delay of the offsets below the given one, which no consumer can read any more."""

    async def erase(self, run: PartitionErasure, objects: TopicObjects, plain_keys: Sequence[bytes] = ()) -> None:
        """Call it in an exclusive session of the replacer, with the partition's pages loaded."""
        context, part, stop = self.context, run.end.part, run.end.stop
        if part in context.views and context.catalog.partition(part) is not None:
            await self.deleter.check_range(part, (0, stop))  # the replaced segments are about to be deleted
        if plain_keys:
            await context.blocking(partial(self._consult_index, run, plain_keys), Priority.BULK)
        try:
            await self._erase_segments(run)
        except (CorruptFile, KeyMissing, NotFound) as error:
            run.add_remainder(f"a segment cannot be read: {printable(str(error))}")
        await self._delete_unused(run, objects)
        run.remainders += await context.blocking(partial(objects.erase_index, part, stop, run.clean_index))

    def _list_suspects(self, run: PartitionErasure) -> list[CatalogSegment]:
        """Return the committed segments that may have the keys. Blocking."""
        rows = self.context.catalog.segments(run.end.part, CopyState.COPY_FINISHED)
        below = (row for row in rows if row.remote.base < run.end.stop and row.remote.size_bytes)
        return [row for row in below if run.has_keys.get(row.remote.segment_id, True)]

    def _consult_index(self, run: PartitionErasure, plain_keys: Sequence[bytes]) -> None:
        """Note the segments and the index objects that have none of the keys. Blocking."""
        excluded, clean_index = search_index(self.context.bucket, run.erasure.topic, run.end.part, plain_keys)
        run.clean_index |= clean_index
        for remote in (row.remote for row in self._list_suspects(run)):
            if excluded.covers(remote.base, remote.base + 1, segment_tag(remote)):
                run.has_keys[remote.segment_id] = False

    async def _erase_segments(self, run: PartitionErasure) -> None:
        """Rewrite the live segments, delete the expired ones that have the keys, and report the others."""
        context, part = self.context, run.end.part
        rows = await asyncio.to_thread(self._list_suspects, run)
        view, live = context.views.get(part), [row for row in rows if row.released_ms is None]
        if view is not None and live and (waiting := self.rewriter.find_wait(view)) is not None:
            run.add_remainder(f"its segments cannot be rewritten now: {waiting}")
        elif view is not None:
            await self._rewrite(run, view, live)
        unserved = [row for row in rows if view is None or row.released_ms is not None]
        if not (found := await self._select_with_keys(run, unserved)):
            return
        is_deleted = context.catalog.is_topic_deleted(part.topic_id) and not context.options.has_source
        released = self.deleter.canceller.select_unretained(row for row in found if row.released_ms is not None)
        expired = found if is_deleted else [row for row in released if not row.is_kept]
        if expired:
            await self.erase_expired(run, max(row.remote.next_base for row in expired))
        if kept := [row for row in found if row not in expired]:
            command = format_topic_command("erase", str(EraseTarget(run.erasure.topic, part.topic_id)))
            remedy = command if view is None else "`tierd erase --before`"
            offsets = describe_offsets(kept[0].remote.base, kept[-1].remote.next_base)
            run.add_remainder(f"{offsets} have the keys, but are in no log that tierd writes; erase them with {remedy}")

    async def _rewrite(self, run: PartitionErasure, view: PartitionView, rows: Sequence[CatalogSegment]) -> None:
        replacer = self.rewriter.replacer
        skipped = {item.start: item for item in await replacer.inspect(rows)}
        groups = [[row] for row in rows if row.remote.base not in skipped]

        async def clean(number: int, download: Download) -> tuple[RewrittenGroup, Removal]:
            result, removal = await replacer.clean(view, download, run.keys)
            run.has_keys[groups[number][0].remote.segment_id] = result.is_changed
            return result, removal

        await replacer.rewrite_each(view, groups, clean, run.totals)
        bases = {row.remote.base for (row,) in groups}
        for row in await asyncio.to_thread(self._list_suspects, run):
            if row.remote.base in bases:
                run.has_keys.setdefault(row.remote.segment_id, False)  # the new segments
        fixed = [row for row in rows if row.remote.base in skipped]
        locked = [row for row in fixed if skipped[row.remote.base].obstacle is not Obstacle.COLD]
        cold = [row for row in fixed if skipped[row.remote.base].obstacle is Obstacle.COLD]
        for found, verb in ((await self._select_with_keys(run, locked), "have"), (cold, "may have")):
            if found:
                last = skipped[found[-1].remote.base]
                offsets = f"{describe_offsets(found[0].remote.base, last.stop)} {verb} the keys"
                detail = f"{offsets} in {counted(len(found), 'segment')} that cannot be rewritten: {last.detail}"
                run.add_remainder(detail, last.until_ms)

    async def _select_with_keys(self, run: PartitionErasure, rows: Sequence[CatalogSegment]) -> list[CatalogSegment]:
        """Return those of *rows* that have the keys, or that are in a cold storage class."""
        context = self.context

        for row in (row for row in rows if row.remote.segment_id not in run.has_keys):
            with suppress(ObjectArchived):
                search = partial(has_keys, context.bucket, row.remote, run.keys)
                run.has_keys[row.remote.segment_id] = await context.blocking(search, Priority.BACKGROUND)
        return [row for row in rows if run.has_keys.get(row.remote.segment_id, True)]

    def _list_replaceable(self, part: PartitionId) -> list[Span]:
        """Return the offsets that are deleted or in an intact segment, so that no other object is needed for them."""
        context, row = self.context, self.context.catalog.partition(part)
        if context.catalog.is_topic_deleted(part.topic_id):
            return [(0, MAX_OFFSET)]
        deleted = 0, 0 if row is None else row.log_start or 0
        return subtract([deleted, *context.catalog.list_spans(part)], context.losses.ranges(part))

    async def _delete_unused(self, run: PartitionErasure, objects: TopicObjects) -> None:
        """Delete all objects and versions of the segments that are not committed, unless they are the only copy."""
        context, catalog, part = self.context, self.context.catalog, run.end.part
        if catalog.read_rewrites(part).has_rewritten and not catalog.is_topic_deleted(part.topic_id):
            await self.rewriter.replacer.publish_head(part)
        replaceable = self._list_replaceable(part)

        def is_selected(name: SegmentName) -> bool:
            return name.base < run.end.stop or name.segment_id in run.end.strays

        def read() -> tuple[ListedObjects, list[CatalogSegment], list[CatalogSegment]]:
            listed = objects.scan(part, is_selected)
            # The catalog is read after the listing, because an upload creates its row before any object.
            rows = [row for row in catalog.segments(part) if is_selected(row.remote.name)]
            started = (row for row in rows if row.state is CopyState.DELETE_STARTED)
            return listed, rows, [row for row in started if not is_only_copy(catalog, row)]

        listed, rows, unused = await context.blocking(read, Priority.BULK)
        await self.require_owned(part)  # afterwards, so that no listed object is of a later owner
        now_ms = context.now_ms()
        due = [row for row in unused if row.is_superseded or not may_be_in_flight(context, row, now_ms)]
        known = {row.remote.segment_id for row in rows}
        unknown = {name for name in listed.names.values() if name.segment_id not in known}
        stored = {listed.names[key] for key in listed.current}
        # An upload after the remote end offset that has no manifest never counted, so nothing was released for it.
        end, keys = catalog.copied_to(part), context.bucket.keys
        stored = {
            name for name in stored if name.base < end or keys.segment(name, ObjectKind.MANIFEST) in listed.current
        }
        needed = {name for name in unknown & stored if not covers(replaceable, name.base, name.base + 1)}
        doomed = {row.remote.segment_id for row in unused} | {name.segment_id for name in unknown - needed}
        run.is_settled &= len(due) == len(unused)

        def delete() -> list[Remainder]:
            delete_segments(context.bucket, catalog, context.refusals, due, now_ms=now_ms)
            return objects.erase_segments(part, 0, doomed, ()) if doomed else []

        run.remainders += await context.blocking(delete, Priority.BULK)
        if kept := len(needed) + sum(row.state is CopyState.DELETE_STARTED for row in rows) - len(unused):
            what = counted(kept, "superseded or incomplete segment")
            run.add_remainder(f"{what} may have the keys, and the only copy of other records; see `tierd gaps list`")


def has_keys(bucket: Bucket, segment: RemoteSegment, keys: ErasedKeys) -> bool:
    """Download the segment, and return whether it has a record that *keys* select. Blocking."""
    with remote_batches(bucket, segment) as batches:
        return any(keys.are_in(batch, header, segment.log_key) for _, header, batch in batches)


def search_index(
    bucket: Bucket, topic: str, part: PartitionId, plain_keys: Sequence[bytes]
) -> tuple[ExcludedRanges, set[str]]:
    """Return the ranges and the objects of the partition's key index that have none of the keys. Blocking."""
    listed = bucket.store.list(bucket.keys.index_prefix(topic, part.topic_id, part.partition))
    without_keys: list[IndexedRange] = []
    clean_index: set[str] = set()
    for source in group_index_objects(bucket.keys, listed)[part.partition]:
        with suppress(CorruptFile, KeyMissing, NotFound, ObjectArchived):  # it then excludes nothing
            if (header := source.read_header(bucket)) is not None:
                found = source.find_any(bucket, header, plain_keys)
                without_keys += (item for number, item in enumerate(header.ranges) if number not in found)
                if not found:
                    clean_index.add(source.key)
    return ExcludedRanges(without_keys), clean_index
