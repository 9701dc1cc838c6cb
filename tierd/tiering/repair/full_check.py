"""The daily check of all live segments, in steps of bounded size. The sweep's schedule drives it. Event loop only.

The sweep's listing only screens the segments. It precedes the read of their rows, and may skip folders, so it proves no
fault. Segments that look faulty, and those that it has not reached, are listed again after their rows are read. Only
that listing records anything.

A partition that is not loaded is skipped, because loading lists its segments too.
"""

from collections.abc import Iterator

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.segment_queries import MAX_OFFSET
from tierd.archive.catalog.segment_scans import iter_object_sizes
from tierd.archive.catalog.unloaded_pages import NotLoaded
from tierd.archive.listing.request_plan import PAGE_SEGMENTS
from tierd.archive.verify.object_check import find_unconfirmed_kinds
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.remote.object_keys import ObjectKind
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.fan_out import FanOut
from tierd.tiering.repair.checker import IntegrityChecker
from tierd.tiering.repair.listings import WINDOW_SEGMENTS, Listing, ListingPass, list_window
from tierd.tiering.sweep.listing_windows import ListedFolder, ListingWindow

_LOG, _INDEXES, _MANIFEST = (kind.value for kind in ObjectKind)


class FullCheck:
    """Both steps advance *checked_to*, the base offset below which each partition is checked.

    They raise RemoteUnavailable in an outage. If only one partition fails, retention repeats its check and reports it.
    """

    def __init__(self, context: TiererContext, integrity: IntegrityChecker) -> None:
        self._context = context
        self._integrity = integrity

    async def check_listed(self, window: ListingWindow, checked_to: dict[PartitionId, int]) -> None:
        """Check each partition of the *window* from where its check stands to where the listing does."""
        context = self._context
        listed: dict[PartitionId, tuple[PartitionView, ListedFolder, Span]] = {}
        for folder in window.folders:
            if folder.part is not None and (view := self._find_view(folder.part)) is not None:
                start, stop = checked_to.get(view.id, 0), MAX_OFFSET if folder.is_complete else folder.bases[1]
                if start < stop:
                    listed[view.id] = view, folder, (start, stop)

        def screen() -> dict[PartitionId, Span]:
            suspects = {part: _screen(context.catalog, *listed[part]) for part in listed}
            return {part: bases for part, bases in suspects.items() if bases is not None}

        suspects = await context.blocking(screen, Priority.BACKGROUND)
        fan_out = FanOut(context)
        await fan_out.for_each(
            suspects,
            lambda part: self._integrity.check_range(part, suspects[part]),
            lambda part, error: self._postpone(part, error, suspects[part]),
        )
        if fan_out.aborted is not None:
            raise fan_out.aborted
        checked_to.update((part, stop) for part, (_, _, (_, stop)) in listed.items())

    async def check_unlisted(self, checked_to: dict[PartitionId, int]) -> int | None:
        """Check about one window of the remaining segments and return their number, or None if none remained."""
        context = self._context
        small: list[PartitionId] = []
        count = 0
        for part in self._iter_unchecked(checked_to):
            segments = context.catalog.count_segments(part)
            if segments <= PAGE_SEGMENTS:
                small.append(part)
                count += segments
            elif not small:
                return await self._check_next_window(part, checked_to)
            if count >= WINDOW_SEGMENTS:
                break
        if not small:
            return None
        fan_out = FanOut(context)
        await ListingPass(context, fan_out, self._check, self._postpone, Priority.BACKGROUND).run(small)
        if fan_out.aborted is not None:
            raise fan_out.aborted
        checked_to.update(dict.fromkeys(small, MAX_OFFSET))
        return count

    async def _check_next_window(self, part: PartitionId, checked_to: dict[PartitionId, int]) -> int:
        start, stop, count = checked_to.get(part, 0), MAX_OFFSET, 0

        async def check() -> None:
            nonlocal stop, count
            listing, end = await list_window(self._context, part, (start, MAX_OFFSET))
            await self._check(part, listing)
            stop, count = end, len(listing.rows)

        fan_out = FanOut(self._context)
        await fan_out.attempt(check, lambda error: self._postpone(part, error, (start, MAX_OFFSET)))
        if fan_out.aborted is not None:
            raise fan_out.aborted
        checked_to[part] = stop
        return count

    async def _check(self, part: PartitionId, listing: Listing) -> None:
        if (view := self._context.views.get(part)) is not None:
            await self._integrity.check(view, listing)
            self._integrity.schedule_repairs(part)

    def _postpone(self, part: PartitionId, error: TierdError, bases: Span = (0, MAX_OFFSET)) -> None:
        if not isinstance(error, NotLoaded):
            self._integrity.request_listing(part, bases)

    def _iter_unchecked(self, checked_to: dict[PartitionId, int]) -> Iterator[PartitionId]:
        unchecked = [part for part in self._context.views if checked_to.get(part, 0) < MAX_OFFSET]
        return filter(self._find_view, unchecked)

    def _find_view(self, part: PartitionId) -> PartitionView | None:
        view = self._context.views.get(part)
        is_tiered = view is not None and view.settings.remote_storage_enable
        return view if is_tiered and self._context.catalog.is_loaded(part) else None


def _screen(catalog: Catalog, view: PartitionView, folder: ListedFolder, bases: Span) -> Span | None:
    """Return the range of those *bases* whose objects are not in *folder* as the catalog records them. Blocking."""
    sizes = {info.key: info.size for info in folder.objects}
    first, last = MAX_OFFSET, -1
    for base, stem, log_bytes, indexes_bytes, manifest_bytes in iter_object_sizes(catalog, view.id, bases):
        manifest_size = sizes.get(stem + _MANIFEST)
        has_manifest = manifest_size is not None and manifest_bytes in (0, manifest_size)
        if not has_manifest or sizes.get(stem + _LOG) != log_bytes or sizes.get(stem + _INDEXES) != indexes_bytes:
            first, last = min(first, base), base
    if bases[1] > view.local_start:  # the ETags count too while a segment can be uploaded again
        etags = {info.key: info.etag for info in folder.objects}
        for row in catalog.committed(view.id, max(bases[0], view.local_start), bases[1]):
            is_screened = row.released_ms is None and row.remote.base >= bases[0]
            if is_screened and find_unconfirmed_kinds(row, etags, is_evicting=False):
                first, last = min(first, row.remote.base), max(last, row.remote.base)
    return (first, last + 1) if first <= last else None
