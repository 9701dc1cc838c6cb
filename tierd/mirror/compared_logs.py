"""Reads single batches from the two logs that continuity.py compares: the leader's and the stored one.

A batch that does not exist is evidence, and a batch that cannot be read at the moment is not. So these classes return
None only for the first, and raise an error for the second. Otherwise an outage could pass for compaction or for a
truncation.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import islice
from typing import NamedTuple

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.text import parse_unsigned
from tierd.broker.common.ports import RemoteTier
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
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, check_crc, parse_header
from tierd.storage.format.records import Record, iter_records
from tierd.storage.view import LogSlice

# --- Sends the queries of the continuity check (continuity.py) to a partition's leader.
# After a restart or an election, thousands of partitions are checked at once. Each check is written as if it were
# alone, and the code below combines the queries that wait at the same time into one request. That must not change any
# result. In particular, a partition that only found no space in a response is queried again, so that it does not appear
# empty.
#
# Offset queries and fetches name the leader epoch that the mirror knows, so a broker in another epoch refuses them.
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


# --- The leader's log and the stored log.
class BatchUnavailable(NotFetchable):
    """The bucket or the source's tiered storage does not return a batch that it should have.

    Unlike other errors, this may last forever, so the check eventually proceeds without the batch.
    """


def describe_empty_response(offset: int) -> str:
    return (
        f"the source returns no records for offset {offset}, although its log continues; if it has tiered storage, "
        "check that, or raise its remote.fetch.max.wait.ms"
    )


@dataclass(slots=True)
class LeaderLog:
    """The partition's log on the source's leader, for the time of one check. The methods raise NotFetchable."""

    partition: MirroredPartition
    leader: LeaderQueries
    ends_below_stored_log: bool = False
    """Whether the leader has refused a probed offset as beyond the end of its log."""
    has_low_high_watermark: bool = False
    """Whether a probe has found the high watermark below the stored end, as it can be just after any election."""

    async def probe(self, offset: int, expected_bytes: int = 1) -> FetchedPartition:
        """Fetch at *offset*, and note what the response shows about the end of the leader's log."""
        fetched = await self.leader.probe(self.partition, offset, expected_bytes)
        if fetched.error == ErrorCode.OFFSET_OUT_OF_RANGE:
            # The error does not say at which end of the log the offset is out of range.
            log_start = await self.leader.list_offset(self.partition, OffsetKind.LOG_START)
            if offset < log_start:
                raise NotFetchable(f"offset {offset} has just expired in the source")
            self.ends_below_stored_log = True
        elif fetched.error:
            raise create_source_error(fetched.error)
        elif (fetched.high_watermark or 0) < self.partition.local.log.log_end:
            self.has_low_high_watermark = True
        return fetched

    async def read_header(self, offset: int, expected_bytes: int = 1) -> BatchHeader | None:
        """Return the first batch at or after *offset*, or None if the leader has none. Raise BatchUnavailable."""
        fetched = await self.probe(offset, expected_bytes)
        if not fetched.records:
            is_inside_log = not fetched.error and offset < (fetched.high_watermark or 0)
            if is_inside_log and not await self._is_empty_response_final(offset):
                raise BatchUnavailable(describe_empty_response(offset))
            return None
        header = parse_header(fetched.records, 0, f"the source's {self.partition.key}")
        if header.next_offset <= offset:
            raise NotFetchable(f"invalid response: the leader's batch for offset {offset} ends below that offset")
        return header

    async def read_records(self, offset: int, expected_bytes: int) -> DecodedBatch:
        """Return the batch that `read_header` has found, with its records. Hold `leader.comparisons` while using it."""
        fetched = await self.leader.read(self.partition, offset, expected_bytes)
        if fetched.error:
            raise create_source_error(fetched.error)
        if not fetched.records:
            raise NotFetchable(describe_empty_response(offset))
        return decode_batch(fetched.records, f"the source's {self.partition.key}")

    async def is_compacted_from(self, offset: int) -> bool:
        """Return whether it is certain that compaction has left no batch from *offset* to the last stable offset."""
        last_stable = self.partition.last_stable or 0
        if offset >= last_stable:
            return False
        if not await self._is_empty_response_final(offset):
            return False
        for probed_offset in (offset, last_stable - 1):
            header = await self.read_header(probed_offset)
            if self.ends_below_stored_log or self.has_low_high_watermark:
                return False
            if header is not None and header.base_offset < last_stable:
                return False
        return True

    async def find_epoch_start(self) -> int:
        """Return the first offset of the current leader epoch, or the high watermark if the leader does not tell."""
        epoch = self.partition.metadata.leader_epoch
        if epoch == 0:
            return 0
        end = await self.leader.list_offset(self.partition, OffsetKind.HIGH_WATERMARK)
        if epoch is None or end <= self.partition.local.log.log_end:
            return end
        fetched = await self.leader.probe(self.partition, end, 1, last_epoch=epoch - 1)
        if fetched.error not in (ErrorCode.NONE, ErrorCode.OFFSET_OUT_OF_RANGE):
            raise create_source_error(fetched.error)
        previous_end = None if fetched.diverging_epoch is None else fetched.diverging_epoch.offset
        return end if previous_end is None else previous_end

    async def _is_empty_response_final(self, offset: int) -> bool:
        """Return whether an empty response for an *offset* inside the log means that there is no batch.

        Only compaction leaves offsets without a batch. A broker also responds without records if a read of its tiered
        storage is slow, so the offset must be on its own disk.
        """
        compaction = await self.leader.describe_compaction(self.partition)
        if not compaction.is_possible:
            return False
        local_start = await self.leader.list_offset(self.partition, OffsetKind.LOCAL_START)
        return local_start <= offset


