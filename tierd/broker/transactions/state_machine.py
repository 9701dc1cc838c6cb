"""Transaction state transitions: pure functions that return the new metadata or raise TransactionError.

They follow KIP-98, KIP-360 (epoch bump after an error) and KIP-890 (in transaction version 2, every EndTxn bumps the
epoch and Produce adds partitions). States and epochs match recordings of Kafka's `__transaction_state`. The caller must
persist the result before responding.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from enum import IntEnum
from types import MappingProxyType
from typing import Any, Final

from tierd.base.ids import TopicPartition
from tierd.broker.common.ports import ApiError
from tierd.protocol.codes import ErrorCode

MAX_EPOCH: Final = 32_767
"""Reserved for markers and fencing."""
LAST_EPOCH: Final = MAX_EPOCH - 1
"""The largest epoch that a producer can be given."""
TV2: Final = 2

ProducerIdSource = Callable[[], int]
"""Returns a producer id that has never been used. May raise DiskFull."""


class TransactionError(ApiError):
    """A transactional request was rejected."""


@dataclass(frozen=True, slots=True)
class Producer:
    """The producer id and epoch in a request."""

    id: int
    epoch: int


def init(
    old: TransactionMetadata | None, producer: Producer | None, timeout_ms: int, fresh_id: ProducerIdSource, now_ms: int
) -> TransactionMetadata:
    """Apply InitProducerId. An open transaction is aborted first, and the client must then retry.

    *producer* is set when a producer resumes after an error. None means a new producer, which fences all others.
    """
    if old is None:
        first = fresh_id()
        return TransactionMetadata(
            producer_id=first, producer_epoch=0, timeout_ms=timeout_ms, changed_ms=now_ms, previous_producer_id=first
        )
    if producer is not None and not _is_current_producer(old, producer):
        raise TransactionError(ErrorCode.PRODUCER_FENCED, f"producer id {producer.id} has been replaced")
    if old.is_prepared:
        raise _concurrent_error()
    if old.state is State.ONGOING:
        return fence(old, now_ms)
    producer_id, epoch, last_epoch = _next_epoch(old, producer, fresh_id)
    return _transition(
        old,
        State.EMPTY,
        now_ms,
        producer_id=producer_id,
        producer_epoch=epoch,
        last_epoch=last_epoch,
        timeout_ms=timeout_ms,
        partitions=frozenset[TopicPartition](),
        started_ms=None,
    )


def _is_current_producer(old: TransactionMetadata, producer: Producer) -> bool:
    """Accept the current producer id, or the previous one if the response with its replacement may have been lost."""
    return producer.id == old.producer_id or (producer.id == old.previous_producer_id and producer.epoch >= LAST_EPOCH)


def _next_epoch(
    old: TransactionMetadata, producer: Producer | None, fresh_id: ProducerIdSource
) -> tuple[int, int, int | None]:
    """Return (producer id, epoch, previous epoch if the same producer resumes). No two producers share an epoch."""
    last_epoch = None if producer is None else old.producer_epoch
    if old.producer_epoch >= LAST_EPOCH and (producer is None or producer.epoch == old.producer_epoch):
        return fresh_id(), 0, last_epoch
    if producer is None or producer.epoch == old.producer_epoch:
        return old.producer_id, old.producer_epoch + 1, last_epoch
    if producer.epoch == old.last_epoch:  # a retry; a new producer would have reset last_epoch to None
        if old.producer_epoch > LAST_EPOCH:  # fencing used this id's final epoch
            return fresh_id(), 0, old.last_epoch
        return old.producer_id, old.producer_epoch, old.last_epoch
    raise _epoch_error(old, producer)


def check_not_fenced(old: TransactionMetadata | None, producer: Producer, fenced_below: int) -> None:
    """Raise TransactionError if a recovery has removed the producer's state (`recovery.py`).

    Other unknown producers have expired, and may abort and resume. This one's last transaction may have committed.
    """
    is_known = old is not None and old.producer_id == producer.id
    if not is_known and 0 <= producer.id < fenced_below:
        raise TransactionError(ErrorCode.PRODUCER_FENCED, f"a recovery has fenced producer id {producer.id}")


def check(old: TransactionMetadata | None, producer: Producer) -> TransactionMetadata:
    """Return *old* if *producer* has the current id and epoch. Otherwise raise TransactionError."""
    if old is None or producer.id != old.producer_id:
        raise TransactionError(ErrorCode.INVALID_PRODUCER_ID_MAPPING, f"producer id {producer.id} is not registered")
    if producer.epoch != old.producer_epoch:
        raise _epoch_error(old, producer)
    return old


def add(
    old: TransactionMetadata | None, producer: Producer, partitions: Iterable[TopicPartition], version: int, now_ms: int
) -> TransactionMetadata:
    """Add partitions, explicitly or through Produce in transaction version 2. Return *old* if nothing changes."""
    old = check(old, producer)
    if old.is_prepared:
        raise _concurrent_error()
    if old.state is State.ONGOING:
        joined = old.partitions.union(partitions)
        if len(joined) == len(old.partitions):
            return old
        return _transition(old, State.ONGOING, now_ms, partitions=joined, client_version=version)
    return _transition(
        old, State.ONGOING, now_ms, partitions=frozenset(partitions), started_ms=now_ms, client_version=version
    )


def verify(
    old: TransactionMetadata | None, producer: Producer, partitions: Iterable[TopicPartition]
) -> set[TopicPartition]:
    """Return the *partitions* that are not part of the producer's transaction."""
    old = check(old, producer)
    if old.is_prepared:
        raise _concurrent_error()
    return set(partitions) - old.partitions


