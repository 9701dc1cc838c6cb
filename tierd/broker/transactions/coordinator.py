"""The transaction coordinator: applies state transitions, writes markers and aborts timed-out transactions.

Once a transaction is in a PREPARE state, its markers are retried, also after a restart, until all are written. Only
then does it move to the COMPLETE state. With `tierd.acks.durability=bucket`, they must also be in the bucket, so a
retried EndTxn cannot succeed earlier than the first one.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from tierd.base.clock import Clock
from tierd.base.clock_guard import ClockGuard
from tierd.base.ids import TopicPartition
from tierd.base.log_output import FailureLogThrottle
from tierd.base.retry import Backoff
from tierd.broker.common.tasks import wait_for_event
from tierd.broker.topics.internal_topic import InternalTopic
from tierd.broker.transactions import state_machine
from tierd.broker.transactions.markers import BucketTransactions, MarkerWriter
from tierd.broker.transactions.ports import BUCKET_WAIT_S, FINAL_MARKER_CODES, Marker, VerificationQuery
from tierd.broker.transactions.state_machine import (
    TV2,
    Producer,
    ProducerIdSource,
    State,
    TransactionError,
    TransactionMetadata,
)
from tierd.broker.transactions.state_store import Decide, Entry, StateLogUnavailable, TransactionStore
from tierd.protocol.codes import ErrorCode

log = logging.getLogger(__name__)

CHECK_S: Final = 1.0
"""Interval between timeout checks while any transaction is open. Kafka uses 10 s."""
IDLE_CHECK_S: Final = 60.0
EXPIRY_MS: Final = 3_600_000
"""Interval between checks for expired transactional ids, as in Kafka."""
MARKERS_WAIT_S: Final = 0.1
"""How long EndTxn waits for the markers, so that the next transaction does not get CONCURRENT_TRANSACTIONS."""
_MARKER_BACKOFF: Final = Backoff(initial_ms=100, max_ms=10_000)


@dataclass(frozen=True, slots=True)
class TransactionLimits:
    """The transaction coordinator's limits.

    The fields are transaction.max.timeout.ms, transactional.id.expiration.ms and tierd.transactions.memory.bytes.
    """

    max_timeout_ms: int = 900_000
    unused_ms: int = 604_800_000
    memory_bytes: int = 128 * 1024 * 1024


class TransactionCoordinator:
    """Coordinates all transactional ids. Event loop thread only."""

    def __init__(
        self,
        state: InternalTopic,
        markers: MarkerWriter,
        clock: Clock,
        fresh_id: ProducerIdSource,
        *,
        clock_guard: ClockGuard,
        epoch: Callable[[], int],
        on_disk: Callable[[TopicPartition], bool],
        limits: TransactionLimits | None = None,
        on_fatal_error: Callable[[BaseException], None],
        legacy_values: bool = False,
        bucket: BucketTransactions | None = None,
        fenced_below: Callable[[], int] = lambda: 0,
        is_offline: Callable[[TopicPartition], bool] = lambda name: False,
    ) -> None:
        """*epoch* returns the coordinator epoch, which increases at each startup.

        *on_fatal_error* receives unexpected errors. See `TransactionStore` for *on_disk*, and `ProducerIdManager` for
        *fenced_below*.
        *legacy_values* selects records that a ZooKeeper-mode Kafka can load. *bucket* needs a write-ahead log.
        """
        self.limits = limits or TransactionLimits()
        self._store = TransactionStore(
            state,
            clock,
            memory_bytes=self.limits.memory_bytes,
            on_disk=on_disk,
            changed=self._on_changed,
            on_fatal_error=on_fatal_error,
            legacy_values=legacy_values,
        )
        self._markers = markers
        self._bucket = bucket
        self._first_attempts: dict[str, asyncio.Event] = {}
        """By transactional id, an event that is set once the markers have been written or have failed."""
        self._clock = clock
        self._clock_guard = clock_guard
        self._fresh_id = fresh_id
        self._fenced_below = fenced_below
        self._is_offline = is_offline
        self._epoch = epoch
        self._ongoing: dict[Entry, None] = {}
        self._failures = FailureLogThrottle()
        self._stopped = asyncio.Event()
        self._wakeup = asyncio.Event()
        self._expiry_due_ms = 0

    def wall_ms(self) -> int:
        """Return the wall-clock time, which is used in records."""
        return self._clock.now_ms()

    # requests

    async def init(self, transactional_id: str, timeout_ms: int, producer: Producer | None) -> tuple[int, int]:
        """Handle InitProducerId and return the producer id and epoch. May raise TransactionError."""
        value = await self._change(
            transactional_id,
            producer,
            lambda old, now: state_machine.init(old, producer, timeout_ms, self._fresh_id, now),
        )
        if value.is_prepared:
            raise TransactionError(ErrorCode.CONCURRENT_TRANSACTIONS, "the previous transaction is being aborted")
        return value.client_identity

    async def add(
        self, transactional_id: str, producer: Producer, partitions: Iterable[TopicPartition], *, version: int
    ) -> None:
        """Add *partitions* to the transaction, starting one if none is open. May raise TransactionError."""
        requested = frozenset(partitions)
        await self._change(
            transactional_id, producer, lambda old, now: state_machine.add(old, producer, requested, version, now)
        )

    async def end(self, transactional_id: str, producer: Producer, *, commit: bool, version: int) -> tuple[int, int]:
        """Commit or abort, and return the producer id and epoch to use next. May raise TransactionError."""

        def decide(old: TransactionMetadata | None, now_ms: int) -> TransactionMetadata:
            new = state_machine.end(
                old, producer, commit=commit, version=version, fresh_id=self._fresh_id, now_ms=now_ms
            )
            if new.state is State.PREPARE_COMMIT:
                self._require_online(new.partitions)
            return new

        if commit and self._bucket is not None:
            await self._prepare_commit(transactional_id, producer)
        value = await self._change(transactional_id, producer, decide)
        entry = self._store.entries.get(transactional_id)
        if entry is not None and entry.marker_task is not None:
            waits_for_bucket = self._find_gate(value) is not None
            await asyncio.wait({entry.marker_task}, timeout=BUCKET_WAIT_S if waits_for_bucket else MARKERS_WAIT_S)
            if waits_for_bucket and entry.value is value:
                raise TransactionError(ErrorCode.CONCURRENT_TRANSACTIONS, "the outcome is not in the bucket yet")
        return value.client_identity

    def _require_online(self, participants: Iterable[TopicPartition]) -> None:
        """A decision to commit is irrevocable, but the disk of an offline partition may turn out to be lost."""
        if offline := min(filter(self._is_offline, participants), default=None):
            raise TransactionError(ErrorCode.COORDINATOR_NOT_AVAILABLE, f"{offline} is offline")

    async def _find(self, transactional_id: str, producer: Producer) -> TransactionMetadata | None:
        value = await self._store.find(transactional_id)
        state_machine.check_not_fenced(value, producer, self._fenced_below())
        return value

    async def _change(self, transactional_id: str, producer: Producer | None, decide: Decide) -> TransactionMetadata:
        def decide_unless_fenced(old: TransactionMetadata | None, now_ms: int) -> TransactionMetadata:
            if producer is not None:
                state_machine.check_not_fenced(old, producer, self._fenced_below())
            return decide(old, now_ms)

        return await self._store.change(transactional_id, decide_unless_fenced)

    async def _prepare_commit(self, transactional_id: str, producer: Producer) -> None:
        value = await self._find(transactional_id, producer)
        if value is not None and value.state is State.ONGOING and (gate := self._find_gate(value)) is not None:
            state_machine.check(value, producer)
            await gate.prepare_commit(value.partitions)

    def _find_gate(self, value: TransactionMetadata) -> BucketTransactions | None:
        return self._bucket if self._bucket is not None and self._bucket.applies_to(value.partitions) else None

    def covers(self, query: VerificationQuery) -> bool:
        """Return True if this producer's open transaction has all the partitions, so that `verify` is not needed."""
        entry = self._store.entries.get(query.transactional_id)
        value = None if entry is None else entry.value
        return (
            value is not None
            and value.state is State.ONGOING
            and (value.producer_id, value.producer_epoch) == (query.producer_id, query.producer_epoch)
            and value.partitions.issuperset(query.partitions)
        )

    async def verify(self, query: VerificationQuery, *, add: bool) -> Mapping[TopicPartition, ErrorCode]:
        """Return an error code for each partition that Produce or TxnOffsetCommit must not write to (KIP-890).

        The caller must append before its next await, so that the append precedes the transaction's markers. It
        converts the codes, which are those of Kafka's coordinator, with `translate_error`.

        Set *add* for transaction version 2 (from Produce 12 and TxnOffsetCommit 5): the partitions are then durably
        added to the transaction. Otherwise the client must have added them already.
        """
        transactional_id, producer_id, producer_epoch, partitions = query
        producer, requested = Producer(producer_id, producer_epoch), frozenset(partitions)
        try:
            if not add:
                missing = state_machine.verify(await self._find(transactional_id, producer), producer, requested)
                return dict.fromkeys(missing, ErrorCode.TRANSACTION_ABORTABLE)
            await self.add(transactional_id, producer, requested, version=TV2)
        except TransactionError as error:
            return dict.fromkeys(requested, error.code)
        # The transaction may have timed out while the change was being written.
        return {} if self.covers(query) else dict.fromkeys(requested, ErrorCode.CONCURRENT_TRANSACTIONS)

    async def describe(self, transactional_id: str) -> TransactionMetadata | None:
        """Return the metadata of a transactional id, if it exists. May raise TransactionError."""
        return await self._store.find(transactional_id)

    async def list_all(self) -> dict[str, TransactionMetadata]:
        """Return the metadata of all transactional ids. Raise TransactionError if a partition cannot be loaded."""
        await self._store.load_all()
        return {entry.id: entry.value for entry in self._store.entries.values() if entry.value is not None}

    async def may_end_transaction(self, producer_id: int, partition: TopicPartition) -> bool:
        """Return whether a marker of the producer may still be written to *partition*. True if that is unknown."""
        if not await self._try_load_all():
            return True
        values = (entry.value for entry in self._store.entries.values() if entry.value is not None)
        return any(
            value.producer_id == producer_id and partition in value.partitions and not value.is_complete
            for value in values
        )

    # completing transactions

    async def resume(self) -> bool:
        """Wait for one attempt at the markers of each decided transaction. Return False if some cannot be loaded."""
        is_loaded = await self._try_load_all()
        for attempted in list(self._first_attempts.values()):
            while not attempted.is_set():
                if self._stopped.is_set():
                    return False
                await wait_for_event(attempted, CHECK_S)
        return is_loaded

    def _on_changed(self, entry: Entry, value: TransactionMetadata) -> None:
        if value.state is State.ONGOING:
            self._ongoing[entry] = None
            self._wakeup.set()
        else:
            self._ongoing.pop(entry, None)
        if value.is_prepared:
            if self._bucket is not None and value.partitions:
                self._first_attempts[entry.id] = asyncio.Event()
            entry.marker_task = self._store.spawn(self._finish(entry.id, value))

    async def _finish(self, transactional_id: str, value: TransactionMetadata) -> None:
        remaining = set(value.partitions)
        gate = self._find_gate(value)

        async def write_markers() -> None:
            marker = Marker(
                value.producer_id,
                value.producer_epoch,
                self._epoch(),
                value.is_commit,
                from_local_coordinator=True,
                is_required=gate is not None,
            )
            results = await self._markers.write(marker, sorted(remaining))
            if (attempted := self._first_attempts.pop(transactional_id, None)) is not None:
                attempted.set()
            remaining.difference_update(tp for tp, code in results.items() if code in FINAL_MARKER_CODES)
            if remaining:
                raise StateLogUnavailable(", ".join(f"{tp}: {results[tp].name}" for tp in sorted(remaining)))

        async def complete() -> None:
            if gate is not None:
                await gate.confirm(value.partitions, is_commit=value.is_commit)
            await self._store.change(transactional_id, lambda _, now_ms: state_machine.complete(value, now_ms))

        if not remaining or await self._retry(transactional_id, write_markers):
            await self._retry(transactional_id, complete)

    async def _retry(self, transactional_id: str, step: Callable[[], Coroutine[Any, Any, None]]) -> bool:
        """Retry *step* until it succeeds. Return False if the coordinator closes first; the next startup resumes."""
        delays_s = _MARKER_BACKOFF.delays_s()
        while not self._stopped.is_set():
            try:
                await step()
            except TransactionError as error:
                self._warn("cannot complete transaction, will retry", transactional_id, error)
            else:
                self._failures.well(transactional_id)
                return True
            await wait_for_event(self._stopped, next(delays_s))
        return False

    # timeouts and expiration

    async def run(self) -> None:
        """Load all partitions, which resumes prepared transactions, then check for timeouts until `close`."""
        loaded = await self._try_load_all()
        while not self._stopped.is_set():
            self._wakeup.clear()
            await self.step()
            if self._ongoing or not loaded:
                await wait_for_event(self._stopped, CHECK_S)
            else:
                await wait_for_event(self._wakeup, IDLE_CHECK_S)
            loaded = loaded or await self._try_load_all()

    async def _try_load_all(self) -> bool:
        """Return False if a partition could not be loaded. The store limits the rate of retries."""
        try:
            await self._store.load_all()
        except StateLogUnavailable:  # the store has logged the error
            return False
        return True

    async def step(self) -> None:
        """Abort timed-out transactions and remove expired transactional ids."""
        now_ms = self._clock.now_ms()
        expired = [entry for entry in self._ongoing if entry.value and state_machine.is_timed_out(entry.value, now_ms)]
        for entry in expired:
            await self._abort_timed_out(entry.id)
        if self._clock.monotonic_ms() >= self._expiry_due_ms:
            self._expiry_due_ms = self._clock.monotonic_ms() + EXPIRY_MS
            expiry_ms = self._clock_guard.expiry_time_ms(self.limits.unused_ms)
            self._store.remove([entry for entry in self._store.entries.values() if self._is_expired(entry, expiry_ms)])

    def _is_expired(self, entry: Entry, now_ms: int) -> bool:
        if entry.value is None or entry.lock.locked():
            return False
        return state_machine.is_expired(entry.value, now_ms, self.limits.unused_ms)

    async def _abort_timed_out(self, transactional_id: str) -> None:
        def decide(old: TransactionMetadata | None, now_ms: int) -> TransactionMetadata:
            assert old is not None
            return state_machine.fence(old, now_ms) if state_machine.is_timed_out(old, now_ms) else old

        try:
            value = await self._store.change(transactional_id, decide)
        except StateLogUnavailable as error:
            self._warn("cannot abort timed-out transaction", transactional_id, error)
            return
        if value.is_prepared:
            log.warning("transaction timed out and was aborted", extra={"transactional_id": transactional_id})

    def _warn(self, event: str, transactional_id: str, error: TransactionError) -> None:
        """Log a failure of a retried operation each time its count doubles."""
        if (times := self._failures.failed(transactional_id)) is not None:
            log.warning(event, extra={"transactional_id": transactional_id, "why": str(error), "times": times})

    async def close(self) -> None:
        """Stop retries and timeout checks, and wait for writes in progress."""
        self._stopped.set()
        self._wakeup.set()
        await self._store.close()