@dataclass(frozen=True, slots=True)
class StoredLog:
    """The mirror's log of the partition: older offsets in the bucket, which *tier* reads, and the rest on the disk."""

    partition: MirroredPartition
    tier: RemoteTier | None

    async def read_header(self, offset: int) -> BatchHeader | None:
        """Return the first batch at or after *offset*, or None if there is none. Raise BatchUnavailable.

        For the last batch, this is `partition.tail` itself if that is current, which needs no I/O.
        """
        tail = self.partition.current_tail
        if tail is not None and tail.base_offset <= offset:
            return tail
        raw = await self._read_bytes(offset, with_records=False)
        return parse_header(raw, 0, str(self.partition.local)) if raw else None

    async def read_records(self, offset: int) -> DecodedBatch | None:
        """Like `read_header`, with the records. A batch that has expired or is corrupt is unavailable."""
        local = self.partition.local
        if offset < local.log.log_start:
            raise BatchUnavailable(f"cannot compare offset {offset} with the source: it has expired in the archive")
        try:
            raw = await self._read_bytes(offset, with_records=True)
            return decode_batch(raw, str(local)) if raw else None
        except CorruptFile as error:
            raise BatchUnavailable(f"cannot compare offset {offset} with the source: {error}") from error

    async def _read_bytes(self, offset: int, *, with_records: bool) -> bytes:
        local = self.partition.local
        found = await self._locate_batch(offset)
        try:
            if found.spans:
                span = found.spans[0]
                raw_header = os.pread(span.fd, HEADER_BYTES, span.position)
                header = parse_header(raw_header, 0, str(local))
                return os.pread(span.fd, header.size_bytes, span.position) if with_records else raw_header
        finally:
            found.release()
        if offset < local.log.local_start:  # The bucket has no batch from *offset* on, so the next one is on the disk.
            return await self._read_bytes(local.log.local_start, with_records=with_records)
        return b""

    async def _locate_batch(self, offset: int) -> LogSlice:
        """Return the file range of the first batch at or after *offset* in one tier. The caller releases it."""
        local = self.partition.local
        if offset < local.log.local_start and self.tier is not None:
            try:
                return await self.tier.read(local.id, offset, max_bytes=1, stop=local.log.local_start, committed=False)
            except TierdError as error:
                raise BatchUnavailable(f"cannot compare offset {offset} with the source: {error}") from error
        if local.log.high_watermark < local.log.log_end:  # A read would not return the last batches.
            raise NotFetchable("the local log is being flushed")
        return local.log.read(max(offset, local.log.local_start), 1, committed=False)


# --- Compares a batch of the source with a stored one by their records. No I/O.
# This is a part of the rule in continuity.py. Different headers do not prove a truncation, because only Apache Kafka
# keeps a batch's header. Redpanda's compaction clears the transactional flag, leaves empty placeholders and shifts
# timestamps. WarpStream builds new batches for each response, so their boundaries change. None of them changes a
# record's offset, key, value or headers.
class Match(Enum):
    SAME = auto()
    """The batches have records at common offsets, and all of those are the same."""
    DIFFERENT = auto()
    """Neither compaction nor rebuilding explains the difference."""
    UNKNOWN = auto()
    """The batches have no record at a common offset."""


class DecodedBatch(NamedTuple):
    header: BatchHeader
    records: list[Record]


class _RecordPair(NamedTuple):
    """The records of both logs at one offset."""

    source: Record
    stored: Record


