"""The Fetch handler, with long polling. It reads local batches on the event loop, and remote ones through the tierer,
the child process that accesses the bucket."""

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tierd.base.errors import TierdError
from tierd.base.session import Session
from tierd.broker.common.counters import Counters
from tierd.broker.fetch.partition_reader import PARTITIONS_PER_YIELD, PartitionReader, ReadPass
from tierd.broker.fetch.remote_reads import QUICK_READ_MS, Key, LargeFetchLimiter, RemoteRead, RemoteReadManager
from tierd.broker.fetch.session import FetchContext, FetchSession, FetchSessionCache
from tierd.broker.network.connection import Connection, HandlerResult
from tierd.broker.network.sender import Reply
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.security.authorizer import Authorizer, RequestAuth
from tierd.protocol.codes import ErrorCode, Operation
from tierd.protocol.fetch import (
    TAIL,
    FetchPartition,
    FetchRequest,
    FetchTemplate,
    PartitionFetched,
    create_fetch_template,
    decode_fetch,
    encode_fetch_response,
)
from tierd.protocol.primitives import RequestHeader, TopicKey
from tierd.storage.log.log import Log
from tierd.storage.view import LogSlice

REMOTE_WAIT_MS = 500
"""Minimum wait for a remote read, even if the client's max wait is shorter (Kafka's default)."""
REMOTE_WAIT_WITH_DATA_MS = QUICK_READ_MS
"""Maximum wait for a remote read once enough data is ready to send. Later fetches do not wait for it again."""
_WAIT_PASSES = 3
"""With thousands of partitions, that wait is this many times the pass over them, which the next fetch would repeat."""


class FetchResult(NamedTuple):
    """The contents of a Fetch response, without the records."""

    topics: list[tuple[TopicKey, list[PartitionFetched]]]
    session_id: int = 0
    error: ErrorCode = ErrorCode.NONE


