"""The broker's client for the tierer, the child process that accesses the bucket. Event loop thread only.

The client starts the tierer, monitors it and restarts it with backoff. No state is lost when the tierer dies: calls in
progress raise RemoteUnavailable, descriptors from earlier reads stay valid, and the session opens the new process.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Protocol

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_changes import RevisedConfig
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.command_line import COMMAND
from tierd.daemon.tierer.messages import Health
from tierd.daemon.tierer.wal import WalClient
from tierd.ipc.channel import SpawnedChild
from tierd.ipc.child_process import STOP_TIMEOUT_S, ChildProcess
from tierd.ipc.rpc import Notification, Request
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.views import Claim, ClaimState, RemotePartition, RemoteStatus, TopicOrigin
from tierd.remote.wrappers.metering import Latencies
from tierd.status.document import TIERER_WAIT_S
from tierd.storage.view import ComparedSegment, FileSpan, LogSeed, LogSlice, PartitionView, TimestampOffset
from tierd.tiering.failures import SILENCE_MS
from tierd.tiering.interface.options import TiererOptions

log = logging.getLogger(__name__)


class Session[Opened](Protocol):
    """The interface of the mode-specific part of `TiererClient`. It updates the client's `claim` and `remotes`."""

    async def open(self) -> Opened:
        """Open a tierer that has just been configured, and set `running`. Called again after each restart."""

    async def status(self) -> dict[PartitionId, RemoteStatus]: ...


