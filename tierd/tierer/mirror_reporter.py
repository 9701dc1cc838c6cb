"""The broker's side of a mirror's recovery points: passes the fetcher's progress to the tierer. Event loop only."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import NO_ID, Uuid
from tierd.base.text import printable
from tierd.config.topic_names import is_repartition_topic
from tierd.remote.status.views import Waiting, WaitReason
from tierd.status.mirror_progress import FetchState, MirrorProgress, PartitionProgress
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tiering.model.command_results import CommandOutcome, CommandResult
from tierd.tiering.model.mirror_options import SourceState, SourceTopic, SourceWait

log = logging.getLogger(__name__)

_POLL_S = 0.1
_FETCH_CYCLE_S = 1.3
"""The time in which each broker responds to a new fetch request, after a pause or a long poll."""
_CONFIRM_POLLS = 30
"""How long `copy` waits for the next response of each broker, in units of `_POLL_S`."""
_POLLS_PER_REFRESH = 10


@dataclass(frozen=True, slots=True)
class MirrorReporter:
    tierer: TiererClient
    progress: Callable[[], MirrorProgress]
    refresh_metadata: Callable[[], Awaitable[None]]
    clock: Clock

    async def run(self, interval_ms: int) -> None:
        """Run until cancelled."""
        delay_s = _POLL_S  # shorter at first, so that the groups are archived soon after the first contact
        while True:
            await asyncio.sleep(delay_s)
            await self.send()
            delay_s = min(2 * delay_s, interval_ms / 1000)

    async def run_after_listings(self, has_listed: asyncio.Event) -> None:
        """Run until cancelled. No sample is later than the last listing, so each listing advances the WAL's points."""
        while True:
            await has_listed.wait()
            has_listed.clear()
            await self.send()
            await asyncio.sleep(_FETCH_CYCLE_S)
            if not has_listed.is_set():
                await self.send()

    async def send(self, *, writes_report: bool = False) -> None:
        """Pass the mirror's progress to the tierer.

        With *writes_report*, wait for an attempt to write the node report.
        """
        try:
            await self.tierer.call(m.ReportSource(describe_source(self.progress()), writes_report))
        except RemoteUnavailable as error:
            log.debug("cannot pass the mirror's progress to the tierer: %s", error)

    async def begin_copy(self, timeout_ms: int | None) -> None:
        """See `MetadataArchiver.begin_copy`, which needs the current topics. Raises TimeoutError, TierdError."""
        async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
            await self.refresh_metadata()
        await self.send()
        await self.tierer.call(m.BeginCopy(timeout_ms))

    async def complete_copy(self, result: CommandResult, timeout_ms: int | None, *, required: bool) -> CommandResult:
        """Archive the groups and settings, then publish the recovery points. Raises RemoteUnavailable."""
        await self.send()
        result = await self.tierer.call(m.ArchiveSourceMetadata(result, timeout_ms, required))
        if result.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            await self._advance_samples(self.clock.now_ms())
            await self.send(writes_report=True)
        return result

    async def _advance_samples(self, after_ms: int) -> None:
        """Let the recovery points of idle partitions pass the group offsets.

        No sample is later than the last refresh, and only a refresh samples a partition that a follower serves.
        """
        for poll in range(1, _CONFIRM_POLLS + 1):
            has_samples = _has_samples_after(self.progress(), after_ms)
            if has_samples or poll % _POLLS_PER_REFRESH == 0:
                with suppress(TierdError):  # the recovery points then stay at the last refresh
                    await self.refresh_metadata()
            if has_samples:
                return
            await asyncio.sleep(_POLL_S)


def _has_samples_after(progress: MirrorProgress, time_ms: int) -> bool:
    """Return whether no idle partition can be expected to get a later sample soon."""
    fetching = (item for item in progress.partitions.values() if item.state is FetchState.FETCHING)
    idle = (item for item in fetching if item.source_high_watermark == item.position)
    return bool(progress.error) or all((item.complete_through_ms or 0) > time_ms for item in idle)


def describe_source(progress: MirrorProgress) -> SourceState:
    by_topic: dict[Uuid, list[PartitionProgress]] = {}
    for part, item in progress.partitions.items():
        by_topic.setdefault(part.topic_id, []).append(item)
    followed = (item for item in progress.partitions.values() if item.state is not FetchState.RETIRING)
    held = [f"{item.name}: {item.reason}" for item in followed if item.reason is not None and not item.is_reconnecting]
    held += (f"topic {name}: {reason}" for name, reason in progress.lasting_topic_errors.items())
    error = None if progress.is_reconnecting else progress.error
    problems = [error, *held[:1], f"{len(held) - 1} more are not being fetched" if held[1:] else None]
    return SourceState(
        cluster_id=progress.cluster_id,
        topics=tuple(_describe_topic(*item, progress.listed_ms) for item in by_topic.items()),
        unreachable_since_ms=progress.unreachable_since_ms,
        unfetched_since_ms=progress.unfetched_since_ms,
        problems=tuple(printable(problem) for problem in problems if problem),
    )


def _describe_topic(topic_id: Uuid, partitions: list[PartitionProgress], listed_ms: int | None) -> SourceTopic:
    """Describe the progress of one topic for the tierer.

    No sample is later than *listed_ms*, because a transaction may since have written to an unknown partition.
    """
    samples = filter(None, map(_sample, partitions))
    source_id = partitions[0].source_topic_id
    starts = ((item.name.partition, item.source_log_start) for item in partitions if item.source_log_start)
    return SourceTopic(
        topic=partitions[0].name.topic,
        topic_id=topic_id,
        source_topic_id=None if source_id == NO_ID else source_id,
        samples=() if listed_ms is None else tuple((number, end, min(ms, listed_ms)) for number, end, ms in samples),
        partitions=1 + max(item.name.partition for item in partitions),
        empty_times=tuple((item.name.partition, item.empty_ms) for item in partitions if item.empty_ms is not None),
        stop_reason=next((item.reason for item in partitions if item.state is FetchState.STOPPED), None),
        log_starts=tuple(starts) if is_repartition_topic(partitions[0].name.topic) else (),
        waits=tuple(SourceWait(item.name.partition, wait) for item in partitions if (wait := _explain_wait(item))),
    )


def _explain_wait(item: PartitionProgress) -> Waiting | None:
    if item.reason is not None:
        return Waiting(WaitReason.SOURCE, item.reason)
    if item.lag_offsets:
        return Waiting(WaitReason.BEHIND, f"the mirror is {item.lag_offsets:,} offsets behind the source")
    if (item.source_high_watermark or 0) > item.position:
        detail = f"at the last report, it was open from offset {item.position} in the source"
        return Waiting(WaitReason.OPEN_TRANSACTION, detail)
    if item.compacted_from is not None:
        detail = (
            f"compaction has removed the offsets from {item.compacted_from} on from the leader, but another replica "
            "may have their records; make that the leader, or else produce to the partition to pass them as unverified"
        )
        return Waiting(WaitReason.SOURCE, detail)
    return None


def _sample(item: PartitionProgress) -> tuple[int, int, int] | None:
    """The high watermark counts, not the last stable offset: an open transaction hides the commits that follow it.

    It also counts if the leader's log ends with compacted offsets, although the archive then cannot reach it. An
    unclean election has discarded the records that superseded theirs, and another replica may still have them.
    """
    offset, time_ms = item.source_high_watermark, item.complete_through_ms
    if offset is None or time_ms is None or offset < item.position or item.state is FetchState.STOPPED:
        return None
    return item.name.partition, offset, time_ms
