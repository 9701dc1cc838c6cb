"""A producer that passes single records to librdkafka, for the client properties that only librdkafka honors."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from typing import Any, Final

import confluent_kafka
from confluent_kafka import KafkaError, KafkaException, Message

from tierd.kafka_client.broker_connection import run_in_daemon_thread
from tierd.kafka_client.producer import OnAck, Producer
from tierd.storage.format.record_columns import RecordColumns

_POLL_S: Final = 0.005


def producer_properties(
    transactional_id: str | None, timeout_ms: int, max_batch_bytes: int, *, is_idempotent: bool = False
) -> dict[str, str]:
    """Return the properties that the client of a `LibrdkafkaProducer` needs."""
    properties = {  # the topic limits the record size, and the caller limits the queue
        "message.max.bytes": "1000000000",
        "queue.buffering.max.messages": "10000000",
        "queue.buffering.max.kbytes": "2097151",
        "batch.size": str(max(1, max_batch_bytes)),
    }
    if transactional_id is None:
        # Without the second property, librdkafka would continue after a batch that the broker has rejected.
        ordering = {"enable.idempotence": "true", "enable.gapless.guarantee": "true"}
        return properties | (ordering if is_idempotent else {"max.in.flight": "1"}) | {"message.timeout.ms": "0"}
    return properties | {"transactional.id": transactional_id, "transaction.timeout.ms": str(timeout_ms)}


class LibrdkafkaProducer(Producer[RecordColumns]):
    """See `Producer`. Only `check` is different: it fences, so it needs a transactional id of its own."""

    def __init__(
        self, client: confluent_kafka.Producer, timeout_s: float, *, is_transactional: bool, is_idempotent: bool
    ) -> None:
        """*timeout_s* ends the blocking calls that a cancelled method leaves behind."""
        super().__init__()
        self._client, self._timeout_s, self._is_transactional = client, timeout_s, is_transactional
        self._is_idempotent = is_idempotent
        self._started: set[tuple[str, int]] = set()
        self._held: dict[tuple[str, int], list[tuple[RecordColumns, OnAck | None]]] = {}
        """The payloads that wait until the first record of their partition is acknowledged."""
        self._is_open = False
        self._timer: asyncio.TimerHandle | None = None

    async def check(self, topics: Sequence[str]) -> None:
        self.last_error = KafkaError(KafkaError.COORDINATOR_NOT_AVAILABLE)  # librdkafka does not say what it waits for
        await self.fence(topics[0])

    async def fence(self, topic: str) -> None:
        if self._is_transactional:
            # Without a connection, the coordinator lookup waits 500 ms. The first response closes the bootstrap one.
            await self.find_leaders([topic, topic])
            await self._call(self._client.init_transactions)

    async def find_leaders(self, topics: Sequence[str]) -> None:
        for topic in topics:
            await self._call(partial(self._client.list_topics, topic))

    def send(self, topic: str, partition: int, payload: RecordColumns, on_ack: OnAck | None = None) -> None:
        self._raise_failure()
        if self._is_transactional and not self._is_open:
            self._client.begin_transaction()
            self._is_open = True
        if (held := self._held.get((topic, partition))) is not None:
            held.append((payload, on_ack))
        elif self._is_idempotent and not self._is_transactional and (topic, partition) not in self._started:
            self._start_partition(topic, partition, payload, on_ack)
        else:
            self._produce(topic, partition, payload, on_ack)
        if self._timer is None:
            self._poll()

    def _start_partition(self, topic: str, partition: int, payload: RecordColumns, on_ack: OnAck | None) -> None:
        """Send one record alone. A leader without the producer's state would accept a batch after a refused one."""
        payload = RecordColumns(*payload.columns)  # A slice of packed records would lack the replaced values.

        def send_rest(start: int, stop: int) -> None:
            if len(payload) > 1:
                self._produce(topic, partition, payload[1:], on_ack and (lambda _, end: on_ack(start, end)))
            elif on_ack is not None:
                on_ack(start, stop)
            for later in self._held.pop((topic, partition)):
                self._produce(topic, partition, *later)

        self._started.add((topic, partition))
        self._held[topic, partition] = []
        self._produce(topic, partition, payload[:1], send_rest)

    def _produce(self, topic: str, partition: int, payload: RecordColumns, on_ack: OnAck | None) -> None:
        offsets: list[int] = []

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is not None:
                self._fail(self._explain(KafkaException(error)))
            elif self._failure is None:
                offsets.append(-1 if (offset := message.offset()) is None else offset)
                if len(offsets) == reports:
                    self._acknowledge(on_ack, min(offsets), offsets[-1] + 1)

        # A record that fails also fails all later ones, so the first and the last suffice for the offsets.
        reports = min(2, len(payload)) if self._is_idempotent else len(payload)
        callbacks = [*repeat(on_delivery, reports - 1), *repeat(None, len(payload) - reports), on_delivery]
        # The positional parameters of `produce`, of which the sixth is an alias of the callback.
        arguments: list[Iterable[Any]] = [repeat(topic), payload.values, payload.keys, repeat(partition), callbacks]
        arguments += repeat(None), payload.timestamps
        if any(payload.headers):
            arguments.append(map(list, payload.headers))
        self._unacknowledged += 1
        try:
            deque(map(self._client.produce, *arguments), maxlen=0)  # a loop without bytecode
        except KafkaException as error:
            try:  # After a fatal error, only a delivery report or the error's own event names the cause.
                self._client.poll(_POLL_S)
            except KafkaException as fatal:
                self._fail(self._explain(fatal))
            self._raise_failure()
            raise self._explain(error) from None

    async def commit(self) -> None:
        await self.flush()
        if self._is_open:
            await self._call(self._client.commit_transaction)
            self._is_open = False

    async def close(self) -> None:
        self._fail(KafkaException(KafkaError(KafkaError._DESTROY)))
        if self._timer is not None:
            self._timer.cancel()
        client = self._client
        del self._client  # its threads end with the last reference
        if self._is_open:
            await run_in_daemon_thread(lambda: client.abort_transaction(self._timeout_s))
        else:
            client.purge()
        client.poll(0)  # the callbacks of unserved reports refer to this object

    def _poll(self) -> None:
        self._timer = None
        try:
            # The batches after a rejected one would be retried until the timeout.
            if not self._client.poll(0) and (cause := self._find_failure_cause()) is not None:
                raise KafkaException(cause)
        except Exception as error:  # noqa: BLE001 - raised by the next call
            self._fail(error)
        if self._unacknowledged and self._failure is None:
            self._timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll)

    async def _call(self, function: Callable[[float], object]) -> None:
        try:
            await run_in_daemon_thread(lambda: function(self._timeout_s))
        except KafkaException as error:
            with suppress(KafkaException):  # serves the connection errors, and raises a fatal error again
                self._client.poll(0)
            raise self._explain(error) from None

    def _explain(self, error: KafkaException) -> KafkaException:
        return KafkaException(self._find_failure_cause() or error.args[0])

    def _find_failure_cause(self) -> KafkaError | None:
        """Return why the open transaction has failed, if it has. librdkafka reveals that only as a call's error."""
        try:
            if self._is_open and self._failure is None:
                self._client.begin_transaction()
        except KafkaException as state:
            error: KafkaError = state.args[0]
            if error.fatal() or error.txn_requires_abort():
                return error
        return None
