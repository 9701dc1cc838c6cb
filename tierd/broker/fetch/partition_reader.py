"""Reads the partitions of a Fetch request: takes the local data and plans the remote reads.

A pass takes local records and the results of finished remote reads alike, in the order of the request and within one
byte budget. The first batch of the first partition with data is returned even if it exceeds the budget (KIP-74). A
remote read that has not finished takes nothing from other partitions. An error affects only its own partition.
Of a fetch session, it reads only the pending partitions (`session.py`).
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.files import open_memory_file
from tierd.broker.fetch.remote_reads import RemoteRead, RemoteReadManager, RemoteReadRequest, add_local_aborts
from tierd.broker.fetch.session import CachedPartition, FetchContext, FetchSession, TopicRequests
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.protocol.codes import ErrorCode
from tierd.protocol.fetch import FetchPartition, PartitionFetched
from tierd.protocol.primitives import TopicKey
from tierd.storage.errors import OffsetOutOfRange, RepairInProgress
from tierd.storage.format.batch import encode_batch, rebuild_batch
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.records import Record
from tierd.storage.view import EMPTY_SLICE, FileSpan, LogSlice

MAX_REMOTE_READS = 64
"""Per request. Further remote partitions are left for the next request."""
_PARTITIONS_PER_REMOTE_READ = 16
"""A larger request gets one read per this many partitions, because each request costs a pass over all of them."""
_MAX_REMOTE_READS_IF_LARGE = 256
PARTITIONS_PER_YIELD = 100


@dataclass(slots=True)
class ReadPass:
    """The result of one pass over the partitions of a request."""

    topics: TopicRequests
    """The partitions that it reads."""
    size: int
    """Their number."""
    remaining_bytes: int
    session: FetchSession | None
    session_changes: int
    """`FetchSession.changes` when it began."""
    rows: list[list[PartitionFetched]] = field(default_factory=list)
    slices: dict[tuple[int, int], LogSlice] = field(default_factory=dict)
    """The records, by (topic, partition) position in `rows`."""
    planned: list[RemoteReadRequest] = field(default_factory=list)
    """The remote reads to start."""
    planned_bytes: int = 0
    """What they may return. It limits further remote reads, but not the records that are ready."""
    running: list[RemoteRead] = field(default_factory=list)
    """The remote reads that were already in progress."""
    included: list[RemoteRead] = field(default_factory=list)
    """The finished remote reads whose outcome is in `rows`."""
    local: list[Partition] = field(default_factory=list)
    """The partitions whose next records do not depend on a remote read."""
    local_ends: int = 0
    """The sum of their high watermarks at the time of the pass."""
    probes: int = 0
    """Reads started although the bucket is unavailable, to detect its recovery."""
    read_bytes: int = 0
    remote_bytes: int = 0
    """The part of `read_bytes` that is from the bucket."""
    failed: bool = False

    @property
    def max_remote_reads(self) -> int:
        return max(MAX_REMOTE_READS, min(self.size // _PARTITIONS_PER_REMOTE_READ, _MAX_REMOTE_READS_IF_LARGE))

    @property
    def needs_remote_reads(self) -> bool:
        return bool(self.planned or self.running)

    @property
    def has_local_records(self) -> bool:
        return self.read_bytes > self.remote_bytes

    @property
    def has_missed_appends(self) -> bool:
        return self.local_ends != sum([partition.log.high_watermark for partition in self.local])

    def add_local(self, partition: Partition) -> None:
        self.local.append(partition)
        self.local_ends += partition.log.high_watermark

    def put(self, slot: tuple[int, int], row: PartitionFetched, records: LogSlice) -> None:
        topic, index = slot
        self.rows[topic][index] = row
        self.slices[slot] = records
        self.read_bytes += records.length
        self.remaining_bytes -= records.length

    def release(self) -> None:
        for records in self.slices.values():
            records.release()
        self.slices.clear()


class PartitionReader:
    """Builds the response entries of a Fetch request. Event loop thread only."""

    def __init__(self, partitions: PartitionManager, reads: RemoteReadManager | None) -> None:
        self._partitions = partitions
        self._reads = reads

    def begin_pass(self, context: FetchContext) -> ReadPass:
        """Select the partitions for `read_all` or `read_all_yielding`."""
        request, session = context.request, context.session
        if session is None:
            return ReadPass(request.topics, request.rows, request.max_bytes, None, 0)
        topics = session.list_pending(partial(self._find_idle, context.may_read))
        return ReadPass(topics, sum([len(wanted) for _, wanted in topics]), request.max_bytes, session, session.changes)

    def _find_idle(self, may_read: Callable[[str], bool] | None, cached: CachedPartition) -> Partition | None:
        """Return the partition if a read would give the client nothing new: no records, offsets or error.

        A log that follows a Kafka broker is never idle, because only reads keep its end current.
        """
        want = cached.want
        if want.offset < cached.high_watermark:
            return None
        name = self._partitions.topic_name(cached.topic)
        partition = None if name is None else self._partitions.serving(name, want.partition)
        if name is None or partition is None:
            return None
        local_log = partition.log
        if local_log.high_watermark != cached.high_watermark or local_log.log_start != cached.log_start:
            return None
        if local_log.may_lag or want.offset < local_log.local_start or _check_partition(partition, want):
            return None
        return partition if may_read is None or may_read(name) else None

    def read_all(self, context: FetchContext, state: ReadPass) -> ReadPass:
        for topic, (_, wanted) in enumerate(state.topics):
            state.rows.append([])
            self._read_partitions(state, topic, wanted, context)
        return state

    async def read_all_yielding(self, context: FetchContext) -> ReadPass:
        """Begin a pass and read it. Yield to the event loop if there are many partitions."""
        state = self.begin_pass(context)
        if state.size <= PARTITIONS_PER_YIELD:
            return self.read_all(context, state)
        handled = 0
        try:
            for topic, (_, wanted) in enumerate(state.topics):
                state.rows.append([])
                for at in range(0, len(wanted), PARTITIONS_PER_YIELD):
                    chunk = wanted[at : at + PARTITIONS_PER_YIELD]
                    self._read_partitions(state, topic, chunk, context)
                    handled += len(chunk)
                    if handled >= PARTITIONS_PER_YIELD:
                        handled = 0
                        await asyncio.sleep(0)
        except BaseException:
            state.release()
            raise
        return state

    def _read_partitions(
        self, state: ReadPass, topic: int, wanted: Sequence[FetchPartition], context: FetchContext
    ) -> None:
        rows = state.rows[topic]
        key = state.topics[topic][0]
        name = self._partitions.topic_name(key)
        if name is None:
            state.failed = True
            rows += [
                PartitionFetched(want.partition, self._unknown_id_error(key, want.partition, context))
                for want in wanted
            ]
            return
        if context.may_read is not None and not context.may_read(name):
            state.failed = True
            rows += [PartitionFetched(want.partition, ErrorCode.TOPIC_AUTHORIZATION_FAILED) for want in wanted]
            return
        for want in wanted:
            partition = self._partitions.serving(name, want.partition)
            slot = (topic, len(rows))
            rows.append(_EMPTY)
            if partition is None:
                state.failed = True
                rows[-1] = PartitionFetched(want.partition, self._partitions.missing_error(name, want.partition))
            else:
                rows[-1] = self._read(state, slot, partition, want, context.request.isolation == 1)

    def _unknown_id_error(self, key: TopicKey, index: int, context: FetchContext) -> ErrorCode:
        """Return the error code for an unknown topic id. The fetch session may remember the topic's name."""
        cached = None if context.session is None else context.session.partitions.get((key, index))
        if cached is None or cached.name is None:
            return ErrorCode.UNKNOWN_TOPIC_ID
        if context.may_read is not None and not context.may_read(cached.name):
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        recreated = self._partitions.get(cached.name, index) is not None
        return ErrorCode.INCONSISTENT_TOPIC_ID if recreated else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION

    def _read(
        self,
        state: ReadPass,
        slot: tuple[int, int],
        partition: Partition,
        want: FetchPartition,
        committed: bool,
        *,
        follows_empty_range: bool = False,
    ) -> PartitionFetched:
        error_code = _check_partition(partition, want)
        if error_code:
            is_ahead = error_code is ErrorCode.OFFSET_OUT_OF_RANGE and want.offset > partition.log.log_end
            if is_ahead and self._partitions.note_client_ahead(partition):
                error_code = ErrorCode.NOT_LEADER_OR_FOLLOWER
            state.failed = True
            return PartitionFetched(want.partition, error_code)
        local_log = partition.log
        if want.offset < local_log.local_start and self._reads is not None:
            return self._read_remote(state, slot, partition, want, committed)
        state.add_local(partition)
        if state.remaining_bytes <= 0 and state.read_bytes > 0:
            return _row(partition, want, committed, None)
        try:
            records = local_log.read(want.offset, min(want.max_bytes, state.remaining_bytes), committed=committed)
            is_before_end = follows_empty_range or want.offset < local_log.log_end
            if not records.length and is_before_end and want.offset >= local_log.local_start:
                records.release()
                records = read_trailing_gap(partition, want.offset if follows_empty_range else None)
        except RepairInProgress:
            return _row(partition, want, committed, None)  # The partition wakes its waiters after the repair.
        except OffsetOutOfRange:
            # The offset is within the log, so it is in remote storage, but no bucket is configured.
            state.failed = True
            return PartitionFetched(want.partition, ErrorCode.KAFKA_STORAGE_ERROR)
        except (TierdError, OSError) as error:
            return self._read_error(state, partition, want, committed, error)
        return self._include(state, slot, partition, want, committed, records)

    def _read_error(
        self, state: ReadPass, partition: Partition, want: FetchPartition, committed: bool, error: TierdError | OSError
    ) -> PartitionFetched:
        state.failed = True
        if isinstance(error, CorruptFile):
            max_bytes = min(want.max_bytes, state.remaining_bytes)
            partition.corrupt_reads.add(
                error, offset=want.offset, max_bytes=max_bytes, committed=committed, is_remote=False
            )
        code = self._partitions.handle_error(partition, error, "local read failed")
        return PartitionFetched(want.partition, code)

    def _include(
        self,
        state: ReadPass,
        slot: tuple[int, int],
        partition: Partition,
        want: FetchPartition,
        committed: bool,
        records: LogSlice,
    ) -> PartitionFetched:
        """Return the partition's response entry, with *records* unless they exceed the fetch's byte limits.

        Only the first records of a response may exceed the limits.
        """
        over_budget = state.read_bytes > 0 and records.length > min(want.max_bytes, state.remaining_bytes)
        if records.length == 0 or over_budget:
            records.release()
            return _row(partition, want, committed, None)
        row = _row(partition, want, committed, records)
        state.put(slot, row, records)
        return row

    def _include_remote(
        self,
        state: ReadPass,
        slot: tuple[int, int],
        partition: Partition,
        want: FetchPartition,
        committed: bool,
        records: LogSlice,
    ) -> PartitionFetched:
        row = self._include(state, slot, partition, want, committed, records)
        if slot in state.slices:
            state.remote_bytes += records.length
        return row

    def _read_remote(
        self, state: ReadPass, slot: tuple[int, int], partition: Partition, want: FetchPartition, committed: bool
    ) -> PartitionFetched:
        assert self._reads is not None
        stop = partition.log.remote_end(want.offset, committed=committed)
        if want.offset >= stop:
            # Another broker has yet to upload this range. The waiters are woken when it has.
            state.add_local(partition)
            return _row(partition, want, committed, None)
        if self._reads.is_unavailable(partition):
            # Start a read anyway, to detect when the bucket is available again.
            state.failed = True
            if state.probes < MAX_REMOTE_READS:
                state.probes += 1
                self._reads.begin(RemoteReadRequest(partition, want.offset, want.max_bytes, stop, committed))
            return PartitionFetched(want.partition, ErrorCode.KAFKA_STORAGE_ERROR)
        limit = max(min(want.max_bytes, state.remaining_bytes), 0)
        is_first = state.read_bytes == 0
        usable_bytes = limit if is_first else want.max_bytes
        read = self._reads.find((partition, want.offset, committed))
        if read is not None and read.is_finished and _is_usable(read, usable_bytes):
            if is_first or read.size_bytes <= limit:
                return self._include_outcome(state, slot, want, read)
        elif (records := self._reads.read_prepared(partition, want.offset, usable_bytes, committed)) is not None:
            if is_first or records.length <= limit:
                return self._include_remote(state, slot, partition, want, committed, records)
            records.release()
        elif read is not None and not read.is_finished:
            state.running.append(read)
        elif len(state.planned) + len(state.running) < state.max_remote_reads:
            _plan_read(state, RemoteReadRequest(partition, want.offset, limit, stop, committed))
        return _row(partition, want, committed, None)  # Records that do not fit are kept for the next fetch.

    def _include_outcome(
        self, state: ReadPass, slot: tuple[int, int], want: FetchPartition, read: RemoteRead
    ) -> PartitionFetched:
        """Return the response entry for a finished remote read."""
        state.included.append(read)
        if read.records is None:
            state.failed = True
            return PartitionFetched(want.partition, ErrorCode.KAFKA_STORAGE_ERROR)
        partition, committed = read.request.partition, read.request.committed
        records = read.records.share(read.records.records)
        if records.length == 0 or _is_needless_empty_batch(records, read.request):
            records.release()
            if partition.has_remote_hole(want.offset, read.request.stop):
                state.failed = True
                return PartitionFetched(want.partition, ErrorCode.KAFKA_STORAGE_ERROR)
            # Compaction or a gap has left no records in this range. What follows may have been evicted meanwhile.
            beyond = FetchPartition(want.partition, read.request.stop, want.max_bytes)
            return self._read(state, slot, partition, beyond, committed, follows_empty_range=True)
        if committed:
            try:
                add_local_aborts(records, partition, want.offset)
            except RepairInProgress:
                records.release()
                state.add_local(partition)
                return _row(partition, want, committed, None)
            except (TierdError, OSError) as error:
                records.release()
                return self._read_error(state, partition, want, committed, error)
        return self._include_remote(state, slot, partition, want, committed, records)


