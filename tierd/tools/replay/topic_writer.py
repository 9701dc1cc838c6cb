"""Produces the batches of one topic in transactions, each of which ends with the checkpoint that describes it."""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import KafkaError, KafkaException

from tierd.archive.records.batch_builder import PreparedBatch
from tierd.archive.records.events import MissingRecords
from tierd.archive.records.state_bounds import StateBounds
from tierd.base.clock import Clock
from tierd.kafka_client.producer import FENCED, Producer
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record
from tierd.tools.replay.pacing import SendWindow
from tierd.tools.replay.partition_queues import PartitionQueues
from tierd.tools.replay.progress import Progress, ReplayKey, Span, encode_checkpoint, encode_checkpoint_key
from tierd.tools.replay.span_joining import Cuts, SpanJoiner, summarize_progress
from tierd.tools.replay.target_cluster import TargetCluster, TargetError
from tierd.tools.replay.target_policy import TargetTopic

_MAX_CHECKPOINT_ENTRIES = 5_000
"""Keeps a checkpoint below half of the default limit of a record."""
_MAX_STORED_ENTRIES = 200_000
_MIN_PARTITION_ENTRIES = 64
"""A topic's checkpoints are summarized when they exceed its partitions' share of the first number, and the second for
each partition. The first takes about 40 MB of memory."""
_MAX_TOMBSTONES = 1_000
_BATCH_OVERHEAD_BYTES = 1_000
_CLIENT_RECORD_BYTES = 200
"""What librdkafka allocates for a record in addition to its contents."""
_LINGER_S = 0.01
"""Waking the event loop for each batch would slow the reader to its pace, and leave one batch for each request."""
_NEAR_ROUND_TRIP_S = 0.007
_MAX_INTERVAL_FACTOR = 3
_ABORT_TIMEOUT_S = 5.0
_CODEC_ERRORS = (KafkaError.UNSUPPORTED_COMPRESSION_TYPE, KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT)
NO_COORDINATOR_HINT = "check that the cluster has at least transaction.state.log.replication.factor brokers"


@dataclass(frozen=True, slots=True, kw_only=True)
class WriterContext:
    """What the writers of all topics share."""

    cluster: TargetCluster
    loop: asyncio.AbstractEventLoop
    clock: Clock
    window: SendWindow
    progress_topic: str
    timeout_s: float
    """The transaction timeout."""
    commit_interval_s: float
    at_least_once: bool
    sends_batches: bool
    """False if the producers take records."""
    partitions: Counter[str] = field(default_factory=Counter)
    """Of each topic that has been opened."""


class _Change(NamedTuple):
    partition: int
    apply: Callable[[], None]
    memory_bytes: int = 0
    """Of its batch, if it sends one."""


