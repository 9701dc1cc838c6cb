"""Holds transaction metadata in memory and persists it to `__transaction_state`. Changes to an id are serialized.

A change is visible only once it is as durable as that topic and the transaction's partitions require. Each partition of
the topic is loaded on first use. Its ids are unavailable until then, or if it cannot be read.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import TopicPartition
from tierd.base.log_output import FailureLogThrottle
from tierd.broker.common.key_partitioner import partition_of
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.topics.internal_topic_loader import LazyLoader, iter_checked_records, replay_partition
from tierd.broker.transactions.metadata import State, TransactionMetadata, is_valid_transition
from tierd.broker.transactions.ports import StateLog
from tierd.broker.transactions.record_codec import decode_key, decode_transaction, encode_key, encode_transaction
from tierd.broker.transactions.state_machine import TransactionError
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.wire.errors import ErrorCode

log = logging.getLogger(__name__)

_CLOSE_TIMEOUT_S: Final = 1.0
_TOMBSTONES_PER_BATCH: Final = 16  # small, because ids can be long

Decide = Callable[[TransactionMetadata | None, int], TransactionMetadata]
"""Computes the new metadata from the old one and the wall-clock time in ms. May raise TransactionError."""


@dataclass(slots=True, eq=False)
class Entry:
    id: str
    partition: int
    """The id's partition of `__transaction_state`."""
    value: TransactionMetadata | None = None
    """The durable state, or None while the first record is being written."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    marker_task: asyncio.Task[None] | None = None
    """The task that writes the markers of a prepared transaction."""


class StateLogUnavailable(TransactionError):
    """`__transaction_state` cannot be created, read or written, or a marker write failed. Retrying may succeed."""

    def __init__(self, reason: str) -> None:
        super().__init__(ErrorCode.COORDINATOR_NOT_AVAILABLE, reason)


class TransactionReplay:
    """Rebuilds `transactions` from one partition, fed as complete batches in log order. Runs in a thread."""

    def __init__(self, where: str) -> None:
        self.where = where
        self.transactions: dict[str, TransactionMetadata] = {}
        self.damaged: dict[str, str] = {}
        """The error for each id whose latest record cannot be decoded. Its older records are not a safe substitute."""
        self._key_errors: list[str] = []

    @property
    def errors(self) -> Iterator[str]:
        """One message for each record that could not be decoded."""
        yield from self._key_errors
        for transactional_id, problem in self.damaged.items():
            yield f"{problem}; only transactional id {transactional_id!r} is unavailable"

    def feed(self, chunk: bytes | memoryview) -> None:
        """Apply the batches in *chunk*. Raise an error if a batch is corrupt."""
        for header, record in iter_checked_records(chunk, self.where):
            if not header.control and record.key is not None:
                self._apply_record(record, bytes(record.key))

    def _apply_record(self, record: Record, raw_key: bytes) -> None:
        try:
            key = decode_key(raw_key, self.where)
        except CorruptFile as error:
            self._key_errors.append(f"offset {record.offset}: {error.reason}; the record is skipped")
            return
        if key is None:
            return
        self.transactions.pop(key, None)
        self.damaged.pop(key, None)
        if record.value is None:
            return
        try:
            self.transactions[key] = decode_transaction(record.value, self.where)
        except CorruptFile as error:
            self.damaged[key] = f"offset {record.offset}: {error.reason}"


class TransactionStore:
    """Loads, changes and removes transaction metadata. Event loop thread only."""

    def __init__(
        self,
        state: StateLog,
        clock: Clock,
        *,
        memory_bytes: int,
        on_disk: Callable[[TopicPartition], bool],
        changed: Callable[[Entry, TransactionMetadata], None],
        on_fatal_error: Callable[[BaseException], None],
        legacy_values: bool = False,
    ) -> None:
        """*memory_bytes* limits the estimated memory of all ids. *on_disk* returns whether a partition fsyncs before it
        acknowledges. *changed* receives every new or loaded value, and *on_fatal_error* any unexpected error."""
        self.entries: dict[str, Entry] = {}
        self._damaged: dict[str, str] = {}
        """The error for each id that is unavailable because its latest record cannot be decoded."""
        self._failures = FailureLogThrottle()
        self._held_bytes = 0
        self._memory_bytes = memory_bytes
        self._log = state
        self._legacy_values = legacy_values
        self._clock = clock
        self._on_disk = on_disk
        self._on_changed = changed
        self._loading = LazyLoader(self._load, clock)
        self._tasks = BackgroundTasks(on_fatal_error, expected=(TransactionError,))

    async def find(self, transactional_id: str) -> TransactionMetadata | None:
        """Return the id's metadata, if it exists. May raise StateLogUnavailable."""
        await self._partition(transactional_id)
        entry = self.entries.get(transactional_id)
        return None if entry is None else entry.value

    async def load_all(self) -> None:
        """Load every partition. If some fail, load the others and then raise StateLogUnavailable."""
        first: StateLogUnavailable | None = None
        for index in range(self._log.count() or 0):
            try:
                await self._ensure_loaded(index)
            except StateLogUnavailable as error:
                first = first or error
        if first is not None:
            raise first

    async def change(self, transactional_id: str, decide: Decide) -> TransactionMetadata:
        """Apply *decide* and return the new metadata once it is durable. May raise TransactionError.

        The change completes even if the caller is cancelled, so that the log and memory stay consistent.
        """
        index = await self._partition(transactional_id)
        return await self._tasks.run_shielded(self._change(transactional_id, index, decide))

    def remove(self, entries: Iterable[Entry]) -> None:
        """Remove ids by writing tombstones, without fsync: an id whose tombstone is lost just expires again."""
        by_partition: dict[int, list[Entry]] = {}
        for entry in entries:
            by_partition.setdefault(entry.partition, []).append(entry)
        for index, batch in by_partition.items():
            for start in range(0, len(batch), _TOMBSTONES_PER_BATCH):
                self._remove_batch(index, batch[start : start + _TOMBSTONES_PER_BATCH])

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run *work* as a background task that `close` waits for."""
        return self._tasks.spawn(work)

    async def close(self) -> None:
        """Wait for writes in progress, but only briefly, because a failing disk can hang."""
        self._loading.close()
        await self._tasks.drain(_CLOSE_TIMEOUT_S)

    async def _partition(self, transactional_id: str) -> int:
        """Load the partition that holds the id and return its index. May raise StateLogUnavailable."""
        try:
            count = await self._log.ensure()
        except (TierdError, OSError) as error:
            raise StateLogUnavailable(f"{TRANSACTIONS_TOPIC}: {error}") from error
        index = partition_of(transactional_id, count)
        await self._ensure_loaded(index)
        if (reason := self._damaged.get(transactional_id)) is not None:
            raise StateLogUnavailable(f"{TRANSACTIONS_TOPIC}-{index}: {reason}")
        return index

    async def _ensure_loaded(self, index: int) -> None:
        try:
            await self._loading.get(index)
        except (TierdError, OSError) as error:
            raise StateLogUnavailable(f"{TRANSACTIONS_TOPIC}-{index}: {error}") from error

    async def _load(self, index: int) -> None:
        replay = TransactionReplay(f"{TRANSACTIONS_TOPIC}-{index}")
        try:
            await replay_partition(self._log, index, replay, "transactional ids")
        except (TierdError, OSError) as error:
            if (times := self._failures.failed(replay.where)) is not None:
                details = {"partition": replay.where, "error": str(error), "times": times}
                log.error("cannot load transactions", extra=details)
            raise
        for reason in replay.errors:
            log.error("cannot decode transaction record", extra={"partition": replay.where, "error": reason})
        self._failures.well(replay.where)
        self._damaged.update(replay.damaged)
        for transactional_id, value in replay.transactions.items():
            entry = self.entries[transactional_id] = Entry(transactional_id, index)
            self._set(entry, value)
        if replay.transactions:
            log.info("transactions loaded", extra={"partition": replay.where, "ids": len(replay.transactions)})

    async def _change(self, transactional_id: str, index: int, decide: Decide) -> TransactionMetadata:
        while True:
            entry = self.entries.setdefault(transactional_id, Entry(transactional_id, index))
            async with entry.lock:
                if self.entries.get(transactional_id) is not entry:
                    continue  # the id expired while this task waited for the lock
                try:
                    return await self._apply(entry, decide)
                finally:
                    if entry.value is None:
                        del self.entries[transactional_id]

    async def _apply(self, entry: Entry, decide: Decide) -> TransactionMetadata:
        old = entry.value
        try:
            value = decide(old, self._clock.now_ms())
            if value is not old:
                assert old is None or is_valid_transition(old.state, value.state), (old, value)
                self._check_memory(entry, value)
                rows = [(entry.id, encode_transaction(value, legacy=self._legacy_values))]
                written = self._append(entry.partition, rows, durable=self._needs_fsync(value))
                if written is not None:
                    await written
                self._set(entry, value)
        except TransactionError:
            raise
        except (TierdError, OSError) as error:
            raise StateLogUnavailable(f"{TRANSACTIONS_TOPIC}-{entry.partition}: {error}") from error
        return value

    def _check_memory(self, entry: Entry, value: TransactionMetadata) -> None:
        growth_bytes = _memory_of(entry.id, value) - _memory_of(entry.id, entry.value)
        if growth_bytes > 0 and self._held_bytes + growth_bytes > self._memory_bytes:
            reason = f"transactional ids use {self._held_bytes} bytes; raise tierd.transactions.memory.bytes"
            log.warning("transaction rejected", extra={"transactional_id": entry.id, "why": reason})
            raise TransactionError(ErrorCode.POLICY_VIOLATION, reason)

    def _set(self, entry: Entry, value: TransactionMetadata) -> None:
        self._held_bytes += _memory_of(entry.id, value) - _memory_of(entry.id, entry.value)
        entry.value = value
        self._on_changed(entry, value)

    def _needs_fsync(self, value: TransactionMetadata) -> bool:
        """Return whether the record of this transaction state must be fsynced.

        A state change must be as durable as the transaction's data, and an issued epoch must never be reissued.
        """
        return value.state is State.EMPTY or any(map(self._on_disk, value.partitions))

    def _append(
        self, index: int, rows: Iterable[tuple[str, bytes | None]], *, durable: bool = False
    ) -> Awaitable[None] | None:
        """Append *rows* as one batch. May raise TierdError or OSError."""
        return self._log.append(index, encode_state_batch(rows, self._clock.now_ms()), durable=durable)

    def _remove_batch(self, index: int, entries: Sequence[Entry]) -> None:
        try:
            self._append(index, [(entry.id, None) for entry in entries])
        except (TierdError, OSError) as error:
            log.warning("cannot remove expired transactional ids", extra={"partition": index, "why": str(error)})
            return
        for entry in entries:
            self._held_bytes -= _memory_of(entry.id, entry.value)
            del self.entries[entry.id]


def encode_state_batch(rows: Iterable[tuple[str, bytes | None]], now_ms: int) -> bytes:
    """Encode transactional ids and their encoded values as one batch. A value of None is a tombstone."""
    records = [Record(offset, now_ms, encode_key(name), value) for offset, (name, value) in enumerate(rows)]
    return bytes(encode_batch(records))


def _memory_of(transactional_id: str, value: TransactionMetadata | None) -> int:
    """Return a generous estimate of the memory of an id, its metadata and its partitions."""
    if value is None:
        return 0
    return 1024 + 4 * len(transactional_id) + sum(160 + len(tp.topic) for tp in value.partitions)
