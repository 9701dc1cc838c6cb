"""Mirror mode: connects the fetcher to the broker, the tierer and `tierd copy`. Event loop thread only."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.base.text import printable
from tierd.broker.broker import Broker
from tierd.broker.common.ports import CutDemands, CutListener
from tierd.broker.monitoring.problems import list_problems
from tierd.broker.monitoring.source import SourceMonitor
from tierd.broker.partitions.partition import Partition
from tierd.config.model import Settings
from tierd.config.topic_names import is_repartition_topic
from tierd.config.topic_settings import MIB
from tierd.daemon import registry_state
from tierd.daemon.control_socket import Progress
from tierd.daemon.startup.settings_check import check_source_client
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.kafka_client import batch_client
from tierd.kafka_client.client_properties import load_source_properties
from tierd.kafka_client.source_cluster import SourceCluster
from tierd.mirror.service import Mirror
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.notices import UnverifiedOffsets
from tierd.remote.format.views import Waiting, WaitReason
from tierd.status.mirror_progress import FetchState, MirrorProgress, PartitionProgress
from tierd.status.problems import ProblemKind
from tierd.tiering.interface.command_results import (
    SKEW_WAIT_MS,
    CommandOutcome,
    CommandResult,
    UnfinishedPartition,
    final_outcome,
    with_failures,
)
from tierd.tiering.interface.options import SourceState, SourceTopic, SourceWait
from tierd.tiering.startup.owner_check import require_source_cluster

log = logging.getLogger(__name__)

_PROGRESS_INTERVAL_S = 0.5
_CATCHING_UP_MS = 10_000


def create_source_client(settings: Settings) -> SourceCluster:
    """Raise UsageError if the client properties are invalid. It connects on first use."""
    check_source_client(settings)
    return batch_client.BatchClient(load_source_properties(settings.mirror))


class _BacklogListener(CutListener):
    """Names the partitions that are far behind the source, so that their backlog is not uploaded twice."""

    def __init__(self, fetcher: Mirror, clock: Clock) -> None:
        self._fetcher = fetcher
        self._clock = clock

    def on_cut(self, *, is_full: bool) -> CutDemands:
        return CutDemands(catching_up=self._fetcher.list_behind(self._clock.now_ms() - _CATCHING_UP_MS))


class Mirroring:
    """Create it before the broker starts, and cancel `run` before the broker stops. It is a `MirrorArchive`."""

    def __init__(self, broker: Broker, tierer: TiererClient, client: SourceCluster) -> None:
        self._broker, self._tierer, self._clock = broker, tierer, broker.partitions.clock
        self.fetcher = Mirror(broker, client, self)
        self._monitor = broker.source = SourceMonitor(
            broker.partitions, self.fetcher.progress, self.fetcher.read_retention
        )
        self._reporter = MirrorReporter(
            tierer, self._monitor.read_dated_progress, self.fetcher.refresh_metadata, self._clock
        )
        if broker.wal is not None:
            broker.wal.listeners.append(_BacklogListener(self.fetcher, self._clock))

    async def run(self) -> None:
        """Fetch and report until cancelled. An exception terminates the daemon."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.fetcher.run())
            tasks.create_task(self._monitor.run())
            tasks.create_task(self._reporter.run(interval_ms=self._broker.settings.remote.head_interval_ms))
            if self._broker.wal is not None:
                tasks.create_task(self._reporter.run_after_listings(self.fetcher.has_listed))

    async def check_cluster(self, cluster_id: str) -> bool:
        """Refuse a cluster other than the archive's, and return whether no earlier run has seen the source.

        Only the first check needs the bucket.
        """
        registry = self._broker.partitions.registry
        if (known_id := registry_state.source_cluster_id(registry)) is not None:
            require_source_cluster(str(self._broker.settings.state_dir), known_id, cluster_id)
            return False
        is_first = await self._tierer.call_while_responsive(m.bind_source_cluster(cluster_id))
        await asyncio.to_thread(registry_state.record_source_cluster_id, registry, cluster_id)
        return is_first

    async def record_unverified(self, ranges: Sequence[UnverifiedOffsets]) -> None:
        await self._tierer.call_while_responsive(m.record_unverified(tuple(ranges)))

    async def find_recovery_point(self, part: PartitionId) -> int | None:
        return await self._tierer.query(m.get_recovery_point(part))

    async def find_delete_retention_ms(self, topic_id: Uuid, since_ms: int) -> int | None:
        return await self._tierer.call_while_responsive(m.get_delete_retention(topic_id, since_ms))

    async def find_source_id(self, topic_id: Uuid) -> Uuid | None:
        return await self._tierer.call_while_responsive(m.get_source_topic_id(topic_id))

    async def refetch(self, topic: str, *, dry_run: bool) -> dict[str, object]:
        """See `Mirror.refetch`."""
        unverified = {item.part for item in await self._tierer.query(m.get_unverified()) or ()}
        return await self.fetcher.refetch(topic, dry_run=dry_run, unverified=unverified)

    async def copy(
        self,
        upload: Callable[[int | None], Awaitable[CommandResult]],
        roll: bool,
        timeout_ms: int | None,
        progress: Progress,
    ) -> CommandResult:
        """Run `copy --wait`: with *roll*, fetch up to the source's end; then *upload*, and publish Kafka's metadata.

        What was fetched is uploaded even if the source is unreachable. *upload* receives the remaining time.
        """
        started_ms = self._clock.monotonic_ms()

        def remaining_ms() -> int | None:
            return None if timeout_ms is None else max(1, started_ms + timeout_ms - self._clock.monotonic_ms())

        with self.fetcher.hurry():
            failure, unfinished = None, None
            if roll:
                try:
                    await self._reporter.begin_copy(timeout_ms)
                    started_ms += SKEW_WAIT_MS
                    unfinished = await self._catch_up(remaining_ms(), progress)
                except TimeoutError:
                    failure = CommandResult(outcome=CommandOutcome.TIMEOUT, detail=self._describe_backlog())
                except TierdError as error:
                    failure = CommandResult(outcome=CommandOutcome.UNAVAILABLE, detail=printable(str(error)))
            await self._reporter.send()
            result = await upload(remaining_ms())
            if failure is None and (reason := self.fetcher.progress().error) is not None:
                failure = CommandResult(outcome=CommandOutcome.UNAVAILABLE, detail=printable(reason))
            if failure is None:
                result = await self._reporter.complete_copy(result, remaining_ms(), required=roll)
            elif result.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED, failure.outcome):
                result = replace(result, outcome=failure.outcome, detail=failure.detail)
            unfetched = [row for row in self._list_unfetched(unfinished) if row not in result.failures]
            result = self._with_retired_losses(with_failures(result, unfetched))
            return replace(result, detail=result.detail or self._describe_gaps())

    async def _catch_up(self, timeout_ms: int | None, progress: Progress) -> Mapping[PartitionId, str]:
        """Run `Mirror.catch_up` and report its progress. Raise TimeoutError or TierdError."""
        fetching = asyncio.ensure_future(self.fetcher.catch_up())
        rolling = asyncio.ensure_future(roll_early(self._broker, self.fetcher.progress))
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                while not (await asyncio.wait({fetching}, timeout=_PROGRESS_INTERVAL_S))[0]:
                    counts = dict.fromkeys(("segments_done", "segments", "bytes_done", "bytes"), 0)
                    progress({**counts, "detail": self._describe_backlog()})
            return fetching.result()
        finally:
            fetching.cancel()
            rolling.cancel()

    def _describe_backlog(self) -> str:
        parts = self.fetcher.progress().partitions.values()
        waiting = next((f"; {part.name}: {printable(part.reason)}" for part in parts if part.reason), "")
        return f"fetching from the source, {sum(part.lag_offsets or 0 for part in parts):,} offsets behind{waiting}"

    def _list_unfetched(self, unfinished: Mapping[PartitionId, str] | None) -> Iterator[Failure]:
        """Yield a failure for each topic or partition that is not completely fetched.

        *unfinished* is the result of a catch-up. Without one, every partition that is not fetching counts.
        """
        progress = self.fetcher.progress()
        for topic, error in progress.topic_errors.items():
            yield Failure(operation=Operation.ARCHIVE, error=error, topic=topic)
        if unfinished and not unfinished.keys() <= progress.partitions.keys():
            yield Failure(operation=Operation.ARCHIVE, error="a topic was deleted or re-created; repeat the command")
        for part, row in progress.partitions.items():
            reason = None if unfinished is None else unfinished.get(part)
            is_held = row.state is not FetchState.FETCHING and unfinished is None and progress.error is None
            if reason or is_held or row.state is FetchState.STOPPED:
                topic, number, error = row.name.topic, row.name.partition, reason or row.reason or row.state
                yield Failure(operation=Operation.ARCHIVE, error=error, topic=topic, partition=number)

    def _with_retired_losses(self, result: CommandResult) -> CommandResult:
        """Add the gaps of ended histories that are not accepted. The tierer reports those of the local topics."""
        lost = []
        for loss in self._broker.partitions.repair_log.list_losses(live_topic_ids=()):
            if loss.accepted_ms is None:
                waiting = Waiting(WaitReason.LOST, f"{loss.why}; see `tierd gaps accept`")
                lost.append(UnfinishedPartition(PartitionId(NO_ID, loss.partition), loss.topic, None, waiting))
        result = replace(result, left=(*result.left, *lost))
        if lost and result.outcome is CommandOutcome.DONE:
            outcome, detail = final_outcome(lost)
            return replace(result, outcome=outcome, detail=detail)
        return result

    def _describe_gaps(self) -> str:
        """Return a warning of the losses that have not failed the command, as in a topic that is not uploaded."""
        lost = [row for row in list_problems(self._broker.partitions) if row.kind is ProblemKind.LOST]
        return "; ".join([*map(str, lost[:1]), *(["`tierd status` lists more lost offsets"] if lost[1:] else [])])


