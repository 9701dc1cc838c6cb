"""`tierd copy`, `gaps vouch` and `retention` in watch mode."""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.reader.listing.page_loader import PageLoader
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.views import ArchivedTopic, Waiting, WaitReason
from tierd.tiering.interface.command_results import (
    SKEW_WAIT_MS,
    CommandOutcome,
    CommandResult,
    PinnedRange,
    ProgressCallback,
    UnfinishedPartition,
    with_failures,
)
from tierd.tiering.retention.preview import RetentionPreview, limit_rows, preview_watched
from tierd.watch.model.replicas import Replica
from tierd.watch.pipeline import WatchPipeline
from tierd.watch.watch_tierer import WatchTierer

# --- `tierd copy` in watch mode, where some uploads become eligible only after an earlier one. Event loop only.
_TAKEOVER_ATTEMPTS = 3
"""How often a partition is loaded again because another instance has written its head during the command."""
_STABLE_ATTEMPTS = 8
_STABLE_PAUSE_S = 0.25
"""`--roll` waits this long between polls for the transactions that are open when it starts."""


@dataclass(frozen=True, slots=True)
class WatchCopy:
    tierer: WatchTierer

    async def plan(self, *, roll: bool) -> CommandResult:
        """Return what `run` would upload now, and with *roll*, the active segments that it would have to leave."""
        tierer = self.tierer
        await tierer.pipeline.run_once()
        await tierer.leadership.wait_for_slices()
        result = await tierer.copy_command.plan_copy(roll=roll)
        left = {row.part: row for row in result.left}
        for part, view in tierer.context.views.items() if roll else ():
            waiting = tierer.scheduler.planner.waiting(part) if view.active_bytes else None
            if waiting is not None and waiting.reason is WaitReason.OPEN_TRANSACTION:
                left.setdefault(part, UnfinishedPartition(part, view.name.topic, view.active_base, waiting))
        return replace(result, left=tuple(left.values()))

    async def run(self, *, wait: bool, roll: bool, timeout_ms: int | None, report: ProgressCallback) -> CommandResult:
        """Upload the segments closed so far and, with *roll*, the stable part of the active ones."""
        tierer, pipeline, totals = self.tierer, self.tierer.pipeline, self.tierer.scheduler.totals
        segments, size_bytes, started_ms = totals.segments, totals.bytes, tierer.context.clock.monotonic_ms()
        if wait and roll:
            await tierer.kafka_metadata.begin_copy(timeout_ms)
            started_ms += SKEW_WAIT_MS
        await (pipeline.catch_up() if wait else pipeline.run_once())
        committed = await self._flush(wait=wait) if roll else {}
        if not wait:
            return await tierer.copy_command.copy(wait=False, timeout_ms=timeout_ms, report=report)
        await pipeline.topic_ends.accept_pins_now()
        await pipeline.gap_filler.fill_now()
        await pipeline.topic_ends.run_once()
        deadline_ms = None if timeout_ms is None else started_ms + timeout_ms
        targets = self._find_closed_ends() | committed
        result = await self._archive(targets, deadline_ms, report)
        if result.outcome is CommandOutcome.DONE:
            result = self._with_unarchived(result, targets, roll=roll)
        if result.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            result = await self._with_losses(result)
        result = await tierer.kafka_metadata.complete_copy(result, self._time_left_ms(deadline_ms), required=roll)
        if result.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            await pipeline.run_once()  # so that the recovery points of idle partitions are later than the group offsets
            await tierer.reporter.write(is_thorough=True)
        return replace(result, segments=totals.segments - segments, bytes=totals.bytes - size_bytes)

    async def _flush(self, *, wait: bool) -> dict[PartitionId, int]:
        """Make the records committed so far due for upload, and return the offsets at which they end."""
        pipeline = self.tierer.pipeline
        ends = pipeline.poller.end_offsets.by_partition
        led = (replica.id for replica in pipeline.broker.find_led())
        committed = {part: ends[part].high_watermark for part in led if part in ends}
        for _ in range(_STABLE_ATTEMPTS if wait else 0):
            if all(part not in ends or ends[part].last_stable >= end for part, end in committed.items()):
                break
            await asyncio.sleep(_STABLE_PAUSE_S)
            await pipeline.run_once()
        pipeline.leadership.flush(committed)
        await pipeline.leadership.acquire_led()
        return committed

    def _find_closed_ends(self) -> dict[PartitionId, int]:
        pins, ends = self.tierer.pin_manager.pins, {}
        for part in pins.parts:
            if (pinned := pins.segments(part)) is not None and pinned.stable.closed:
                ends[part] = pinned.stable.closed[-1].next_base
        return ends

    async def _archive(
        self, targets: Mapping[PartitionId, int], deadline_ms: int | None, report: ProgressCallback
    ) -> CommandResult:
        """Like `_copy_until`, but also recover from another instance's write to a head, which fences this one."""
        pipeline = self.tierer.pipeline
        terms = pipeline.leadership.ownership.terms
        fenced: list[Replica] = []
        for _ in range(_TAKEOVER_ATTEMPTS):
            await pipeline.leadership.acquire_led()
            watched = {replica.id: terms.get(replica.id) for replica in fenced}
            watched |= {part: terms[part] for part in targets if part in terms}
            result = await self._copy_until(targets, deadline_ms, report)
            if result.outcome not in (CommandOutcome.DONE, CommandOutcome.PINNED):
                return result
            lost = {part for part, term in watched.items() if term is None or terms.get(part) is not term}
            fenced = [replica for replica in pipeline.broker.find_led() if replica.id in lost]
            if not fenced:
                if result.outcome is CommandOutcome.DONE:
                    await pipeline.gap_filler.fill_owned_now(watched.keys() - lost)
                return result
        detail = f"{fenced[0].name}: another instance has written the partition's head; try again"
        return replace(result, outcome=CommandOutcome.PINNED, detail=detail)

    async def _copy_until(
        self, targets: Mapping[PartitionId, int], deadline_ms: int | None, report: ProgressCallback
    ) -> CommandResult:
        """Upload until the archive has reached *targets*, or gets no closer to them."""
        leadership, behind = self.tierer.leadership, self._find_behind(targets)
        while True:
            for part in behind:
                await leadership.refresh_view(part)
            left_ms = self._time_left_ms(deadline_ms)
            try:
                async with asyncio.timeout(None if left_ms is None else left_ms / 1000):
                    await leadership.wait_for_slices()
            except TimeoutError:
                return CommandResult(
                    outcome=CommandOutcome.TIMEOUT, detail="timed out while reading segments for upload"
                )
            left_ms = self._time_left_ms(deadline_ms)
            result = await self.tierer.copy_command.copy(wait=True, timeout_ms=left_ms, report=report)
            before, behind = behind, self._find_behind(targets)
            if result.outcome not in (CommandOutcome.DONE, CommandOutcome.PINNED) or not behind or behind == before:
                return result

    def _time_left_ms(self, deadline_ms: int | None) -> int | None:
        return None if deadline_ms is None else max(1, deadline_ms - self.tierer.context.clock.monotonic_ms())

    def _find_behind(self, targets: Mapping[PartitionId, int]) -> dict[PartitionId, int]:
        """Return the end of the archive for each led partition that has not reached its target."""
        context, behind = self.tierer.context, {}
        for part, target in targets.items():
            view, row = context.views.get(part), context.catalog.partition(part)
            if view is None or row is None or not view.settings.remote_storage_enable:
                continue
            if (end := self.tierer.pipeline.find_archived_end(part)) < target:
                behind[part] = end
        return behind

    def _with_unarchived(
        self, result: CommandResult, targets: Mapping[PartitionId, int], *, roll: bool
    ) -> CommandResult:
        """Change the outcome if records that the command should have uploaded are not in the bucket."""
        pipeline, views = self.tierer.pipeline, self.tierer.context.views
        error = pipeline.poller.error
        if error is not None and (roll or self.tierer.pin_manager.pins.unconfirmed_ends):
            what = "active" if roll else "closed"
            return replace(
                result, outcome=CommandOutcome.PINNED, detail=f"{what} segments cannot be uploaded yet: {error}"
            )
        left = [
            UnfinishedPartition(part, views[part].name.topic, end, self._explain(part, end, targets[part]))
            for part, end in self._find_behind(targets).items()
        ]
        if left:
            detail = f"{views[left[0].part].name}: {left[0].waiting.detail}"
            return replace(result, outcome=CommandOutcome.PINNED, detail=detail, left=(*result.left, *left))
        for replica in pipeline.broker.find_led() if roll else ():
            if replica.id in pipeline.poller.unanswered or replica.id not in targets:
                problem = "the broker has not reported the partition's end offsets"
            elif targets[replica.id] and replica.id not in views and pipeline.broker.needs_pins(replica):
                problem = "this instance has not taken over the partition yet"
            else:
                continue
            return replace(result, outcome=CommandOutcome.PINNED, detail=f"{replica.name}: {problem}; try again")
        return result

    async def _with_losses(self, result: CommandResult) -> CommandResult:
        """Add the gaps of the led and the deleted partitions that are not accepted, and that no node can fill."""
        left = list(result.left)
        failures = []
        explained = {(failure.topic, failure.partition, failure.offsets) for failure in result.failures}
        for part, gap in await self.tierer.gaps.list_losses(self._list_pinned):
            if (gap.topic, gap.partition, (gap.start, gap.stop)) in explained:
                continue
            error = f"offsets {gap.start} to {gap.stop - 1} are lost; see `tierd gaps list`"
            left.append(UnfinishedPartition(part, gap.topic, gap.start, Waiting(WaitReason.LOST, error)))
            failures.append(
                Failure(
                    operation=Operation.ARCHIVE,
                    error=error,
                    topic=gap.topic,
                    partition=gap.partition,
                    offsets=(gap.start, gap.stop),
                )
            )
        return with_failures(replace(result, left=tuple(left)), failures)

    def _list_pinned(self, part: PartitionId) -> Iterable[Span]:
        pinned = self.tierer.pin_manager.pins.segments(part)
        return () if pinned is None else pinned.stable.spans

    def _explain(self, part: PartitionId, start: int, stop: int) -> Waiting:
        offsets, view = f"offsets {start} to {stop - 1}", self.tierer.context.views[part]
        if view.last_stable < stop:
            return Waiting(WaitReason.OPEN_TRANSACTION, f"{offsets} wait for an open transaction: {view.pinned_by}")
        blocker = self.tierer.leadership.blockers.get(part)
        cause = "they are not pinned yet; try again" if blocker is None else blocker.reason
        return Waiting(WaitReason.ACTIVE, f"{offsets} are not uploaded: {cause}")


