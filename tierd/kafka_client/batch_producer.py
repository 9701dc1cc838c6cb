"""A producer that sends complete record batches to all brokers at once, and changes only their headers.

It uses the transaction protocol of KIP-98, which every Kafka since 0.11 accepts. Retries rely on these rules of Kafka:

- A broker appends a producer's batches only in sequence, so an acknowledgement also covers all earlier batches.
- A broker without state for the producer accepts any sequence. A partition's first batch in a transaction is therefore
  sent alone.
- A broker responds to a duplicate of one of the last five batches with its offset, or after a restart only of the last
  one. It rejects the others with OUT_OF_ORDER_SEQUENCE_NUMBER. A retry continues past those, so more than five batches
  may be in flight.
- Only the requests of one connection stay in order, so a partition changes its lane only with nothing in flight.
- A commit names only the producer's epoch, so one without a response could arrive late and commit half of the next
  transaction. The producer then continues with a new epoch (KIP-360).
- Batches without the transactional flag use a second producer id, because some brokers refuse them from a transactional
  one. A leader checks them only by its own state, so no fence reaches them.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Buffer, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException
from crc32c import crc32c

from tierd.kafka_client.producer import (
    BACKOFF_S,
    FENCED,
    MAX_IN_FLIGHT,
    PRODUCER_LANES,
    CoordinatorResult,
    OnAck,
    ProduceLanes,
    Producer,
    ProducerClient,
    ProducerEpoch,
    ProduceResult,
    TransactionCoordinator,
)
from tierd.kafka_client.source_cluster import RequestFailed, UnsupportedRequest, error_name
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch_header import (
    CRC_START,
    HEADER_BYTES,
    TRANSACTIONAL,
    BatchHeader,
    encode_header,
    parse_header,
)

_MAX_REQUEST_BYTES: Final = 1_000_000
"""Within the default limit of Kafka's producer, which every service accepts. A larger batch is sent alone."""
_ROW_BYTES: Final = 8
_SEQUENCES: Final = 1 << 31
_UNUSED_PRODUCER_ID: Final = (1 << 63) - 1
_COORDINATOR_MOVED: Final = (ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.NOT_COORDINATOR)
_SEQUENCE_ERRORS: Final = (ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.DUPLICATE_SEQUENCE_NUMBER)
_NOT_APPENDED: Final = (ErrorCode.UNKNOWN_PRODUCER_ID, ErrorCode.CORRUPT_MESSAGE, ErrorCode.CONCURRENT_TRANSACTIONS)
_RETRIABLE: Final = frozenset({
    *_COORDINATOR_MOVED, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.LEADER_NOT_AVAILABLE, ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.REQUEST_TIMED_OUT, ErrorCode.BROKER_NOT_AVAILABLE, ErrorCode.REPLICA_NOT_AVAILABLE,
    ErrorCode.NETWORK_EXCEPTION, ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.FENCED_LEADER_EPOCH, ErrorCode.UNKNOWN_LEADER_EPOCH,
    ErrorCode.THROTTLING_QUOTA_EXCEEDED, *_SEQUENCE_ERRORS, *_NOT_APPENDED,
})  # fmt: skip


@dataclass(slots=True, eq=False)
class _Batch:
    header: bytes
    records: memoryview
    count: int
    on_ack: OnAck | None


@dataclass(slots=True, eq=False)
class _Partition:
    """The batches of one partition that wait to be sent or acknowledged.

    Its batches are sent in rounds. A round that ends with unacknowledged batches is repeated from the first.
    """

    topic: str
    number: int
    leader: int | None
    batches: deque[_Batch] = field(default_factory=deque)
    """Those that are not acknowledged."""
    sent: int = 0
    """How many of `batches` this round has sent."""
    in_flight: int = 0
    lane: _Lane | None = None
    """Where it waits for its turn, or has batches in flight."""
    is_interrupted: bool = False
    """Whether an error has ended this round early."""
    forgotten_at: int | None = None
    """The log start offset, or -1, with which the leader has reported UNKNOWN_PRODUCER_ID in this round."""
    has_acks: bool = False
    """Whether a batch of the open transaction is acknowledged."""
    is_in_doubt: bool = False
    """Whether a batch of the open transaction may have been appended without an acknowledgement."""
    next_sequence: int = 0
    next_offset: int = 0
    """After the last acknowledged batch."""

    def __str__(self) -> str:
        return f"{self.topic}-{self.number}"

    @property
    def may_send(self) -> bool:
        return not self.is_interrupted and self.sent < min(len(self.batches), MAX_IN_FLIGHT if self.has_acks else 1)