def end(
    old: TransactionMetadata | None,
    producer: Producer,
    *,
    commit: bool,
    version: int,
    fresh_id: ProducerIdSource,
    now_ms: int,
) -> TransactionMetadata:
    """Apply EndTxn. Return *old* if the request is a retry of one that has completed."""
    if version >= TV2:
        retry = old is not None and _is_retried_end(old, producer)
        if old is None or not retry:
            old = check(old, producer)
            if old.is_prepared:
                raise TransactionError(ErrorCode.PRODUCER_FENCED, "an earlier EndTxn has already bumped the epoch")
    else:
        old, retry = check(old, producer), True
    if old.state is State.ONGOING:
        return _prepare(old, commit, version, fresh_id, now_ms)
    if (old.is_prepared or old.is_complete) and retry:
        if old.is_commit is not commit:
            raise _state_error(old)
        if old.is_prepared:
            raise _concurrent_error()
        return old
    if commit or version < TV2:
        raise _state_error(old)
    # Abort an empty transaction. The epoch bump fences any batches that are still in flight.
    return _prepare(replace(old, started_ms=now_ms, partitions=frozenset()), commit, version, fresh_id, now_ms)


def _is_retried_end(old: TransactionMetadata, producer: Producer) -> bool:
    """Return whether *producer* is the identity from before a version 2 EndTxn, whose response was lost."""
    if old.client_version < TV2 or not (old.is_prepared or old.is_complete):
        return False
    bumped = producer.id == old.producer_id and producer.epoch + 1 == old.producer_epoch
    if old.producer_epoch > LAST_EPOCH and old.next_producer_id is None:
        return False  # fencing used the final epoch, which no producer may have
    switched = producer.id == old.previous_producer_id and producer.epoch == LAST_EPOCH and old.producer_epoch == 0
    return bumped or switched


def _prepare(
    old: TransactionMetadata, commit: bool, version: int, fresh_id: ProducerIdSource, now_ms: int
) -> TransactionMetadata:
    changes: dict[str, Any] = {"client_version": version}
    if version >= TV2:
        changes |= {"producer_epoch": min(old.producer_epoch + 1, MAX_EPOCH), "last_epoch": old.producer_epoch}
        if old.producer_epoch >= LAST_EPOCH:
            changes["next_producer_id"] = fresh_id()
    return _transition(old, State.PREPARE_COMMIT if commit else State.PREPARE_ABORT, now_ms, **changes)


def fence(old: TransactionMetadata, now_ms: int) -> TransactionMetadata:
    """Abort the open transaction on a timeout or InitProducerId. The epoch bump fences batches in flight.

    As in Kafka 4.3, the producer can get the new epoch by sending InitProducerId with its old one, until another
    producer is given a newer one.
    """
    epoch = min(old.producer_epoch + 1, MAX_EPOCH)
    changes = {"producer_epoch": epoch, "last_epoch": old.producer_epoch, "client_version": TV2}
    return _transition(old, State.PREPARE_ABORT, now_ms, **changes)


def complete(old: TransactionMetadata, now_ms: int) -> TransactionMetadata:
    """Move to the COMPLETE state after all markers have been written."""
    state = State.COMPLETE_COMMIT if old.is_commit else State.COMPLETE_ABORT
    changes: dict[str, Any] = {"partitions": frozenset(), "next_producer_id": None}
    if old.next_producer_id is not None:
        changes |= {"producer_id": old.next_producer_id, "producer_epoch": 0}
    return _transition(old, state, now_ms, **changes)


