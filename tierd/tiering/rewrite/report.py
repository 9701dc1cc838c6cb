"""Runs `tierd compact`, and explains for `tierd why` and `tierd status` what is not rewritten. Event loop only."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import counted, format_topic_command
from tierd.status.text import size
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.command_results import (
    CommandOutcome,
    CommandProgress,
    ProgressCallback,
    outcome_of,
    result_if_unclaimed,
)
from tierd.tiering.rewrite.plan import Obstacle, SkippedRange, measure, plan_merges
from tierd.tiering.rewrite.replacement import RewriteTotals
from tierd.tiering.rewrite.rewriter import PARTITIONS_AT_ONCE, Rewriter, RewriteResult


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactResult:
    outcome: CommandOutcome
    detail: str = ""
    partitions: tuple[RewriteResult, ...] = ()
    """Those for which there was something to do. A dry run knows only the totals before the rewrite."""


@dataclass(frozen=True, slots=True)
class RewriteReports:
    context: TiererContext
    rewriter: Rewriter

    async def compact(self, topic: str | None, *, dry: bool, report: ProgressCallback) -> CompactResult:
        """Compact and merge the partitions that this daemon uploads. A failed one does not stop the others."""
        context = self.context
        if (refused := result_if_unclaimed(context.claim)) is not None:
            return CompactResult(outcome=refused.outcome, detail=refused.detail)
        tiered = (view for view in context.views.values() if view.settings.remote_storage_enable)
        views = sorted((view for view in tiered if topic in (None, view.name.topic)), key=lambda view: view.name)
        sizes = {view.id: context.catalog.remote_partition(view.id).size_bytes for view in views}
        done_bytes, total_bytes = Counter[PartitionId](), sum(sizes.values())
        results: list[RewriteResult] = []
        errors: list[TierdError | OSError] = []

        def on_work(view: PartitionView, size_bytes: int) -> None:
            passes = 2 if self.rewriter.compacts(view) else 1
            done_bytes[view.id] = min(done_bytes[view.id] + size_bytes // passes, sizes[view.id])
            report(CommandProgress(len(results), len(views), done_bytes.total(), total_bytes))

        async def run(view: PartitionView) -> None:
            is_named = topic is not None
            try:
                if dry:
                    result = await self._plan(view, includes_earlier=is_named)
                else:
                    result = await self.rewriter.run_now(
                        view.id, includes_earlier=is_named, report=partial(on_work, view)
                    )
            except (TierdError, OSError) as error:
                result = RewriteResult(name=view.name, waiting=str(error))
                errors.append(error)
            earlier = () if dry and is_named else self._list_earlier(view)
            backup = self._list_backup(view) if is_named else ()
            results.append(replace(result, skipped=join_skipped([*backup, *earlier, *result.skipped])))
            if sizes[view.id]:
                on_work(view, 2 * sizes[view.id])

        remaining = takewhile(lambda _: not errors or (context.held and not context.outages.is_active), views)
        await context.bucket.transfers.for_each(remaining, run, PARTITIONS_AT_ONCE)
        with_work = (result for result in results if result.totals.segments_before or result.skipped or result.waiting)
        partitions = tuple(sorted(with_work, key=lambda result: result.name))
        if errors:
            return CompactResult(outcome=outcome_of(errors[0]), detail=str(errors[0]), partitions=partitions)
        is_waiting = any(result.waiting for result in partitions)
        return CompactResult(
            outcome=CommandOutcome.PINNED if is_waiting else CommandOutcome.DONE, partitions=partitions
        )

    async def _plan(self, view: PartitionView, *, includes_earlier: bool) -> RewriteResult:
        """Count the segments that a run would read. Only their keys tell what compaction removes."""
        catalog = self.context.catalog
        await self.context.pages.load(view.id)
        if (waiting := self.rewriter.find_wait(view)) is not None:
            return RewriteResult(name=view.name, waiting=waiting)
        rows = await asyncio.to_thread(catalog.committed, view.id, view.log_start, catalog.copied_to(view.id))
        selected = {
            row.remote.base: row for group in plan_merges(rows, self.rewriter.read_limits(view)) for row in group
        }
        if self.rewriter.compacts(view):
            start = 0 if includes_earlier else catalog.read_rewrites(view.id).protected_end
            selected |= {row.remote.base: row for row in rows if row.remote.base >= start and row.remote.size_bytes}
        skipped = await self.rewriter.replacer.inspect(list(selected.values()))
        for item in skipped:
            del selected[item.start]
        totals = RewriteTotals(segments_before=len(selected), bytes_before=measure(selected.values()))
        return RewriteResult(name=view.name, totals=totals, skipped=skipped)

    def explain(self, part: PartitionId) -> RewriteResult | None:
        """Return what the last run has left alone or postponed."""
        if (view := self.context.views.get(part)) is None:
            return None
        last = self.rewriter.last_results.get(part) or RewriteResult(name=view.name)
        skipped = (item for item in last.skipped if item.stop > view.log_start)
        kept = [*self._list_backup(view), *self._list_earlier(view)]
        return RewriteResult(name=view.name, skipped=join_skipped([*kept, *skipped]), waiting=last.waiting)

    def list_notes(self) -> Iterator[str]:
        """Yield what the compaction of each topic's earlier uploads would save."""
        sizes: Counter[str] = Counter()
        partitions: Counter[str] = Counter()
        for view in self.context.views.values():
            for item in self._list_earlier(view):
                sizes[view.name.topic] += item.size_bytes
                partitions[view.name.topic] += 1
        for topic in sorted(sizes):
            yield (
                f"topic {topic} keeps the history from before an upgrade or a promotion in "
                f"{counted(partitions[topic], 'partition')}; {format_topic_command('compact', topic)} removes the "
                f"superseded records from it, which saves up to {size(sizes[topic])}"
            )

    def _list_earlier(self, view: PartitionView) -> list[SkippedRange]:
        stop = self.context.catalog.read_rewrites(view.id).protected_end if self.rewriter.compacts(view) else 0
        detail = "they are from before an upgrade or a promotion, or their head was lost"
        return self._list_below(view, stop, Obstacle.HISTORY, detail)

    def _list_backup(self, view: PartitionView) -> list[SkippedRange]:
        keeps_all = self.rewriter.is_backup(view) and not view.settings.tierd_archive_compact
        stop = self.context.catalog.copied_to(view.id) if keeps_all else 0
        return self._list_below(view, stop, Obstacle.BACKUP, "the archive of a Kafka cluster keeps every value")

    def _list_below(self, view: PartitionView, stop: int, obstacle: Obstacle, detail: str) -> list[SkippedRange]:
        catalog = self.context.catalog
        if stop <= view.log_start or not catalog.is_loaded(view.id):
            return []
        size_bytes = catalog.bytes_above(view.id, view.log_start) - catalog.bytes_above(view.id, stop)
        found = SkippedRange(start=view.log_start, stop=stop, size_bytes=size_bytes, obstacle=obstacle, detail=detail)
        return [found] if size_bytes else []


def join_skipped(ranges: Iterable[SkippedRange]) -> list[SkippedRange]:
    """Join the adjacent *ranges* that have the same obstacle. The result has the detail of the last one."""
    joined: list[SkippedRange] = []
    for item in sorted(ranges, key=lambda item: item.start):
        if joined and joined[-1].obstacle is item.obstacle and joined[-1].stop >= item.start:
            previous = joined.pop()
            added_bytes = item.size_bytes if item.stop > previous.stop else 0
            joined.append(
                replace(
                    item,
                    start=previous.start,
                    stop=max(previous.stop, item.stop),
                    size_bytes=previous.size_bytes + added_bytes,
                )
            )
        else:
            joined.append(item)
    return joined
