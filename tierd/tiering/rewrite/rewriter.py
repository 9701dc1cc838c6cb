"""Decides when each partition's archived segments are merged and compacted.

Only the partitions that have changed, or that wait for a point in time, are examined. Several are merged at once, but
one is compacted at a time, because the offset map takes much memory. Event loop thread only.
"""

import asyncio
import logging
import zlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from weakref import WeakValueDictionary

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.futures import shield
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import merge_spans
from tierd.base.retry import Backoff
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.reader.catalog.lost_segments import LostSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.remote.format.failures import Operation
from tierd.remote.format.key_erasures import EndState
from tierd.remote.format.rewrites import CleanMark, RewriteState
from tierd.storage.compaction.archive_cleaner import Removal, RewrittenGroup
from tierd.storage.compaction.job import find_settled_before_ms
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.rewrite.compaction import CompactionPass
from tierd.tiering.rewrite.plan import (
    MAX_GROUP_SEGMENTS,
    Group,
    GroupLimits,
    Obstacle,
    SkippedRange,
    find_cleanable_end,
    is_compaction_due,
    plan_merges,
)
from tierd.tiering.rewrite.repair import repair_segment
from tierd.tiering.rewrite.replacement import Download, RewriteTotals, SegmentReplacer
from tierd.tiering.upload.segment_slice import KafkaLogView
from tierd.tiering.upload.segment_uploader import UploadCancelled

log = logging.getLogger(__name__)

_RETRY = Backoff(60_000, 6 * HOUR_MS)
_RECHECK_MS = 60_000
_STALLED_MS = 10 * 60_000
"""The delay after a pass that an open transaction has held back."""
_FIRST_MERGE_MS = 10 * 60_000
"""The delay after a start, which leaves the bucket to the uploads and the consumers."""
_MERGE_AGE_MS = HOUR_MS
"""A consistent recovery places its cut by the times of the last segments, so those are not merged."""
_MERGE_SPREAD_MS = HOUR_MS
"""The daily merges of the partitions are spread over this time."""
_MERGE_ROWS = 2 * MAX_GROUP_SEGMENTS
_OWN_CUT_MARGIN_MS = 30_000
_SOURCE_CUT_MARGIN_MS = 120_000
"""How far a consistent recovery may end before the recovery point (PROTOCOLS.md, "Restoring to a time")."""
PARTITIONS_AT_ONCE = 8
_REUSE_MS = 60_000
"""How long the result of a hook serves all partitions, because it may cost a request for each node."""


@dataclass(slots=True, kw_only=True)
class RewriteResult:
    """What one run has done to a partition."""

    name: TopicPartition
    totals: RewriteTotals = field(default_factory=RewriteTotals)
    skipped: list[SkippedRange] = field(default_factory=list)
    waiting: str | None = None
    """Why the partition, or the end of its dirty segments, cannot be rewritten yet."""