_EMPTY = PartitionFetched(-1)


def _is_needless_empty_batch(records: LogSlice, request: RemoteReadRequest) -> bool:
    """Return whether *records* is the empty batch that ends the remote range, and local batches can take its place."""
    local_log = request.partition.log
    end = local_log.last_stable if request.committed else local_log.high_watermark
    if records.length != HEADER_BYTES or not local_log.local_start == request.stop < end:
        return False
    (span,) = records.spans
    return not parse_header(os.pread(span.fd, HEADER_BYTES, span.position)).is_legacy


def _is_usable(read: RemoteRead, max_bytes: int) -> bool:
    """Return whether the result is within *max_bytes*, or is one batch that exceeds the limit of its own read."""
    return read.size_bytes <= max_bytes or read.size_bytes > read.request.max_bytes


def _plan_read(state: ReadPass, request: RemoteReadRequest) -> None:
    """Plan *request* within the bytes that earlier plans have left, if there are any."""
    max_bytes = min(request.max_bytes, state.remaining_bytes - state.planned_bytes)
    may_be_first = not (state.read_bytes or state.planned)
    if max_bytes <= 0 and not may_be_first:
        return
    max_bytes = max(max_bytes, 0)
    remote = request.partition.remote
    state.planned.append(replace(request, max_bytes=max_bytes))
    state.planned_bytes += min(max_bytes, (remote and remote.size_bytes) or max_bytes)


