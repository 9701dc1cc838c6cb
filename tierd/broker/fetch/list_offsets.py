"""The ListOffsets handler: log start and end offsets, and lookups by timestamp across local and remote storage."""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from typing import Any

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.protocol.codes import ErrorCode
from tierd.protocol.primitives import RequestHeader
from tierd.storage.errors import RepairInProgress
from tierd.storage.log.time_lookup import Search, TimestampScan
from tierd.storage.view import TimestampOffset

LATEST, EARLIEST, LARGEST_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED, NEXT_UPLOAD = -1, -2, -3, -4, -5, -6
_EARLIEST = (-2, -4)
_OFFSET_NOT_AVAILABLE_FROM = 5
_FIRST_VERSION = {LATEST: 1, EARLIEST: 1, LARGEST_TIMESTAMP: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9, NEXT_UPLOAD: 11}
REMOTE_WAIT_S = 10.0
"""Maximum wait for the bucket. Clients drop the connection after 30 s, and their later requests queue behind this."""
PARTITIONS_PER_BATCH = 256
"""Partitions of one request that are looked up concurrently, which is more than the bucket serves at once."""
MAX_LOCAL_SEARCHES = 64
"""Over all requests. Each holds a segment file open while it waits for a thread."""

Row = dict[str, object]
Found = tuple[int, int, int | None]
"""Offset, timestamp and leader epoch."""


