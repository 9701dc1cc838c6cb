"""The Fetch handler, with long polling. It reads local batches on the event loop, and remote ones through the tierer,
the child process that accesses the bucket."""

import asyncio
from typing import NamedTuple

from tierd.broker.common.counters import Counters
from tierd.broker.fetch.fast_path import FetchFastPath
from tierd.broker.fetch.limits import LargeFetchLimiter
from tierd.broker.fetch.partition_reader import PARTITIONS_PER_YIELD, PartitionReader, ReadPass
from tierd.broker.fetch.remote_reads import QUICK_READ_MS, RemoteRead, RemoteReadManager
from tierd.broker.fetch.session_cache import FetchContext, FetchSessionCache
from tierd.broker.fetch.waiter import FetchWaiter
from tierd.broker.network.connection import Connection, HandlerResult
from tierd.broker.network.sender import Reply
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.security.authorizer import Authorizer
from tierd.broker.security.permissions import RequestAuth
from tierd.storage.view import LogSlice
from tierd.wire.acl_codes import Operation
from tierd.wire.errors import ErrorCode
from tierd.wire.fetch import FetchRequest, PartitionFetched, decode_fetch, encode_fetch_response
from tierd.wire.fetch_fast_path import create_fetch_template
from tierd.wire.header import RequestHeader
from tierd.wire.primitives import TopicKey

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
