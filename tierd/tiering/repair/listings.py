"""Lists the objects of committed segments from the event loop, in parallel and with few requests."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, subtract, uncovered
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.segment_scans import read_window
from tierd.reader.catalog.status_queries import list_accepted_gaps
from tierd.reader.listing.folders import (
    PAGE_SEGMENTS,
    ListingGroup,
    list_intact,
    list_pages,
    plan_listings,
    split_into_rounds,
)
from tierd.remote.store import ObjectInfo
from tierd.remote.transfer.concurrency import MAX_CONCURRENCY
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.fan_out import FanOut
from tierd.tiering.context.tierer_context import TiererContext

log = logging.getLogger(__name__)

WINDOW_SEGMENTS = 6 * PAGE_SEGMENTS
"""A check of a longer range reads and lists this many segments at a time."""
_PARTITIONS_PER_YIELD = 100


@dataclass(frozen=True, slots=True)
class Listing:
    """Committed segments of one partition, and the objects that a LIST found after they were read from the catalog."""

    rows: Sequence[CatalogSegment]
    objects: Sequence[ObjectInfo]
    started_ms: int
    """Monotonic."""


async def list_segments(
    context: TiererContext, rows: Sequence[CatalogSegment], priority: Priority = Priority.METADATA
) -> Listing:
    """List the objects of *rows*, which belong to one partition and are in offset order. Raises RemoteUnavailable."""
    started_ms = context.clock.monotonic_ms()
    objects = await context.blocking(partial(list_pages, context.bucket, rows), priority) if rows else []
    return Listing(rows, objects, started_ms)


async def list_window(context: TiererContext, part: PartitionId, bases: Span) -> tuple[Listing, int]:
    """List the first live segments whose base offset is in *bases*, and return the offset at which to continue.

    Raises RemoteUnavailable.
    """
    read = partial(read_window, context.catalog, part, bases, WINDOW_SEGMENTS)
    rows, stop = await context.blocking(read, Priority.BACKGROUND)
    return await list_segments(context, _select_live(rows), Priority.BACKGROUND), stop


def _select_live(rows: Iterable[CatalogSegment]) -> list[CatalogSegment]:
    return [row for row in rows if row.state is CopyState.COPY_FINISHED and row.released_ms is None]


def read_recent_segments(context: TiererContext, part: PartitionId) -> list[CatalogSegment]:
    """Return all live segments if one request lists them, and otherwise those of the local log, in offset order.

    A segment is *live* if it is committed and not released for deletion.
    """
    if count_if_small(context, part) is not None:
        return _select_live(context.catalog.segments(part))
    view = context.views.get(part)
    return [] if view is None else _select_live(context.catalog.committed(part, view.local_start, MAX_OFFSET))


def count_if_small(context: TiererContext, part: PartitionId) -> int | None:
    """Return the number of committed segments if they are loaded and fit into one response, and otherwise None."""
    catalog = context.catalog
    return count if catalog.is_loaded(part) and (count := catalog.count_segments(part)) <= PAGE_SEGMENTS else None


@dataclass(eq=False)
class ListingPass:
    """Lists the recent segments (`read_recent_segments`) of many partitions, and passes each listing to *visit*.

    Errors of the listing and of *visit* go to *on_error*. Event loop thread only.
    """

    context: TiererContext
    fan_out: FanOut
    visit: Callable[[PartitionId, Listing], Awaitable[object]]
    on_error: Callable[[PartitionId, TierdError], None]
    priority: Priority = Priority.METADATA
    _visits: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENCY))
    """Limits the visits of all groups together, so that they do not flood the event loop or the broker."""

    async def run(self, parts: Iterable[PartitionId]) -> None:
        context = self.context
        segments: dict[PartitionId, int] = {}
        for number, part in enumerate(parts, 1):
            count = count_if_small(context, part)
            segments[part] = PAGE_SEGMENTS + 1 if count is None else count  # too many for a shared listing
            if number % _PARTITIONS_PER_YIELD == 0:
                await asyncio.sleep(0)
        others = [part for part in context.views if part not in segments] if len(segments) > 1 else []
        for groups in split_into_rounds(plan_listings(segments, others)):
            await context.bucket.transfers.for_each(groups, self._run_group)

    async def _run_group(self, group: ListingGroup) -> None:
        """Visit the group's partitions. If their shared listing fails, list each alone, so that only some may fail."""
        shared: dict[PartitionId, Listing] = {}
        if group.digits is not None:
            list_shared = partial(self._list_shared, group.parts, group.digits, shared)
            await self.fan_out.attempt(list_shared, lambda error: None)

        async def visit(part: PartitionId) -> None:
            async with self._visits:
                await self.fan_out.attempt(
                    partial(self._visit_one, part, shared.get(part)), partial(self.on_error, part)
                )

        await self.context.bucket.transfers.for_each(group.parts, visit)

    async def _visit_one(self, part: PartitionId, listing: Listing | None) -> None:
        context = self.context
        listing = listing or await list_segments(context, read_recent_segments(context, part), self.priority)
        await self.visit(part, listing)

    async def _list_shared(self, parts: Iterable[PartitionId], digits: str, shared: dict[PartitionId, Listing]) -> None:
        """List the folders of *parts* together, and add the listing of each intact partition to *shared*."""
        context = self.context
        rows = {part: read_recent_segments(context, part) for part in parts}
        started_ms = context.clock.monotonic_ms()
        intact = await context.blocking(partial(list_intact, context.bucket, digits, rows), self.priority)
        shared.update((part, Listing(rows[part], objects, started_ms)) for part, objects in intact.items())


