"""Queries about single partitions to their leader. Those that are made at the same time share one request."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import islice
from typing import Generic, NamedTuple, TypeVar

from tierd.base.errors import TierdError
from tierd.kafka_client.source_cluster import (
    EpochOffset,
    FetchedPartition,
    FetchPosition,
    OffsetKind,
    SourceCluster,
    SourcePartition,
)
from tierd.mirror.fetch_limits import MAX_WAIT_MS, FetchLimits
from tierd.mirror.partition import MirroredPartition, NotFetchable, describe_error
from tierd.storage.format.batch_header import HEADER_BYTES

_Query = TypeVar("_Query")
_Result = TypeVar("_Result")
_MAX_PARTITIONS = 500
_MAX_COMPARISONS = 8
_POLICY, _DELETE_RETENTION = "cleanup.policy", "delete.retention.ms"


class Compaction(NamedTuple):
    """A topic's settings in the source. An unknown setting has the value that allows the most compaction."""

    is_possible: bool
    delete_retention_ms: int

    @classmethod
    def parse(cls, config: Mapping[str, str | None]) -> "Compaction":
        text = config.get(_DELETE_RETENTION) or ""
        retention_ms = int(text) if text.isdecimal() and len(text) < 20 else 0
        return cls("compact" in (config.get(_POLICY) or "compact"), retention_ms)


class _Batcher(Generic[_Query, _Result]):
    """*send* may leave partitions out of its result. They are sent again."""

    def __init__(
        self,
        send: Callable[[Mapping[SourcePartition, _Query]], Awaitable[Mapping[SourcePartition, _Result]]],
        tasks: asyncio.TaskGroup,
    ) -> None:
        self._send = send
        self._tasks = tasks
        self._waiting: dict[asyncio.Future[_Result], tuple[SourcePartition, _Query]] = {}
        self._task: asyncio.Task[None] | None = None

    async def query(self, key: SourcePartition, query: _Query) -> _Result:
        future: asyncio.Future[_Result] = asyncio.get_running_loop().create_future()
        self._waiting[future] = key, query
        if self._task is None or self._task.done():
            self._task = self._tasks.create_task(self._run())
        try:
            return await future
        finally:
            del self._waiting[future]

    async def _run(self) -> None:
        while True:
            batch: dict[SourcePartition, tuple[asyncio.Future[_Result], _Query]] = {}
            unanswered = (item for item in self._waiting.items() if not item[0].done())
            for future, (key, query) in islice(unanswered, _MAX_PARTITIONS):
                batch.setdefault(key, (future, query))
            if not batch:
                return
            try:
                results = await self._send({key: query for key, (_, query) in batch.items()})
            except TierdError as error:
                for future in self._waiting:
                    if not future.done():
                        future.set_exception(NotFetchable(str(error)))
                continue
            for key, (future, _) in batch.items():
                if key in results and not future.done():
                    future.set_result(results[key])


class LeaderQueries:
    """The queries to one broker. They raise NotFetchable."""

    def __init__(self, broker_id: int, client: SourceCluster, limits: FetchLimits, tasks: asyncio.TaskGroup) -> None:
        self._broker_id, self._client, self._limits = broker_id, client, limits
        self._offsets: dict[OffsetKind, _Batcher[int | None, EpochOffset]] = {
            kind: _Batcher(partial(client.list_offsets, broker_id, kind), tasks) for kind in OffsetKind
        }
        self._probes = _Batcher(partial(self._send_probes, HEADER_BYTES), tasks)
        self._reads = _Batcher(partial(self._send_probes, None), tasks)
        self._configs = _Batcher(self._send_config_queries, tasks)
        self.comparisons = asyncio.Semaphore(_MAX_COMPARISONS)
        """Held while a partition keeps the result of `read`, which limits their memory."""
        self.checks_epochs = False
        """Whether the broker has compared the *last_epoch* of the last probe with its log."""

    async def describe_compaction(self, partition: MirroredPartition) -> Compaction:
        return await self._configs.query(partition.key, None)

    async def _send_config_queries(
        self, queries: Mapping[SourcePartition, None]
    ) -> Mapping[SourcePartition, Compaction]:
        topics = {key.topic for key in queries}
        configs = await self._client.describe_configs(self._broker_id, topics, (_POLICY, _DELETE_RETENTION))
        return {key: Compaction.parse(configs.get(key.topic, {})) for key in queries}

    async def list_offset(self, partition: MirroredPartition, kind: OffsetKind) -> int:
        result = await self._offsets[kind].query(partition.key, partition.metadata.leader_epoch)
        if result.error or result.offset is None:
            raise NotFetchable(describe_error(result.error or -1))
        return result.offset

    async def probe(
        self, partition: MirroredPartition, offset: int, expected_bytes: int, last_epoch: int | None = None
    ) -> FetchedPartition:
        """Fetch at *offset*. The result's `records` are only the header of the first batch, if there is one."""
        position = FetchPosition(offset, partition.metadata.leader_epoch, last_epoch)
        return await self._probes.query(partition.key, (position, expected_bytes))

    async def read(self, partition: MirroredPartition, offset: int, expected_bytes: int) -> FetchedPartition:
        """Like `probe`, with the complete batch."""
        position = FetchPosition(offset, partition.metadata.leader_epoch)
        return await self._reads.query(partition.key, (position, expected_bytes))

    async def _send_probes(
        self, kept_bytes: int | None, queries: Mapping[SourcePartition, tuple[FetchPosition, int]]
    ) -> Mapping[SourcePartition, FetchedPartition]:
        async with self._limits.request():
            result = await self._client.probe(self._broker_id, queries, MAX_WAIT_MS, self._limits.max_bytes)
        self.checks_epochs = result.checks_epochs
        has_records = self._limits.charge(result) > 0
        if not result.partitions:
            if not result.throttle_ms:
                raise NotFetchable(f"invalid response: broker {self._broker_id} has omitted the requested partitions")
            await asyncio.sleep(MAX_WAIT_MS / 1000)
        # Only the first partition with data may exceed the size limits, so the others may be empty for that reason.
        return {
            key: fetched._replace(records=memoryview(bytes(fetched.records[:kept_bytes])))
            for key, fetched in result.partitions.items()
            if fetched.records or fetched.error or not has_records
        }