class TiererClient:
    """The broker's client for the tierer, the child process that accesses the bucket.

    It keeps a tierer running until `close`. It implements the broker's `RemoteTier`, where its methods are documented.
    """

    def __init__(
        self,
        options: TiererOptions,
        clock: Clock,
        *,
        command: Sequence[str] = COMMAND,
        timeouts: HeartbeatTimeouts | None = None,
        spawned: SpawnedChild | None = None,
    ) -> None:
        """*spawned* is a process that already runs *command*. It becomes the first tierer."""
        self._spawned = spawned
        self.options = options
        self.running = asyncio.Event()
        """Set while a tierer is open."""
        self._child = ChildProcess("the tierer", command, clock, RemoteUnavailable, self.running.clear)
        self.rpc = self._child.rpc
        self.counters = TiererCounters()
        self.heartbeat = Heartbeat(self._ping, self._child.kill, timeouts or HeartbeatTimeouts())
        self.restarts = 0
        self._clock = clock
        self.last_download_ms = 0
        self.claim = Claim(state=ClaimState.NONE, epoch=0, detail="this mode does not claim the bucket")
        self.remotes: dict[PartitionId, RemotePartition] = {}
        self.local_state: LocalStateCache | None = None
        """Present only in own mode; in the other modes, none of the broker's own logs are uploaded."""
        self.stale_reason: str | None = None
        """Why `remotes` may be out of date, as reported by the bucket poller."""
        self.stale_awaits_bucket = False
        self._subscription_error: str | None = None
        self._session: Session[object] | None = None
        self._tasks: list[asyncio.Task[None]] = []

    # --- lifecycle ---------------------------------------------------------------------------------------------------
    async def start[Reply](self, session: Session[Reply]) -> Reply:
        """Start the first tierer and return the result of opening it. Raises TierdError."""
        self._session = session
        self._tasks.append(asyncio.create_task(self.heartbeat.run()))
        try:
            opened = await self._start_process(session)
        except TierdError as error:
            exited = self._child.exited.is_set()
            await self.close()
            if exited and isinstance(error, RemoteUnavailable):
                raise TierdError(
                    f"the tierer process exited during startup: {error}; see the log for the cause"
                ) from error
            raise
        self._tasks.append(asyncio.create_task(self._child.supervise(lambda: self._restart(session))))
        return opened

    async def _start_process[Reply](self, session: Session[Reply]) -> Reply:
        spawned, self._spawned = self._spawned, None
        await self._child.start(spawned)
        await self.rpc.call(m.configure(self.options))
        return await session.open()

    async def _ping(self) -> m.Health:
        health = await self.rpc.call(m.ping())
        self.counters.update(health)
        if health.read_arrivals > self.heartbeat.health.read_arrivals:
            self.last_download_ms = self._clock.monotonic_ms()
        return health

    async def _restart(self, session: Session[object]) -> None:
        self.restarts += 1
        self.counters.begin_process()
        try:
            await self._start_process(session)
        except (TierdError, OSError) as error:
            log.error("cannot restart the tierer: %s", error)
            self._child.disconnect()

    def subscribe[Reply](self, request: Request[Reply], apply: Callable[[Reply], None], source: str) -> None:
        """Repeat the long poll *request* until `close`, across restarts, and pass each reply to *apply*.

        An unexpected error ends the subscription. The broker then serves the state it has and reports the problem.
        """

        async def poll() -> None:
            while True:
                await self.running.wait()
                try:
                    reply = await self.rpc.call(request)
                except RemoteUnavailable:  # the tierer has exited; its successor reports the full state
                    await self._child.exited.wait()
                else:
                    apply(reply)

        def report_error(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._subscription_error = f"changes in {source} are not visible until tierd is restarted: {error!r}"
                log.critical("stopped following changes in %s after an unexpected error", source, exc_info=error)

        self._tasks.append(task := asyncio.create_task(poll()))
        task.add_done_callback(report_error)

    async def reconfigure(self, options: TiererOptions) -> None:
        """Apply the settings that can change at run time. A restarted tierer uses all of *options*."""
        self.options = options
        try:
            await self.rpc.call(m.reconfigure(options))
        except RemoteUnavailable:
            log.info("the tierer is not running; the changed settings apply when it restarts")

    async def close(self) -> None:
        """Stop the tierer within a few seconds. Uploads are abandoned, and nothing waits for the bucket."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.running.clear()  # a stopping tierer has no handlers
        if not self._child.exited.is_set():
            try:
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await self.rpc.call(m.stop())
            except (TimeoutError, TierdError) as error:
                log.warning(
                    "the tierer did not stop in time: %s", str(error) or f"no reply within {STOP_TIMEOUT_S:.0f} s"
                )
            self._child.disconnect()
        await self._child.reap()
        self.rpc.stop_serving()

    @property
    def pid(self) -> int | None:
        return self._child.pid

    @property
    def ready(self) -> bool:
        return self.running.is_set()

    @property
    def polls_bucket(self) -> bool:
        """True in archive mode and watch mode."""
        return self.local_state is None

    @property
    def unavailable_reason(self) -> str | None:
        """Why the tierer process cannot answer requests, or None."""
        return self.heartbeat.unresponsive_reason if self.ready else "the tierer is restarting"

    @property
    def problem(self) -> str | None:
        """A description of the current problem with the tierer or the bucket, or None."""
        problem = self.unavailable_reason or self.heartbeat.problem
        outage = self.heartbeat.health.outage
        is_stale_by_outage = self.stale_reason is not None and self.stale_awaits_bucket and outage is not None
        return problem or (str(outage) if is_stale_by_outage else self.stale_reason) or self._subscription_error

    # --- calls -------------------------------------------------------------------------------------------------------
    async def call[Reply](self, request: Request[Reply]) -> Reply:
        """Send *request* and return its reply. Raises the tierer's error, or RemoteUnavailable if it is not open."""
        self._require_ready()
        return await self.rpc.call(request)

    async def call_if_responsive[Reply](self, request: Request[Reply]) -> Reply:
        """Like `call`, but fail at once if the tierer has stopped answering heartbeats."""
        if self.ready and self.heartbeat.unresponsive_reason is not None:
            raise RemoteUnavailable(self.heartbeat.unresponsive_reason)
        return await self.call(request)

    async def call_while_responsive[Reply](self, request: Request[Reply]) -> Reply:
        """Like `call`, but raise WaitAborted if the tierer stops answering heartbeats meanwhile."""
        return await abort_on_error(self.call(request), lambda: self.heartbeat.unresponsive_reason)

    async def query[Reply](self, request: Request[Reply], timeout_s: float = TIERER_WAIT_S) -> Reply | None:
        """Return the reply to a read-only *request*, or None if the tierer fails or does not respond in time.

        For reports that must stay available without the tierer. The health says separately why it does not respond.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self.call_if_responsive(request)
        except TierdError, TimeoutError:
            return None

    async def run_command[Reply, Update](
        self, request: Request[Reply, Update], report: Callable[[Update], None]
    ) -> Reply:
        """Like `call`, but pass the command's progress to *report*."""
        self._require_ready()
        return await self.rpc.stream(request, report)

    async def run_while_responsive[Reply, Update](
        self, request: Request[Reply, Update], report: Callable[[Update], None]
    ) -> Reply:
        """Like `run_command`, but raise WaitAborted if the tierer stops answering heartbeats meanwhile."""
        return await abort_on_error(self.run_command(request, report), lambda: self.heartbeat.unresponsive_reason)

    async def query_upload_status(self) -> dict[PartitionId, RemoteStatus]:
        """Return the status of the partitions that the tierer uploads. Fail at once if it is unresponsive."""
        self._require_ready()
        if self.heartbeat.unresponsive_reason is not None:
            raise RemoteUnavailable(self.heartbeat.unresponsive_reason)
        found: dict[PartitionId, RemoteStatus] = {}
        await self.rpc.stream(m.get_status(), lambda rows: found.update((row.remote.id, row) for row in rows))
        return found

    def _require_ready(self) -> None:
        if not self.ready:
            raise RemoteUnavailable("the tierer is starting or stopping; try again shortly")

    # --- RemoteTier --------------------------------------------------------------------------------------------------
    def remote_partition(self, part: PartitionId) -> RemotePartition | None:
        return self.remotes.get(part)

    async def read(self, part: PartitionId, offset: int, *, max_bytes: int, stop: int, committed: bool) -> LogSlice:
        """Read remote batches. The returned slice owns its file descriptors until it is released."""
        self._require_ready()
        reply, fds = await self.rpc.call_for_fds(
            m.read(part, offset, max_bytes=max_bytes, stop=stop, committed=committed)
        )
        channel = self._child.channel

        def release() -> None:
            for fd in fds:
                os.close(fd)
            if self._child.channel is channel:  # a restarted tierer does not know this read
                self.rpc.notify(m.release_read(reply.read_id))

        def to_slice(result: m.ReadSlice) -> LogSlice:
            spans = tuple(FileSpan(fds[span.fd_index], span.position, span.length) for span in result.spans)
            return LogSlice(spans, sum(span.length for span in spans), result.aborted, result.stop)

        # The kernel discards passed file descriptors that would exceed this process's open file limit.
        if any(span.fd_index >= len(fds) for result in reply.slices for span in result.spans):
            release()
            raise RemoteUnavailable(
                "remote read failed: the broker reached its open file limit (RLIMIT_NOFILE); raise LimitNOFILE in "
                "the systemd unit, or `ulimit -Hn`"
            )
        records, *following = map(to_slice, reply.slices)
        records.following, records.on_release = tuple(following), release
        return records

    async def by_time(self, part: PartitionId, timestamp_ms: int, *, start: int, stop: int) -> TimestampOffset | None:
        return await self.call_if_responsive(m.find_timestamp(part, timestamp_ms, start=start, stop=stop))

    async def largest_timestamp(self, part: PartitionId, *, start: int, stop: int) -> TimestampOffset | None:
        return await self.call_if_responsive(m.find_largest_timestamp(part, start=start, stop=stop))

    async def seed(self, part: PartitionId) -> LogSeed:
        return await self.call(m.get_producer_state(part))

    async def compare_segments(self, view: PartitionView) -> tuple[ComparedSegment, ...]:
        return await self.call(m.compare_segments(view))

    async def record_deletion(self, part: PartitionId, offset: int) -> None:
        await self.call(m.record_deletion(part, offset))

    async def publish_head(self, part: PartitionId) -> None:
        await self.call(m.publish_head(part))

    async def upload_now(self, ends: dict[PartitionId, int]) -> dict[PartitionId, str]:
        return await self.call_while_responsive(m.upload_now(ends))

    async def hold_copies(self, part: PartitionId) -> RemotePartition | None:
        await self.call(m.hold_uploads(part))
        return self.remotes.get(part)

    async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
        return await self.call_if_responsive(m.verify_range(part, start, stop))

    async def check_topic_name(self, topic: str) -> str | None:
        return await self.call_if_responsive(m.check_topic_name(topic))

    async def has_conditional_writes(self) -> bool:
        return await self.call_if_responsive(m.probe_conditional_writes())

    async def status(self) -> dict[PartitionId, RemoteStatus]:
        assert self._session is not None
        return await self._session.status()

    def connect_wal(
        self, log_again: Callable[[Iterable[PartitionId]], None], set_barrier: Callable[[], Awaitable[int]]
    ) -> WalClient:
        return WalClient(self, log_again, set_barrier)

    def partition_changed(self, view: PartitionView) -> None:
        if self.local_state is not None:
            self.local_state.partition_changed(view)

    def topic_changed(
        self, topic: str, topic_id: Uuid, partitions: int, settings: RevisedConfig, created_ms: int
    ) -> None:
        if self.local_state is not None:
            state = TopicState(topic=topic, topic_id=topic_id, partitions=partitions, config={}, created_ms=created_ms)
            self.local_state.topic_changed(state.with_settings(settings))

    def topic_deleted(self, topic: str, topic_id: Uuid, partitions: int, deleted_ms: int) -> None:
        if self.local_state is not None:
            self.local_state.topic_deleted(topic, topic_id, partitions, deleted_ms)

    async def retire_topic(self, topic_id: Uuid) -> None:
        await self.call(m.retire_topic(topic_id))

    def topic_removed(self, topic_id: Uuid) -> None:
        if self.local_state is not None:
            self.local_state.topic_removed(topic_id)


# --- Sums the counters of the child process that accesses the bucket across its restarts, so no metric decreases.
class TiererCounters:
    """Totals since the broker started. What a tierer counts between its last `Health` and its exit is lost.

    Event loop thread only.
    """

    def __init__(self) -> None:
        self._earlier = Health()
        """The sums over the processes that have exited."""
        self._current = Health()

    def update(self, health: Health) -> None:
        """Record the counters of the running process."""
        self._current = health

    def begin_process(self) -> None:
        """Call this after a tierer has exited and before the next one starts."""
        self._earlier = Health(failed_uploads=self.failed_uploads, latencies=self.latencies)
        self._current = Health()

    @property
    def failed_uploads(self) -> int:
        return self._earlier.failed_uploads + self._current.failed_uploads

    @property
    def latencies(self) -> tuple[Latencies, ...]:
        totals = {row.operation: row for row in self._earlier.latencies}
        for row in self._current.latencies:
            totals[row.operation] = row.plus(totals[row.operation]) if row.operation in totals else row
        return tuple(totals[operation] for operation in sorted(totals))


# --- Pings the tierer, the child process that accesses the bucket, and kills it if it hangs. Event loop thread only.
# Without this, an unresponsive tierer or a bucket request that never returns would stop uploads without any error.
_REFRESH_TIMEOUT_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatTimeouts:
    """The heartbeat interval, and the limits after which the tierer is reported as unresponsive or killed.

    The limits are far above what a busy machine needs, because a killed tierer must restart its uploads.
    """

    interval_ms: int = 5_000
    tick_ms: int = 1_000
    report_after_ms: int = 10_000
    """Report the tierer as unresponsive after this long without a reply."""
    kill_after_ms: int = 60_000
    """Kill the tierer after this long without a reply."""
    bucket_report_after_ms: int = SILENCE_MS
    """After this long without a successful request, an outage is a `problem`, for which commands stop waiting."""
    bucket_kill_after_ms: int = 1_800_000
    """Kill the tierer if a single bucket request has been in flight for this long."""


class Heartbeat:
    """Pings the tierer process periodically, records its health, and kills it if it hangs.

    *ping* sends one `ping`, and *kill* kills the tierer.
    """

    def __init__(
        self, ping: Callable[[], Awaitable[Health]], kill: Callable[[], None], timeouts: HeartbeatTimeouts
    ) -> None:
        self._ping = ping
        self._kill = kill
        self._timeouts = timeouts
        self.health = Health()
        """The latest reply."""
        self.unresponsive_ms = 0
        """Time without a reply. It counts timer ticks, so that a stall of the broker is not blamed on the tierer."""

    async def refresh(self) -> None:
        """Query the tierer between two heartbeats. Keeps the last response unless it replies promptly."""
        if not self.unresponsive_ms:
            with suppress(TierdError, TimeoutError):
                async with asyncio.timeout(_REFRESH_TIMEOUT_S):
                    self.health = await self._ping()

    @property
    def unresponsive_reason(self) -> str | None:
        """A description of the problem if the tierer has stopped replying, otherwise None."""
        if self.unresponsive_ms < self._timeouts.report_after_ms:
            return None
        seconds, limit = self.unresponsive_ms // 1000, self._timeouts.kill_after_ms // 1000
        return f"the tierer has not responded for {seconds} s; it will be killed and restarted after {limit} s"

    @property
    def problem(self) -> str | None:
        """A description of the current problem with the tierer or the bucket, or None."""
        if self.unresponsive_reason is not None:
            return self.unresponsive_reason
        health, limit_ms = self.health, self._timeouts.bucket_report_after_ms
        if health.outage is not None and health.bucket_unresponsive_ms >= limit_ms:
            return str(health.outage)
        if health.oldest_call_ms >= 2 * limit_ms:
            return f"a bucket request has been in flight for {health.oldest_call_ms // 1000} s"
        return None

    async def run(self) -> None:
        while True:
            await self._beat()
            await asyncio.sleep(self._timeouts.interval_ms / 1000)

    async def _beat(self) -> None:
        ping = asyncio.ensure_future(self._ping())
        try:
            while not (await asyncio.wait({ping}, timeout=self._timeouts.tick_ms / 1000))[0]:
                self.unresponsive_ms += self._timeouts.tick_ms
                if self.unresponsive_ms >= self._timeouts.kill_after_ms:
                    log.error("the tierer is unresponsive; killing it", extra={"silent_ms": self.unresponsive_ms})
                    self._kill()
                    break
        finally:
            ping.cancel()
            await asyncio.gather(ping, return_exceptions=True)
        self.unresponsive_ms = 0
        self._record_reply(ping)

    def _record_reply(self, ping: asyncio.Future[Health]) -> None:
        self.health = Health()
        if ping.cancelled() or isinstance(ping.exception(), TierdError):
            return  # the tierer is not running; the client restarts it
        self.health = ping.result()
        if self.health.oldest_call_ms >= self._timeouts.bucket_kill_after_ms:
            log.error(
                "a bucket request is stuck; the broker is restarting the tierer process",
                extra={"since_ms": self.health.oldest_call_ms},
            )
            self._kill()


# --- Broker-side cache of the partition and topic state sent to the tierer, the child process that accesses the bucket.
# It is resent in full when the tierer restarts.
class LocalStateCache:
    """The broker's copy of the partition and topic state that it sends to the tierer.

    Sends each change at once if *is_ready* returns True, and otherwise holds it for `flush`. Event loop only.
    """

    def __init__(
        self,
        views: Iterable[PartitionView],
        topics: Iterable[TopicState],
        is_ready: Callable[[], bool],
        notify: Callable[[Notification], None],
    ) -> None:
        self._is_ready = is_ready
        self._notify = notify
        self._views = {view.id: view for view in views}
        self._topics = {topic.topic_id: topic for topic in topics}
        self._unsent: set[PartitionId | Uuid] = set()
        self._removed: set[Uuid] = set()
        self._adopted: dict[Uuid, bool | None] = {}
        """The `adopted` flags from the registry or the bucket. Topics are only adopted at startup."""
        self.record_adopted(self._topics.values())

    def record_adopted(self, topics: Iterable[TopicState]) -> None:
        self._adopted.update((topic.topic_id, topic.adopted) for topic in topics)

    def snapshot(self) -> tuple[tuple[PartitionView, ...], tuple[TopicState, ...]]:
        """Return the full state for a tierer that is about to open. `flush` sends the changes made after this call."""
        self._unsent.clear()
        return tuple(self._views.values()), tuple(self._topics.values())

    def flush(self) -> None:
        """Send the changes that were made while the tierer was opening."""
        unsent, self._unsent = self._unsent, set()
        for key in unsent:
            self._send(key)

    def partition_changed(self, view: PartitionView) -> None:
        self._views[view.id] = view
        self._send(view.id)

    def topic_changed(self, topic: TopicState) -> None:
        self._topics[topic.topic_id] = replace(topic, adopted=self._adopted.get(topic.topic_id, False))
        self._send(topic.topic_id)

    def topic_deleted(self, topic: str, topic_id: Uuid, partitions: int, deleted_ms: int) -> None:
        self._forget_views(topic_id)
        known = self._topics.get(topic_id)
        self._topics[topic_id] = TopicState(
            topic=topic,
            topic_id=topic_id,
            partitions=partitions,
            config=known.config if known else {},
            created_ms=known.created_ms if known else deleted_ms,
            deleted_ms=deleted_ms,
        )
        self._send(topic_id)

    def topic_removed(self, topic_id: Uuid) -> None:
        """Drop a topic that a mirror has retired. Nothing is deleted in the bucket."""
        self._forget_views(topic_id)
        self.forget_topic(topic_id)
        self._removed.add(topic_id)
        self._send(topic_id)

    def _forget_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self._views if part.topic_id == topic_id]:
            del self._views[part]

    def forget_topic(self, topic_id: Uuid) -> None:
        """Drop a deleted topic once its tombstone is in the bucket."""
        self._topics.pop(topic_id, None)

    def record_newer_config(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None) -> None:
        """Record a newer configuration that the tierer found in the bucket, without sending it back."""
        topic = self._topics[topic_id].with_settings(settings)
        if origin is not None:
            partitions = max(topic.partitions, origin.partitions)
            topic = replace(topic, created_ms=origin.created_ms, adopted=origin.adopted, partitions=partitions)
            self.record_adopted([topic])
        self._topics[topic_id] = topic

    def _send(self, key: PartitionId | Uuid) -> None:
        if not self._is_ready():
            self._unsent.add(key)
        elif isinstance(key, PartitionId):
            if key in self._views:
                self._notify(m.partition_changed(self._views[key]))
        elif key in self._topics:
            self._notify(m.topic_changed(self._topics[key]))
        elif key in self._removed:
            self._removed.remove(key)
            self._notify(m.topic_removed(key))


# --- Waits for work that may take long, but not after it has become pointless.
_POLL_S = 0.5


class WaitAborted(RemoteUnavailable):
    """A wait for the tierer was abandoned. The message is the reason."""


async def abort_on_error[Result](work: Coroutine[Any, Any, Result], get_error: Callable[[], str | None]) -> Result:
    """Return the result of *work*. Cancel it and raise WaitAborted as soon as *get_error* returns a message."""
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait({task}, timeout=_POLL_S))[0]:
            reason = get_error()
            if reason is not None:
                raise WaitAborted(reason)
        return task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
