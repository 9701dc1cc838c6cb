"""A producer that sends complete record batches to all brokers at once, and changes only their headers.

It uses the transaction protocol of KIP-98, which every Kafka since 0.11 accepts. Retries rely on these rules of Kafka:

- A broker appends a producer's batches only in sequence, so an acknowledgement also covers all earlier batches.
- A broker without state for the producer accepts any sequence. A partition's first batch in a transaction is therefore
  sent alone.
- A broker responds to a duplicate of one of the last five batches with its offset. After a restart it may know only
  the last one, and responds to the others with OUT_OF_ORDER_SEQUENCE_NUMBER.
- A commit names only the producer's epoch, so one without a response could arrive late and commit half of the next
  transaction. The producer then continues with a new epoch (KIP-360).
"""

import asyncio
import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException
from crc32c import crc32c
from kafka.protocol.producer import transaction
from typing_extensions import Buffer

from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.producer import FENCED, OnAck, Producer
from tierd.kafka_client.producer_client import BACKOFF_S, ProducerClient
from tierd.kafka_client.source_cluster import RequestFailed, UnsupportedRequest, error_name
from tierd.storage.format.batch_header import CRC_START, HEADER_BYTES, TRANSACTIONAL, encode_header, parse_header
from tierd.wire.errors import ErrorCode

_MAX_IN_FLIGHT: Final = 5
"""Of the batches of a partition, and of the requests to a broker."""
_MAX_REQUEST_BYTES: Final = 1_000_000
"""Within the default limit of Kafka's producer, which every service accepts. A larger batch is sent alone."""
_ROW_BYTES: Final = 8
_LANES: Final = 4
"""A broker handles the requests of a connection one after another, so producers are spread over this many."""
_SEQUENCES: Final = 1 << 31
_UNUSED_PRODUCER_ID: Final = (1 << 63) - 1
_COORDINATOR_MOVED: Final = (ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.NOT_COORDINATOR)
_TOPIC_ERRORS: Final = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
_RETRIABLE: Final = frozenset({
    *_COORDINATOR_MOVED, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, ErrorCode.CONCURRENT_TRANSACTIONS,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.LEADER_NOT_AVAILABLE, ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.REQUEST_TIMED_OUT, ErrorCode.BROKER_NOT_AVAILABLE, ErrorCode.REPLICA_NOT_AVAILABLE,
    ErrorCode.NETWORK_EXCEPTION, ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.FENCED_LEADER_EPOCH, ErrorCode.UNKNOWN_LEADER_EPOCH,
    ErrorCode.THROTTLING_QUOTA_EXCEEDED, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.DUPLICATE_SEQUENCE_NUMBER,
})  # fmt: skip


@dataclass(slots=True, eq=False)
class _Batch:
    header: bytes
    records: memoryview
    count: int
    on_ack: OnAck | None


@dataclass(slots=True, eq=False)
class _Partition:
    """Its batches are sent in rounds. A round that ends with unacknowledged batches is repeated from the first."""

    topic: str
    number: int
    leader: int | None
    batches: deque[_Batch] = field(default_factory=deque)
    """Those that are not acknowledged."""
    sent: int = 0
    """How many of `batches` this round has sent."""
    in_flight: int = 0
    max_sent: int = 1
    next_sequence: int = 0
    next_offset: int = 0
    """After the last acknowledged batch."""


class BatchProducer(Producer[Buffer]):
    """See `Producer`. A payload is a v2 batch with consecutive offsets and CreateTime. It is not modified."""

    _lanes = itertools.cycle(range(_LANES))

    def __init__(self, client: ProducerClient, transactional_id: str | None, timeout_ms: int) -> None:
        super().__init__()
        self._client, self._transactional_id, self._timeout_ms = client, transactional_id, timeout_ms
        self._lane = next(self._lanes)
        self._producer_id = self._epoch = -1
        self._failed_requests = 0
        self._coordinator: BrokerConnection | None = None
        self._partitions: dict[tuple[str, int], _Partition] = {}
        self._added: set[_Partition] = set()
        """The partitions of the open transaction."""
        self._blocked: dict[_Partition, None] = {}
        """Those that wait for a leader, or to be added to the transaction."""
        self._ready: defaultdict[int, dict[_Partition, None]] = defaultdict(dict)
        """By leader: those that may send their next batch, in the order of their turns."""
        self._requests = Counter[int]()
        self._tasks: set[asyncio.Task[None]] = set()

    async def check(self, topics: Sequence[str]) -> None:
        """The broker checks the Write ACLs before it rejects the producer id, or topics that do not exist."""
        expected = (ErrorCode.INVALID_PRODUCER_ID_MAPPING, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        self._producer_id, self._epoch = _UNUSED_PRODUCER_ID, 0
        await self._add_partitions([_Partition(topic, 0, None) for topic in topics], (*expected, *FENCED))

    async def fence(self, topic: str) -> None:
        if self._transactional_id is not None:
            await self._start_epoch()

    async def find_leaders(self, topics: Sequence[str]) -> None:
        self._client.topics.update(topics)

    def send(self, topic: str, partition: int, payload: Buffer, on_ack: OnAck | None = None) -> None:
        self._raise_failure()
        if (outage := self._client.outage) is not None and 1000 * outage.duration_s >= self._timeout_ms:
            # Otherwise one producer after another would wait for its own timeout.
            raise KafkaException(KafkaError(KafkaError._ALL_BROKERS_DOWN, f"no broker responds: {outage.failure}"))
        if (part := self._partitions.get((topic, partition))) is None:
            part = _Partition(topic, partition, self._client.find_leader(topic, partition))
            self._partitions[topic, partition] = part
        header, records = parse_header(payload), memoryview(payload)[HEADER_BYTES:]
        header.base_offset, header.leader_epoch, header.base_sequence, header.attributes = 0, -1, -1, header.codec
        header.producer_id, header.producer_epoch = self._producer_id, self._epoch
        if self._transactional_id is not None:
            header.attributes |= TRANSACTIONAL
            header.base_sequence = part.next_sequence
            part.next_sequence = (part.next_sequence + header.count) % _SEQUENCES
        # Getting the GIL back would take longer than the CRC.
        header.crc = crc32c(records, crc32c(encode_header(header)[CRC_START:]), gil_release_mode=0)
        part.batches.append(_Batch(encode_header(header), records, header.count, on_ack))
        self._unacknowledged += 1
        self._schedule(part)

    async def commit(self) -> None:
        await self.flush()
        failed_before = self._failed_requests
        await self._end_transaction(is_commit=True)
        if self._transactional_id is not None and self._failed_requests > failed_before:
            await self._start_epoch()

    async def close(self) -> None:
        self._fail(KafkaException(KafkaError(KafkaError._DESTROY)))
        self._partitions.clear()
        await self._end_transaction(is_commit=False)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        def finish(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                self._fail(error)

        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(finish)

    def _schedule(self, part: _Partition) -> None:
        """Arrange the next step of a partition whose state has changed."""
        if part in self._blocked:
            return
        if part.sent >= min(len(part.batches), part.max_sent):
            if part.in_flight or not part.sent:
                return
            part.sent, part.leader = 0, None
        if part.leader is None or (self._transactional_id is not None and part not in self._added):
            if not self._blocked:
                self._start(self._unblock())
            self._blocked[part] = None
        else:
            if not self._ready[part.leader]:
                asyncio.get_running_loop().call_soon(self._send_requests, part.leader)
            self._ready[part.leader][part] = None

    async def _unblock(self) -> None:
        """Runs while `_blocked` is not empty."""
        while self._failure is None and (parts := list(self._blocked)):
            if self._transactional_id is not None and (new := [part for part in parts if part not in self._added]):
                await self._add_partitions(new)
                self._added.update(new)
            if lost := [part for part in parts if part.leader is None]:
                try:
                    await self._client.refresh()
                except RequestFailed as failure:
                    self._note_failure(failure)
                for part in lost:
                    part.leader = self._client.find_leader(part.topic, part.number)
                    if part.leader is None:
                        self._note_error(ErrorCode.LEADER_NOT_AVAILABLE, f"{part.topic}-{part.number}")
            for part in parts:
                if part.leader is not None:
                    del self._blocked[part]
                    self._schedule(part)

    def _send_requests(self, broker_id: int) -> None:
        ready = self._ready[broker_id]
        while ready and self._requests[broker_id] < _MAX_IN_FLIGHT and self._failure is None:
            chosen: dict[_Partition, _Batch] = {}
            size_bytes = 0
            for part in ready:
                size_bytes += _ROW_BYTES + HEADER_BYTES + len(part.batches[part.sent].records)
                if chosen and size_bytes > _MAX_REQUEST_BYTES:
                    break
                chosen[part] = part.batches[part.sent]
            for part in chosen:
                del ready[part]
                part.sent += 1
                part.in_flight += 1
                self._schedule(part)
            self._requests[broker_id] += 1
            self._start(self._produce(broker_id, chosen))

    async def _produce(self, broker_id: int, chosen: dict[_Partition, _Batch]) -> None:
        rows = defaultdict(list)
        for part, batch in chosen.items():
            rows[part.topic].append((part.number, batch.header, batch.records))
        try:
            results = await self._client.produce(broker_id, self._lane, self._transactional_id, rows)
        except RequestFailed as failure:
            self._note_failure(failure)
            results = {}
        self._raise_failure()
        self._requests[broker_id] -= 1
        for part, batch in chosen.items():
            part.in_flight -= 1
            if (result := results.get((part.topic, part.number))) is not None:
                if result.error_code:
                    self._note_error(result.error_code, result.error_message or f"{part.topic}-{part.number}")
                elif batch in part.batches:
                    self._acknowledge_through(part, batch, result.base_offset)
            self._schedule(part)
        self._send_requests(broker_id)

    def _acknowledge_through(self, part: _Partition, last: _Batch, offset: int) -> None:
        """Earlier batches without a response get the lowest offsets possible, which are exact for a sole producer."""
        batches = [part.batches.popleft() for _ in range(part.batches.index(last) + 1)]
        if 0 <= offset < part.next_offset + sum(batch.count for batch in batches[:-1]):
            reason = f"{part.topic}-{part.number} has lost acknowledged records, by a deletion or an unclean election"
            raise KafkaException(KafkaError(KafkaError._LOG_TRUNCATION, reason))
        part.sent -= len(batches)
        part.max_sent = 1 if self._transactional_id is None else _MAX_IN_FLIGHT
        for batch in batches:
            start = offset if batch is last else part.next_offset
            part.next_offset = start + batch.count
            self._acknowledge(batch.on_ack, start, part.next_offset)

    async def _start_epoch(self) -> None:
        """The request has the current epoch, if there is one, so that a producer that is fenced stays so."""
        request = transaction.InitProducerIdRequest(
            min_version=0 if self._epoch < 0 else 3,
            max_version=4,
            transactional_id=self._transactional_id,
            transaction_timeout_ms=self._timeout_ms,
            producer_id=self._producer_id,
            producer_epoch=self._epoch,
        )
        response = await self._call_coordinator(request, transaction.InitProducerIdResponse)
        self._producer_id, self._epoch = response.producer_id, response.producer_epoch
        for part in self._partitions.values():
            part.next_sequence = 0

    async def _add_partitions(self, parts: Sequence[_Partition], accepted: Collection[int] = ()) -> None:
        numbers, kind = defaultdict(list), transaction.AddPartitionsToTxnRequest
        for part in parts:
            numbers[part.topic].append(part.number)
        request = kind(
            max_version=3,  # later versions are for brokers
            v3_and_below_transactional_id=self._transactional_id,
            v3_and_below_producer_id=self._producer_id,
            v3_and_below_producer_epoch=self._epoch,
            v3_and_below_topics=[kind.AddPartitionsToTxnTopic(name=name, partitions=numbers[name]) for name in numbers],
        )
        await self._call_coordinator(request, transaction.AddPartitionsToTxnResponse, accepted)

    async def _end_transaction(self, *, is_commit: bool) -> None:
        # A batch that arrived after the marker would open a transaction that nothing ends (KIP-890).
        while self._tasks:
            await asyncio.wait(self._tasks)
        if self._added:
            request = transaction.EndTxnRequest(
                max_version=3,
                transactional_id=self._transactional_id,
                producer_id=self._producer_id,
                producer_epoch=self._epoch,
                committed=is_commit,
            )
            await self._call_coordinator(request, transaction.EndTxnResponse)
            while self._added:
                self._added.pop().max_sent = 1

    async def _call_coordinator(self, request: Any, kind: Any, accepted: Collection[int] = ()) -> Any:
        """Repeat *request* until its response, of the class *kind*, has no errors other than the *accepted* ones."""
        assert self._transactional_id is not None
        delay_s = 0.002  # a new transaction waits for the markers of the last one
        while True:
            try:
                found = self._coordinator or await self._client.find_coordinator(self._transactional_id, self._lane)
                if isinstance(found, int):
                    errors = {found: ""}
                else:
                    response = await found.send(request, lambda raw: kind.decode(raw.body, raw.version))
                    errors = {code: where for code, where in _find_errors(response).items() if code not in accepted}
                    self._coordinator = None if errors.keys() & _COORDINATOR_MOVED else found
                    if not errors:
                        self.last_error = KafkaError(KafkaError._TIMED_OUT)
                        return response
                for code, where in errors.items():
                    self._note_error(code, where)
            except RequestFailed as failure:
                self._note_failure(failure)
                self._coordinator = None
            await asyncio.sleep(delay_s := min(2 * delay_s, BACKOFF_S))

    def _note_failure(self, failure: RequestFailed) -> None:
        if isinstance(failure, UnsupportedRequest):
            raise KafkaException(KafkaError(KafkaError._UNSUPPORTED_FEATURE, str(failure)))
        self._failed_requests += 1
        self.last_error = KafkaError(KafkaError._TRANSPORT, str(failure))

    def _note_error(self, code: int, detail: str) -> None:
        """Raise KafkaException unless the error is transient."""
        text = KafkaError(code).str().replace(f"Err-{code}?", error_name(code))
        error = KafkaError(code, f"{text} ({detail})" if detail else text)
        if code not in _RETRIABLE:
            raise KafkaException(error)
        self.last_error = error


def _find_errors(response: Any) -> dict[int, str]:
    """Return the error codes of a coordinator's response, each with the topic that it is about, if any."""
    errors = {response.error_code: ""}
    for topic in getattr(response, "results_by_topic_v3_and_below", ()):
        for row in topic.results_by_partition:
            code = row.partition_error_code
            errors[code] = topic.name if code in _TOPIC_ERRORS else ""
    errors.pop(ErrorCode.NONE, None)
    if len(errors) > 1:
        errors.pop(ErrorCode.OPERATION_NOT_ATTEMPTED, None)
    return errors