class ListOffsets:
    """Handles ListOffsets requests. Event loop thread only."""

    def __init__(self, partitions: PartitionManager, tier: RemoteTier | None, threads: Executor) -> None:
        """*threads* run the segment scans, which can be slow."""
        self._partitions = partitions
        self._tier = tier
        self._threads = threads
        self._local_searches = asyncio.Semaphore(MAX_LOCAL_SEARCHES)

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        committed = getattr(request, "isolation_level", 0) == 1
        timeout = getattr(request, "timeout", None)
        # 0 means no timeout was sent (before version 10).
        timeout_s = 0.0 if timeout is None else max(timeout.total_seconds(), 0.0)
        shorter = 0.0 < timeout_s < REMOTE_WAIT_S
        deadline = asyncio.get_running_loop().time() + (timeout_s if shorter else REMOTE_WAIT_S)
        timeout_code = ErrorCode.REQUEST_TIMED_OUT if shorter else ErrorCode.KAFKA_STORAGE_ERROR
        grouped = _group_requests(request.topics)
        rows: dict[str, list[Row]] = {name: [] for name in grouped}
        remaining = ((name, *item) for name, wanted in grouped.items() for item in wanted.items())
        while batch := list(itertools.islice(remaining, PARTITIONS_PER_BATCH)):
            lookups = [self._row(header.version, *wanted, committed, deadline, timeout_code) for wanted in batch]
            for (name, _, _), row in zip(batch, await asyncio.gather(*lookups), strict=True):
                rows[name].append(row)
        return {"topics": [{"name": name, "partitions": found} for name, found in rows.items()]}

    async def _row(
        self,
        version: int,
        topic: str,
        index: int,
        requested: Any | None,
        committed: bool,
        deadline: float,
        timeout_code: ErrorCode,
    ) -> Row:
        if requested is None:
            return _error_row(index, ErrorCode.INVALID_REQUEST)
        partition = self._partitions.serving(topic, index)
        if partition is None:
            return _error_row(index, self._partitions.missing_error(topic, index))
        client_epoch = getattr(requested, "current_leader_epoch", -1)
        if client_epoch >= 0 and client_epoch != partition.log.leader_epoch:
            older = client_epoch < partition.log.leader_epoch
            return _error_row(index, ErrorCode.FENCED_LEADER_EPOCH if older else ErrorCode.UNKNOWN_LEADER_EPOCH)
        if requested.timestamp < 0 and version < _FIRST_VERSION.get(requested.timestamp, version + 1):
            return _error_row(index, ErrorCode.UNSUPPORTED_VERSION)
        if partition.log.may_have_lower_watermark and requested.timestamp not in _EARLIEST:  # KIP-207
            is_known = version >= _OFFSET_NOT_AVAILABLE_FROM
            return _error_row(index, ErrorCode.OFFSET_NOT_AVAILABLE if is_known else ErrorCode.LEADER_NOT_AVAILABLE)
        try:
            async with asyncio.timeout_at(deadline):
                found = await self._find(partition, requested.timestamp, committed)
        except TimeoutError:
            return _error_row(index, timeout_code)
        except RemoteUnavailable:
            return _error_row(index, ErrorCode.KAFKA_STORAGE_ERROR)
        except (TierdError, OSError) as error:
            return _error_row(index, self._partitions.handle_error(partition, error, "offset lookup failed"))
        offset, timestamp, epoch = found
        return {
            "partition_index": index,
            "error_code": 0,
            "offset": offset,
            "timestamp": timestamp,
            "leader_epoch": -1 if epoch is None else epoch,
        }

    async def _find(self, partition: Partition, timestamp: int, committed: bool) -> Found:
        local_log = partition.log
        match timestamp:
            case -1:
                return (local_log.last_stable if committed else local_log.high_watermark), -1, local_log.leader_epoch
            case -2:
                return local_log.log_start, -1, local_log.epoch_at(local_log.log_start)
            case -4:
                return local_log.local_start, -1, local_log.epoch_at(local_log.local_start)
            case -5:
                last = None if partition.copied_to is None else partition.copied_to - 1
                return (-1, -1, None) if last is None else (last, -1, local_log.epoch_at(last))
            case -6:
                first = self._next_upload(partition)
                return (-1, -1, None) if first is None else (first, -1, local_log.epoch_at(first))
            case -3:
                record = await self._largest(partition)
            case _:
                record = await self._by_time(partition, timestamp, committed)
        if record is None or (committed and record.offset >= local_log.last_stable):
            return -1, -1, None
        return record.offset, record.timestamp_ms, record.leader_epoch

    def _next_upload(self, partition: Partition) -> int | None:
        """Return the first offset not yet uploaded (KIP-1023); None if it is unknown or the partition is not tiered."""
        local_log = partition.log
        if partition.copied_to is not None:
            return max(partition.copied_to, local_log.log_start)
        pending = self._tier is not None and partition.tiered and local_log.local_start == local_log.log_start
        return local_log.log_start if pending else None

    async def _by_time(self, partition: Partition, timestamp: int, committed: bool) -> TimestampOffset | None:
        local_log, searched_to = partition.log, partition.log.log_start
        # The local start offset can move during the remote lookup.
        while self._tier is not None and searched_to < (stop := local_log.local_start):
            found = await self._tier.by_time(partition.id, timestamp, start=searched_to, stop=stop)
            if found is not None:
                return found
            searched_to = stop
        return await self._search_with_retry(partition, lambda: local_log.by_time(timestamp, committed=committed))

    async def _largest(self, partition: Partition) -> TimestampOffset | None:
        """Return the first record with the largest timestamp. On a tie the remote record wins, as it comes first."""
        local_log = partition.log
        local = await self._search_with_retry(partition, local_log.largest_timestamp)
        if self._tier is None or local_log.log_start >= local_log.local_start:
            return local
        remote = await self._tier.largest_timestamp(partition.id, start=local_log.log_start, stop=local_log.local_start)
        if remote is None or (local is not None and local.timestamp_ms > remote.timestamp_ms):
            return local
        return remote

    async def _search_with_retry[Result](self, partition: Partition, search: Callable[[], Search[Result]]) -> Result:
        """Run a search, restarting it after each repair of a damaged segment. Raise CorruptFile or OSError."""
        while True:
            try:
                async with self._local_searches:
                    return await self._run(search())
            except RepairInProgress:
                await partition.changed()

    async def _run[Result](self, search: Search[Result]) -> Result:
        """Drive a local search, running its scans in threads. Raise RepairInProgress, CorruptFile or OSError."""
        try:
            scan = next(search)
            while True:
                scan = search.send(await asyncio.wrap_future(self._begin(scan)))
        except StopIteration as end:
            result: Result = end.value
            return result

    def _begin(self, scan: TimestampScan) -> Future[tuple[int, int] | None]:
        running = self._threads.submit(scan.run)
        running.add_done_callback(lambda _: scan.close())  # Also if the scan is cancelled before it runs.
        return running


def _group_requests(topics: Sequence[Any]) -> dict[str, dict[int, Any | None]]:
    """Group the request by topic and partition. A duplicate partition maps to None; Kafka rejects it."""
    grouped: dict[str, dict[int, Any | None]] = {}
    for topic in topics:
        rows = grouped.setdefault(topic.name, {})
        for requested in topic.partitions:
            rows[requested.partition_index] = None if requested.partition_index in rows else requested
    return grouped


def _error_row(index: int, error: ErrorCode) -> Row:
    return {"partition_index": index, "error_code": error, "offset": -1, "timestamp": -1, "leader_epoch": -1}
