"""Mirror mode: connects the fetcher to the broker, the tierer and `tierd copy`. Event loop thread only."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.base.text import printable
from tierd.broker.broker import Broker
from tierd.broker.common.cut_listener import CutDemands, CutListener
from tierd.broker.monitoring.problems import list_problems
from tierd.broker.monitoring.source import SourceMonitor
from tierd.config.model import Settings
from tierd.daemon import registry_state
from tierd.daemon.startup.settings_check import check_source_client
from tierd.kafka_client import batch_client
from tierd.kafka_client.client_properties import load_source_properties
from tierd.kafka_client.source_cluster import SourceCluster
from tierd.mirror.early_roll import roll_early
from tierd.mirror.service import Mirror
from tierd.remote.status.failures import Failure, Operation
from tierd.remote.status.unverified import UnverifiedOffsets
from tierd.remote.status.views import Waiting, WaitReason
from tierd.status.mirror_progress import FetchState
from tierd.status.problems import ProblemKind
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tierer.mirror_reporter import MirrorReporter
from tierd.tiering.model.command_results import (
    SKEW_WAIT_MS,
    CommandOutcome,
    CommandResult,
    UnfinishedPartition,
    final_outcome,
    with_failures,
)
from tierd.tiering.startup.owner_check import require_source_cluster
from tierd.web.control_socket import Progress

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
        is_first = await self._tierer.call_while_responsive(m.BindSourceCluster(cluster_id))
        await asyncio.to_thread(registry_state.record_source_cluster_id, registry, cluster_id)
        return is_first

    async def record_unverified(self, ranges: Sequence[UnverifiedOffsets]) -> None:
        await self._tierer.call_while_responsive(m.RecordUnverified(tuple(ranges)))

    async def find_recovery_point(self, part: PartitionId) -> int | None:
        return await self._tierer.query(m.GetRecoveryPoint(part))

    async def find_delete_retention_ms(self, topic_id: Uuid, since_ms: int) -> int | None:
        return await self._tierer.call_while_responsive(m.GetDeleteRetention(topic_id, since_ms))

    async def find_source_id(self, topic_id: Uuid) -> Uuid | None:
        return await self._tierer.call_while_responsive(m.GetSourceTopicId(topic_id))

    async def refetch(self, topic: str, *, dry_run: bool) -> dict[str, object]:
        """See `Mirror.refetch`."""
        unverified = {item.part for item in await self._tierer.query(m.GetUnverified()) or ()}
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
        with self.fetcher.hurry():
            return await self._copy(upload, roll, timeout_ms, progress)

    async def _copy(
        self,
        upload: Callable[[int | None], Awaitable[CommandResult]],
        roll: bool,
        timeout_ms: int | None,
        progress: Progress,
    ) -> CommandResult:
        started_ms = self._clock.monotonic_ms()

        def remaining_ms() -> int | None:
            return None if timeout_ms is None else max(1, started_ms + timeout_ms - self._clock.monotonic_ms())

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
        result = with_failures(result, [row for row in self._list_unfetched(unfinished) if row not in result.failures])
        result = self._with_retired_losses(result)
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