# --- The broker's side of a mirror's recovery points: passes the fetcher's progress to the tierer. Event loop only.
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
            await self.tierer.call(m.report_source(describe_source(self.progress()), writes_report=writes_report))
        except RemoteUnavailable as error:
            log.debug("cannot pass the mirror's progress to the tierer: %s", error)

    async def begin_copy(self, timeout_ms: int | None) -> None:
        """See `MetadataArchiver.begin_copy`, which needs the current topics. Raises TimeoutError, TierdError."""
        async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
            await self.refresh_metadata()
        await self.send()
        await self.tierer.call(m.begin_copy(timeout_ms))

    async def complete_copy(self, result: CommandResult, timeout_ms: int | None, *, required: bool) -> CommandResult:
        """Archive the groups and settings, then publish the recovery points. Raises RemoteUnavailable."""
        await self.send()
        result = await self.tierer.call(m.archive_source_metadata(result, timeout_ms, required=required))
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


# --- Rolls large segments while `tierd copy --roll` is still fetching, so that their flushes and uploads overlap that.
_MIN_FETCHED_BYTES = MIB // 2
_MIN_UNFINISHED_BYTES = 32 * MIB
_MAX_LAG_SHARE = 0.25
_MIN_TOTAL_LAG_OFFSETS = 10_000
"""With less, the command's own roll follows at once."""
_MIN_INTERVAL_S = 0.1
_SCANNED_PARTITIONS_PER_S = 2000


