"""Produces the batches of one topic in transactions. See `progress.py` for the whole rule and its terms.

A checkpoint must describe exactly the records of its transaction. One task therefore both sends the batches and builds
the *step*, which becomes the checkpoint. For each transaction, it does the following:

1. It applies *changes* until the commit interval has passed, the step is full, or the writing ends. A change sends a
   batch and adds its span and position to the step, or only moves a position.
2. It waits until all batches are acknowledged, which gives the spans their target offsets.
3. It sends the checkpoint, and commits.
4. It adds the step to the replay's `Progress`, which therefore has only what is committed.

The thread that reads the archive only queues the changes. They are applied in order within each partition, so a
position never passes a record that is unsent. A change that is still queued at a commit belongs to a later transaction.
The task runs on an event loop in another thread, so no transaction times out while the reader waits for the bucket.

Plain records (`record_checker.py`) take the same steps, but a second producer sends them outside of the transaction.

Any error may leave records that no checkpoint counts. It aborts the transaction, and ends all writing to this topic.
"""

import asyncio
import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from itertools import batched
from typing import Any, NamedTuple

from confluent_kafka import KafkaError, KafkaException

from tierd.base.clock import Clock
from tierd.kafka_client.producer import FENCED, Producer, ProducerEpoch
from tierd.query.records.batch_builder import PreparedBatch
from tierd.query.records.events import MissingRecords
from tierd.query.records.resume_epochs import EpochFinder, StateBounds
from tierd.recovery.replay.pacing import SendWindow
from tierd.recovery.replay.progress import (
    SKIPPED_ENTRIES,
    PlainWrites,
    Progress,
    ProgressRecord,
    ReplayedRange,
    ReplayKey,
    encode_checkpoint,
    encode_checkpoint_key,
)
from tierd.recovery.replay.record_checker import UnprovenTail
from tierd.recovery.replay.target_cluster import TargetCluster, TargetError
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

_MAX_CHECKPOINT_ENTRIES = 5_000
"""Keeps a checkpoint below half of the default limit of a record."""
_MAX_STORED_ENTRIES = 200_000
"""The budget for the checkpoints of all topics, which takes about 40 MB of memory. It is divided among the partitions,
and a topic's checkpoints are summarized when they exceed its share."""
_MIN_PARTITION_ENTRIES = 64
"""The smallest share of a partition."""
_MAX_TOMBSTONES = 1_000
"""The checkpoints that one transaction deletes."""
_UNACKNOWLEDGED = -1
"""The target offsets of a span until its first batch is acknowledged."""
_BATCH_OVERHEAD_BYTES = 1_000
_CLIENT_RECORD_BYTES = 200
"""What librdkafka allocates for a record in addition to its contents."""
_LINGER_S = 0.01
"""Waking the event loop for each batch would slow the reader to its pace, and leave one batch for each request."""
_NEAR_ROUND_TRIP_S = 0.007
_MAX_INTERVAL_FACTOR = 3
_CONFIRMED_MS = 250
_ABORT_TIMEOUT_S = 5.0
_CODEC_ERRORS = (KafkaError.UNSUPPORTED_COMPRESSION_TYPE, KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT)
_TOO_LARGE = KafkaError(KafkaError.MSG_SIZE_TOO_LARGE).str()
"""An idempotent librdkafka producer has this cause only in the text of its fatal error."""
_SEQUENCE_ERRORS = (KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, KafkaError.DUPLICATE_SEQUENCE_NUMBER)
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
    append: bool
    sends_batches: bool
    """False if the producers take records."""
    partitions: Counter[str] = field(default_factory=Counter)
    """The partition count of each target that has been opened."""


class _Change(NamedTuple):
    """A change of the step, to be applied on the event loop."""

    partition: int
    apply: Callable[[], object]
    memory_bytes: int = 0
    """Of its batch, if it sends one."""


class _Signal(Enum):
    """Queued among the changes, and taken only after all earlier ones."""

    BEGIN = auto()
    END = auto()


