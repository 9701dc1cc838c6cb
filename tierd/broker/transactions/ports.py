"""Interfaces between the transaction coordinator and the broker: the state log, markers and verification."""

from collections.abc import Awaitable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from tierd.base.ids import TopicPartition
from tierd.broker.topics.internal_topic_loader import ReplayableLog
from tierd.wire.errors import ErrorCode

BUCKET_WAIT_S: Final = 5.0
"""How long EndTxn waits for the bucket before it returns a retriable error. The request has no timeout of its own."""
FINAL_MARKER_CODES: Final = frozenset(
    {ErrorCode.NONE, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.INVALID_PRODUCER_EPOCH}
)
"""Marker results that need no retry, as in Kafka. A newer epoch means the transaction has already ended there."""


class StateLog(ReplayableLog, Protocol):
    """The topic `__transaction_state`. Event loop thread only."""

    def count(self) -> int | None:
        """Return the partition count, or None if the topic does not exist yet."""

    async def ensure(self) -> int:
        """Create the topic if necessary and return its partition count. May raise TierdError."""

    def append(self, partition: int, batch: bytes, *, durable: bool) -> Awaitable[None] | None:
        """Append a batch. Return an awaitable for its configured durability, or None if no wait is needed.

        *durable* forces an fsync regardless of the settings. The call and the awaitable may raise TierdError.
        """


class Marker(NamedTuple):
    """A transaction marker: the control record that commits or aborts a producer's transaction."""

    producer_id: int
    producer_epoch: int
    coordinator_epoch: int
    commit: bool
    epoch_bumped: bool = False
    """Whether ending the transaction bumped the epoch, so that any open transaction must have an older one."""
    from_local_coordinator: bool = False
    """Whether this node's coordinator sent it. A higher coordinator epoch, as from a tool, does not fence it."""
    is_required: bool = False
    """Whether a cut must not leave it out as part of a backlog."""


class MarkerChannel(Protocol):
    """Writes transaction markers to user topics and to `__consumer_offsets`."""

    async def write(self, marker: Marker, partitions: Iterable[TopicPartition]) -> Mapping[TopicPartition, ErrorCode]:
        """Append *marker* to each partition, and return once it is as durable as each topic requires.

        The call is repeated after a crash and for partitions that failed. UNKNOWN_TOPIC_OR_PARTITION (deleted topic)
        and INVALID_PRODUCER_EPOCH (a newer epoch has written) count as success; all other errors are retried.
        """


class BucketGate(Protocol):
    """The steps that `tierd.acks.durability=bucket` adds to a transaction. Both coroutines raise TransactionError."""

    def applies_to(self, names: Iterable[TopicPartition]) -> bool:
        """Return whether one of the partitions has that setting."""

    async def prepare_commit(self, names: Collection[TopicPartition]) -> None:
        """Wait until one cut can hold all that the bucket lacks of the participants.

        It is called before the decision.
        """

    async def confirm(self, names: Collection[TopicPartition], *, is_commit: bool) -> None:
        """Wait until the outcome is in the bucket, and for a commit the records and offsets.

        It is called after the markers.
        """


class VerificationQuery(NamedTuple):
    """Asks whether a producer's open transaction includes these partitions."""

    transactional_id: str
    producer_id: int
    producer_epoch: int
    partitions: Sequence[TopicPartition]


class TransactionVerifier(Protocol):
    """Verifies transactional writes for Produce and TxnOffsetCommit (KIP-890). Event loop thread only.

    The caller must append before its next await. This guarantees that the append precedes the transaction's markers.
    """

    def covers(self, query: VerificationQuery) -> bool:
        """Return True if this producer's open transaction has all the partitions, so that `verify` is not needed."""

    async def verify(self, query: VerificationQuery, *, add: bool) -> Mapping[TopicPartition, ErrorCode]:
        """Return an error code for each partition that must not be written to.

        Set *add* for transaction version 2 (from Produce 12 and TxnOffsetCommit 5): the partitions are then durably
        added to the transaction. Otherwise the client must have added them already.

        The codes are those of Kafka's coordinator: INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED,
        CONCURRENT_TRANSACTIONS (the previous transaction is still completing), TRANSACTION_ABORTABLE (not added),
        COORDINATOR_NOT_AVAILABLE and COORDINATOR_LOAD_IN_PROGRESS. The caller converts them for older clients with
        `translate_error`.
        """
