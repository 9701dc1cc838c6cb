"""The fetch loop of one session with the source. Its work depends on the responses, not on the number of partitions.

An append costs about the same for one small batch as for a hundred. So while no partition is behind, those that get
records steadily are *paused*: they leave the session for a moment. The quiet ones keep a request waiting, which shows
that nothing was missed if their topic is deleted. A repartition topic is never paused, because Kafka Streams may purge
its records a moment after they were written.
"""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

from tierd.base.clock import Clock, Instant
from tierd.base.errors import CorruptFile, TierdError
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.config.topic_names import is_repartition_topic
from tierd.kafka_client.source_cluster import (
    FetchedPartition,
    FetchPosition,
    FetchResult,
    SourceCluster,
    SourcePartition,
)
from tierd.mirror.compared_logs import DecodedBatch, Match, decode_batch, is_from_other_leader, match_records
from tierd.mirror.fetch_limits import MIN_RESPONSE_BYTES, FetchLimits, LoopUsage, ResponseTiming, choose_response_bytes
from tierd.mirror.partition import MirroredPartition, NotFetchable, create_source_error
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch import iter_batches, rebuild_from_offset
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.format.batch_walk import find_last_whole_batch

_STALL_MS = 3000
_MIN_INTERVAL_MS = 50
"""Between requests, except to catch up. A request for each produced batch would use up a core."""
_SMALL_RESPONSE_BYTES = 64 * 1024
_PAUSE_MS = 650
"""With the fetch and the appends, a consumer of the mirror still gets a record within a second."""
_STEADY_MS = 2 * _PAUSE_MS
"""A partition that gets records twice within this time is paused."""
_PAUSE_POLL_MS = 125
"""The longest wait during a pause, so that a command can end it."""
_YIELD_MS = 25
"""Appends may fsync, so a response with many partitions lets other tasks run this often. Each time, a waiting
consumer causes a pass over all its partitions."""


class Stalled(NotFetchable):
    """The broker reports records beyond the position, but returns none."""


class Moved(NotFetchable):
    """The partition continues in another session with the same broker."""


@dataclass(slots=True, eq=False)
class Assignment:
    """A partition in the fetch session of one broker. It ends with a preferred read replica or with an error."""

    partition: MirroredPartition
    key: SourcePartition
    position: FetchPosition
    """Ahead of the local log while a response waits to be appended."""
    first_request: int
    """The number of the first request that has this assignment."""
    is_with_leader: bool
    """Otherwise the broker is a follower, whose responses do not show where the partition ends."""
    resumed_request: int = 0
    """The number of the first request after its last pause."""
    ended: asyncio.Future[int | Exception] = field(default_factory=asyncio.Future)

    @property
    def has_backlog(self) -> bool:
        """Whether the partition is behind even after the responses that wait to be appended."""
        last_stable = self.partition.last_stable
        return last_stable is None or max(self.position.offset, self.partition.empty_to) < last_stable


class _Request(NamedTuple):
    number: int
    max_bytes: int
    sent_at: Instant
    answered_ms: int
    """The monotonic time of the response, or that at which it was due if it came later."""


class _Response(NamedTuple):
    assignment: Assignment
    fetch_offset: int
    fetched: FetchedPartition
    last_batch: BatchHeader | None


def _find_last_batch(records: memoryview) -> BatchHeader | None:
    """Return None if there is none or it is invalid, which the append reports."""
    start, stop = find_last_whole_batch(records)
    try:
        return parse_header(records, start) if stop else None
    except CorruptFile:
        return None