class TopicWriter:
    """Writes one replay to its target. Call `await_fence`, `begin`, any number of writes, and `wait`.

    The public methods are called from one thread. `write`, `advance` and `wait` raise TargetError once the topic has
    failed. A writer that is ended without `begin` has only fenced.
    """

    def __init__(
        self,
        context: WriterContext,
        key: ReplayKey,
        target: TargetTopic,
        producer: Producer[Any],
        create_plain_producer: Callable[[], Producer[Any]],
    ) -> None:
        """Start fencing the earlier runs of this replay."""
        self._context = context
        self._key = key
        self._target = target
        self._producer = producer
        self._create_plain_producer = create_plain_producer
        self.after_unknown = False
        """Whether the next records may repeat committed ones that no checkpoint describes."""
        self.has_doubts = False
        """What the next checkpoint says about `--where`. Set it before the change that passes the records."""
        self._may_end_plain = False
        self._allows_other_writes = False

        # Set by `begin`, and then used only on the event loop.
        self._progress = Progress()
        """The sum of the committed checkpoints."""
        self._step = Progress()
        """What the open transaction has sent."""
        self._joiner: SpanJoiner
        self._find_epochs: EpochFinder
        self._stale_keys: Sequence[bytes] = ()
        self._cuts: Cuts = {}
        self._left_out: Collection[tuple[int, int, int]] = ()
        self._record_producer = producer
        self._plain_ends: dict[int, int] | None = None
        """The offset at which each partition must store its next record. None unless the records are plain."""
        self._confirmed_until_ms = -math.inf
        """After this time, plain records wait for a commit, which shows that no later run has fenced this one."""
        self._max_stored_entries = 0
        self._recent_spans = 0
        """How many of the newest spans a summary leaves as they are."""

        self._queued_positions: dict[int, int] = {}
        """The positions after all queued changes. Only the caller's thread uses them."""
        self._queue: deque[_Change | _Signal] = deque()
        """Passes the changes from the caller's thread to the event loop."""
        self._backlog = PartitionQueues[Callable[[], object]]()
        """Holds back the changes of a partition while it has enough unacknowledged batches."""
        self._has_changes = asyncio.Event()
        self._is_wake_up_due = False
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
        *,
        find_epochs: EpochFinder,
        left_out: Collection[tuple[int, int, int]] = (),
        bounds: StateBounds | None = None,
        starts: Mapping[int, int] | None = None,
        plain_ends: Mapping[int, int] | None = None,
    ) -> None:
        """Allow writes, and delete the checkpoints *stale_keys*. Each commit is added to *progress*, on another thread.

        A checkpoint lists the transactions of *left_out* that begin below its positions. The first one has *bounds*,
        and the positions *starts*. With *plain_ends*, which are the target's end offsets, the records are plain.
        """
        self._target = target
        self._progress = progress
        self.has_doubts = bool(progress.has_doubts)
        self._queued_positions = dict(progress.positions)
        self._stale_keys = stale_keys
        self._cuts = cuts
        self._left_out = left_out
        self._find_epochs = find_epochs
        self._step.bounds = None if progress.bounds else bounds
        self._step.positions = {n: start for n, start in (starts or {}).items() if n not in progress.positions}
        if plain_ends is not None:
            self._begin_plain({partition: end for partition, end in plain_ends.items() if end})
        else:
            self._step.ends_plain = progress.plain is not None  # with --at-least-once, which repeats the tails
        self._joiner = SpanJoiner(self._step.spans, cuts)
        partition_entries = max(_MAX_STORED_ENTRIES // self._context.partitions.total(), _MIN_PARTITION_ENTRIES)
        self._max_stored_entries = partition_entries * target.partitions
        self._recent_spans = self._max_stored_entries // 4
        self._put(_Signal.BEGIN)
        for partition, start in (starts or {}).items():
            self.advance(partition, start, ())

    def _begin_plain(self, ends: Mapping[int, int]) -> None:
        """Continue the sequence numbers of an interrupted run, or else use the producer id that came with the fence."""
        earlier, identity = self._progress.plain, self._producer.identity
        plain = earlier or PlainWrites(ends)
        if plain.producer is None or identity is None:
            plain = replace(plain, producer=identity, sequence_starts=ends if identity else {})
        self._record_producer = self._create_plain_producer()
        if plain.producer is not None:
            sequences = {number: end - plain.sequence_starts.get(number, 0) for number, end in ends.items()}
            self._record_producer.continue_sequences(ProducerEpoch(*plain.producer), self._target.name, sequences)
        self._step.plain = plain
        self._plain_ends = dict(ends)
        self._may_end_plain = earlier is None
        self._allows_other_writes = self._context.append and earlier is None

    def write(self, batch: PreparedBatch, altered: Counter[str]) -> None:
        """Send *batch*, and move its partition's position after it. Waits for the rate limit and the window."""
        if self._context.sends_batches:
            payload: object = batch.data
            memory_bytes = len(batch.data) + _BATCH_OVERHEAD_BYTES
        else:
            payload = batch.records
            memory_bytes = batch.size_bytes + _CLIENT_RECORD_BYTES * batch.count
        self._raise_failure()
        self._context.window.acquire(self, memory_bytes, batch.count, batch.size_bytes)
        span = to_span(batch, _UNACKNOWLEDGED, _UNACKNOWLEDGED)
        send = partial(self._send, span, payload, memory_bytes, altered)
        self._put(_Change(batch.partition, send, memory_bytes))
        self._queued_positions[batch.partition] = batch.source_stop

    def count_stored(self, span: ReplayedRange, altered: Counter[str]) -> None:
        """Like `write`, for records that an earlier run has stored."""
        self._raise_failure()
        self._put(_Change(span.partition, partial(self._add_span, span, altered)))
        self._queued_positions[span.partition] = span.source_stop

    def advance(self, partition: int, position: int, skipped: Sequence[MissingRecords]) -> None:
        """Record that the partition is done below *position*, except for the *skipped* ranges."""
        self._raise_failure()
        if skipped or position > self._queued_positions.get(partition, -1):
            self._put(_Change(partition, partial(self._advance, partition, position, tuple(skipped))))
            self._queued_positions[partition] = position

    def count_unevaluated(self, partition: int, count: int) -> None:
        """Record that `--where` could not be evaluated for records that the next calls pass."""
        self._put(_Change(partition, partial(self._count_unevaluated, count)))

    def confirm_tails(self) -> None:
        """Record that all plain records of earlier runs have been given to `count_stored`."""
        self._may_end_plain = True

    def end(self) -> None:
        """Start committing what has been written. This does not block or raise."""
        self._put(_Signal.END)

    def wait(self) -> None:
        """End the writing, and wait for the last commit."""
        self.end()
        self._done.result()

    def _put(self, item: _Change | _Signal) -> None:
        """Queue *item*, and wake the event loop: at once for a signal, and after a short delay for a change."""
        if self._done.done():
            return
        self._queue.append(item)
        is_signal = isinstance(item, _Signal)
        if is_signal or not self._is_wake_up_due:
            self._is_wake_up_due = True
            delay_s = 0 if is_signal else _LINGER_S
            loop = self._context.loop
            loop.call_soon_threadsafe(loop.call_later, delay_s, self._wake_up)

    def _raise_failure(self) -> None:
        if self._done.done():
            self._done.result()

    # --- on the event loop -------------------------------------------------------------------------------------------
    def _wake_up(self) -> None:
        self._is_wake_up_due = False
        self._has_changes.set()

    async def _take(self) -> Callable[[], object] | _Signal:
        """Wait for the next change that may be applied, or for a signal that no unapplied change precedes."""
        while not self._backlog.ready:
            if self._must_wait():
                self._has_changes.clear()
                await self._has_changes.wait()
                continue
            item = self._queue.popleft()
            if isinstance(item, _Signal):
                return item
            self._backlog.put(item.partition, item.apply, item.memory_bytes)
        return self._backlog.ready.popleft()

    def _must_wait(self) -> bool:
        """Return whether the queue is empty, or begins with a signal that would overtake changes in the backlog."""
        if not self._queue:
            return True
        return isinstance(self._queue[0], _Signal) and self._backlog.waiting_count > 0

    async def _run(self) -> None:
        try:
            await self._await_with_timeout(self._producer.fence(self._target.name), 2 * self._context.cluster.timeout_s)
            self._fenced.set_result(None)
            if await self._take() is _Signal.BEGIN:
                await self._write_until_end()
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            failure = self._explain(error.args[0]) if isinstance(error, KafkaException) else error
            if not self._fenced.done():
                self._fenced.set_exception(failure)
            raise failure from None
        finally:
            with suppress(KafkaException, TimeoutError):
                async with asyncio.timeout(_ABORT_TIMEOUT_S):
                    # This aborts the open transaction.
                    await asyncio.gather(
                        *(item.close() for item in dict.fromkeys([self._producer, self._record_producer]))
                    )
            self._context.window.close(self)
            self._queue.clear()
            self._backlog = PartitionQueues()

    async def _write_until_end(self) -> None:
        await self._await_with_timeout(self._producer.find_leaders([self._target.name, self._context.progress_topic]))
        if self._plain_ends is not None:
            await self._await_with_timeout(self._record_producer.find_leaders([self._target.name]))
        await self._delete_progress_records(self._stale_keys)
        if self._context.at_least_once and not self._progress.checkpoints:
            await self._commit_step()  # so that the next run recognizes the records as those of this replay
        has_ended = False
        while not has_ended:
            first_change = await self._take()  # no transaction is open, so this may wait for any time
            if isinstance(first_change, _Signal):
                break
            if self._plain_ends is not None and self._context.clock.monotonic_ms() > self._confirmed_until_ms:
                await self._commit_step()
            has_ended = await self._fill_step(first_change)
            self._step.ends_plain |= has_ended and self._may_end_plain
            await self._commit_step()
            if self._progress.stored_entries > self._max_stored_entries:
                await self._summarize()
        if self._progress.plain is not None and self._may_end_plain:
            self._step = Progress(ends_plain=True)
            await self._commit_step()

    async def _fill_step(self, first_change: Callable[[], object]) -> bool:
        """Apply changes until the transaction is due for its commit. Return True if the writing has ended."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._choose_interval_s()):
                first_change()
                while not self._is_step_full():
                    change = await self._take()
                    if isinstance(change, _Signal):
                        return True
                    change()
        return False

    def _is_step_full(self) -> bool:
        """A skipped range must be committed before a plain record follows it."""
        has_plain_skip = self._plain_ends is not None and bool(self._step.skipped)
        return has_plain_skip or self._step.count_entries() >= _MAX_CHECKPOINT_ENTRIES

    def _choose_interval_s(self) -> float:
        """A commit leaves the connections idle for about ten round trips, so a distant target gets fewer of them."""
        context = self._context
        if context.at_least_once:  # the interval bounds the duplicates
            return context.commit_interval_s
        factor = min(max(self._record_producer.round_trip_s / _NEAR_ROUND_TRIP_S, 1), _MAX_INTERVAL_FACTOR)
        return min(factor * context.commit_interval_s, context.timeout_s / 10)

    def _send(self, span: ReplayedRange, payload: object, memory_bytes: int, altered: Counter[str]) -> None:
        on_ack = partial(self._on_ack, self._add_span(span, altered), span.records, memory_bytes)
        self._record_producer.send(self._target.name, span.partition, payload, on_ack)

    def _add_span(self, span: ReplayedRange, altered: Counter[str]) -> int:
        """Return the index of the step's span that has these records."""
        self._step.positions[span.partition] = span.source_stop
        self._step.altered.update(altered)
        self._step.after_unknown = self.after_unknown
        return self._joiner.add(span)

    def _on_ack(self, span_index: int, count: int, memory_bytes: int, start: int, stop: int) -> None:
        """Record that a batch has the target offsets [start, stop). The batches of a span are acknowledged in order."""
        span = self._step.spans[span_index]
        if self._plain_ends is not None:
            self._check_plain_offsets(span.partition, count, start, stop, self._plain_ends)
        is_first_batch = span.target_start == _UNACKNOWLEDGED
        target_start = start if is_first_batch else span.target_start
        self._step.spans[span_index] = span._replace(target_start=target_start, target_stop=stop)
        self._context.window.release(self, memory_bytes)
        self._backlog.acknowledge(span.partition, memory_bytes)
        if self._backlog.ready:
            self._has_changes.set()

    def _check_plain_offsets(self, partition: int, count: int, start: int, stop: int, ends: dict[int, int]) -> None:
        """Move *ends* past a batch. Raise UnprovenTail if the records before it may be copies of replayed ones."""
        expected, producer = ends.get(partition, 0), self._record_producer
        if (start, stop) != (expected, expected + count):
            if (
                not self._allows_other_writes
                or start < expected
                or producer.may_have_repeated(self._key.target, partition)
            ):
                finding = "or a later one was written by another producer, or holds a repeated record"
                raise UnprovenTail(self._key.target, partition, expected, finding)
            producer.identity = None  # the offsets no longer show its sequence numbers
        ends[partition] = stop

    def _advance(self, partition: int, position: int, skipped: Sequence[MissingRecords]) -> None:
        self._step.positions[partition] = position
        self._step.skipped += skipped

    def _count_unevaluated(self, count: int) -> None:
        self._step.unevaluated += count

    async def _commit_step(self) -> None:
        """Commit the open transaction with its checkpoint, and begin a new step."""
        self._producer.prepare(self._context.progress_topic, 0)
        await self._await_with_timeout(self._record_producer.flush())  # the acknowledgements complete the spans
        step = self._step
        if (plain := self._progress.plain) and plain.producer and not (step.plain or self._record_producer.identity):
            step.plain = replace(plain, producer=None)
        if self.has_doubts != bool(self._progress.has_doubts):
            step.has_doubts = self.has_doubts
        step.epochs = self._find_epochs(step.positions)
        step.left_out = {
            (partition, first_offset, producer_id)
            for partition, first_offset, producer_id in self._left_out
            if first_offset < step.positions.get(partition, 0)
        }
        checkpoint = encode_checkpoint(self._key, self._target.topic_id, self._progress.checkpoints, step)
        await self._commit([checkpoint])
        self._confirmed_until_ms = self._context.clock.monotonic_ms() + _CONFIRMED_MS
        self._progress.add(step)
        self._step = Progress()
        self._joiner = SpanJoiner(self._step.spans, self._cuts)

    async def _summarize(self) -> None:
        """Replace the checkpoints with a summary, unless that saves less than half of their size.

        The old checkpoints are deleted only after the whole summary is committed, so the run may be killed at any time.
        """
        progress = self._progress
        target_id = self._target.topic_id
        summary = summarize_progress(progress, self._cuts, self._recent_spans, _MAX_CHECKPOINT_ENTRIES)
        summary_entries = sum(step.count_entries() for step in summary)
        self._max_stored_entries = max(self._max_stored_entries, 2 * summary_entries)
        if progress.stored_entries <= self._max_stored_entries:
            return
        old_numbers = range(progress.first_checkpoint, progress.checkpoints)
        new_numbers = range(old_numbers.stop, old_numbers.stop + len(summary))
        for number, step in zip(new_numbers, summary, strict=True):
            await self._commit([encode_checkpoint(self._key, target_id, number, step, summary=new_numbers)])
        progress.replace_with(summary)
        old_keys = [encode_checkpoint_key(self._key, target_id, number) for number in old_numbers]
        await self._delete_progress_records(old_keys)

    async def _delete_progress_records(self, keys: Sequence[bytes]) -> None:
        for chunk in batched(keys, _MAX_TOMBSTONES, strict=False):
            await self._commit([(key, None) for key in chunk])

    async def _commit(self, entries: Sequence[ProgressRecord]) -> None:
        """Write keys and values to the progress topic, and commit."""
        now_ms = self._context.clock.now_ms()
        records = [Record(number, now_ms, key, value) for number, (key, value) in enumerate(entries)]
        columns = RecordColumns()
        for record in records:
            columns.append(record)
        payload = encode_batch(records) if self._context.sends_batches else columns
        self._producer.send(self._context.progress_topic, 0, payload)
        await self._await_with_timeout(self._producer.commit())

    async def _await_with_timeout(self, call: Awaitable[None], timeout_s: float | None = None) -> None:
        """Await *call* for at most *timeout_s*, by default the transaction timeout. Raises KafkaException."""
        timeout_s = timeout_s or self._context.timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await call
        except TimeoutError:
            last = self._record_producer.last_error
            if last.code() == KafkaError._TIMED_OUT:
                last = self._producer.last_error
            cause = "" if last.code() == KafkaError._TIMED_OUT else f"; last error: {last.str()}"
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"timed out after {timeout_s:g} s{cause}")) from None

    def _explain(self, error: KafkaError) -> TargetError:
        code = error.code()
        explain = self._context.cluster.explain
        if not self._fenced.done():
            failure = explain("start transactions", error)
            return TargetError(f"{failure}; {NO_COORDINATOR_HINT}", code) if code == KafkaError._TIMED_OUT else failure
        text = str(explain(f"write to topic {self._target.name}", error))
        if code in FENCED:
            text += "; another run of this replay has started, or the transaction timed out"
        elif code in _SEQUENCE_ERRORS:
            text += "; another run of this replay has written at the same time, or the target has lost records"
        elif code == KafkaError.MSG_SIZE_TOO_LARGE or _TOO_LARGE in error.str():
            text += f"; raise the topic's max.message.bytes, which is {self._target.max_message_bytes}"
        elif code in _CODEC_ERRORS and self._context.sends_batches:
            text += "; if the target refuses the archived compression, add -X compression.type=none"
        return TargetError(f"{text}; the same command resumes after the last commit", code)


