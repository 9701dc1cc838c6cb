"""Sends the queries of the continuity check (continuity.py) to a partition's leader.

After a restart or an election, thousands of partitions are checked at once. Each check is written as if it were alone,
and this module combines the queries that wait at the same time into one request. That must not change any result. In
particular, a partition that only found no space in a response is queried again, so that it does not appear empty.

Offset queries and fetches name the leader epoch that the mirror knows, so a broker in another epoch refuses them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple

from tierd.base.errors import TierdError
from tierd.base.text import parse_unsigned
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.kafka_client.source_cluster import (
    EpochOffset,
    FetchedPartition,
    FetchPosition,
    OffsetKind,
    SourceCluster,
    SourcePartition,
)
from tierd.mirror.fetch_limits import MAX_WAIT_MS, FetchLimits
from tierd.mirror.partition import MirroredPartition, NotFetchable, create_source_error
from tierd.storage.format.batch_header import HEADER_BYTES

_MAX_PARTITIONS = 500
_MAX_COMPARISONS = 8
_POLICY = "cleanup.policy"
_DELETE_RETENTION = "delete.retention.ms"


class Compaction(NamedTuple):
    """A topic's settings in the source. An unknown setting has the value that allows the most compaction."""

    is_possible: bool
    delete_retention_ms: int

    @classmethod
    def parse(cls, config: Mapping[str, str | None]) -> Compaction:
        retention_ms = parse_unsigned(config.get(_DELETE_RETENTION)) or 0
        return cls(is_possible=CleanupPolicy.of(config).may_be_compacted, delete_retention_ms=retention_ms)


@dataclass(frozen=True, slots=True)
class _WaitingQuery[Query, Result]:
    key: SourcePartition
    query: Query
    result: asyncio.Future[Result]


class _Batcher[Query, Result]:
    """Combines the waiting queries of one kind into requests, of which one is in flight at a time.

    The partitions that *send* leaves out of its result are sent again. If it fails, all waiting queries fail.
    """

    def __init__(
        self,
        send: Callable[[Mapping[SourcePartition, Query]], Awaitable[Mapping[SourcePartition, Result]]],
        tasks: asyncio.TaskGroup,
    ) -> None:
        self._send = send
        self._tasks = tasks
        self._waiting: dict[asyncio.Future[Result], _WaitingQuery[Query, Result]] = {}
        self._task: asyncio.Task[None] | None = None

    async def query(self, key: SourcePartition, query: Query) -> Result:
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiting[future] = _WaitingQuery(key, query, future)
        if self._task is None or self._task.done():
            self._task = self._tasks.create_task(self._run())
        try:
            return await future
        finally:
            del self._waiting[future]

    async def _run(self) -> None:
        while batch := self._choose_batch():
            try:
                results = await self._send({key: waiting.query for key, waiting in batch.items()})
            except TierdError as error:
                self._fail_all(error)
                continue
            for key, waiting in batch.items():
                if key in results and not waiting.result.done():
                    waiting.result.set_result(results[key])

    def _choose_batch(self) -> dict[SourcePartition, _WaitingQuery[Query, Result]]:
        """Return the oldest unanswered queries. A request can have only one for each partition."""
        batch: dict[SourcePartition, _WaitingQuery[Query, Result]] = {}
        unanswered = (waiting for waiting in self._waiting.values() if not waiting.result.done())
        for waiting in islice(unanswered, _MAX_PARTITIONS):
            batch.setdefault(waiting.key, waiting)
        return batch

    def _fail_all(self, error: TierdError) -> None:
        for future in self._waiting:
            if not future.done():
                future.set_exception(NotFetchable(str(error)))


class LeaderQueries:
    """The queries to one broker. They raise NotFetchable."""

    def __init__(self, broker_id: int, client: SourceCluster, limits: FetchLimits, tasks: asyncio.TaskGroup) -> None:
        self._broker_id = broker_id
        self._client = client
        self._limits = limits
        self._offsets: dict[OffsetKind, _Batcher[int | None, EpochOffset]] = {
            kind: _Batcher(partial(client.list_offsets, broker_id, kind), tasks) for kind in OffsetKind
        }
        self._probes = _Batcher(partial(self._send_probes, HEADER_BYTES), tasks)
        self._reads = _Batcher(partial(self._send_probes, None), tasks)
        self._configs = _Batcher(self._send_config_queries, tasks)
        self.comparisons = asyncio.Semaphore(_MAX_COMPARISONS)
        """Held while a partition keeps the result of `read`, which limits their memory."""
        self.checks_epochs = False
        """Whether the broker has compared the *last_epoch* of the last probe with its log. That needs Fetch v12."""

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
            raise create_source_error(result.error or -1)
        return result.offset

    async def probe(
        self, partition: MirroredPartition, offset: int, expected_bytes: int, last_epoch: int | None = None
    ) -> FetchedPartition:
        """Fetch at *offset*. The result's `records` are only the header of the first batch, if there is one.

        *expected_bytes* is the partition's size limit in the request. *last_epoch* is the leader epoch of the batch
        before *offset*. If the leader's log contradicts it, the result has a `diverging_epoch`.
        """
        position = FetchPosition(offset, partition.metadata.leader_epoch, last_epoch)
        return await self._probes.query(partition.key, (position, expected_bytes))

    async def read(self, partition: MirroredPartition, offset: int, expected_bytes: int) -> FetchedPartition:
        """Like `probe`, with the complete batch."""
        position = FetchPosition(offset, partition.metadata.leader_epoch)
        return await self._reads.query(partition.key, (position, expected_bytes))

    async def _send_probes(
        self, kept_bytes: int | None, queries: Mapping[SourcePartition, tuple[FetchPosition, int]]
    ) -> Mapping[SourcePartition, FetchedPartition]:
        """Send one Fetch request, and keep the first *kept_bytes* of each partition's records, or all if None."""
        async with self._limits.request():
            result = await self._client.probe(self._broker_id, queries, MAX_WAIT_MS, self._limits.choose_max_bytes())
        self.checks_epochs = result.checks_epochs
        has_records = self._limits.charge(result) > 0
        if not result.partitions:
            if not result.throttle_ms:
                raise NotFetchable(f"invalid response: broker {self._broker_id} has omitted the requested partitions")
            await asyncio.sleep(MAX_WAIT_MS / 1000)
        answered = {}
        for key, fetched in result.partitions.items():
            # Only the first partition with data may exceed the size limits, so the others may be empty for that reason.
            may_have_lacked_space = has_records and not fetched.records and not fetched.error
            if not may_have_lacked_space:
                kept_records = bytes(fetched.records[:kept_bytes])  # a copy, so that the response can be freed
                answered[key] = fetched._replace(records=memoryview(kept_records))
        return answered
