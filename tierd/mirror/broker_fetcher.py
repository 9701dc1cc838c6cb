"""The fetch loop of one broker of the source. Its work depends on the responses, not on the number of partitions."""

import asyncio
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.kafka_client.source_cluster import (
    FetchedPartition,
    FetchPosition,
    FetchResult,
    SourceCluster,
    SourcePartition,
)
from tierd.mirror.fetch_limits import FetchLimits
from tierd.mirror.overlap import trim_overlap
from tierd.mirror.partition import MirroredPartition, NotFetchable, describe_error
from tierd.storage.format.batch_header import BatchHeader, parse_header
from tierd.storage.format.batch_walk import find_last_whole_batch
from tierd.wire.errors import ErrorCode

_STALL_MS = 3000
_SMALL_RESPONSE_BYTES, _SMALL_RESPONSE_MS = 64 * 1024, 50
"""The shortest interval between small responses. A request for each produced batch would use up a core."""
_YIELD_MS = 10
"""Appends may fsync, so a response with many partitions lets other tasks run this often."""


class Stalled(NotFetchable):
    """The broker reports records beyond the position, but returns none."""


@dataclass(slots=True, eq=False)
class Assignment:
    """A partition in the fetch session of one broker. It ends with a preferred read replica or with an error."""

    partition: MirroredPartition
    key: SourcePartition
    position: FetchPosition
    """Ahead of the local log while a response waits to be appended."""
    first_request: int
    """The number of the first request that has this assignment."""
    ended: asyncio.Future[int | Exception] = field(default_factory=asyncio.Future)