def decode_batch(raw: bytes | memoryview, where: str) -> DecodedBatch:
    """Decode the first batch of *raw*. Raise CorruptFile."""
    header = parse_header(raw, 0, where)
    if not check_crc(raw, 0, header.size_bytes):
        raise CorruptFile(where, 0, f"the batch at offset {header.base_offset} is incomplete or has a wrong CRC")
    return DecodedBatch(header, list(iter_records(raw, header, where)))


def match_records(source: DecodedBatch, stored: DecodedBatch) -> Match:
    """Compare the records at the offsets that both batches cover.

    A stored record that the source lacks is no difference, because compaction may have removed it since.
    """
    stored_by_offset = {record.offset: record for record in stored.records}
    source_records = _list_covered_records(source, stored.header)
    pairs = [
        _RecordPair(record, stored_by_offset[record.offset])
        for record in source_records
        if record.offset in stored_by_offset
    ]

    # Only another replica's copy of the same batch can have records that compaction had removed before the fetch.
    has_unfetched_records = len(pairs) < len(source_records)
    if has_unfetched_records and not _has_same_offsets(source.header, stored.header):
        return Match.DIFFERENT
    if not pairs:
        return Match.UNKNOWN
    if _is_other_transaction(source.header, stored.header):
        return Match.DIFFERENT
    if source.header.control != stored.header.control:
        return Match.DIFFERENT
    if not all(map(_has_same_content, pairs)):
        return Match.DIFFERENT
    if not _are_timestamps_explained(pairs, source.header, stored):
        return Match.DIFFERENT
    return Match.SAME


def contradicts_header(source: DecodedBatch, stored: BatchHeader) -> bool:
    """Return whether *source* cannot have the records of the *stored* batch, of which only the header is left."""
    header = source.header
    offset_count = stored.last_offset_delta + 1
    have_all_records = _has_same_offsets(header, stored) and header.count == stored.count >= offset_count
    if have_all_records and header.attributes == stored.attributes:  # Nothing was rewritten, so the bytes must agree.
        return header.crc != stored.crc

    # Otherwise only a record that is too late for the stored batch proves anything.
    if stored.lacks_max_timestamp:
        return False
    max_delta_ms = abs(stored.max_timestamp_ms - stored.base_timestamp_ms)
    latest_ms = stored.max_timestamp_ms + _count_possible_shifts(header, stored) * max_delta_ms
    return any(record.timestamp_ms > latest_ms for record in _list_covered_records(source, stored))


def is_from_other_leader(source: BatchHeader, tail: BatchHeader | None) -> bool:
    """Return whether *source* has offsets of the last fetched batch, *tail*, but another leader epoch."""
    if tail is None:
        return False
    have_epochs = source.leader_epoch >= 0 and tail.leader_epoch >= 0
    overlaps = source.base_offset < tail.next_offset and tail.base_offset < source.next_offset
    return have_epochs and overlaps and source.leader_epoch != tail.leader_epoch


def _list_covered_records(source: DecodedBatch, stored: BatchHeader) -> list[Record]:
    """Return the records of *source* that are in the offset range of *stored*."""
    return [record for record in source.records if stored.base_offset <= record.offset < stored.next_offset]


def _has_same_offsets(first: BatchHeader, second: BatchHeader) -> bool:
    return first.base_offset == second.base_offset and first.last_offset == second.last_offset


def _is_other_transaction(source: BatchHeader, stored: BatchHeader) -> bool:
    return source.transactional and stored.transactional and source.producer_id != stored.producer_id


def _has_same_content(pair: _RecordPair) -> bool:
    source, stored = pair
    return source.key == stored.key and source.value == stored.value and source.headers == stored.headers


def _are_timestamps_explained(pairs: list[_RecordPair], source: BatchHeader, stored: DecodedBatch) -> bool:
    """Return whether the timestamps are equal, or all shifted by one amount that Redpanda's compaction can cause."""
    shifts_ms = {pair.source.timestamp_ms - pair.stored.timestamp_ms for pair in pairs}
    if len(shifts_ms) > 1:
        return False
    shift_ms = shifts_ms.pop()
    max_delta_ms = max(abs(record.timestamp_ms - stored.header.base_timestamp_ms) for record in stored.records)
    return abs(shift_ms) <= _count_possible_shifts(source, stored.header) * max_delta_ms


def _count_possible_shifts(first: BatchHeader, second: BatchHeader) -> int:
    """Return how often compaction can have shifted the timestamps of a batch: at most once for each removed record.

    Whenever Redpanda removes records from a batch, it adds the first remaining timestamp delta to all timestamps.
    """
    if not _has_same_offsets(first, second):
        return 0
    offset_count = first.last_offset_delta + 1
    return offset_count - min(first.count, second.count)