class BrokerFetcher:
    """One fetch session with a broker. It appends to the logs of its assignments, and leaves retries to them."""

    def __init__(
        self, broker_id: int, client: SourceCluster, limits: FetchLimits, logs: MirroredLogs, clock: Clock, *, lane: int
    ) -> None:
        self.broker_id = broker_id
        self.lane = lane
        self.timing: ResponseTiming | None = None
        """That of the last response."""
        self.is_connection_bound = asyncio.Event()
        """See `timing`."""
        self.transfer_ms = 0.0
        """The total of the responses since the owner has reset it."""
        self.has_failed = False
        """Whether the last request has failed."""
        self._max_bytes: int | None = MIN_RESPONSE_BYTES
        """Small at first, so that a slow connection shows soon."""
        self._data_dirs: set[DataDir] = set()
        """Those of the last response that had records. A low disk slows down only the sessions that write to it."""
        self._is_stopping = False
        self._client, self._limits, self._logs, self._clock = client, limits, logs, clock
        self._assignments: dict[SourcePartition, Assignment] = {}
        self._changes: dict[SourcePartition, FetchPosition | None] = {}
        self._has_work = asyncio.Event()
        self.behind: dict[Assignment, int] = {}
        """The assignments with records left to fetch, and the monotonic time when each last had some."""
        self._has_backlog = False
        """Whether any assignment has one."""
        self._paused: dict[Assignment, None] = {}
        self._resume_ms = 0
        self._released: list[Assignment] = []
        self._busy_ms = 0
        """The monotonic time of the last response that may have had no space or no time for some partitions. A broker
        with tiered storage serves only a few of those that are behind in each."""
        self._requests = 0
        self._confirmed_request = 0
        """The number of the last request whose response is appended."""
        self._confirmed_at: Instant | None = None
        """When that request was sent."""
        self._answered_ms = 0
        """See `_Request.answered_ms`."""
        self._throttled_ms: int | None = None
        """The monotonic time of the last response that a quota throttled."""

    def add(self, partition: MirroredPartition, position: FetchPosition) -> Assignment:
        is_with_leader = self.broker_id == partition.metadata.leader
        assignment = Assignment(partition, partition.key, position, self._requests + 1, is_with_leader)
        self._assignments[assignment.key], self._changes[assignment.key] = assignment, position
        if partition.is_behind:
            self.behind[assignment] = self._clock.monotonic_ms()
            self._has_backlog = True
        self._has_work.set()
        return assignment

    def list_partitions(self) -> list[MirroredPartition]:
        return [assignment.partition for assignment in self._assignments.values()]

    def release(self, partition: MirroredPartition) -> None:
        """End the partition's assignment, if any, with `Moved` once the response in flight is appended."""
        if (assignment := self._assignments.get(partition.key)) is not None:
            self._released.append(assignment)

    def stop(self) -> None:
        """Release all partitions, and make `run` return. Add none after this."""
        self._released += self._assignments.values()
        self._is_stopping = True
        self._has_work.set()

    def end(self, assignment: Assignment, outcome: int | Exception, error_code: int = ErrorCode.NONE) -> None:
        """Nothing is appended for *assignment* after this. Ending it again has no effect."""
        if self._assignments.get(assignment.key) is assignment:
            self.update_completeness(assignment)
            was_followed = self._is_followed(assignment) and assignment.is_with_leader
            del self._assignments[assignment.key]
            self._changes[assignment.key] = None
            self.behind.pop(assignment, None)
            self._paused.pop(assignment, None)
            assignment.partition.interrupted_ms = self._clock.monotonic_ms() if was_followed else None
            assignment.partition.interruption_code = error_code
            assignment.partition.throttled_ms = self._throttled_ms
        if not assignment.ended.done():
            assignment.ended.set_result(outcome)

    def is_confirmed(self, assignment: Assignment) -> bool:
        """Return whether the broker has accepted *assignment*, and it has not ended."""
        return self._confirmed_request >= assignment.first_request and not assignment.ended.done()

    def _is_followed(self, assignment: Assignment) -> bool:
        """Return whether the last confirmed request had *assignment*, and no pause has begun since."""
        has_resumed = assignment not in self._paused and self._confirmed_request >= assignment.resumed_request
        return has_resumed and self.is_confirmed(assignment)

    def update_completeness(self, assignment: Assignment) -> None:
        """A partition that a response omits has not changed, so it is as complete as it was."""
        partition = assignment.partition
        if self.is_confirmed(assignment):
            partition.reason = None
        if self._is_followed(assignment):
            partition.seen_ms = self._answered_ms
            if not partition.is_behind:
                partition.stalls = 0
            if not partition.is_behind and assignment.is_with_leader:
                partition.complete_at = max(filter(None, (self._confirmed_at, partition.complete_at)), default=None)

    async def run(self) -> None:
        """Run until stopped or cancelled."""
        while self._assignments or not self._is_stopping:
            await self._has_work.wait()
            self._has_work.clear()
            while self._assignments:
                await self._fetch_until_released()
                while self._released:
                    self.end(self._released.pop(), Moved())
            self.timing = None
            self.is_connection_bound.clear()

    async def _fetch_until_released(self) -> None:
        """A response is appended while the next request is in flight. All are appended when this returns."""
        async with asyncio.TaskGroup() as tasks:
            appending: asyncio.Task[None] | None = None
            usage = self._limits.read_usage()
            while self._assignments and not self._released:
                self._resume_if_due()
                if len(self._paused) == len(self._assignments):
                    await asyncio.sleep(self._choose_wait_ms() / 1000)
                    continue
                try:
                    request, result = await self._fetch()
                except TierdError as error:
                    self._fail(error)
                    continue
                size_bytes = self._limits.charge(result)
                usage = self._note_response(request, result, size_bytes, usage)
                if appending is not None:
                    await appending
                if result.partitions or not result.throttle_ms:  # Kafka empties the response that it throttles.
                    appending = tasks.create_task(self._append(self._accept(result, request), request))
                del result
                if size_bytes:
                    await self._limits.wait_for_disk(self._data_dirs)
                if size_bytes < min(_SMALL_RESPONSE_BYTES, request.max_bytes // 2) or not self._has_backlog:
                    next_request_ms = request.sent_at.monotonic_ms + _MIN_INTERVAL_MS
                    await asyncio.sleep((next_request_ms - self._clock.monotonic_ms()) / 1000)

    async def _fetch(self) -> tuple[_Request, FetchResult]:
        limits, clock = self._limits, self._clock
        async with limits.request():
            changes, self._changes = self._changes, {}
            self._requests += 1
            sent_at = Instant.now(clock)
            limit_bytes = limits.choose_max_bytes(self._data_dirs)
            max_bytes = min(self._max_bytes or limit_bytes, limit_bytes)
            wait_ms = self._choose_wait_ms()
            result = await self._client.fetch(self.broker_id, changes, wait_ms, max_bytes, self.lane)
        answered_ms = min(clock.monotonic_ms(), sent_at.monotonic_ms + wait_ms)
        return _Request(self._requests, max_bytes, sent_at, answered_ms), result

    def _choose_wait_ms(self) -> int:
        max_wait_ms = self._limits.max_wait_ms
        if self._has_backlog:  # Older brokers also apply it to reads of their tiered storage.
            return max_wait_ms
        if self._paused:
            return min(max(self._resume_ms - self._clock.monotonic_ms(), 1), _PAUSE_POLL_MS, max_wait_ms)
        return min(_MIN_INTERVAL_MS, max_wait_ms) if self._limits.is_hurried else max_wait_ms

    def _fail(self, error: TierdError) -> None:
        self.has_failed = True
        for assignment in list(self._assignments.values()):
            self.end(assignment, NotFetchable(str(error)))

    def _note_response(self, request: _Request, result: FetchResult, size_bytes: int, before: LoopUsage) -> LoopUsage:
        """Record the size and the timing of a response. Return the *before* of the next one."""
        usage = self._limits.read_usage()
        self.has_failed = False
        if result.throttle_ms:
            self._throttled_ms = usage.time_ms
        if result.throttle_ms or size_bytes > request.max_bytes // 2:
            self._busy_ms = usage.time_ms
        self.transfer_ms += result.transfer_ms
        elapsed_ms = usage.time_ms - before.time_ms
        self.timing = ResponseTiming(size_bytes, result.transfer_ms, elapsed_ms, usage.measure_busy_ms(before))
        if size_bytes:
            self._max_bytes = choose_response_bytes(self.timing)
        if self.timing.is_connection_bound:
            self.is_connection_bound.set()
        else:
            self.is_connection_bound.clear()
        return usage

    @property
    def _may_pause(self) -> bool:
        return not self._has_backlog and not self._limits.is_hurried

    def _pause_steady(self, responses: list[_Response], request: _Request) -> None:
        """All paused partitions resume together, so that they share a response."""
        if not self._paused:
            self._resume_ms = request.sent_at.monotonic_ms + _PAUSE_MS
        for assignment, _, _, last_batch in responses:
            appended_ms = assignment.partition.appended_ms
            is_steady = appended_ms is not None and request.answered_ms - appended_ms < _STEADY_MS
            if last_batch is not None and is_steady and not is_repartition_topic(assignment.key.topic):
                self._paused[assignment] = None
                self._changes[assignment.key] = None

    def _resume_if_due(self) -> None:
        if self._may_pause and self._clock.monotonic_ms() < self._resume_ms:
            return
        for assignment in self._paused:
            assignment.resumed_request = self._requests + 1
            self._changes[assignment.key] = assignment.position
        self._paused.clear()

    def _accept(self, result: FetchResult, request: _Request) -> list[_Response]:
        """Advance the positions for the next request, and return what is to be appended."""
        responses = []
        for key, fetched in result.partitions.items():
            if (assignment := self._assignments.get(key)) is None:
                continue
            if not fetched.error:
                self.update_completeness(assignment)
                assignment.partition.note_offsets(fetched)
            if assignment.first_request > self._requests:
                continue  # The response is for an earlier assignment.
            if fetched.error:
                self.end(assignment, create_source_error(fetched.error), fetched.error)
            elif fetched.diverging_epoch is not None:
                self.end(assignment, NotFetchable(f"broker {self.broker_id} reports a diverging leader epoch"))
            elif fetched.preferred_read_replica is not None and fetched.preferred_read_replica != self.broker_id:
                self.end(assignment, fetched.preferred_read_replica)
            else:
                position, last = assignment.position, _find_last_batch(fetched.records)
                responses.append(_Response(assignment, position.offset, fetched, last))
                if last is not None and last.next_offset > position.offset:
                    epoch = last.leader_epoch if last.leader_epoch >= 0 else None
                    position = FetchPosition(last.next_offset, position.current_leader_epoch, epoch)
                    assignment.position = self._changes[key] = position
        written = (response.assignment.partition.local for response in responses if response.last_batch)
        self._data_dirs = self._limits.disk_throttle.find_data_dirs(written) or self._data_dirs
        candidates = chain(self.behind, (response.assignment for response in responses))
        self._has_backlog = any(assignment.has_backlog for assignment in candidates)
        if self._may_pause:
            self._pause_steady(responses, request)
        return responses

    async def _append(self, responses: list[_Response], request: _Request) -> None:
        resumed_ms = self._clock.monotonic_ms()
        for response in responses:
            if self._clock.monotonic_ms() - resumed_ms >= _YIELD_MS:
                self._limits.append_ms += self._clock.monotonic_ms() - resumed_ms
                await asyncio.sleep(0)
                resumed_ms = self._clock.monotonic_ms()
            if not response.assignment.ended.done():
                try:
                    self._append_partition(response, request)
                except (TierdError, OSError) as error:
                    self.end(response.assignment, error.with_traceback(None))
        self._limits.append_ms += self._clock.monotonic_ms() - resumed_ms
        self._confirmed_request = request.number
        self._confirmed_at = request.sent_at
        self._answered_ms = request.answered_ms
        stalled_ms = self._clock.monotonic_ms() - _STALL_MS
        if self._busy_ms < stalled_ms:
            for assignment in [assignment for assignment, ms in self.behind.items() if ms < stalled_ms]:
                self.end(assignment, Stalled())

    def _append_partition(self, response: _Response, request: _Request) -> None:
        assignment, fetch_offset, fetched, last = response
        partition, local = assignment.partition, assignment.partition.local
        is_empty = local.log.log_start == local.log.log_end
        now_ms = self._clock.now_ms()

        def allows_skips(headers: Sequence[BatchHeader]) -> bool:
            if not is_empty and not partition.tombstones.check_batches(fetch_offset, now_ms, headers):
                return False
            return partition.check_skips(fetch_offset, headers, is_from_leader=assignment.is_with_leader)

        self._logs.append(
            local,
            trim_overlap(partition, fetched.records),
            fetched.aborted,
            fetch_offset=fetch_offset,
            high_watermark=fetched.high_watermark or 0,
            first_offset=partition.first_offset,
            allows_skips=allows_skips,
            keeps_markers=partition.tombstones.keeps_markers(fetch_offset, now_ms),
            allows_early_commits=fetch_offset < partition.tombstones.unverified_to,
        )
        partition.confirmed_log_start = fetched.log_start_offset
        if last is not None:
            if local.log.log_end < last.next_offset:  # The next request would otherwise skip offsets.
                raise NotFetchable(f"the batch at offset {last.base_offset} is incomplete")
            partition.tail = last
            partition.empty_to = partition.stalls = partition.failures = 0
            partition.appended_ms = self._clock.monotonic_ms()
            if is_empty:
                partition.tombstones.advance(request.sent_at.to_wall_ms(self._clock))
                partition.note_first_batches(fetched.records, now_ms)
            if assignment in self.behind:
                self._busy_ms = partition.appended_ms
        partition.seen_ms = request.answered_ms
        if assignment.is_with_leader:
            partition.note_leader_end(partition.last_stable, request.sent_at)
        else:
            partition.note_position()
        if last is not None or not partition.is_behind:
            self.behind.pop(assignment, None)
        if partition.is_behind:
            self.behind.setdefault(assignment, self._clock.monotonic_ms())


# --- Trims a fetched batch that begins below the end of the stored log and continues after it.
# This is a part of the rule in continuity.py. A server that rebuilds batches can merge records that the mirror has
# fetched with later ones. The log refuses such a batch, so it is rebuilt here without the stored records.
#
# A batch can also span the stored end because the source was truncated and written again. Trimming that one would hide
# the truncation. So the records to be removed are first compared with the stored ones, and if they differ, the batch
# stays as it is. The append then raises `UnsupportedBatch`, which stops the partition (partition_task.py).
_OFFSET_BYTES = 8


def trim_overlap(partition: MirroredPartition, records: memoryview) -> memoryview:
    """Return the fetched *records*, with a batch that spans the log end trimmed. Raise TierdError or OSError.

    A batch that is invalid, or contradicts the stored records, stays unchanged, so that the append refuses it.
    """
    if not records:
        return records
    log_end = partition.local.log.log_end
    first_base_offset = int.from_bytes(records[:_OFFSET_BYTES])
    if first_base_offset >= log_end:  # the usual case, which needs no parsing
        return records
    with suppress(CorruptFile):
        for position, header in iter_batches(records):
            if header.base_offset >= log_end or header.is_legacy:
                break
            if header.next_offset <= log_end:  # The append skips a batch that is stored completely.
                continue
            batch = decode_batch(records[position:], f"the source's {partition.key}")
            if _contradicts_log(partition, batch):
                break
            earlier_batches = records[:position]
            trimmed_batch = rebuild_from_offset(header, batch.records, log_end)
            later_batches = records[position + header.size_bytes :]
            return memoryview(bytearray().join((earlier_batches, trimmed_batch, later_batches)))
    return records


def _contradicts_log(partition: MirroredPartition, batch: DecodedBatch) -> bool:
    """Return whether the records on the disk, or else the leader epoch, show that *batch* is of another history.

    If neither shows anything, the continuity check before the fetch session stands, as it does for any other batch.
    """
    match = _match_with_disk(partition, batch)
    if match is Match.UNKNOWN:
        return is_from_other_leader(batch.header, partition.tail)
    return match is Match.DIFFERENT


def _match_with_disk(partition: MirroredPartition, batch: DecodedBatch) -> Match:
    """Compare *batch* with the last stored batch that it has a record of. An append never waits for the bucket."""
    local_log = partition.local.log
    readable_start = max(local_log.local_start, local_log.log_start)
    readable = range(readable_start, local_log.high_watermark)
    common_offsets = [record.offset for record in batch.records if record.offset in readable]
    if not common_offsets:
        return Match.UNKNOWN
    found = local_log.read(max(common_offsets), 1, committed=False)
    try:
        if not found.spans:
            return Match.UNKNOWN
        span = found.spans[0]
        header = parse_header(os.pread(span.fd, HEADER_BYTES, span.position))
        raw = os.pread(span.fd, header.size_bytes, span.position)
        return match_records(batch, decode_batch(raw, str(partition.local)))
    finally:
        found.release()