class _Request(NamedTuple):
    number: int
    sent_ms: int
    """By the wall clock."""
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
    """The fetch session with one broker. It appends to the logs of its assignments, and leaves retries to them."""

    def __init__(
        self, broker_id: int, client: SourceCluster, limits: FetchLimits, logs: MirroredLogs, clock: Clock
    ) -> None:
        self.broker_id = broker_id
        self._client, self._limits, self._logs, self._clock = client, limits, logs, clock
        self._assignments: dict[SourcePartition, Assignment] = {}
        self._changes: dict[SourcePartition, FetchPosition | None] = {}
        self._has_work = asyncio.Event()
        self._behind: dict[Assignment, int] = {}
        """The assignments with records left to fetch, and the monotonic time when each last had some."""
        self._busy_ms = 0
        """The monotonic time of the last response that may have had no space or no time for some partitions. A broker
        with tiered storage serves only a few of those that are behind in each."""
        self._requests = 0
        self._confirmed_request = self._confirmed_ms = 0
        """The number and the wall clock time of the last request whose response is appended."""
        self._answered_ms = 0
        """See `_Request.answered_ms`."""
        self._throttled_ms: int | None = None
        """The monotonic time of the last response that a quota throttled."""

    def add(self, partition: MirroredPartition, position: FetchPosition) -> Assignment:
        assignment = Assignment(partition, partition.key, position, self._requests + 1)
        self._assignments[assignment.key], self._changes[assignment.key] = assignment, position
        if partition.is_behind:
            self._behind[assignment] = self._clock.monotonic_ms()
        self._has_work.set()
        return assignment

    def end(self, assignment: Assignment, outcome: int | Exception, error_code: int = ErrorCode.NONE) -> None:
        """Nothing is appended for *assignment* after this. Ending it again has no effect."""
        if self._assignments.get(assignment.key) is assignment:
            self.update_completeness(assignment)
            was_followed = self.is_confirmed(assignment)
            del self._assignments[assignment.key]
            self._changes[assignment.key] = None
            self._behind.pop(assignment, None)
            assignment.partition.interrupted_ms = self._clock.monotonic_ms() if was_followed else None
            assignment.partition.interruption_code = error_code
            assignment.partition.throttled_ms = self._throttled_ms
        if not assignment.ended.done():
            assignment.ended.set_result(outcome)

    def is_confirmed(self, assignment: Assignment) -> bool:
        """Return whether the broker has accepted *assignment*, and it has not ended."""
        return self._confirmed_request >= assignment.first_request and not assignment.ended.done()

    def update_completeness(self, assignment: Assignment) -> None:
        """A partition that a response omits has not changed, so it is as complete as it was."""
        partition = assignment.partition
        if self.is_confirmed(assignment):
            partition.reason = None
            partition.seen_ms = self._answered_ms
            if not partition.is_behind:
                partition.stalls = 0
                partition.complete_ms = max(self._confirmed_ms, partition.complete_ms or 0)

    async def run(self) -> None:
        """Run until cancelled. A response is appended while the next request is in flight."""
        async with asyncio.TaskGroup() as tasks:
            appending: asyncio.Task[None] | None = None
            while True:
                while not self._assignments:
                    self._has_work.clear()
                    await self._has_work.wait()
                try:
                    request, result = await self._fetch()
                except TierdError as error:
                    for assignment in list(self._assignments.values()):
                        self.end(assignment, NotFetchable(str(error)))
                    continue
                if appending is not None:
                    await appending
                if result.partitions or not result.throttle_ms:  # Kafka empties the response that it throttles.
                    appending = tasks.create_task(self._append(self._accept(result), request))
                del result

    async def _fetch(self) -> tuple[_Request, FetchResult]:
        limits, clock = self._limits, self._clock
        async with limits.request():
            changes, self._changes = self._changes, {}
            self._requests += 1
            requested_ms, started_ms, max_bytes = clock.now_ms(), clock.monotonic_ms(), limits.max_bytes
            result = await self._client.fetch(self.broker_id, changes, limits.max_wait_ms, max_bytes)
        answered_ms = min(clock.monotonic_ms(), started_ms + limits.max_wait_ms)
        size_bytes = limits.charge(result)
        if result.throttle_ms:
            self._throttled_ms = clock.monotonic_ms()
        if result.throttle_ms or size_bytes > max_bytes // 2:
            self._busy_ms = clock.monotonic_ms()
        elif size_bytes < _SMALL_RESPONSE_BYTES:
            await asyncio.sleep((started_ms + _SMALL_RESPONSE_MS - clock.monotonic_ms()) / 1000)
        return _Request(self._requests, requested_ms, answered_ms), result

    def _accept(self, result: FetchResult) -> list[_Response]:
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
                self.end(assignment, NotFetchable(describe_error(fetched.error)), fetched.error)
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
        return responses

    async def _append(self, responses: list[_Response], request: _Request) -> None:
        resumed_ms = self._clock.monotonic_ms()
        for response in responses:
            if self._clock.monotonic_ms() - resumed_ms >= _YIELD_MS:
                await asyncio.sleep(0)
                resumed_ms = self._clock.monotonic_ms()
            if not response.assignment.ended.done():
                try:
                    self._append_partition(response, request.sent_ms)
                except (TierdError, OSError) as error:
                    self.end(response.assignment, error.with_traceback(None))
        self._confirmed_request = request.number
        self._confirmed_ms = request.sent_ms
        self._answered_ms = request.answered_ms
        stalled_ms = self._clock.monotonic_ms() - _STALL_MS
        if self._busy_ms < stalled_ms:
            for assignment in [assignment for assignment, ms in self._behind.items() if ms < stalled_ms]:
                self.end(assignment, Stalled())

    def _append_partition(self, response: _Response, requested_ms: int) -> None:
        assignment, fetch_offset, fetched, last = response
        partition, local = assignment.partition, assignment.partition.local
        is_empty = local.log.log_start == local.log.log_end
        now_ms = self._clock.now_ms()
        self._logs.append(
            local,
            trim_overlap(partition, fetched.records),
            fetched.aborted,
            fetch_offset=fetch_offset,
            high_watermark=fetched.high_watermark or 0,
            first_offset=partition.first_offset,
            allows_skips=None if is_empty else partial(partition.tombstones.check_batches, fetch_offset, now_ms),
            keeps_markers=partition.tombstones.keeps_markers(fetch_offset, now_ms),
            allows_early_commits=fetch_offset < partition.tombstones.unverified_to,
        )
        partition.confirmed_log_start = fetched.log_start_offset
        if last is not None:
            if local.log.log_end < last.next_offset:  # The next request would otherwise skip offsets.
                raise NotFetchable(f"the batch at offset {last.base_offset} is incomplete")
            partition.tail = last
            partition.empty_to = partition.stalls = 0
            partition.appended_ms = self._clock.monotonic_ms()
            if is_empty:
                partition.tombstones.advance(requested_ms)
                partition.note_first_batches(fetched.records, now_ms)
            if assignment in self._behind:
                self._busy_ms = partition.appended_ms
        partition.note_progress(requested_ms)
        if last is not None or not partition.is_behind:
            self._behind.pop(assignment, None)
        if partition.is_behind:
            self._behind.setdefault(assignment, self._clock.monotonic_ms())
