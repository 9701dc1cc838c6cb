"""Holds transaction metadata in memory and persists it to `__transaction_state`. Changes to an id are serialized.

A change is visible only once it is as durable as that topic and the transaction's partitions require. Each partition of
the topic is loaded on first use. Its ids are unavailable until then, or if it cannot be read.
"""

import asyncio
import logging
import struct
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import TopicPartition
from tierd.base.log_output import FailureLogThrottle
from tierd.broker.common.ports import group_by_topic, partition_of
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.topics.internal_topic import InternalTopic, LazyLoader, iter_checked_records, replay_partition
from tierd.broker.transactions.state_machine import State, TransactionError, TransactionMetadata, is_valid_transition
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.protocol.codes import BadFrame, ErrorCode
from tierd.protocol.offset_records import RecordCursor
from tierd.protocol.primitives import I16, I32, compact_string, require_non_null, string, uvarint
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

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
        state: InternalTopic,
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


# --- The records of `__transaction_state`, written as by Kafka 4 (value version 1). Version 0 can be read.
# | part | layout |
# |---|---|
# | key | i16 0, transactional id with an i16 length |
# | value | i16 1: i64 producer id, i16 epoch, i32 timeout, i8 state, partitions, i64 changed, i64 started, tags |
# | partitions | compact array, null while EMPTY: compact topic, compact array of i32, tags |
# | tags | 0: previous producer id (i64), 1: next producer id (i64), 2: client transaction version (i16) |
#
# A null value is a tombstone. Records with other key versions are ignored.
_HEAD: Final = struct.Struct(">hqhib")  # version, producer id, epoch, timeout, state
_TIMES: Final = struct.Struct(">qq")
_I64: Final = struct.Struct(">q")
_KEY: Final = 0
_NEWEST: Final = 1
_PREVIOUS_ID, _NEXT_ID, _CLIENT_VERSION = 0, 1, 2
_NO_TAGS: Final = b"\0"


def encode_key(transactional_id: str) -> bytes:
    return I16.pack(_KEY) + string(transactional_id)


def decode_key(raw: bytes, where: str) -> str | None:
    """Return the transactional id, or None for other record types. Raise CorruptFile if the key is malformed."""
    try:
        source = RecordCursor(raw, I16.size, compact=False)
        is_known = I16.unpack_from(raw, 0)[0] == _KEY
        return require_non_null(source.nullable_text(), "transactional id") if is_known else None
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise CorruptFile(where, 0, f"cannot decode transaction key: {error}") from error


def encode_transaction(txn: TransactionMetadata, *, legacy: bool = False) -> bytes:
    """Encode the record value of a transaction's metadata.

    *legacy* selects version 0 unless a tagged field is needed. Kafka before 3.5 cannot load a later version.
    """
    if legacy and txn.previous_producer_id == txn.producer_id:
        txn = replace(txn, previous_producer_id=None)  # it matters only after the producer id has changed
    tags = _tags(txn)
    compact = not legacy or tags != _NO_TAGS
    head = _HEAD.pack(_NEWEST if compact else 0, txn.producer_id, txn.producer_epoch, txn.timeout_ms, txn.state)
    started = -1 if txn.started_ms is None else txn.started_ms
    times = _TIMES.pack(txn.changed_ms, started)
    return head + _partitions(txn, compact=compact) + times + (tags if compact else b"")


def _partitions(txn: TransactionMetadata, *, compact: bool) -> bytes:
    def length(count: int) -> bytes:
        return uvarint(count + 1) if compact else I32.pack(count)

    if txn.state is State.EMPTY:
        return length(-1)
    topics = group_by_topic((tp.topic, tp.partition) for tp in txn.partitions)
    encode_name, end = (compact_string, _NO_TAGS) if compact else (string, b"")
    rows = [
        encode_name(topic) + length(len(numbers)) + b"".join(map(I32.pack, numbers)) + end
        for topic, numbers in topics.items()
    ]
    return length(len(rows)) + b"".join(rows)


def _tags(txn: TransactionMetadata) -> bytes:
    tags: list[tuple[int, bytes]] = []
    if txn.previous_producer_id is not None:
        tags.append((_PREVIOUS_ID, _I64.pack(txn.previous_producer_id)))
    if txn.next_producer_id is not None:
        tags.append((_NEXT_ID, _I64.pack(txn.next_producer_id)))
    if txn.client_version:
        tags.append((_CLIENT_VERSION, I16.pack(txn.client_version)))
    return uvarint(len(tags)) + b"".join(uvarint(tag) + uvarint(len(value)) + value for tag, value in tags)


def decode_transaction(raw: bytes, where: str) -> TransactionMetadata:
    """Decode the record value of a transaction's metadata.

    Raise CorruptFile if the value is malformed or has an unknown version, so that no transaction is silently lost.
    """
    try:
        version, producer_id, epoch, timeout_ms, state = _HEAD.unpack_from(raw, 0)
        if not 0 <= version <= _NEWEST:
            raise BadFrame(f"unsupported version {version}")
        source = RecordCursor(raw, _HEAD.size, compact=version >= 1)
        partitions = frozenset(_read_partitions(source))
        changed_ms, started_ms = _TIMES.unpack(source.take(_TIMES.size))
        tags = dict(source.tags()) if source.compact else {}
        return TransactionMetadata(
            producer_id=producer_id,
            producer_epoch=epoch,
            timeout_ms=timeout_ms,
            state=State(state),
            partitions=partitions,
            changed_ms=changed_ms,
            started_ms=None if started_ms < 0 else started_ms,
            previous_producer_id=_tagged(tags, _PREVIOUS_ID, _I64),
            client_version=_tagged(tags, _CLIENT_VERSION, I16) or 0,
            next_producer_id=_tagged(tags, _NEXT_ID, _I64),
        )
    except (struct.error, IndexError, ValueError, BadFrame) as error:
        raise CorruptFile(where, 0, f"cannot decode transaction metadata: {error}") from error


def _read_partitions(source: RecordCursor) -> Iterable[TopicPartition]:
    for _ in range(source.length()):
        topic = source.nullable_text()
        for _ in range(source.length()):
            yield TopicPartition(require_non_null(topic, "topic"), source.i32())
        if source.compact:
            source.tags()


def _tagged(tags: Mapping[int, bytes], tag: int, kind: struct.Struct) -> int | None:
    value: int | None = kind.unpack(tags[tag])[0] if tag in tags else None
    return None if value == -1 else value