def _check_partition(partition: Partition, want: FetchPartition) -> ErrorCode:
    if partition.deleted:
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    if partition.offline:
        return ErrorCode.KAFKA_STORAGE_ERROR
    local_log = partition.log
    client_epoch, epoch = want.current_leader_epoch, local_log.leader_epoch
    # A log without batches, or with only v0 and v1 messages, has epoch -1. librdkafka then sends epoch 0.
    if client_epoch is not None and client_epoch != epoch and client_epoch != max(epoch, 0):
        return ErrorCode.FENCED_LEADER_EPOCH if client_epoch < epoch else ErrorCode.UNKNOWN_LEADER_EPOCH
    if not local_log.log_start <= want.offset <= local_log.log_end:
        # Respond like a Kafka follower (KIP-392): OFFSET_OUT_OF_RANGE would reset the consumer's position.
        not_yet = want.offset > local_log.log_end and local_log.may_lag
        return ErrorCode.OFFSET_NOT_AVAILABLE if not_yet else ErrorCode.OFFSET_OUT_OF_RANGE
    return ErrorCode.NONE


def _row(partition: Partition, want: FetchPartition, committed: bool, records: LogSlice | None) -> PartitionFetched:
    local_log = partition.log
    aborted = (records.aborted if records is not None else ()) if committed else None
    length = 0 if records is None else records.length
    return PartitionFetched(
        want.partition, 0, local_log.high_watermark, local_log.last_stable, local_log.log_start, aborted, length
    )