class TopicWriter:
    """The public methods are called from one thread, and raise TargetError once the topic has failed.

    A task on the event loop sends and commits, so no transaction times out while that thread waits. Any error may leave
    records that no checkpoint counts, so it aborts the transaction and ends all writing to this topic.
    """

    def __init__(self, context: WriterContext, key: ReplayKey, target: TargetTopic, producer: Producer[Any]) -> None:
        """Start fencing the earlier runs of this replay."""
        self._context, self._key, self._target, self._producer = context, key, target, producer
        self._progress, self._step = Progress(), Progress()
        self._stale_keys: Sequence[bytes] | None = None
        self._cuts: Cuts = {}
        self._left_out: Collection[tuple[int, int, int]] = ()
        self._positions: dict[int, int] = {}
        """As of the last call, where `_step` has those of the event loop."""
        self._joiner: SpanJoiner
        self._max_stored_entries = self._recent_spans = 0
        self._queue: deque[_Change | None] = deque()
        """Changes of `_step`. The first None starts the writing, and the second ends it."""
        self._backlog = PartitionQueues[Callable[[], None]]()
        self._has_changes, self._is_wake_up_due = asyncio.Event(), False
        self._fenced: Future[None] = Future()
        context.partitions[target.name] = target.partitions
        self._done = asyncio.run_coroutine_threadsafe(self._run(), context.loop)

    def await_fence(self) -> None:
        """Wait until the earlier runs are fenced, and their last transaction is committed or aborted."""
        self._fenced.result()

    def begin(
        self,
        target: TargetTopic,
        progress: Progress,
        stale_keys: Sequence[bytes],
        cuts: Cuts,
        left_out: Collection[tuple[int, int, int]] = (),
        bounds: StateBounds | None = None,
    ) -> None:
        """Allow writes, and delete the checkpoints *stale_keys*. Each commit is added to *progress*, on another thread.

        A checkpoint lists the transactions of *left_out* that begin below its positions. The first one has *bounds*.
        """
        self._target, self._progress, self._positions = target, progress, dict(progress.positions)
        self._stale_keys, self._cuts, self._left_out = stale_keys, cuts, left_out
        self._step.bounds = None if progress.bounds else bounds
        share = max(_MAX_STORED_ENTRIES // self._context.partitions.total(), _MIN_PARTITION_ENTRIES) * target.partitions
        self._joiner, self._max_stored_entries, self._recent_spans = (
            SpanJoiner(self._step.spans, cuts),
            share,
            share // 4,
        )
        self._put(None)

    def write(self, batch: PreparedBatch, altered: Counter[str]) -> None:
        """Send *batch*, and move its partition's position after it. Waits for the rate limit and the window."""
        if self._context.sends_batches:
            payload: object = batch.data
            memory_bytes = len(batch.data) + _BATCH_OVERHEAD_BYTES
        else:
            payload, memory_bytes = batch.records, batch.size_bytes + _CLIENT_RECORD_BYTES * batch.count
        self._raise_failure()
        self._context.window.acquire(self, memory_bytes, batch.count, batch.size_bytes)
        span = Span(batch.partition, batch.source_start, batch.source_stop, -1, -1, batch.count, batch.size_bytes)
        self._put(_Change(batch.partition, partial(self._send, span, payload, memory_bytes, altered), memory_bytes))
        self._positions[batch.partition] = batch.source_stop

    def advance(self, partition: int, position: int, skipped: Sequence[MissingRecords]) -> None:
        """Record that the partition is done below *position*, except for the *skipped* ranges."""
        self._raise_failure()
        if skipped or position > self._positions.get(partition, -1):
            self._put(_Change(partition, partial(self._advance, partition, position, tuple(skipped))))
            self._positions[partition] = position

    def count_unevaluated(self, partition: int, count: int) -> None:
        """Record that `--where` could not be evaluated for records that the next calls pass."""
        self._put(_Change(partition, partial(self._count_unevaluated, count)))

    def end(self) -> None:
        """Start committing what has been written. This does not block or raise."""
        self._put(None)

    def wait(self) -> None:
        """End the writing, and wait for the last commit."""
        self.end()
        self._done.result()

    def _put(self, change: _Change | None) -> None:
        if not self._done.done():
            self._queue.append(change)
            if change is None or not self._is_wake_up_due:
                self._is_wake_up_due, loop = True, self._context.loop
                loop.call_soon_threadsafe(loop.call_later, 0 if change is None else _LINGER_S, self._wake_up)

    def _raise_failure(self) -> None:
        if self._done.done():
            self._done.result()

    # On the event loop.

    def _wake_up(self) -> None:
        self._is_wake_up_due = False
        self._has_changes.set()

    async def _take(self) -> Callable[[], None] | None:
        """Return the next change that is due, or a None of the queue once no change before it remains."""
        while not self._backlog.ready:
            if not self._queue or (self._queue[0] is None and self._backlog.waiting_count):
                self._has_changes.clear()
                await self._has_changes.wait()
            elif (change := self._queue.popleft()) is None:
                return None
            else:
                self._backlog.put(*change)
        return self._backlog.ready.popleft()

    async def _run(self) -> None:
        try:
            await self._limit(self._producer.fence(self._target.name), 2 * self._context.cluster.timeout_s)
            self._fenced.set_result(None)
            await self._take()
            if self._stale_keys is not None:
                await self._write(self._stale_keys)
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            failure = self._explain(error.args[0]) if isinstance(error, KafkaException) else error
            if not self._fenced.done():
                self._fenced.set_exception(failure)
            raise failure from None
        finally:
            with suppress(KafkaException, TimeoutError):
                async with asyncio.timeout(_ABORT_TIMEOUT_S):
                    await self._producer.close()
            self._context.window.close(self)
            self._queue.clear()
            self._backlog = PartitionQueues()

    async def _write(self, stale_keys: Sequence[bytes]) -> None:
        await self._limit(self._producer.find_leaders([self._target.name, self._context.progress_topic]))
        await self._delete(stale_keys)
        if self._context.at_least_once and not self._progress.checkpoints:
            await self._commit_step()  # so that the next run recognizes the records as those of this replay
        is_ending = False
        while not is_ending and (change := await self._take()) is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._choose_interval_s()):
                    change()
                    while not is_ending and self._step.count_entries() < _MAX_CHECKPOINT_ENTRIES:
                        if (change := await self._take()) is not None:
                            change()
                        is_ending = change is None
            await self._commit_step()
            if self._progress.stored_entries > self._max_stored_entries:
                await self._summarize()

    def _choose_interval_s(self) -> float:
        """A commit leaves the connections idle for about ten round trips, so a distant target gets fewer of them."""
        context = self._context
        if context.at_least_once:  # the interval bounds the duplicates
            return context.commit_interval_s
        factor = min(max(self._producer.round_trip_s / _NEAR_ROUND_TRIP_S, 1), _MAX_INTERVAL_FACTOR)
        return min(factor * context.commit_interval_s, context.timeout_s / 10)

    def _send(self, span: Span, payload: object, memory_bytes: int, altered: Counter[str]) -> None:
        index = self._joiner.add(span)
        self._step.positions[span.partition] = span.source_stop
        self._step.altered.update(altered)
        self._producer.send(self._target.name, span.partition, payload, partial(self._on_ack, index, memory_bytes))

    def _on_ack(self, index: int, memory_bytes: int, start: int, stop: int) -> None:
        span = self._step.spans[index]
        start = start if span.target_start < 0 else span.target_start
        self._step.spans[index] = span._replace(target_start=start, target_stop=stop)
        self._context.window.release(self, memory_bytes)
        self._backlog.acknowledge(span.partition, memory_bytes)
        if self._backlog.ready:
            self._has_changes.set()

    def _advance(self, partition: int, position: int, skipped: Sequence[MissingRecords]) -> None:
        self._step.positions[partition] = position
        self._step.skipped += skipped

    def _count_unevaluated(self, count: int) -> None:
        self._step.unevaluated += count

    async def _commit_step(self) -> None:
        self._producer.prepare(self._context.progress_topic, 0)
        await self._limit(self._producer.flush())
        step = self._step
        step.left_out = {item for item in self._left_out if item[1] < step.positions.get(item[0], 0)}
        await self._commit([encode_checkpoint(self._key, self._target.topic_id, self._progress.checkpoints, step)])
        self._progress.add(step)
        self._step = Progress()
        self._joiner = SpanJoiner(self._step.spans, self._cuts)

    async def _summarize(self) -> None:
        """Replace the checkpoints with a summary, unless that saves less than half of their size."""
        progress, key, target_id = self._progress, self._key, self._target.topic_id
        parts = summarize_progress(progress, self._cuts, self._recent_spans, _MAX_CHECKPOINT_ENTRIES)
        self._max_stored_entries = max(self._max_stored_entries, 2 * sum(part.count_entries() for part in parts))
        if progress.stored_entries > self._max_stored_entries:
            replaced = range(progress.first_checkpoint, progress.checkpoints)
            numbers = range(replaced.stop, replaced.stop + len(parts))
            for number, part in zip(numbers, parts, strict=True):
                await self._commit([encode_checkpoint(key, target_id, number, part, numbers)])
            progress.replace_with(parts)
            await self._delete([encode_checkpoint_key(key, target_id, number) for number in replaced])

    async def _delete(self, keys: Sequence[bytes]) -> None:
        for start in range(0, len(keys), _MAX_TOMBSTONES):
            await self._commit([(key, None) for key in keys[start : start + _MAX_TOMBSTONES]])

    async def _commit(self, entries: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Write keys and values to the progress topic, and commit."""
        now_ms, columns = self._context.clock.now_ms(), RecordColumns()
        records = [Record(number, now_ms, key, value) for number, (key, value) in enumerate(entries)]
        for record in records:
            columns.append(record)
        payload = encode_batch(records) if self._context.sends_batches else columns
        self._producer.send(self._context.progress_topic, 0, payload)
        await self._limit(self._producer.commit())

    async def _limit(self, call: Awaitable[None], timeout_s: float | None = None) -> None:
        try:
            async with asyncio.timeout(timeout_s := timeout_s or self._context.timeout_s):
                await call
        except TimeoutError:
            last = self._producer.last_error
            cause = "" if last.code() == KafkaError._TIMED_OUT else f"; last error: {last.str()}"
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"timed out after {timeout_s:g} s{cause}")) from None

    def _explain(self, error: KafkaError) -> TargetError:
        code, explain = error.code(), self._context.cluster.explain
        if not self._fenced.done():
            failure = explain("start transactions", error)
            return TargetError(f"{failure}; {NO_COORDINATOR_HINT}", code) if code == KafkaError._TIMED_OUT else failure
        text = str(explain(f"write to topic {self._target.name}", error))
        if code in FENCED:
            text += "; another run of this replay has started, or the transaction timed out"
        elif code == KafkaError.MSG_SIZE_TOO_LARGE:
            text += f"; raise the topic's max.message.bytes, which is {self._target.max_message_bytes}"
        elif code in _CODEC_ERRORS and self._context.sends_batches:
            text += "; if the target refuses the archived compression, add -X compression.type=none"
        return TargetError(f"{text}; the same command resumes after the last commit", code)
