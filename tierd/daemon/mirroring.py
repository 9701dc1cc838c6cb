"""Mirror mode: connects the fetcher to the broker, the tierer and `tierd copy`. Event loop thread only."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace

from tierd.base.errors import TierdError
from tierd.broker.broker import Broker
from tierd.config.model import Settings
from tierd.daemon import registry_state
from tierd.daemon.commands.sweep_gaps_pause import call_tierer
from tierd.daemon.source_retention import create_source_monitor
from tierd.daemon.startup.settings_check import check_source_client
from tierd.kafka_client.client_properties import load_source_properties
from tierd.kafka_client.source_cluster import SourceCluster
from tierd.mirror.service import Mirror
from tierd.remote.status.failures import Failure, Operation, printable
from tierd.status.mirror_progress import FetchState
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tierer.mirror_reporter import MirrorReporter
from tierd.tiering.model.command_results import CommandResult, Outcome, with_failures
from tierd.tiering.startup.owner_check import require_source_cluster
from tierd.web.control_socket import Progress

_PROGRESS_INTERVAL_S = 0.5


def create_source_client(settings: Settings) -> SourceCluster:
    """Raise UsageError if the client properties are invalid. It connects on first use."""
    from tierd.kafka_client.batch_client import BatchClient  # kafka-python is slow to import

    check_source_client(settings)
    return BatchClient(load_source_properties(settings.mirror.client_config, settings.mirror.client_properties()))


class Mirroring:
    """Create it before the broker starts, and cancel `run` before the broker stops."""

    def __init__(self, broker: Broker, tierer: TiererClient, client: SourceCluster) -> None:
        self._broker, self._tierer, self._clock = broker, tierer, broker.partitions.clock
        self.fetcher = Mirror(broker, client, self._check_cluster)
        self._reporter = MirrorReporter(tierer, self.fetcher.progress, self._clock)
        self._monitor = broker.source = create_source_monitor(broker, self.fetcher.progress)

    async def run(self) -> None:
        """Fetch and report until cancelled. An exception terminates the daemon."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.fetcher.run())
            tasks.create_task(self._monitor.run())
            tasks.create_task(self._reporter.run(interval_ms=self._broker.settings.remote.head_interval_ms))

    async def _check_cluster(self, cluster_id: str) -> None:
        """Raise TierdError unless the archive belongs to this cluster. Only the first check needs the bucket."""
        registry = self._broker.partitions.registry
        if (known_id := registry_state.source_cluster_id(registry)) is not None:
            require_source_cluster(str(self._broker.settings.state_dir), known_id, cluster_id)
        else:
            await call_tierer(self._tierer, m.BindSourceCluster(cluster_id))
            await asyncio.to_thread(registry_state.record_source_cluster_id, registry, cluster_id)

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

        failure = None
        if roll:
            await self._reporter.begin_copy(timeout_ms)
            failure = await self._catch_up(remaining_ms(), progress)
        await self._reporter.send()
        result = await upload(remaining_ms())
        if failure is None and (error := self.fetcher.progress().error) is not None:
            failure = CommandResult(outcome=Outcome.UNAVAILABLE, detail=printable(error))
        if failure is None or failure.outcome is Outcome.PINNED:
            result = await self._reporter.complete_copy(result, remaining_ms(), required=roll)
        if failure is not None and result.outcome in (Outcome.DONE, Outcome.PINNED, failure.outcome):
            result = replace(result, outcome=failure.outcome, detail=failure.detail)
        return with_failures(result, [row for row in self._list_unfetched(roll) if row not in result.failures])

    async def _catch_up(self, timeout_ms: int | None, progress: Progress) -> CommandResult | None:
        """Fetch up to the source's current end, and return None, or the result that says why that failed."""
        fetching = asyncio.ensure_future(self.fetcher.catch_up())
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                while not (await asyncio.wait({fetching}, timeout=_PROGRESS_INTERVAL_S))[0]:
                    counts = dict.fromkeys(("segments_done", "segments", "bytes_done", "bytes"), 0)
                    progress({**counts, "detail": self._describe_backlog()})
            unfinished = fetching.result()
        except TimeoutError:
            return CommandResult(outcome=Outcome.TIMEOUT, detail=self._describe_backlog())
        except TierdError as error:
            return CommandResult(outcome=Outcome.UNAVAILABLE, detail=printable(str(error)))
        finally:
            fetching.cancel()
        for part, reason in unfinished.items():
            if (partition := self._broker.partitions.by_id(part)) is not None:
                return CommandResult(outcome=Outcome.PINNED, detail=f"{partition}: {printable(reason)}")
        return None

    def _describe_backlog(self) -> str:
        parts = self.fetcher.progress().partitions.values()
        waiting = next((f"; {part.name}: {printable(part.reason)}" for part in parts if part.reason), "")
        return f"fetching from the source, {sum(part.lag_offsets or 0 for part in parts):,} offsets behind{waiting}"

    def _list_unfetched(self, has_caught_up: bool) -> Iterator[Failure]:
        """After a catch-up, which has its own result, a partition may wait briefly for a new leader."""
        progress = self.fetcher.progress()
        for topic, reason in progress.topic_errors.items():
            yield Failure(operation=Operation.ARCHIVE, error=reason, topic=topic)
        for part in progress.partitions.values():
            is_held = part.state is not FetchState.FETCHING and not has_caught_up and progress.error is None
            if is_held or part.state is FetchState.STOPPED:
                topic, number = part.name.topic, part.name.partition
                yield Failure(operation=Operation.ARCHIVE, error=part.reason or "", topic=topic, partition=number)
