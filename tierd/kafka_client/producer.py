"""The interface of a producer. `batch_producer` and `librdkafka_producer` implement it."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from confluent_kafka import KafkaError, KafkaException

FENCED = (
    KafkaError._FENCED,
    KafkaError.PRODUCER_FENCED,
    KafkaError.INVALID_PRODUCER_EPOCH,
    KafkaError.INVALID_TXN_STATE,
)
"""The errors of a producer whose transaction the coordinator has aborted."""

OnAck = Callable[[int, int], None]
"""Takes the offset of the first record, and the offset after the last."""


class ProducerEpoch(NamedTuple):
    producer_id: int
    epoch: int


class Producer[Payload](ABC):
    """Writes with acks=all, and keeps the order within each partition. All methods run on one event loop.

    With a transactional id, each record is written once, and the first `send` after a commit begins a transaction.
    Without one, no marker follows the records. A retry may then duplicate them, unless the producer is idempotent.

    Methods raise KafkaException, after which only `close` may be called. They retry transient errors until they are
    cancelled, so the caller must limit their time.
    """

    def __init__(self) -> None:
        self.last_error = KafkaError(KafkaError._TIMED_OUT)
        """The last transient error, which explains a call that does not return."""
        self.round_trip_s = 0.0
        """To the broker that has responded last, or 0 if it is unknown."""
        self.identity: ProducerEpoch | None = None
        """What batches outside of transactions are stamped with. None if no other producer could continue them."""
        self._failure: BaseException | None = None
        self._unacknowledged = 0
        self._changed = asyncio.Event()

    @abstractmethod
    async def check(self, topics: Sequence[str]) -> None:
        """Return once it is known that transactions are available and allowed. This fences no other producer."""

    @abstractmethod
    async def fence(self, topic: str) -> None:
        """Fence earlier producers with this transactional id, and wait until their last transaction has ended."""

    @abstractmethod
    async def find_leaders(self, topics: Sequence[str]) -> None:
        """Announce the topics that `send` will be called for."""

    def continue_sequences(self, identity: ProducerEpoch, topic: str, sequences: Mapping[int, int]) -> None:  # noqa: B027
        """Send as *identity*, which has sent these numbers of records by partition, if the client can do that.

        It is for a producer without a transactional id that has sent nothing yet, and makes it idempotent.
        """

    def may_have_repeated(self, topic: str, partition: int) -> bool:
        """Return whether the payload that is being acknowledged may have been sent more than once."""
        return True

    def prepare(self, topic: str, partition: int) -> None:  # noqa: B027
        """Announce a `send` before the next commit, so that the partition can join the transaction in advance."""

    @abstractmethod
    def send(self, topic: str, partition: int, payload: Payload, on_ack: OnAck | None = None) -> None:
        """Queue at least one record. The payloads of a partition are acknowledged in order."""

    async def flush(self) -> None:
        """Wait until all payloads are acknowledged."""
        while self._failure is None and self._unacknowledged:
            self._changed.clear()
            await self._changed.wait()
        self._raise_failure()

    @abstractmethod
    async def commit(self) -> None:
        """Flush, and commit the open transaction, if there is one."""

    @abstractmethod
    async def close(self) -> None:
        """Stop sending and acknowledging, and abort the open transaction, if there is one."""

    def _acknowledge(self, on_ack: OnAck | None, start: int, stop: int) -> None:
        if start < 0:
            raise KafkaException(KafkaError(KafkaError._BAD_MSG, "the broker did not report a record's offset"))
        if on_ack is not None:
            on_ack(start, stop)
        self._unacknowledged -= 1
        if not self._unacknowledged:
            self._changed.set()

    def _fail(self, error: BaseException) -> None:
        self._failure = self._failure or error
        self._changed.set()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure
