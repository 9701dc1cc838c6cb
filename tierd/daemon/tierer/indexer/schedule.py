"""Starts the indexer for the topics in `remote.index.topics`. Event loop thread only."""

import asyncio
import logging
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.errors import TierdError, WorkerGone
from tierd.base.ids import PartitionId, Uuid
from tierd.config.model import RemoteSettings
from tierd.config.topic_names import matches_any
from tierd.ipc.child_process import ChildProcess
from tierd.ipc.rpc import Procedure
from tierd.query.index_report import IndexReport
from tierd.remote.format.failures import Operation
from tierd.tiering.context.tierer_context import TiererContext

log = logging.getLogger(__name__)

_COMMAND = (sys.executable, "-P", "-m", "tierd.daemon.tierer.indexer")
_POLL_MS = 60_000
_STOP_CHECK_S = 1


class ScheduledIndexer:
    """Indexes the partitions that this tierer uploads, so in watch mode each broker takes those that it leads."""

    def __init__(self, context: TiererContext, recheck_range: Callable[[PartitionId, int, int], object]) -> None:
        """*recheck_range* gets the damaged offsets. They fail each run until they are repaired or accepted as lost."""
        self._context = context
        self._recheck_range = recheck_range
        self._child = ChildProcess("the indexer", _COMMAND, context.clock, WorkerGone)
        self._started_ms: int | None = None

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(min(self._context.options.remote.index_interval_ms, _POLL_MS) / 1000)
            await self.tick()

    async def tick(self) -> None:
        context, now_ms = self._context, self._context.clock.monotonic_ms()
        is_due = self._started_ms is None or now_ms - self._started_ms >= context.options.remote.index_interval_ms
        if not (is_due and self._may_write):
            return
        topics = self._select_topics()
        context.failures.retain(Operation.KEY_INDEX, topics)
        self._started_ms = now_ms if topics else None
        try:
            for (name, topic_id), partitions in topics.items():
                if not await self._index_while_allowed(name, topic_id, tuple(partitions)):
                    self._started_ms = None
                    break
        finally:
            self._child.disconnect()
            await self._child.reap()

    @property
    def _may_write(self) -> bool:
        return self._context.held and self._context.paused is None

    async def _index_while_allowed(self, name: str, topic_id: Uuid, partitions: tuple[int, ...]) -> bool:
        """Return False as soon as the daemon is paused or fenced, because a run can take hours."""
        work = asyncio.create_task(self._index(name, topic_id, partitions))
        try:
            while self._may_write:
                if (await asyncio.wait([work], timeout=_STOP_CHECK_S))[0]:
                    work.result()
                    return True
            return False
        finally:
            work.cancel()

    def _select_topics(self) -> dict[tuple[str, Uuid], list[int]]:
        context, topics = self._context, defaultdict(list)
        patterns = context.options.remote.index_topics
        for part, view in context.views.items() if patterns else ():
            if matches_any(view.name.topic, patterns) and context.ownership.owns(part):
                row = context.catalog.partition(part)
                if row is not None and (row.copied_to or 0) > (row.log_start or 0):
                    topics[view.name.topic, part.topic_id].append(part.partition)
        return topics

    async def _index(self, name: str, topic_id: Uuid, partitions: tuple[int, ...]) -> None:
        """Report only a repeated failure, because the daemon itself may have deleted what a run was reading."""
        failures, topic = self._context.failures, (name, topic_id)
        for is_last_attempt in (False, True):
            try:
                await self._call_child(name, topic_id, partitions)
                break
            except (TierdError, OSError) as error:
                if topic not in self._select_topics():
                    break
                if is_last_attempt:
                    log.warning("cannot extend the key index: %s", error, extra={"topic": name})
                    failures.failed(Operation.KEY_INDEX, error, topic, topic=name)
                    return
        failures.succeeded(Operation.KEY_INDEX, topic)

    async def _call_child(self, name: str, topic_id: Uuid, partitions: tuple[int, ...]) -> None:
        if self._child.exited.is_set():
            await self._child.reap()
            await self._child.start()
        result = await self._child.rpc.call(
            extend_index(self._context.options.remote, f"{name}.{topic_id}", partitions)
        )
        for partition, start, stop in result.damaged:
            if self._context.ownership.owns(part := PartitionId(topic_id, partition)):
                self._recheck_range(part, start, stop)
        report = result.report
        if report.segments:
            log.info("extended the key index", extra={"topic": name, "segments": report.segments})
        if report.failures:
            raise TierdError(report.problems[0])


# --- The RPC message from the tierer to the indexer.
@dataclass(frozen=True)
class IndexResult:
    report: IndexReport
    damaged: tuple[tuple[int, int, int], ...]
    """The partition, start and stop of each range whose objects were missing or corrupt."""


@Procedure
def extend_index(remote: RemoteSettings, topic: str, partitions: tuple[int, ...], /) -> IndexResult:
    """Extend the key index. *topic* is the name, a dot and the id."""