def to_span(batch: PreparedBatch, target_start: int, target_stop: int) -> ReplayedRange:
    return ReplayedRange(
        partition=batch.partition,
        source_start=batch.source_start,
        source_stop=batch.source_stop,
        target_start=target_start,
        target_stop=target_stop,
        records=batch.count,
        size_bytes=batch.size_bytes,
    )


# --- Holds back the batches that a producer cannot send yet. No I/O.
# A commit waits for all that the producer has got. The reader delivers megabytes of one partition at a time, so without
# these queues, most connections would be idle while the partition with the longest backlog catches up.
_FULL_BATCHES, _FULL_BYTES = 2, 2 << 20
"""A partition with both this many batches and bytes unacknowledged has enough to keep its connection busy."""


@dataclass(slots=True)
class _Queue[T]:
    waiting: deque[tuple[T, int]] = field(default_factory=deque)
    released_batches: int = 0
    released_bytes: int = 0

    @property
    def is_full(self) -> bool:
        return self.released_batches >= _FULL_BATCHES and self.released_bytes >= _FULL_BYTES


class PartitionQueues[T]:
    """Moves items to `ready`, in order within each partition. Use it from one thread."""

    def __init__(self) -> None:
        self.ready: deque[T] = deque()
        self.waiting_count = 0
        self._queues: defaultdict[int, _Queue[T]] = defaultdict(_Queue)

    def put(self, partition: int, item: T, size_bytes: int) -> None:
        """An item with a size is a batch, which must be acknowledged."""
        queue = self._queues[partition]
        queue.waiting.append((item, size_bytes))
        self.waiting_count += 1
        self._release(queue)

    def acknowledge(self, partition: int, size_bytes: int) -> None:
        queue = self._queues[partition]
        queue.released_batches -= 1
        queue.released_bytes -= size_bytes
        self._release(queue)

    def _release(self, queue: _Queue[T]) -> None:
        while queue.waiting and not queue.is_full:
            item, size_bytes = queue.waiting.popleft()
            self.ready.append(item)
            self.waiting_count -= 1
            queue.released_batches += size_bytes > 0
            queue.released_bytes += size_bytes