class FetchHandler:
    """Handles Fetch requests that the fast path has declined. Event loop thread only."""

    def __init__(
        self,
        partitions: PartitionManager,
        reads: RemoteReadManager | None,
        counters: Counters,
        authorizer: Authorizer | None,
        sessions: FetchSessionCache,
    ) -> None:
        self._authorizer = authorizer
        self._partitions = partitions
        self._reads = reads
        self._counters = counters
        self._sessions = sessions
        self._reader = PartitionReader(partitions, reads)
        self.limiter = LargeFetchLimiter()
        self._waiters: set[FetchWaiter] = set()
        self._stopping = False

    def __call__(
        self, header: RequestHeader, frame: memoryview, position: int, connection: Connection
    ) -> HandlerResult:
        request = decode_fetch(frame, position, header.version)
        connection.fetch_fast_path = self._fast_path_for(header, frame, position, request)
        return self.handle(header, request)

    def _fast_path_for(
        self, header: RequestHeader, frame: memoryview, position: int, request: FetchRequest
    ) -> FetchFastPath | None:
        template = create_fetch_template(frame, header, position, request)
        if template is None:
            return None
        name = self._partitions.topic_name(template.topic)
        partition = None if name is None else self._partitions.serving(name, template.want.partition)
        if partition is None:
            return None
        return FetchFastPath(template, partition, self._sessions, self._counters, self._authorizer, self._reads)

    def handle(self, header: RequestHeader, request: FetchRequest) -> HandlerResult:
        context = self._sessions.open(header.version, request)
        if context.error:
            return encode_fetch_response(header.correlation_id, header.version, [], error=context.error)[0]
        auth = None if self._authorizer is None else self._authorizer.for_request(header)
        if auth is not None:
            context = self._authorize(context, auth)
        if context.session is not None:
            context.session.revalidate(None if auth is None else auth.permissions)
        read_pass = self._reader.begin_pass(context)
        if read_pass.size > PARTITIONS_PER_YIELD:
            return self._handle_async(header, context)
        self._reader.read_all(context, read_pass)
        if not read_pass.planned and not self._needs_more(read_pass, context):
            return self._reply(header, context, read_pass)
        # A task that is cancelled before it starts cannot release slices, so release them here and let it read again.
        read_pass.release()
        return self._handle_async(header, context, None if read_pass.size else read_pass)

    def _authorize(self, context: FetchContext, auth: RequestAuth) -> FetchContext:
        """Return *context* with the topic READ check attached.

        A replica id gives a fetch session a follower's priority, so it is dropped unless the client has CLUSTER_ACTION.
        """
        request = context.request
        as_follower = context.creates_session and request.replica_id is not None
        if as_follower and not auth.cluster(Operation.CLUSTER_ACTION, quiet=True):
            request = request._replace(replica_id=None)
        return context._replace(request=request, may_read=auth.may_read)

    def stop(self) -> None:
        """Make waiting and future fetches respond immediately with the data that is available."""
        self._stopping = True
        for waiter in self._waiters:
            waiter.expire()

    def _needs_more(self, read_pass: ReadPass, context: FetchContext) -> bool:
        """Return whether the fetch should wait for more records."""
        request = context.request
        if read_pass.failed or self._stopping or (context.session is None and not request.topics):
            return False
        if read_pass.needs_remote_reads:
            return read_pass.read_bytes < max(request.min_bytes, 1)
        # Waiting for an append would not add to remote records.
        return read_pass.read_bytes < request.min_bytes and not read_pass.remote_bytes and request.max_wait_ms > 0

    async def _handle_async(
        self, header: RequestHeader, context: FetchContext, empty_pass: ReadPass | None = None
    ) -> Reply:
        """An *empty_pass*, in which all partitions were idle, need not be repeated."""
        rows = context.rows
        if rows <= PARTITIONS_PER_YIELD:
            return await self._wait_and_reply(header, context, empty_pass)
        await self.limiter.acquire(rows)
        try:
            return await self._wait_and_reply(header, context, empty_pass)
        finally:
            self.limiter.release(rows)

    async def _wait_and_reply(self, header: RequestHeader, context: FetchContext, empty_pass: ReadPass | None) -> Reply:
        waiter = FetchWaiter(self._reads)
        self._waiters.add(waiter)
        try:
            read_pass = await self._poll(context, waiter, empty_pass)
        finally:
            self.limiter.mark_busy(waiter.expire)
            self._waiters.remove(waiter)
            waiter.close()
        result = self._build_result(header, context, read_pass)
        if sum([len(rows) for _, rows in result.topics]) <= PARTITIONS_PER_YIELD:
            return self._with_records(_encode(header, result), read_pass)
        try:
            chunks = await asyncio.to_thread(_encode, header, result)
        except BaseException:
            read_pass.release()
            raise
        return self._with_records(chunks, read_pass)

    async def _poll(self, context: FetchContext, waiter: FetchWaiter, empty_pass: ReadPass | None) -> ReadPass:
        """Read the partitions again after each append or remote read, until there is enough data or the time is up.

        No log slices are held while waiting.
        """
        loop, request = asyncio.get_running_loop(), context.request
        started_s = loop.time()
        read_pass = empty_pass or await self._reader.read_all_yielding(context)
        brief_wait_s = max(REMOTE_WAIT_WITH_DATA_MS / 1000, _WAIT_PASSES * (loop.time() - started_s))
        waiter.start_reads(read_pass)
        if not self._needs_more(read_pass, context):
            if reads := _worth_waiting_for(waiter.own_running_reads(), read_pass):
                if not read_pass.has_local_records:
                    waiter.watch(read_pass)
                read_pass.release()
                await waiter.wait_for_reads(reads, loop.time() + brief_wait_s)
                read_pass = await self._reader.read_all_yielding(context)
            return read_pass
        if context.rows > PARTITIONS_PER_YIELD:
            self.limiter.mark_idle(waiter.expire)
        while not waiter.is_expired and self._needs_more(read_pass, context):
            waiter.start_reads(read_pass)
            was_unwatched = waiter.watch(read_pass) and read_pass.size > PARTITIONS_PER_YIELD
            if was_unwatched and (read_pass.has_missed_appends or not waiter.has_running_reads):
                waiter.wake()  # Something may have changed during the long pass. A remote read ends in another one.
            wait_ms = max(request.max_wait_ms, REMOTE_WAIT_MS if waiter.has_running_reads else 0)
            deadline_s = started_s + wait_ms / 1000
            read_pass.release()
            await waiter.wait_for_change(deadline_s)
            if waiter.has_finished_read:  # Others are likely to follow, and one response for all of them is cheaper.
                await waiter.wait_for_reads(waiter.own_running_reads(), min(deadline_s, loop.time() + brief_wait_s))
            waiter.begin_pass()
            read_pass = await self._reader.read_all_yielding(context)
        return read_pass

    def _reply(self, header: RequestHeader, context: FetchContext, read_pass: ReadPass) -> Reply:
        return self._with_records(_encode(header, self._build_result(header, context, read_pass)), read_pass)

    def _build_result(self, header: RequestHeader, context: FetchContext, read_pass: ReadPass) -> FetchResult:
        """Build the result and update the fetch session. An incremental response lists only changed partitions."""
        request, session = context.request, context.session
        for read in read_pass.included:
            assert self._reads is not None
            self._reads.discard(read)
        topics = [(topic, rows) for (topic, _), rows in zip(read_pass.topics, read_pass.rows, strict=True)]
        if session is None:
            if not context.creates_session:
                return FetchResult(topics)
            responses = {(topic, row.partition): row for topic, rows in topics for row in rows}
            return FetchResult(topics, self._sessions.create(header.version, request, responses))
        if session.epoch != context.epoch:
            read_pass.release()
            return FetchResult([], session.id, ErrorCode.INVALID_FETCH_SESSION_EPOCH)
        changed = [(topic, [row for row in rows if session.update_sent(topic, row)]) for topic, rows in topics]
        return FetchResult([(topic, rows) for topic, rows in changed if rows], session.id)

    def _with_records(self, chunks: list[bytes], read_pass: ReadPass) -> Reply:
        if not read_pass.slices:
            return chunks[0]
        self._counters.fetched_bytes += read_pass.read_bytes
        self._counters.fetched_remote_bytes += read_pass.remote_bytes
        reply: list[bytes | LogSlice] = []
        for chunk, slot in zip(chunks, sorted(read_pass.slices), strict=False):
            reply.append(chunk)
            reply.append(read_pass.slices[slot])
        reply.append(chunks[-1])
        return reply