def should_roll_early(size_bytes: int, offsets: int, lag_offsets: int) -> bool:
    """Decide for an active segment that spans *offsets*. Rolling before the end costs a further, smaller segment."""
    if not lag_offsets:
        return size_bytes >= _MIN_FETCHED_BYTES
    return size_bytes >= _MIN_UNFINISHED_BYTES and lag_offsets <= _MAX_LAG_SHARE * offsets


async def roll_early(broker: Broker, read_progress: Callable[[], MirrorProgress]) -> None:
    """Run until cancelled. Each partition is rolled at most once."""
    rolled: set[PartitionId] = set()
    while True:
        rows = read_progress().partitions
        due = {local.id for local in broker.partitions if _is_due(local, rows.get(local.id))} - rolled
        if due and sum(row.lag_offsets or 0 for row in rows.values()) >= _MIN_TOTAL_LAG_OFFSETS:
            rolled |= due
            with suppress(TierdError, OSError):  # The command's own roll reports it.
                await broker.housekeeping.roll(due)
        await asyncio.sleep(max(len(rows) / _SCANNED_PARTITIONS_PER_S, _MIN_INTERVAL_S))


def _is_due(local: Partition, row: PartitionProgress | None) -> bool:
    if row is None or row.lag_offsets is None or not local.tiered or local.offline:
        return False
    active = local.log.active_view()
    return active is not None and should_roll_early(active.size_bytes, active.next_base - active.base, row.lag_offsets)