@dataclass(slots=True, eq=False)
class _Lane:
    """One producer's use of a connection."""

    broker_id: int
    number: int
    ready: dict[_Partition, None] = field(default_factory=dict)
    """The partitions that may send their next batch, in the order of their turns."""
    requests: int = 0
    in_flight_bytes: int = 0


class BatchProducer(Producer[Buffer]):
    """See `Producer`. A payload is a v2 batch with consecutive offsets and CreateTime. It is not modified."""

    def __init__(
        self,
        client: ProducerClient,
        transactional_id: str | None,
        timeout_ms: int,
        brokers: Mapping[int, ProduceLanes],
        number: int,
    ) -> None:
        """The producers of a *client* have consecutive numbers, and share *brokers*, which must accept any id."""
        super().__init__()
        self._client, self._transactional_id, self._timeout_ms = client, transactional_id, timeout_ms
        self._brokers, self._number = brokers, number
        self._producer_id = self._epoch = -1
        self._failed_requests = 0
        self._coordinator: TransactionCoordinator | None = None
        self._partitions: dict[tuple[str, int], _Partition] = {}
        self._added: set[_Partition] = set()
        """The partitions of the open transaction."""
        self._blocked: dict[_Partition, None] = {}
        """Those that wait for a leader, or to be added to the transaction."""
        self._lanes: dict[tuple[int, int], _Lane] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def check(self, topics: Sequence[str]) -> None:
        """The broker checks the Write ACLs before it rejects the producer id, or topics that do not exist."""
        expected = (ErrorCode.INVALID_PRODUCER_ID_MAPPING, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        self._producer_id, self._epoch = _UNUSED_PRODUCER_ID, 0
        await self._add_partitions([_Partition(topic, 0, None) for topic in topics], (*expected, *FENCED))

    async def fence(self, topic: str) -> None:
        if self._transactional_id is not None:
            await self._start_epoch()
            # Before Kafka 2.8, a second id needs an ACL on the cluster. Kafka also accepts the transactional one.
            denied = (ErrorCode.CLUSTER_AUTHORIZATION_FAILED,)
            result = await self._call_coordinator(lambda coordinator: coordinator.allocate_producer_id(), denied)
            own = ProducerEpoch(self._producer_id, self._epoch)
            self.identity = own if result.errors else ProducerEpoch(result.producer_id, result.epoch)

    def continue_sequences(self, identity: ProducerEpoch, topic: str, sequences: Mapping[int, int]) -> None:
        self._producer_id, self._epoch = self.identity = identity
        for number, sequence in sequences.items():
            self._find_partition(topic, number).next_sequence = sequence % _SEQUENCES

    async def find_leaders(self, topics: Sequence[str]) -> None:
        self._client.topics.update(topics)

    def may_have_repeated(self, topic: str, partition: int) -> bool:
        return self._find_partition(topic, partition).is_in_doubt

    def prepare(self, topic: str, partition: int) -> None:
        if self._must_add(part := self._find_partition(topic, partition)):
            self._block(part)

    def send(self, topic: str, partition: int, payload: Buffer, on_ack: OnAck | None = None) -> None:
        self._raise_failure()
        if (outage := self._client.outage) is not None and 1000 * outage.duration_s >= self._timeout_ms:
            # Otherwise one producer after another would wait for its own timeout.
            raise KafkaException(KafkaError(KafkaError._ALL_BROKERS_DOWN, f"no broker responds: {outage.failure}"))
        part = self._find_partition(topic, partition)
        header, records = parse_header(payload), memoryview(payload)[HEADER_BYTES:]
        part.batches.append(_Batch(self._stamp_header(part, header, records), records, header.count, on_ack))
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
        for part in self._partitions.values():
            self._release_lane(part)
        self._partitions.clear()
        await self._end_transaction(is_commit=False)

    def _find_partition(self, topic: str, number: int) -> _Partition:
        if (topic, number) not in self._partitions:
            self._partitions[topic, number] = _Partition(topic, number, self._client.find_leader(topic, number))
        return self._partitions[topic, number]

    def _stamp_header(self, part: _Partition, header: BatchHeader, records: memoryview) -> bytes:
        """Encode *header* with this producer's fields, and use up the partition's next sequences."""
        header.base_offset, header.leader_epoch, header.base_sequence, header.attributes = 0, -1, -1, header.codec
        header.producer_id, header.producer_epoch = self._producer_id, self._epoch
        if self._transactional_id is not None:
            header.attributes |= TRANSACTIONAL
        if self._producer_id >= 0:
            header.base_sequence = part.next_sequence
            part.next_sequence = (part.next_sequence + header.count) % _SEQUENCES
        # Getting the GIL back would take longer than the CRC.
        header.crc = crc32c(records, crc32c(encode_header(header)[CRC_START:]), gil_release_mode=0)
        return encode_header(header)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        def finish(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                self._fail(error)

        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(finish)

    def _schedule(self, part: _Partition) -> None:
        """Arrange the next step of a partition whose state has changed."""
        if part in self._blocked or self._failure is not None:
            return
        if not part.may_send:
            if part.in_flight:
                return
            self._end_round(part)
            if not part.batches:
                return
        if part.leader is None or self._must_add(part):
            self._block(part)
        elif part.lane is None or part not in part.lane.ready:
            self._enqueue(part, part.leader)

    def _end_round(self, part: _Partition) -> None:
        self._release_lane(part)
        if part.sent:
            part.leader = None
            if part.forgotten_at is not None:
                self._restart_sequences(part, part.forgotten_at)
        part.sent, part.is_interrupted, part.forgotten_at = 0, False, None

    def _restart_sequences(self, part: _Partition, log_start: int) -> None:
        """Number the batches from 0, as a leader that has lost the producer's state requires before Kafka 2.5.

        Raises KafkaException if that could hide a duplicate or a loss. Without a log start offset, the batches are
        retried unchanged instead. Outside of a transaction the state can expire, and the next offset reveals a loss.
        """
        may_have_lost_records = self._transactional_id is not None and part.has_acks and log_start < part.next_offset
        if not (part.is_in_doubt or may_have_lost_records):
            part.next_sequence, part.has_acks, self.identity = 0, False, None
            for batch in part.batches:
                batch.header = self._stamp_header(part, parse_header(batch.header), batch.records)
        elif log_start >= 0:
            reason = f"the leader of {part} has lost the producer's state, so it is unknown which records it has stored"
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_PRODUCER_ID, reason))

    def _release_lane(self, part: _Partition) -> None:
        if part.leader is not None:
            self._brokers[part.leader].release(part)

    def _enqueue(self, part: _Partition, broker_id: int) -> None:
        key = broker_id, self._brokers[broker_id].assign(part, self._number)
        if (lane := self._lanes.get(key)) is None:
            lane = self._lanes[key] = _Lane(*key)
        if part.in_flight and lane is not part.lane:
            return  # each response schedules it again
        if not lane.ready:
            asyncio.get_running_loop().call_soon(self._send_requests, lane)
        part.lane = lane
        lane.ready[part] = None

    def _must_add(self, part: _Partition) -> bool:
        return self._transactional_id is not None and part not in self._added

    def _block(self, part: _Partition) -> None:
        if not self._blocked:
            self._start(self._unblock())
        self._blocked[part] = None

    async def _unblock(self) -> None:
        """Runs while `_blocked` is not empty."""
        while self._failure is None and (parts := list(self._blocked)):
            if new := list(filter(self._must_add, parts)):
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
                        self._note_error(ErrorCode.LEADER_NOT_AVAILABLE, str(part))
            for part in parts:
                if part.leader is not None:
                    del self._blocked[part]
                    self._schedule(part)

    def _send_requests(self, lane: _Lane) -> None:
        round_trip_s = self._client.round_trip_s(lane.broker_id)
        has_capacity = self._brokers[lane.broker_id].has_capacity
        while lane.ready and self._failure is None and has_capacity(lane.requests, lane.in_flight_bytes, round_trip_s):
            chosen: dict[_Partition, _Batch] = {}
            size_bytes = 0
            for part in lane.ready:
                row_bytes = _ROW_BYTES + HEADER_BYTES + len(part.batches[part.sent].records)
                if chosen and size_bytes + row_bytes > _MAX_REQUEST_BYTES:
                    break
                chosen[part] = part.batches[part.sent]
                size_bytes += row_bytes
            for part in chosen:
                del lane.ready[part]
                part.sent += 1
                part.in_flight += 1
                self._schedule(part)
            lane.requests += 1
            lane.in_flight_bytes += size_bytes
            self._start(self._produce(lane, chosen, size_bytes))

    async def _produce(self, lane: _Lane, chosen: dict[_Partition, _Batch], size_bytes: int) -> None:
        rows = defaultdict(list)
        for part, batch in chosen.items():
            rows[part.topic].append((part.number, batch.header, batch.records))
        broker, loop = self._brokers[lane.broker_id], asyncio.get_running_loop()
        start_s = loop.time()
        try:
            results = await self._client.produce(lane.broker_id, lane.number, self._transactional_id, rows)
            self.round_trip_s = self._client.round_trip_s(lane.broker_id)
            broker.record_response(lane.number, size_bytes, loop.time() - start_s, self.round_trip_s)
        except RequestFailed as failure:
            self._note_failure(failure)
            broker.record_failure(lane.number)
            results = {}
        self._raise_failure()
        lane.requests -= 1
        lane.in_flight_bytes -= size_bytes
        for part, batch in chosen.items():
            part.in_flight -= 1
            self._apply_result(part, batch, results.get((part.topic, part.number)))
            if part.is_interrupted:
                lane.ready.pop(part, None)
            self._schedule(part)
        self._send_requests(lane)

    def _apply_result(self, part: _Partition, batch: _Batch, result: ProduceResult | None) -> None:
        if result is None:
            part.is_interrupted = part.is_in_doubt = True
        elif code := result.error_code:
            self._note_error(code, result.error_message or str(part))
            if code not in _SEQUENCE_ERRORS:
                part.is_interrupted = True
                part.is_in_doubt |= code not in _NOT_APPENDED
            elif self._transactional_id is None and not part.is_in_doubt and batch is part.batches[0]:
                raise KafkaException(self.last_error)  # another producer with this identity has used the sequence
            if code == ErrorCode.UNKNOWN_PRODUCER_ID:
                part.forgotten_at = result.log_start_offset
        elif batch in part.batches:
            self._acknowledge_through(part, batch, result.base_offset)

    def _acknowledge_through(self, part: _Partition, last: _Batch, offset: int) -> None:
        """Earlier batches without a response get the lowest offsets possible, which are exact for a sole producer."""
        batches = [part.batches.popleft() for _ in range(part.batches.index(last) + 1)]
        if 0 <= offset < part.next_offset + sum(batch.count for batch in batches[:-1]):
            reason = f"{part} has lost acknowledged records, by a deletion or an unclean election"
            raise KafkaException(KafkaError(KafkaError._LOG_TRUNCATION, reason))
        part.sent -= len(batches)
        part.has_acks = self._producer_id >= 0
        for batch in batches:
            start = offset if batch is last else part.next_offset
            part.next_offset = start + batch.count
            self._acknowledge(batch.on_ack, start, part.next_offset)
        if self._transactional_id is None and not part.batches:
            part.is_in_doubt = False

    async def _start_epoch(self) -> None:
        """The request has the current epoch, if there is one, so that a producer that is fenced stays so."""
        result = await self._call_coordinator(
            lambda coordinator: coordinator.init_producer_id(self._producer_id, self._epoch, self._timeout_ms)
        )
        self._producer_id, self._epoch = result.producer_id, result.epoch
        for part in self._partitions.values():
            part.next_sequence = 0

    async def _add_partitions(self, parts: Sequence[_Partition], accepted: Collection[int] = ()) -> None:
        numbers = defaultdict(list)
        for part in parts:
            numbers[part.topic].append(part.number)
        await self._call_coordinator(
            lambda coordinator: coordinator.add_partitions(self._producer_id, self._epoch, numbers), accepted
        )

    async def _end_transaction(self, *, is_commit: bool) -> None:
        # A batch that arrived after the marker would open a transaction that nothing ends (KIP-890).
        while self._tasks:
            await asyncio.wait(self._tasks)
        if self._added:
            await self._call_coordinator(
                lambda coordinator: coordinator.end_transaction(self._producer_id, self._epoch, is_commit=is_commit)
            )
            for part in self._partitions.values():
                part.has_acks = part.is_in_doubt = False
            self._added.clear()

    async def _call_coordinator(
        self, request: Callable[[TransactionCoordinator], Awaitable[CoordinatorResult]], accepted: Collection[int] = ()
    ) -> CoordinatorResult:
        """Repeat *request* until its result has no errors other than the *accepted* ones."""
        assert self._transactional_id is not None
        lane = self._number % PRODUCER_LANES
        delay_s = 0.002  # a new transaction waits for the markers of the last one
        while True:
            try:
                found = self._coordinator or await self._client.find_coordinator(self._transactional_id, lane)
                if isinstance(found, int):
                    errors = {found: ""}
                else:
                    result = await request(found)
                    errors = {code: where for code, where in result.errors.items() if code not in accepted}
                    self._coordinator = None if errors.keys() & _COORDINATOR_MOVED else found
                    if not errors:
                        self.last_error = KafkaError(KafkaError._TIMED_OUT)
                        return result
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
