"""The steps and the RPC handlers that several modes share to assemble the tierer."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.retry import GRACE_MS, GracePeriod
from tierd.config.state_files import CACHE
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.process import Resources, TiererProcess, reader_options
from tierd.ipc.rpc import Call, RpcPeer, cancel
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteReads
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.format.node_reports import MARGIN_MS, NodeReport
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket
from tierd.status.problems import Problem
from tierd.status.recovery_point import RecoveryState, RecoveryStatus, find_recovery_problem
from tierd.storage.view import LogSlice
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.interface.options import TiererOptions

if TYPE_CHECKING:
    from tierd.tiering.engine.base_tierer import BaseTierer
    from tierd.tiering.erase.own_eraser import OwnEraser
    from tierd.watch.commands.eraser import WatchEraser

# --- The steps that several modes share to assemble the tierer.
GapPredicate = Callable[[PartitionId, int, int], bool]
"""Returns whether reads may skip the offsets [start, stop) of a partition, which no segment has."""


def connect_outages(resources: Resources, tierer: BaseTierer) -> None:
    tierer.context.outages = resources.outages
    call_after_outages(resources, tierer.retry_after_outage)


def call_after_outages(resources: Resources, callback: Callable[[], None]) -> None:
    resources.outages.listeners.append(partial(asyncio.get_running_loop().call_soon_threadsafe, callback))


def register_erase_handlers(process: TiererProcess, eraser: OwnEraser | WatchEraser) -> None:
    process.rpc.register(
        m.record_erasure.handled_by(eraser.record),
        m.erase_objects.handled_with_call(lambda call, erasure: eraser.erase(erasure, call.send_progress)),
    )


def serve_recovery_status(
    process: TiererProcess,
    options: TiererOptions,
    bucket: Bucket,
    catalog: Catalog,
    *,
    list_scanned: Callable[[], Sequence[ArchivedTopic]],
    describe_own: Callable[[], NodeReport | None] = lambda: None,
) -> None:
    """Register the handler that reports the recovery status, and start its periodic reads.

    *describe_own* returns the stored node report, if this process is the only one that writes the bucket.
    """
    reader = RecoveryReader(bucket, catalog, process.clock)

    async def read() -> RecoveryStatus:
        return await bucket.transfers.run(partial(reader.read, list_scanned()))

    async def advance(status: RecoveryStatus) -> RecoveryStatus:
        report = describe_own()
        return status if report is None else await asyncio.to_thread(reader.advance, status, report)

    handler = RecoveryHandler(read, process.clock, advance)
    process.cleanup.callback(handler.close)
    process.rpc.register(m.get_recovery_status.handled_by(handler.get))
    if options.has_source:  # the bucket of archive mode may have ended long ago
        process.health_hooks.append(lambda health: replace(health, recovery_problem=handler.problem))
        process.spawn(handler.run())


def open_reader(
    process: TiererProcess,
    options: TiererOptions,
    bucket: Bucket,
    catalog: Catalog,
    is_skippable_gap: GapPredicate,
    *,
    skip_gaps: bool,
) -> RemoteReader:
    """Create the remote reader, and have the process close it at shutdown.

    The caller must then push a cleanup that closes the store, because closing the reader waits for its requests.
    """
    cache, read_options = options.state_dir / CACHE, reader_options(options, skip_gaps=skip_gaps)
    reader = RemoteReader(
        bucket.store, catalog, cache, process.clock, read_options, bucket.ring, is_skippable_gap, bucket.transfers
    )
    catalog.watch_segments(reader.invalidate_segments)
    process.cleanup.push_async_callback(reader.close)
    process.health_hooks.append(lambda health: replace(health, read_arrivals=reader.arrivals))
    process.spawn(_fit_cache_periodically(process, options, reader))
    return reader


async def _fit_cache_periodically(process: TiererProcess, options: TiererOptions, reader: RemoteReader) -> None:
    latest = deque([options], maxlen=1)
    process.reconfigure_hooks.append(latest.append)
    while True:
        await reader.fit_cache(lambda: process.disk.free_bytes(options.state_dir) - latest[0].cache_headroom_bytes)
        await asyncio.sleep(options.disk_space_poll_ms / 1000)


# --- RPC handlers for the broker's remote reads and timestamp lookups, in all modes. Event loop thread only.
class ReadHandlers:
    """Serves reads as descriptors of cache files, which stay reserved until the broker releases or cancels the read.

    *on_corrupt* receives the partition and the key of an object that a read found corrupt or missing.
    """

    def __init__(self, reader: RemoteReads, on_corrupt: Callable[[PartitionId, str], None]) -> None:
        self._reader = reader
        self._on_corrupt = on_corrupt
        self._unreleased: dict[int, LogSlice] = {}

    def register(self, rpc: RpcPeer) -> None:
        rpc.register(
            m.read.handled_with_call(self._read),
            m.release_read.handled_by(self._release),
            m.find_timestamp.handled_by(self._reader.by_time),
            m.find_largest_timestamp.handled_by(self._reader.largest_timestamp),
            cancel.handled_by(partial(self._cancel, rpc)),
        )

    async def _read(
        self, call: Call, part: PartitionId, offset: int, *, max_bytes: int, stop: int, committed: bool
    ) -> m.ReadResult:
        try:
            data = await self._reader.read(
                part, offset, max_bytes=max_bytes, stop=stop, committed=committed, following=True
            )
        except CorruptFile as error:
            self._on_corrupt(part, error.where)
            raise
        call.reply_fds = list(dict.fromkeys(span.fd for result in (data, *data.following) for span in result.spans))
        fd_indexes = {fd: index for index, fd in enumerate(call.reply_fds)}

        def describe(result: LogSlice) -> m.ReadSlice:
            spans = tuple(m.ReadSpan(fd_indexes[span.fd], span.position, span.length) for span in result.spans)
            return m.ReadSlice(spans, result.aborted, result.stop)

        self._unreleased[call.id] = data
        return m.ReadResult(call.id, tuple(map(describe, (data, *data.following))))

    def _release(self, read_id: int) -> None:
        if (data := self._unreleased.pop(read_id, None)) is not None:
            data.release()

    def _cancel(self, rpc: RpcPeer, call_id: int) -> None:
        """Cancel a call of any kind. If it is a read whose reply crossed the cancellation, release its data."""
        rpc.cancel_handler(call_id)
        self._release(call_id)


# --- Responds to queries for the archive's recovery point, and watches it for the health. Event loop only.
# A read takes about ten bucket requests. Without queries, it happens every five minutes, and every minute while the
# last result would be a problem by now.
_NO_RESPONSE = "the bucket has not responded"

Advance = Callable[[RecoveryStatus], Awaitable[RecoveryStatus]]
"""Adds what this process has written since the last read to its result."""


class RecoveryHandler:
    """Keeps the last result, so that the recovery point is still reported, and grows older, during an outage."""

    def __init__(
        self, read: Callable[[], Awaitable[RecoveryStatus]], clock: Clock, advance: Advance | None = None
    ) -> None:
        self.problem: Problem | None = None
        """What the last read has found, once that has lasted. A daemon needs a moment to catch up after a stop."""
        self._read = read
        self._advance = advance
        self._clock = clock
        self._status = RecoveryStatus(state=RecoveryState.UNKNOWN)
        self._task: asyncio.Task[None] | None = None
        self._started_ms = 0
        self._failing = GracePeriod(clock)
        self._reading = asyncio.Lock()

    async def get(self, max_age_ms: int, wait_ms: int) -> RecoveryStatus:
        task = self._start_read(max_age_ms)
        if task.done():
            task.result()
            return await self._advance_last_result()
        left_ms = self._started_ms + wait_ms - self._clock.monotonic_ms()
        await asyncio.wait([task], timeout=max(0, left_ms) / 1000)
        if not task.done():
            return replace(self._status, error=_NO_RESPONSE)
        task.result()
        return self._status

    async def run(self) -> None:
        """Keep `problem` current, until cancelled."""
        while True:
            await asyncio.sleep(GRACE_MS / 1000)
            await self.check()

    async def check(self) -> None:
        is_doubtful = find_recovery_problem(self._status, self._clock.now_ms()) is not None
        await self._start_read(max_age_ms=GRACE_MS if is_doubtful else MARGIN_MS)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _start_read(self, max_age_ms: int) -> asyncio.Task[None]:
        """Return the last read instead if it is in progress, or recent enough."""
        now_ms = self._clock.monotonic_ms()
        if self._task is None or (self._task.done() and now_ms - self._started_ms >= max_age_ms):
            self._task = asyncio.create_task(self._refresh())
            self._started_ms = now_ms
        return self._task

    async def _refresh(self) -> None:
        try:
            async with self._reading:
                self._status = await self._read()
        except (TierdError, OSError) as error:
            self._status = replace(self._status, error=str(error))
        problem = find_recovery_problem(self._status, self._clock.now_ms())
        self._failing.update(holds=problem is not None)
        self.problem = problem if self._failing.is_over else None

    async def _advance_last_result(self) -> RecoveryStatus:
        """Return the last status, advanced without a read of the bucket if it is sound.

        Only a read can end a refusal or a problem, because the bucket may have lost what was written.
        """
        status = self._status
        is_sound = status.state is RecoveryState.AVAILABLE and status.error is None and self.problem is None
        if self._advance is None or not is_sound:
            return status
        try:
            async with self._reading:
                return await self._advance(status)
        except TierdError, OSError:
            return status


# --- Reads Kafka's topic settings from the bucket for `tierd topics`, in mirror, watch and archive mode.
async def read_kafka_topics(bucket: Bucket, topic_id: Uuid | None) -> KafkaTopicFile | None:
    """Return the newest snapshot, if there is one. With *topic_id*, it has only that topic."""
    file = await bucket.transfers.run(lambda: read_kafka_topic_settings(bucket.store, bucket.keys))
    if file is None or topic_id is None:
        return file
    return KafkaTopicFile(file.taken_ms, tuple(topic for topic in file.topics if topic.topic_id == topic_id))