def _worth_waiting_for(reads: list[RemoteRead], read_pass: ReadPass) -> list[RemoteRead]:
    """Return the *reads* for which a complete response waits briefly. Local records wait only for quick ones."""
    if not read_pass.has_local_records:
        return reads
    return [read for read in reads if not read.request.partition.was_remote_read_slow]


def _encode(header: RequestHeader, result: FetchResult) -> list[bytes]:
    return encode_fetch_response(
        header.correlation_id, header.version, result.topics, error=result.error, session_id=result.session_id
    )


# --- Fast path for a Fetch that repeats the previous one on its connection: one partition, with data available.
# Every other case (no data, a remote read, an error) falls back to the normal handler, which detects it again.
_NO_SESSION = -1  # The session epoch of a sessionless request.


class FetchFastPath:
    """Serves a connection's repeated single-partition Fetch without fully decoding it. Event loop thread only."""

    __slots__ = (
        "_authorizer",
        "_committed",
        "_counters",
        "_epoch",
        "_key",
        "_max_bytes",
        "_min_bytes",
        "_partition",
        "_reads",
        "_sessions",
        "_template",
    )

    def __init__(
        self,
        template: FetchTemplate,
        partition: Partition,
        sessions: FetchSessionCache,
        counters: Counters,
        authorizer: Authorizer | None,
        reads: RemoteReadManager | None,
    ) -> None:
        request, want = template.request, template.want
        self._template = template
        self._key = template.topic, want.partition
        self._sessions = sessions
        self._partition = partition
        self._counters = counters
        self._reads = reads
        self._authorizer = authorizer
        self._epoch = want.current_leader_epoch
        self._min_bytes = max(request.min_bytes, 1)
        self._max_bytes = min(want.max_bytes, request.max_bytes)
        self._committed = request.isolation == 1

    def answer(self, frame: memoryview, session: Session) -> Reply | None:
        """Return the response, or None if the request must take the normal path."""
        template = self._template
        matched = template.match(frame)
        if matched is None or not self._can_serve(session):
            return None
        fetch_session = None
        _, session_id, session_epoch, offset = matched
        if session_id or session_epoch != _NO_SESSION:
            fetch_session = self._sessions.single_partition_session(session_id, session_epoch, self._key)
            if fetch_session is None:
                return None
        local_log = self._partition.log
        records = self._read(local_log, offset)
        if records is None:
            return None
        length, high, start = records.length, local_log.high_watermark, local_log.log_start
        self._counters.fetched_bytes += length
        if fetch_session is not None:
            want = template.want
            updated = tuple.__new__(FetchPartition, (want[0], offset, *want[2:]))
            self._sessions.record_fast_fetch(fetch_session, self._key, updated, high, start)
        aborted = records.aborted if self._committed else None
        head = template.answer(matched, session_id, high, local_log.last_stable, start, aborted, length)
        return [head, records, TAIL]

    def _can_serve(self, session: Session) -> bool:
        partition, authorizer = self._partition, self._authorizer
        if partition.is_gone:
            return False
        if authorizer is not None and not authorizer.permissions(session).may_read(partition.name.topic):
            return False
        return self._epoch is None or self._epoch == partition.log.leader_epoch

    def _read(self, local_log: Log, offset: int) -> LogSlice | None:
        """Return the records, or None if they are not available or are fewer than min bytes."""
        if not local_log.local_start <= offset < local_log.high_watermark:
            return self._read_remote(local_log, offset)
        try:
            records = local_log.read(offset, self._max_bytes, committed=self._committed)
        except TierdError, OSError:
            return None
        if records.length >= self._min_bytes:
            return records
        records.release()
        return None

    def _read_remote(self, local_log: Log, offset: int) -> LogSlice | None:
        if self._reads is None or not local_log.log_start <= offset < local_log.local_start:
            return None
        records = self._reads.read_prepared(self._partition, offset, self._max_bytes, self._committed)
        if records is not None:
            self._counters.fetched_remote_bytes += records.length
        return records


