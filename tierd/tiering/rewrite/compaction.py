"""Compacts the archived segments of one partition, as the local log's cleaner compacts the local ones.

A pass maps the keys of the dirty segments, and then rewrites every segment below the end of that map. Two things must
never happen:

- A record is removed in favor of one that a recovery does not return. So only a committed record supersedes, and only
  if it and its marker are in archived segments from before the recovery point.
- A tombstone or a marker is removed while a reader can still get what it hides. So it stays until a `CleanMark` covers
  it and is *settled*: older than `delete.retention.ms`, and than the delay after which replaced objects are deleted.

Segments that cannot be rewritten keep their superseded records. No mark passes them, and once they can be rewritten,
the keys after the last complete pass are mapped again. Event loop thread only.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise

from tierd.base.offset_ranges import Span, intersect, merge_spans
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.segments.segment_objects import IndexKind, SegmentObjects
from tierd.reader.segments.transactions import is_markerless
from tierd.remote.format.rewrites import RewriteState, find_settled_end
from tierd.storage.compaction.archive_cleaner import ArchiveCompaction, Removal, RemoveSuperseded, RewrittenGroup
from tierd.storage.compaction.job import find_settled_before_ms
from tierd.storage.format.indexes import AbortedEntry, parse_txn_index
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.rewrite.plan import (
    MAX_GROUP_BYTES,
    Group,
    GroupLimits,
    Obstacle,
    SkippedRange,
    group_segments,
    measure,
)
from tierd.tiering.rewrite.replacement import Download, RewriteTotals, SegmentReplacer

_UNKNOWN_OUTCOME = "they have lost offsets, or a transaction whose outcome is not in the archive"


@dataclass(slots=True, kw_only=True)
class CompactionPass:
    """One pass over the offsets below *stop*. Run it once, in a session of the *replacer*."""

    context: TiererContext
    replacer: SegmentReplacer
    map_lock: asyncio.Lock
    """Held while the pass uses the offset map. The next partition can begin during the last uploads."""
    view: PartitionView
    limits: GroupLimits
    stop: int
    is_forced: bool
    """Whether it also runs without new keys, to remove tombstones and markers."""
    totals: RewriteTotals
    report: Callable[[int], None]
    """Receives the size of the segments that either pass has finished."""
    skipped: list[SkippedRange] = field(default_factory=list)
    _holding_markerless: list[CatalogSegment] = field(default_factory=list)
    """The segments with an index entry that has no marker, which the cleaner would drop."""

    async def run(self) -> bool:
        """Return whether another pass has more to do. Raises TierdError, OSError and NotLoaded."""
        catalog, view = self.context.catalog, self.view
        state = catalog.read_rewrites(view.id)
        rows = await asyncio.to_thread(catalog.committed, view.id, view.log_start, self.stop)
        rows = [row for row in rows if row.released_ms is None and row.remote.base >= state.protected_end]
        self.skipped = await self.replacer.inspect(rows)
        readable, aborted = await self._select_decided(rows)
        fixed = {item.start for item in self.skipped}
        rewritable = [row for row in readable if row.remote.base not in fixed]
        if not measure(rewritable) or not (self.is_forced or readable[-1].remote.next_base > state.cleaned_to):
            return False

        # Each segment below `complete_end` is rewritten, so the pass can complete the keys up to there.
        complete_end = _find_first_hole(rewritable, view.log_start)
        first_dirty = state.complete_to if complete_end > max(state.complete_to, view.log_start) else state.cleaned_to
        first_dirty = max(first_dirty, rewritable[0].remote.base)
        async with AsyncExitStack() as using_map:
            await using_map.enter_async_context(self.map_lock)
            dirty = [row for row in rewritable if row.remote.next_base > first_dirty]
            await using_map.enter_async_context(self.replacer.keeping(dirty))
            mapped_to = await self._map_keys(readable, first_dirty, aborted)
            await self._rewrite([row for row in rewritable if row.remote.base < mapped_to], state, using_map)

        def advance(old: RewriteState) -> RewriteState:
            is_complete = first_dirty <= max(old.complete_to, rewritable[0].remote.base)
            complete_to = max(old.complete_to, min(mapped_to, complete_end)) if is_complete else old.complete_to
            return replace(old, cleaned_to=max(old.cleaned_to, mapped_to), complete_to=complete_to)

        await asyncio.to_thread(catalog.update_rewrites, view.id, advance)
        return first_dirty < mapped_to < readable[-1].remote.next_base

    async def _select_decided(self, rows: Sequence[CatalogSegment]) -> tuple[list[CatalogSegment], list[AbortedEntry]]:
        """Return the readable *rows* in which the outcome of every transaction is known, and the aborted ones."""
        cold = {item.start for item in self.skipped if item.obstacle is Obstacle.COLD}
        warm = [row for row in rows if row.remote.base not in cold]
        whole = [row for row in warm if not intersect(self.limits.lost, row.remote.base, row.remote.next_base)]
        aborted = await self._read_aborted(whole)
        undecided = [(entry.first_offset, entry.marker_offset + 1) for entry in aborted if is_markerless(entry)]
        undecided += [(row.remote.base, row.remote.next_base) for row in self._holding_markerless]
        pending_from = self.stop
        for stretch in _split_at_holes(whole):
            span = await self._find_open(stretch)
            if span[1] == rows[-1].remote.next_base:
                pending_from = span[0]  # their markers come with later segments
            elif span[0] < span[1]:
                undecided.append(span)
        undecided = merge_spans([*undecided, *self.limits.lost])
        decided = []
        for row in warm:
            if intersect(undecided, row.remote.base, row.remote.next_base):
                self.skipped.append(SkippedRange.of(row, Obstacle.UNKNOWN_OUTCOME, _UNKNOWN_OUTCOME))
            elif row.remote.next_base <= pending_from:
                decided.append(row)
        return decided, aborted

    async def _read_aborted(self, rows: Sequence[CatalogSegment]) -> list[AbortedEntry]:
        aborted: list[AbortedEntry] = []

        async def read(row: CatalogSegment) -> None:
            objects = SegmentObjects(self.context.bucket, row.remote)
            entries = await self.replacer.read(row, partial(objects.index, IndexKind.TRANSACTION, parse_txn_index))
            aborted.extend(entries)
            if any(map(is_markerless, entries)):
                self._holding_markerless.append(row)

        indexed = (row for row in rows if row.remote.layout.transaction is not None)
        await self.context.bucket.transfers.for_each(indexed, read)
        return sorted(aborted, key=lambda entry: entry.marker_offset)

    async def _find_open(self, stretch: Sequence[CatalogSegment]) -> Span:
        """Return the offsets at the end of *stretch* from the first transaction on that it does not end."""
        end = stretch[-1].remote.next_base
        last = next((row for row in reversed(stretch) if row.remote.size_bytes), None)
        if last is None:
            return end, end
        if not last.remote.has_snapshot:
            return stretch[0].remote.base, end
        objects = SegmentObjects(self.context.bucket, last.remote)
        producers = await self.replacer.read(last, partial(objects.index, IndexKind.PRODUCERS, parse_snapshot))
        return min((first_offset for first_offset, _ in open_transactions(producers)), default=end), end

    async def _map_keys(self, rows: Sequence[CatalogSegment], first_dirty: int, aborted: Sequence[AbortedEntry]) -> int:
        """Fill the offset map from *first_dirty* on, and return where it ends."""
        context, host, mapped_to = self.context, self.replacer.host, first_dirty
        compaction = ArchiveCompaction(
            first_dirty=first_dirty,
            memory_bytes=context.options.cleaner.memory_bytes,
            aborted=tuple(aborted),
            now_ms=context.clock_guard.check().now_ms,
            delete_retention_ms=self.view.settings.delete_retention_ms,
        )
        await host.begin_compaction(compaction)
        dirty = [row for row in rows if row.remote.next_base > first_dirty]
        groups = list(group_segments(dirty, replace(self.limits, window_ms=None, max_bytes=MAX_GROUP_BYTES)))
        skips, is_full = _list_skips(groups, dirty), False

        async def map_group(number: int, download: Download) -> bool:
            nonlocal mapped_to, is_full
            mapped_to = await host.map_keys(download.describe(follows_skipped=skips[number]))
            is_full = mapped_to < download.rows[-1].remote.next_base
            self.report(measure(download.rows))
            return not is_full

        await self.replacer.visit_each(groups, map_group)
        return mapped_to if is_full else max(first_dirty, rows[-1].remote.next_base)

    async def _rewrite(self, rows: Sequence[CatalogSegment], state: RewriteState, using_map: AsyncExitStack) -> None:
        view = self.view
        settled_before_ms = find_settled_before_ms(view.settings, self.context.clock_guard)
        # A marker looks needless if the records of its transaction are in a segment that the pass does not read.
        keep_from = min(find_settled_end(state.marks, settled_before_ms), _find_first_hole(rows, view.log_start))
        limits = self.limits if view.settings.lets_go else replace(self.limits, window_ms=None)
        groups = list(group_segments(rows, limits))
        skips = _list_skips(groups, rows)

        async def clean(number: int, download: Download) -> tuple[RewrittenGroup, Removal]:
            removal = RemoveSuperseded(keep_from)
            cleaned = await self.replacer.clean(view, download, removal, follows_skipped=skips[number])
            if number == len(groups) - 1:
                await using_map.aclose()
            return cleaned

        await self.replacer.rewrite_each(view, groups, clean, self.totals, self.report)


def _split_at_holes(rows: Sequence[CatalogSegment]) -> Iterator[Sequence[CatalogSegment]]:
    holes = [at for at in range(1, len(rows)) if rows[at - 1].remote.next_base != rows[at].remote.base]
    return (rows[start:stop] for start, stop in pairwise([0, *holes, len(rows)]) if start < stop)


def _find_first_hole(rows: Sequence[CatalogSegment], start: int) -> int:
    """Return the first offset from *start* on that none of the ascending *rows* has."""
    for row in rows:
        if row.remote.base > start:
            break
        start = row.remote.next_base
    return start


def _list_skips(groups: Sequence[Group], rows: Sequence[CatalogSegment]) -> list[bool]:
    """Return for each group whether *rows* lack offsets between it and the previous group."""
    starts = [stretch[0].remote.base for stretch in _split_at_holes(rows)]
    ends = [0, *(group[-1].remote.next_base for group in groups)]
    return [
        any(end <= start <= group[0].remote.base for start in starts) for group, end in zip(groups, ends, strict=False)
    ]