# --- Keeps the checkpoints of a replay small by joining spans. See `progress.py` for the whole rule and its terms.
# Each batch starts as a span of its own. A joined span no longer says where its inner batches were stored, so an offset
# inside it is harder to translate (`group_offsets.py`). Two rules limit the joining:
#
# - A *cut* is a source offset that this run will translate. Batches are split there, and no span grows across it. The
#   offset is then at the edge of a span, where its translation is exact and needs no read.
# - A later run may translate other offsets. If a span's source range has holes, that run must read the span again to
#   count its records, so the size of such a span is limited.
#
# Within a transaction, `SpanJoiner` joins the batches of each partition. A summary also joins across transactions.
Cuts = Mapping[int, Sequence[int]]
"""By partition, ascending."""

_MAX_SPARSE_BYTES = 8 << 20
"""The largest joined span whose source range has holes."""
_MAX_OLD_SPARSE_BYTES = 64 << 20
"""The same in a summary."""


class SpanJoiner:
    """Appends spans to the list *spans*, or joins them to the last one that it has added for their partition."""

    def __init__(self, spans: list[ReplayedRange], cuts: Cuts, max_sparse_bytes: int = _MAX_SPARSE_BYTES) -> None:
        self._spans = spans
        self._cuts = cuts
        self._max_sparse_bytes = max_sparse_bytes
        self._last_indexes: dict[int, int] = {}
        """By partition, the index of its last span."""

    def add(self, span: ReplayedRange) -> int:
        """Return the index of the span that has these records."""
        last_index = self._last_indexes.get(span.partition)
        if last_index is not None:
            joined = self._spans[last_index].join(span)
            if self._is_allowed(joined):
                self._spans[last_index] = joined
                return last_index
        new_index = len(self._spans)
        self._spans.append(span)
        self._last_indexes[span.partition] = new_index
        return new_index

    def _is_allowed(self, joined: ReplayedRange) -> bool:
        cuts = self._cuts.get(joined.partition, ())
        has_cut_inside = bisect_right(cuts, joined.source_start) < bisect_left(cuts, joined.source_stop)
        if has_cut_inside:
            return False  # even if it is dense in the source, because it may have holes in the target
        return joined.is_source_dense or joined.size_bytes <= self._max_sparse_bytes