# --- Lets a consumer pass a gap at the end of a log.
# Only a batch advances a consumer's position. One that reads up to the end offset before it writes, as Kafka Streams
# does with a changelog, would otherwise wait forever. It gets an empty batch, like those that compaction leaves.
_UNKNOWN = -1


def read_trailing_gap(partition: Partition, empty_to: int | None) -> LogSlice:
    """Return an empty batch at the last offset if that is lost. Call it if no batch follows a consumer's position.

    A remote read may have found no records before offset *empty_to*. Raises OSError.
    """
    local_log, end = partition.log, partition.log.log_end
    is_final = local_log.last_stable == end and not local_log.may_lag and not local_log.found_gaps
    gaps = (*local_log.gaps, *(partition.remote.accepted if partition.remote else ()))
    if not is_final or end not in (empty_to, *(stop for _, stop in gaps)):
        return EMPTY_SLICE
    header = parse_header(encode_batch([Record(end - 1, _UNKNOWN, None, None)], leader_epoch=_UNKNOWN))
    batch = rebuild_batch(header, [])
    with open_memory_file() as file:
        file.write(batch)
        fd = os.dup(file.fileno())
    return LogSlice((FileSpan(fd, 0, len(batch)),), len(batch), (), on_release=partial(os.close, fd))
