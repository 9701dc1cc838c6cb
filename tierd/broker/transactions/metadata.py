"""The metadata of a transactional id, and the valid transitions between its states."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from tierd.base.ids import TopicPartition


class State(IntEnum):
    """Transaction states, with the values that Kafka stores in `__transaction_state`."""

    EMPTY = 0
    ONGOING = 1
    PREPARE_COMMIT = 2
    PREPARE_ABORT = 3
    COMPLETE_COMMIT = 4
    COMPLETE_ABORT = 5


_COMPLETE: Final = frozenset({State.COMPLETE_COMMIT, State.COMPLETE_ABORT})
VALID_TRANSITIONS: Final = frozendict(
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