# --- Finds the *holes* of a partition in the bucket: offsets that were uploaded, but that the catalog has no segment
# for.
#
# A segment that is lost has a catalog row or a head entry that names it. A hole remains if those are lost too, as when
# the catalog is rebuilt from an older copy of the bucket. Event loop only.
def find_log_start(context: TiererContext, row: CatalogPartition) -> int:
    """Return the offset from which the bucket should have the partition's records."""
    view = context.views.get(row.part)
    starts = [start for start in (row.log_start, view.log_start if view else None) if start is not None]
    if starts:
        return max(starts)
    oldest = context.catalog.oldest_above(row.part, 0)
    return 0 if oldest is None else oldest.base


def find_remote_holes(context: TiererContext, row: CatalogPartition) -> list[Span]:
    """Return the partition's holes, including accepted ones. Only uploaded offsets are evicted, so all those count."""
    explained = list(context.catalog.list_spans(row.part))
    uploaded_to = row.copied_to or 0
    if context.owns_logs:
        explained += context.catalog.never_uploaded.spans(row.part)
        if (view := context.views.get(row.part)) is not None:
            explained += view.lost
            uploaded_to = max(uploaded_to, view.local_start if view.is_start_known else 0)
    return list(uncovered(explained, find_log_start(context, row), uploaded_to))


def record_remote_holes(context: TiererContext, part: PartitionId) -> None:
    """Store the holes that are not accepted, so that the status shows them. Raises DiskFull.

    Those of a partition that is not loaded stay as they are.
    """
    catalog = context.catalog
    if not context.owns_logs or not catalog.is_loaded(part) or (row := catalog.partition(part)) is None:
        return
    holes = subtract(find_remote_holes(context, row), list_accepted_gaps(catalog, part))
    if holes and holes[-1][1] > (row.copied_to or 0):
        catalog.mark_head_dirty(part)  # so that the readers of the bucket report the hole too
        catalog.set_copied_to(part, holes[-1][1])
    if not catalog.holes.replace(part, holes):
        return
    for start, stop in holes:
        fields = {"partition": context.views.name_of(part), "start": start, "stop": stop}
        log.error("uploaded offsets are missing from the bucket", extra=fields)
    context.notify_broker(part)