class _Recent[T]:
    """The last result of a hook, whose calls do not overlap."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last: tuple[int, T] | None = None
        self._lock = asyncio.Lock()

    async def get(self, find: Callable[[], Awaitable[T]], *, is_forced: bool) -> T:
        now_ms = self._clock.monotonic_ms()
        async with self._lock:
            if is_forced or self._last is None or now_ms - self._last[0] >= _REUSE_MS:
                self._last = now_ms, await find()
            return self._last[1]


class Rewriter:
    """Merges and compacts the partitions that this daemon uploads. The mode supplies the two hooks."""

    def __init__(self, context: TiererContext, replacer: SegmentReplacer) -> None:
        self.replacer = replacer
        self.find_recovery_point_ms: Callable[[], Awaitable[int | None]] = partial(asyncio.sleep, 0)
        """Returns the time up to which the bucket has the records of all partitions, or None if that is unknown."""
        self.find_blocker: Callable[[], Awaitable[str | None]] = partial(asyncio.sleep, 0)
        """Returns why the bucket must not get a rewritten segment yet. It is called only if there is work."""
        self.last_results: dict[PartitionId, RewriteResult] = {}
        """The last result of each partition that has skipped or postponed something."""
        self._context = context
        self._recovery_point_ms = _Recent[int | None](context.clock)
        self._blocker = _Recent[str | None](context.clock)
        self._compaction_due_ms: dict[PartitionId, int] = {}  # monotonic, like the next
        self._merge_due_ms: dict[PartitionId, int] = {}
        self._failures: dict[PartitionId, int] = {}
        self._locks: WeakValueDictionary[PartitionId, asyncio.Lock] = WeakValueDictionary()
        self._map_lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[RewriteResult]] = set()

    def start(self) -> None:
        """Examine each partition once, and follow the changes from now on."""
        self.replacer.remove_scratch_files()
        self._context.views.subscribe(self._on_view_changed)
        for view in self._context.views.values():
            self._on_view_changed(None, view)

    def on_uploaded(self, part: PartitionId) -> None:
        if (view := self._context.views.get(part)) is not None:
            self._merge_due_ms.setdefault(part, self._find_next_merge_ms(part))
            if self.compacts(view):
                self._compaction_due_ms.setdefault(part, 0)

    def _on_view_changed(self, before: PartitionView | None, view: PartitionView | None) -> None:
        if view is None:
            assert before is not None
            for by_partition in (self._compaction_due_ms, self._merge_due_ms, self._failures, self.last_results):
                by_partition.pop(before.id, None)
            self._context.failures.succeeded(Operation.MAINTENANCE, before.id)
        elif before is None or before.settings != view.settings:
            self._merge_due_ms[view.id] = self._context.clock.monotonic_ms() + _FIRST_MERGE_MS
            if view.settings.compacted or view.settings.tierd_archive_compact:
                self._compaction_due_ms[view.id] = 0
        elif self.compacts(view):
            is_cleaned = (before.cleaned_to, before.local_start) != (view.cleaned_to, view.local_start)
            if is_cleaned or not self.compacts(before):
                self._compaction_due_ms.setdefault(view.id, 0)

    def compacts(self, view: PartitionView) -> bool:
        """Return whether the partition's archive is compacted. That of a Kafka cluster is a backup by default."""
        options, settings = self._context.options, view.settings
        if isinstance(view, KafkaLogView) or options.has_source:
            return options.cleaner.enabled and settings.tierd_archive_compact and self.is_backup(view)
        return options.cleaner.enabled and settings.compacted

    def is_backup(self, view: PartitionView) -> bool:
        """Return whether the partition is the archive of one that a Kafka cluster compacts."""
        if isinstance(view, KafkaLogView):
            return view.kafka_log.is_compacted
        return self._context.options.has_source and view.id.topic_id in self._context.compacted_in_source

    async def tick(self) -> None:
        """Compact and merge the partitions that are due."""
        now_ms = self._context.clock.monotonic_ms()
        for due_ms, run in ((self._compaction_due_ms, self._compact), (self._merge_due_ms, self._merge)):
            due = [part for part, at_ms in due_ms.items() if at_ms <= now_ms]
            await self._context.bucket.transfers.for_each(due, partial(self._attempt, run, due_ms), PARTITIONS_AT_ONCE)

    async def _attempt(
        self,
        run: Callable[[PartitionView, RewriteResult], Awaitable[None]],
        due_ms: dict[PartitionId, int],
        part: PartitionId,
    ) -> None:
        context, view = self._context, self._context.views.get(part)
        if view is None or self.find_wait(view) is not None:
            return
        due_ms.pop(part, None)
        try:
            await self._run_shielded(view, run)
        except NotLoaded, UploadCancelled:
            due_ms.setdefault(part, 0)
        except (TierdError, OSError) as error:
            if context.stopping or part not in context.views:
                return
            if not context.ownership.owns(part):  # it was fenced, which is routine in watch mode
                due_ms.setdefault(part, 0)
                return
            self._failures[part] = failures = self._failures.get(part, 0) + 1
            due_ms[part] = context.clock.monotonic_ms() + _RETRY.delay_ms(failures)
            log.warning("cannot rewrite archived segments: %s", error, extra={"partition": str(view.name)})
            context.partition_failed(Operation.MAINTENANCE, error, part)

    async def run_now(
        self, part: PartitionId, *, includes_earlier: bool, report: Callable[[int], None] = lambda size_bytes: None
    ) -> RewriteResult:
        """Compact and merge the partition whatever its dirty ratio and the age of its segments.

        *includes_earlier* allows, from now on, the compaction of the history below `earlier_end`. *report*
        receives the size of each piece of finished work. Raises TierdError and OSError.
        """
        context = self._context
        await context.pages.load(part)
        if (view := context.views.get(part)) is None:
            raise UploadCancelled(f"this daemon no longer uploads {context.views.name_of(part)}")
        if (waiting := self.find_wait(view)) is not None:
            return RewriteResult(name=view.name, waiting=waiting)

        async def run(view: PartitionView, result: RewriteResult) -> None:
            self.last_results.pop(part, None)
            if includes_earlier and self.compacts(view):
                await self._update(part, partial(replace, compacts_earlier=True))
            await self._compact(view, result, is_forced=True, report=report)
            await self._merge(view, result, is_forced=True, report=report)
            await self.replacer.publish_head(part)

        return await self._run_shielded(view, run)

    async def repair(self, part: PartitionId, lost: Sequence[LostSegment]) -> None:
        """Rewrite those of the *lost* segments of which a copy is left. The next check of the partition tries again."""
        context = self._context

        async def run(view: PartitionView, _: RewriteResult) -> None:
            for loss in (loss for loss in lost if loss.segment_id in context.losses.ids(part)):
                if (row := context.catalog.segment(part, loss.base, loss.segment_id)) is not None:
                    await repair_segment(context, self.replacer, view, row)

        view = context.views.get(part)
        if view is None or not context.held or context.paused is not None or not view.settings.is_uploaded:
            return
        try:
            await self._run_shielded(view, run)
        except (TierdError, OSError) as error:
            log.warning("cannot repair a lost segment: %s", error, extra={"partition": str(view.name)})

    async def _run_shielded(
        self, view: PartitionView, run: Callable[[PartitionView, RewriteResult], Awaitable[None]]
    ) -> RewriteResult:
        """A cancelled caller must not leave threads behind that use the scratch files and the catalog."""

        async def run_in_session() -> RewriteResult:
            result = RewriteResult(name=view.name)
            lock = self._locks.setdefault(view.id, asyncio.Lock())
            async with lock, self.replacer.session(is_shared=True), self.replacer.working_on(view.id):
                await run(self._context.views.get(view.id, view), result)
            last = self.last_results.pop(view.id, None)
            if last is not None and not result.totals.segments_before:
                result.skipped = result.skipped or list(last.skipped)
            if result.skipped or result.waiting:
                self.last_results[view.id] = result
            self._failures.pop(view.id, None)
            self._context.failures.succeeded(Operation.MAINTENANCE, view.id)
            return result

        task = asyncio.ensure_future(run_in_session())
        self._tasks.add(task)
        task.add_done_callback(self._forget_task)
        return await shield(task)

    def _forget_task(self, task: asyncio.Task[RewriteResult]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # its caller may be gone

    async def close(self) -> None:
        """Wait for the run in progress. The caller has set `context.stopping` and closed the store."""
        await self.replacer.host.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def find_wait(self, view: PartitionView) -> str | None:
        """Return why none of the partition's segments may be rewritten now."""
        context, part = self._context, view.id
        if not context.held or context.stopping or not context.ownership.owns(part):
            return "this daemon does not own the partition in the bucket"
        if context.paused is not None:
            return str(context.paused)
        if not view.settings.remote_storage_enable:
            return None  # it has no segments
        if view.settings.remote_log_copy_disable:
            return "remote.log.copy.disable=true"
        if context.catalog.partition(part) is None or not context.catalog.is_loaded(part):
            return "the partition's segments are not loaded yet"
        if context.losses.ids(part) or part in context.corrupt_heads:
            return "some of the partition's objects are missing or corrupt; see `tierd gaps list`"
        return None

    # --- compaction --------------------------------------------------------------------------------------------------

    async def _compact(
        self,
        view: PartitionView,
        result: RewriteResult,
        *,
        is_forced: bool = False,
        report: Callable[[int], None] = lambda size_bytes: None,
    ) -> None:
        if not self.compacts(view) or not view.settings.remote_storage_enable:
            return
        await self._add_mark(view)
        has_more = True
        while has_more and (stop := await self._plan_compaction(view, result, is_forced=is_forced)) is not None:
            if (blocker := await self._find_blocker(view, is_forced=is_forced)) is not None:
                result.waiting = blocker
                self._compact_later(view.id, _RECHECK_MS)
                return
            cleaned_to = self._context.catalog.read_rewrites(view.id).cleaned_to
            run = CompactionPass(
                context=self._context,
                replacer=self.replacer,
                map_lock=self._map_lock,
                view=view,
                limits=self.read_limits(view),
                stop=stop,
                is_forced=is_forced,
                totals=result.totals,
                report=report,
            )
            has_more = await run.run()
            result.skipped = run.skipped
            await self._add_mark(view := self._context.views.get(view.id, view))
            if has_more and not is_forced:
                self._compaction_due_ms[view.id] = 0  # other partitions go first
                return
            if not is_forced and self._context.catalog.read_rewrites(view.id).cleaned_to == cleaned_to:
                delay_ms = DAY_MS if run.skipped else _STALLED_MS
                self._compaction_due_ms[view.id] = self._context.clock.monotonic_ms() + delay_ms

    async def _plan_compaction(self, view: PartitionView, result: RewriteResult, *, is_forced: bool) -> int | None:
        """Return the offset up to which to compact now, or None. If it is too early, examine the partition again."""
        context, catalog, settings = self._context, self._context.catalog, view.settings
        state = catalog.read_rewrites(view.id)
        start = max(view.log_start, state.protected_end)
        first_dirty = max(start, state.cleaned_to)
        dirty = await asyncio.to_thread(lambda: list(catalog.iter_views(view.id, first_dirty)))
        clean_bytes = catalog.bytes_above(view.id, start) - sum(segment.size_bytes for segment in dirty)
        now_ms = context.clock_guard.expiry_time_ms(settings.min_compaction_lag_ms)
        if not is_forced and not is_compaction_due(settings, dirty, clean_bytes, now_ms):
            if dirty and (lag_ms := settings.max_compaction_lag_ms) is not None:
                self._compact_later(view.id, min(segment.age_anchor_ms for segment in dirty) + lag_ms - now_ms)
            return None
        if not dirty:
            return first_dirty if clean_bytes else None

        point_ms = await self._recovery_point_ms.get(self.find_recovery_point_ms, is_forced=is_forced)
        margin_ms = 0 if is_forced else _SOURCE_CUT_MARGIN_MS if context.options.has_source else _OWN_CUT_MARGIN_MS
        lag_before_ms = now_ms - settings.min_compaction_lag_ms if settings.min_compaction_lag_ms else None
        before_ms = -1 if point_ms is None else point_ms - margin_ms
        stop = find_cleanable_end(dirty, first_dirty, recovery_point_ms=before_ms, lag_before_ms=lag_before_ms)
        cleanable = [segment for segment in dirty if segment.next_base <= stop]
        if len(cleanable) < len(dirty):
            is_recent = dirty[len(cleanable)].append_ms > before_ms
            limit = "the archive's recovery point" if is_recent else "min.compaction.lag.ms allows"
            result.waiting = f"the records from offset {stop} on are more recent than {limit}"
            self._compact_later(view.id, 0)
        return stop if is_forced or is_compaction_due(settings, cleanable, clean_bytes, now_ms) else None

    def _compact_later(self, part: PartitionId, delay_ms: int) -> None:
        """An upload does not shorten the delay, so that is limited."""
        self._compaction_due_ms[part] = self._context.clock.monotonic_ms() + min(delay_ms, _RECHECK_MS)

    async def _add_mark(self, view: PartitionView) -> None:
        """Record the offset below which neither tier has a superseded record any more."""
        guard = self._context.clock_guard
        verdict = guard.check()

        def add(state: RewriteState) -> RewriteState:
            stop = state.complete_to
            if not view.is_external:
                is_local_clean = view.local_start >= state.earlier_end  # the local cleaner leaves those alone
                stop = min(stop, max(view.local_start, view.cleaned_to or 0) if is_local_clean else view.local_start)
            return state.add_mark(CleanMark(stop, verdict.now_ms), find_settled_before_ms(view.settings, guard))

        if verdict.is_trusted:
            await self._update(view.id, add)

    # --- merging -----------------------------------------------------------------------------------------------------

    async def _merge(
        self,
        view: PartitionView,
        result: RewriteResult,
        *,
        is_forced: bool = False,
        report: Callable[[int], None] = lambda size_bytes: None,
    ) -> None:
        """Unless it *is_forced*, merge only what no later segment can join, so that each byte is merged once."""
        context, part, limits = self._context, view.id, self.read_limits(view)
        if not view.settings.remote_storage_enable or not limits.max_bytes or limits.window_ms is None:
            return
        start = max(view.log_start, context.catalog.erased.of(part))
        start = start if is_forced else max(start, context.catalog.read_rewrites(part).merged_to)
        closed_before_ms = (context.clock.now_ms() - _MERGE_AGE_MS) // limits.window_ms * limits.window_ms
        has_more = True
        while has_more:
            found = await asyncio.to_thread(self._read_live, part, start)
            rows = list(takewhile(lambda row: is_forced or row.remote.append_ms < closed_before_ms, found))
            groups = plan_merges(rows if is_forced else self._select_lasting(view, rows), limits)
            has_more = len(rows) == _MERGE_ROWS
            start = rows[-1].remote.next_base if rows else start
            if has_more and groups and groups[-1][-1] is rows[-1]:
                start = groups.pop()[0].remote.base  # the next rows may continue it
            if groups and (blocker := await self._find_blocker(view, is_forced=is_forced)) is not None:
                result.waiting = blocker
                break
            if not await self._merge_groups(view, groups, result, is_forced=is_forced, report=report):
                break
            locked = (item.start for item in result.skipped if item.obstacle is Obstacle.LOCKED)
            if not is_forced:
                await self._update(part, partial(replace, merged_to=min(locked, default=start)), is_urgent=False)
        is_complete = context.catalog.read_rewrites(part).merged_to >= context.catalog.copied_to(part)
        if not is_complete:
            self._merge_due_ms.setdefault(part, self._find_next_merge_ms(part))

    async def _merge_groups(
        self,
        view: PartitionView,
        groups: Sequence[Group],
        result: RewriteResult,
        *,
        is_forced: bool,
        report: Callable[[int], None],
    ) -> bool:
        """Merge the segments that are neither locked nor cold. Return whether later ones are worth a request.

        If the oldest segment is locked for a time, so are the later ones.
        """
        rows = [row for group in groups for row in group]
        skipped = await self.replacer.inspect(rows[:1])
        is_all_locked = not is_forced and any(item.until_ms is not None for item in skipped)
        if not is_all_locked:
            skipped += await self.replacer.inspect(rows[1:])
        result.skipped = list(dict.fromkeys((*result.skipped, *skipped)))
        if is_all_locked:
            return False

        async def join(_: int, download: Download) -> tuple[RewrittenGroup, Removal]:
            return await self.replacer.clean(view, download, None)

        fixed = {item.start for item in skipped}
        groups = plan_merges((row for row in rows if row.remote.base not in fixed), self.read_limits(view))
        await self.replacer.rewrite_each(view, groups, join, result.totals, report)
        return True

    def _read_live(self, part: PartitionId, start: int) -> list[CatalogSegment]:
        """Return the next live segments that begin at *start* or later. Blocking."""
        live: list[CatalogSegment] = []
        while len(live) < _MERGE_ROWS and (
            rows := self._context.catalog.segments_between(part, start, limit=_MERGE_ROWS)
        ):
            rows += self._context.catalog.segments_between(part, rows[-1].remote.base, rows[-1].remote.base + 1)
            unique = {row.remote.segment_id: row for row in rows}.values()
            live += (row for row in unique if row.state is CopyState.COPY_FINISHED and row.released_ms is None)
            start = rows[-1].remote.base + 1
        return live[:_MERGE_ROWS]

    def _select_lasting(self, view: PartitionView, rows: Iterable[CatalogSegment]) -> Iterable[CatalogSegment]:
        """Leave out the segments that expire within a day, whose merge would only add requests."""
        retention_ms = view.settings.retention_ms
        if not view.settings.deletes or retention_ms is None:
            return rows
        after_ms = self._context.clock.now_ms() + DAY_MS - retention_ms
        return (row for row in rows if row.remote.view.age_anchor_ms > after_ms)

    def _find_next_merge_ms(self, part: PartitionId) -> int:
        """Return the partition's next daily time, soon after the last day's segments are old enough."""
        clock = self._context.clock
        phase_ms = _MERGE_AGE_MS + zlib.crc32(str(part).encode()) % _MERGE_SPREAD_MS
        return clock.monotonic_ms() + DAY_MS - (clock.now_ms() - phase_ms) % DAY_MS

    # --- both --------------------------------------------------------------------------------------------------------

    async def _find_blocker(self, view: PartitionView, *, is_forced: bool) -> str | None:
        erasures = await self._context.blocking(partial(self._context.list_key_erasures, view.id))
        if any(end.progress.state is EndState.PENDING for _, end in erasures):
            return "an erasure of keys is in progress"
        return await self._blocker.get(self.find_blocker, is_forced=is_forced)

    def read_limits(self, view: PartitionView) -> GroupLimits:
        catalog = self._context.catalog
        lost = merge_spans([*view.lost, *catalog.never_uploaded.spans(view.id), *catalog.gaps.spans(view.id)])
        return GroupLimits.of(view.settings, catalog.read_rewrites(view.id).protected_end, lost)

    async def _update(
        self, part: PartitionId, change: Callable[[RewriteState], RewriteState], *, is_urgent: bool = True
    ) -> None:
        catalog = self._context.catalog
        if change(state := catalog.read_rewrites(part)) != state:
            await asyncio.to_thread(partial(catalog.update_rewrites, part, change, is_urgent=is_urgent))
            self._context.notify_broker(part)