# --- `tierd gaps vouch`: uploads a topic's stranded pins at the operator's request. Event loop only.
_PASSES = 2
"""Only an upload finds the pins that contradict the archive. The second pass keeps those as a displaced topic."""


async def vouch_for_pins(pipeline: WatchPipeline, topic: str, *, is_dry_run: bool) -> tuple[PinnedRange, ...]:
    """Return the records that were stranded. Raises UsageError if there are none, TierdError, OSError."""
    manager = pipeline.pin_manager
    await pipeline.run_once()
    found = tuple(
        PinnedRange(topic, item.part.partition, item.start, item.stop, str(item.folder))
        for item in (*manager.stranded.records, *manager.unconnected.list_stranded())
        if item.topic == topic
    )
    if not found:
        raise UsageError(f"this node has no stranded pins of topic {topic!r}; see `tierd status` on each node")
    if is_dry_run:
        return found
    if not manager.context.held:
        raise RemoteUnavailable(manager.context.claim.detail)
    for _ in range(_PASSES):
        await pipeline.poller.run_in_thread(lambda: manager.vouch_for_topic(topic))
        await pipeline.gap_filler.fill_now()
    return found


# --- The retention preview of a running watch mode daemon, which covers the whole cluster. Event loop only.
async def preview_cluster(
    tierer: WatchTierer, topics: Iterable[ArchivedTopic], within_ms: int, only: str | None
) -> tuple[RetentionPreview, ...]:
    """Preview the partitions that this broker leads, and those of the archived *topics* that other brokers lead.

    The other nodes are assumed to have the same settings as this one.
    """
    context, pipeline, inventory = tierer.context, tierer.pipeline, tierer.leadership.inventory
    pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
    found = [row for row in await tierer.retention.preview(within_ms, only) if context.views.get(row.part) is not None]
    in_kafka = {name.topic for led in pipeline.poller.cluster.led_by.values() for name in led}
    in_kafka -= {excluded.topic for excluded in tierer.exclusions.refresh()}
    for topic in topics:
        if only in (None, topic.name) and topic.name in in_kafka:
            now_ms = context.clock.now_ms()
            policy = context.policies.get_last_known(topic.topic_id)
            preview = partial(
                preview_watched, inventory.catalog, topic, context.options.topics, policy, read=pages.read
            )
            rows = await asyncio.to_thread(list, preview(now_ms=now_ms, within_ms=within_ms))
            found += (row for row in rows if not row.is_empty and context.views.get(row.part) is None)
    return limit_rows(found)