# --- What one Fetch request waits for between two passes over its partitions: appends and remote reads.
class FetchWaiter:
    """Starts the remote reads of a fetch and waits for changes. Call `close` at the end. Event loop thread only."""

    def __init__(self, reads: RemoteReadManager | None) -> None:
        self._manager = reads
        self._event = asyncio.Event()
        self._watched: list[Partition] = []
        self._session: FetchSession | None = None
        self._claimed: set[RemoteRead] = set()
        self._started: dict[Key, RemoteRead] = {}
        self._has_changed = False
        """Whether a watched partition has changed since the last pass began."""
        self._has_finished_read = False
        self.is_expired = False

    def wake(self) -> None:
        self._has_changed = True
        self._event.set()

    def expire(self) -> None:
        """End this wait and all later ones."""
        self.is_expired = True
        self._event.set()

    def begin_pass(self) -> None:
        self._has_changed = self._has_finished_read = False

    def watch(self, read_pass: ReadPass) -> bool:
        """Wake on changes to the local partitions of *read_pass* only, and to the idle ones of its session.

        Return whether the local ones differ from the previous ones.
        """
        if (session := read_pass.session) is not None:
            self._session = session
            session.waiters[self.wake] = None
            if session.changes != read_pass.session_changes:
                self.wake()
        return self._watch_partitions(read_pass.local)

    def _watch_partitions(self, partitions: list[Partition]) -> bool:
        if partitions == self._watched:
            return False
        for partition in self._watched:
            partition.remove_waiter(self.wake)
        self._watched = partitions
        for partition in partitions:
            partition.add_waiter(self.wake)
        return True

    def start_reads(self, read_pass: ReadPass) -> None:
        """Start the planned reads. One that found the bucket unavailable is left to the next fetch."""
        if self._manager is None:
            return
        for request in read_pass.planned:
            earlier = self._started.get(request.key)
            if earlier is None or earlier.is_finished:
                self._started[request.key] = self._manager.begin(request)
        for read in (*self._started.values(), *read_pass.running):
            if read not in self._claimed:
                self._claimed.add(read)
                self._manager.claim(read)
                read.task.add_done_callback(self._on_read_done)

    @property
    def has_running_reads(self) -> bool:
        return any(not read.task.done() for read in self._claimed)

    @property
    def has_finished_read(self) -> bool:
        """Whether a remote read has ended since the last pass began."""
        return self._has_finished_read

    def own_running_reads(self) -> list[RemoteRead]:
        """Return the reads that this fetch has started, and that are still in progress."""
        return [read for read in self._started.values() if not read.task.done()]

    async def wait_for_change(self, deadline_s: float) -> None:
        """Wait until a watched partition changes or a read ends. At *deadline_s* of the loop's clock, expire."""
        if not await self._wait(lambda: self._has_changed or self._has_finished_read, deadline_s):
            self.expire()

    async def wait_for_reads(self, reads: Sequence[RemoteRead], deadline_s: float) -> None:
        """Wait until all *reads* have ended, a watched partition changes, or the loop's clock reaches *deadline_s*."""
        remaining = list(reads)

        def is_over() -> bool:
            while remaining and remaining[-1].task.done():
                remaining.pop()
            return self._has_changed or not remaining

        await self._wait(is_over, deadline_s)

    def close(self) -> None:
        self._watch_partitions([])
        if self._session is not None:
            del self._session.waiters[self.wake]
        for read in self._claimed:
            assert self._manager is not None
            read.task.remove_done_callback(self._on_read_done)
            self._manager.unclaim(read)

    async def _wait(self, is_over: Callable[[], bool], deadline_s: float) -> bool:
        """Return False if the deadline has passed."""
        loop = asyncio.get_running_loop()
        is_due = False

        def on_deadline() -> None:
            nonlocal is_due  # Use a flag, not the clock: the timer may fire slightly early, and it fires only once.
            is_due = True
            self._event.set()

        timer = loop.call_at(deadline_s, on_deadline)
        try:
            while not (is_due or self.is_expired or is_over()):
                self._event.clear()
                await self._event.wait()
        finally:
            timer.cancel()
        return not is_due and loop.time() < deadline_s

    def _on_read_done(self, _: asyncio.Task[None]) -> None:
        self._has_finished_read = True
        self._event.set()