def summarize_progress(progress: Progress, cuts: Cuts, recent_spans: int, part_entries: int) -> list[Progress]:
    """Return the steps of a summary that can replace the checkpoints of *progress*. Each has about *part_entries*.

    All but the last *recent_spans* are joined across transactions. A joined span has their commit markers as holes in
    the target, so a later run translates an offset inside it too low by their number.
    A summary has about 60 bytes for each 64 MiB of a source with transactions or compaction.
    """
    old_count = max(0, len(progress.spans) - recent_spans)
    spans: list[ReplayedRange] = []
    joiner = SpanJoiner(spans, cuts, _MAX_OLD_SPARSE_BYTES)
    for span in progress.spans[:old_count]:
        joiner.add(span)
    spans += progress.spans[old_count:]
    skipped_per_step = max(1, part_entries // SKIPPED_ENTRIES)
    totals = Progress(
        altered=progress.altered.copy(),
        left_out=progress.left_out.copy(),
        unevaluated=progress.unevaluated,
        has_doubts=progress.has_doubts,
        bounds=progress.bounds,
        after_unknown=progress.after_unknown,
        plain=progress.plain,
    )
    return [
        totals,
        *(Progress(positions=dict(chunk)) for chunk in batched(progress.positions.items(), part_entries, strict=False)),
        *(Progress(epochs=dict(chunk)) for chunk in batched(progress.epochs.items(), part_entries, strict=False)),
        *(Progress(spans=list(chunk)) for chunk in batched(spans, part_entries, strict=False)),
        *(Progress(skipped=list(chunk)) for chunk in batched(progress.skipped, skipped_per_step, strict=False)),
    ]