def is_timed_out(txn: TransactionMetadata, now_ms: int) -> bool:
    """Return whether an open transaction has exceeded its timeout, or the clock was set back by more than that."""
    began_ms = txn.changed_ms if txn.started_ms is None else txn.started_ms
    return txn.state is State.ONGOING and abs(now_ms - began_ms) > txn.timeout_ms


def is_expired(txn: TransactionMetadata, now_ms: int, unused_ms: int) -> bool:
    """Return whether the id has been idle for *unused_ms*. One with an unfinished transaction never expires."""
    idle = txn.state is State.EMPTY or txn.is_complete
    return idle and now_ms - txn.changed_ms >= unused_ms


def _transition(old: TransactionMetadata, state: State, now_ms: int, **changes: Any) -> TransactionMetadata:
    # As in Kafka, every record carries the producer id of the previous one.
    return replace(old, state=state, changed_ms=now_ms, previous_producer_id=old.producer_id, **changes)


def _concurrent_error() -> TransactionError:
    return TransactionError(ErrorCode.CONCURRENT_TRANSACTIONS, "the previous transaction is still completing")


def _epoch_error(old: TransactionMetadata, producer: Producer) -> TransactionError:
    return TransactionError(ErrorCode.PRODUCER_FENCED, f"got epoch {producer.epoch}, expected {old.producer_epoch}")


def _state_error(old: TransactionMetadata) -> TransactionError:
    return TransactionError(ErrorCode.INVALID_TXN_STATE, f"not allowed in transaction state {old.state.name}")


# --- The metadata of a transactional id, and the valid transitions between its states.
class State(IntEnum):
    """Transaction states, with the values that Kafka stores in `__transaction_state`."""

    EMPTY = 0
    ONGOING = 1
    PREPARE_COMMIT = 2
    PREPARE_ABORT = 3
    COMPLETE_COMMIT = 4
    COMPLETE_ABORT = 5


_COMPLETE: Final = frozenset({State.COMPLETE_COMMIT, State.COMPLETE_ABORT})
VALID_TRANSITIONS: Final = MappingProxyType(
    {
        State.EMPTY: frozenset({State.ONGOING, State.PREPARE_ABORT}),
        State.ONGOING: frozenset({State.PREPARE_COMMIT, State.PREPARE_ABORT}),
        State.PREPARE_COMMIT: frozenset({State.COMPLETE_COMMIT}),
        State.PREPARE_ABORT: frozenset({State.COMPLETE_ABORT}),
        State.COMPLETE_COMMIT: frozenset({State.EMPTY, State.ONGOING, State.PREPARE_ABORT}),
        State.COMPLETE_ABORT: frozenset({State.EMPTY, State.ONGOING, State.PREPARE_ABORT}),
    }
)
"""In transaction version 2, aborting an empty transaction goes directly to PREPARE_ABORT."""


def is_valid_transition(old: State, new: State) -> bool:
    return new is old or new in VALID_TRANSITIONS[old]  # a retry may repeat a state


@dataclass(frozen=True, slots=True, kw_only=True)
class TransactionMetadata:
    """The state of one transactional id. The epochs are those that record batches carry."""

    producer_id: int
    producer_epoch: int
    timeout_ms: int
    state: State = State.EMPTY
    partitions: frozenset[TopicPartition] = frozenset()
    """The partitions added to the transaction, including those of `__consumer_offsets`."""
    changed_ms: int
    started_ms: int | None = None
    previous_producer_id: int | None = None
    """The producer id in the previous record. It differs only right after the epochs were exhausted."""
    client_version: int = 0
    """The client's transaction version: 2 for KIP-890, otherwise 0."""
    next_producer_id: int | None = None
    """The producer id that takes over when this transaction completes, because the epochs are exhausted."""
    last_epoch: int | None = None
    """The same producer's previous epoch, or None if this epoch went to a new producer. Not persisted."""

    @property
    def is_prepared(self) -> bool:
        """Whether the outcome is durable and the markers are still being written."""
        return self.state in (State.PREPARE_COMMIT, State.PREPARE_ABORT)

    @property
    def is_complete(self) -> bool:
        return self.state in _COMPLETE

    @property
    def client_identity(self) -> tuple[int, int]:
        """The producer id and epoch that the client must use next."""
        if self.next_producer_id is not None:
            return self.next_producer_id, 0
        return self.producer_id, self.producer_epoch

    @property
    def is_commit(self) -> bool:
        return self.state in (State.PREPARE_COMMIT, State.COMPLETE_COMMIT)
