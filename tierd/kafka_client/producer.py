"""The interface of a producer, and the connections and the metadata that batch producers share."""

import asyncio
import math
import struct
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final, NamedTuple

from confluent_kafka import KafkaError, KafkaException

from tierd.base.clock import Clock
from tierd.base.futures import consume_exception, shield
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.cluster_connections import ClusterConnections
from tierd.kafka_client.messages import Request, Response
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import I32, read_count, read_string, string

# --- The interface of a producer. `batch_producer` and `librdkafka_producer` implement it.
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


# --- Decides how many connections carry batches to a broker, and which one each partition uses. No I/O.
# A *lane* is the number of such a connection. Two limits call for more than one:
#
# - A broker handles the requests of a connection one after another, so producers are spread over a few lanes.
# - A connection carries one socket buffer, by default 100 KiB, per round trip. If that is the bottleneck, each
#   producer's partitions are spread too. Otherwise they stay together, because they then share requests.
PRODUCER_LANES: Final = 4
MAX_IN_FLIGHT: Final = 64
"""Of the batches of a partition, and of a producer's requests on a lane."""
_NEAR_IN_FLIGHT: Final = 5
"""With more, each request would carry fewer partitions."""
_PIPELINE_ROUND_TRIPS: Final = 4
_MIN_PIPELINE_BYTES: Final = 512 << 10
_MAX_LANES: Final = 16
_DISTANT_S: Final = 0.003
"""The round-trip time at which a default socket buffer limits a connection to about 50 MB/s."""
_FULL_LANE_BYTES: Final = 32 << 10
"""Lanes that carry less per round trip are not limited by their buffers, but by a quota, the link or the reader."""
_GROWTH_INTERVAL_MS: Final = 250
_FAILURE_BACKOFF_MS: Final = 10_000


class ProduceLanes:
    """The lanes to one broker, which all producers share. It starts with one, and adds at most four a second."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._count = 1
        self._spreads_partitions = False
        self._assigned: dict[Hashable, int] = {}
        """The lane of each partition that has unacknowledged batches."""
        self._loads = Counter[int]()
        """How many of those partitions each lane has."""
        self._producers: set[int] = set()
        self._interval_start_ms: float | None = None
        self._interval_bytes = Counter[int]()
        self._round_trip_bytes = 0.0
        """What an active lane carried per round trip in the last interval."""
        self._has_queued = False
        self._backoff_until_ms = 0

    def assign(self, partition: Hashable, producer: int) -> int:
        """Return the lane for the partition's next batch. The caller must drain the previous lane before it moves."""
        self._producers.add(producer)
        previous = self._assigned.get(partition)
        self.release(partition)
        if self._spreads_partitions:
            lane = min(range(self._count), key=self._loads.__getitem__)
            if previous is not None and previous < self._count and self._loads[previous] == self._loads[lane]:
                lane = previous
        else:
            lane = producer % self._count
        self._assigned[partition] = lane
        self._loads[lane] += 1
        return lane

    def release(self, partition: Hashable) -> None:
        """Stop counting a partition that has nothing more for this broker."""
        if (lane := self._assigned.pop(partition, None)) is not None:
            self._loads[lane] -= 1

    def has_capacity(self, requests: int, size_bytes: int, round_trip_s: float) -> bool:
        """Return whether a producer that has this much in flight on a lane may send another request.

        A distant broker gets enough for a few round trips. More would delay a partition that has to move.
        """
        if round_trip_s < _DISTANT_S:
            return requests < _NEAR_IN_FLIGHT
        is_filled = size_bytes >= max(_PIPELINE_ROUND_TRIPS * self._round_trip_bytes, _MIN_PIPELINE_BYTES)
        return requests < (2 if is_filled else MAX_IN_FLIGHT)

    def record_response(self, lane: int, size_bytes: int, elapsed_s: float, round_trip_s: float) -> None:
        """Count a request that has taken *elapsed_s*. At the end of an interval, add a lane if that would help."""
        now_ms = self._clock.monotonic_ms()
        if self._interval_start_ms is None:
            self._interval_start_ms = now_ms - 1000 * elapsed_s
        self._interval_bytes[lane] += size_bytes
        self._has_queued |= elapsed_s > 2 * round_trip_s
        if (interval_ms := now_ms - self._interval_start_ms) < _GROWTH_INTERVAL_MS:
            return
        lane_bytes = self._interval_bytes.total() / len(self._interval_bytes)
        self._round_trip_bytes = lane_bytes * 1000 * round_trip_s / interval_ms
        if self._has_queued and now_ms >= self._backoff_until_ms:
            self._grow(round_trip_s)
        self._interval_start_ms, self._has_queued = now_ms, False
        self._interval_bytes.clear()
        self._producers.clear()

    def record_failure(self, lane: int) -> None:
        """Give up this lane and the later ones for a while, since the broker may limit a client's connections."""
        self._count = max(1, min(self._count, lane))
        self._backoff_until_ms = self._clock.monotonic_ms() + _FAILURE_BACKOFF_MS

    def _grow(self, round_trip_s: float) -> None:
        are_buffers_full = round_trip_s >= _DISTANT_S and self._round_trip_bytes >= _FULL_LANE_BYTES
        self._spreads_partitions |= are_buffers_full
        useful = min(len(self._assigned), _MAX_LANES) if are_buffers_full else min(len(self._producers), PRODUCER_LANES)
        if self._count < useful:
            self._count += 1


# --- The connections and the metadata that `BatchProducer`s share.
BACKOFF_S: Final = 0.1
_FIND_COORDINATOR: Final = ApiKey.FIND_COORDINATOR, range(1, 4)
_TRANSACTION_KEY: Final = 1


class ClusterOutage(NamedTuple):
    """A time in which no broker has responded to a request for metadata, or accepted one with batches."""

    start_s: float
    duration_s: float
    failure: RequestFailed


class ProducerClient(ClusterConnections):
    """All methods run on one event loop, and raise RequestFailed."""

    _MAX_IN_FLIGHT = 64

    def __init__(self, properties: Mapping[str, str]) -> None:
        super().__init__(properties)
        self.topics: set[str] = set()
        """The topics whose leaders `refresh` queries."""
        self.outage: ClusterOutage | None = None
        self._refresh: asyncio.Task[None] | None = None
        self._next_refresh_s = 0.0

    async def refresh(self) -> None:
        """Update the metadata. Concurrent calls share a request. Requests are BACKOFF_S apart, which paces retries."""
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self._refresh_when_due())
            self._refresh.add_done_callback(consume_exception)
        await shield(self._refresh)

    async def _refresh_when_due(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._next_refresh_s - loop.time())
        self._next_refresh_s, self._may_be_stale = loop.time() + BACKOFF_S, True
        start_s = loop.time() if self.outage is None else self.outage.start_s
        try:
            await self.fetch_metadata(sorted(self.topics))
        except RequestFailed as failure:
            self.outage = ClusterOutage(start_s, loop.time() - start_s, failure)
            raise
        self.outage = None

    def find_leader(self, topic: str, partition: int) -> int | None:
        with suppress(KeyError):
            return self._metadata.topics[topic].partitions[partition].leader
        return None

    def round_trip_s(self, broker_id: int) -> float:
        """Return the shortest time that a request to the broker has taken, or 0 if none has a response yet."""
        if (broker := self._metadata.brokers.get(broker_id)) is None:
            return 0
        times_s = (connection.round_trip_s for key, connection in self._connections.items() if key[:2] == broker[:2])
        return min(filter(math.isfinite, times_s), default=0)

    async def find_coordinator(self, transactional_id: str, lane: int) -> TransactionCoordinator | int:
        """Return the transaction coordinator, or an error code."""
        try:
            connection = self._connection(*self._metadata_servers[0])
            found = await connection.call(_FIND_COORDINATOR, key=transactional_id, key_type=_TRANSACTION_KEY)
        except RequestFailed:
            await self.refresh()  # moves on to a broker that responds
            raise
        if found.error_code:
            return int(found.error_code)
        connection = self._connection(found.host, found.port, (ApiKey.END_TXN, lane))
        return TransactionCoordinator(connection, transactional_id)

    async def produce(
        self, broker_id: int, lane: Hashable, transactional_id: str | None, batches: Batches
    ) -> dict[tuple[str, int], ProduceResult]:
        """Return the result for each topic and partition. Requests with the same *lane* share a connection."""
        request = build_produce_request(transactional_id, batches)
        results = await self._broker(broker_id, (ApiKey.PRODUCE, lane)).send(request, decode_produce_response)
        self.outage = None
        return results


# --- Encodes a Produce request without copying its records, and decodes the response. Replay sends thousands a second.
_VERSIONS: Final = range(3, 9)
"""Their requests have the same layout. With them, a broker uses the transaction protocol in which the client adds the
partitions, whatever its transaction.version."""
_LOG_START_FROM: Final = 5
_MESSAGES_FROM: Final = 8
_ACKS_ALL: Final = -1
_REPLICATION_TIMEOUT_MS: Final = 20_000
"""Below the timeout of a connection."""
_RESULT: Final = struct.Struct(">ihq8x")  # partition, error, base offset, log append time
_I64: Final = struct.Struct(">q")

Batches = Mapping[str, Sequence[tuple[int, bytes, memoryview]]]
"""By topic: the partition, the header of its batch, and the records."""


class ProduceResult(NamedTuple):
    error_code: int
    base_offset: int
    error_message: str | None = None
    log_start_offset: int = -1


def build_produce_request(transactional_id: str | None, batches: Batches) -> Request:
    pieces: list[bytes | memoryview] = [string(transactional_id)]
    pieces.append(struct.pack(">hii", _ACKS_ALL, _REPLICATION_TIMEOUT_MS, len(batches)))
    for topic, rows in batches.items():
        pieces += string(topic), I32.pack(len(rows))
        for partition, header, records in rows:
            pieces += struct.pack(">ii", partition, len(header) + len(records)), header, records
    return Request(ApiKey.PRODUCE, _VERSIONS, lambda _: pieces)


def decode_produce_response(response: Response) -> dict[tuple[str, int], ProduceResult]:
    """Return the result for each topic and partition. Raises DECODE_ERRORS."""
    body = response.body
    results = {}
    topics, position = read_count(body, 0)
    for _ in range(topics):
        topic, position = read_string(body, position)
        partitions, position = read_count(body, position)
        for _ in range(partitions):
            partition, result, position = _read_result(body, position, response.version)
            results[topic or "", partition] = result
    return results


def _read_result(body: memoryview, position: int, version: int) -> tuple[int, ProduceResult, int]:
    partition, error, base_offset = _RESULT.unpack_from(body, position)
    position += _RESULT.size
    log_start, message = -1, None
    if version >= _LOG_START_FROM:
        (log_start,) = _I64.unpack_from(body, position)
        position += _I64.size
    if version >= _MESSAGES_FROM:
        record_errors, position = read_count(body, position)
        for _ in range(record_errors):
            _, position = read_string(body, position + I32.size)
        message, position = read_string(body, position)
    return partition, ProduceResult(error, base_offset, message, log_start), position


# --- The requests of one transactional id to its coordinator, in the protocol of KIP-98.
_INIT_PRODUCER_ID: Final = ApiKey.INIT_PRODUCER_ID, range(5)
_BUMP_EPOCH: Final = ApiKey.INIT_PRODUCER_ID, range(3, 5)
_ADD_PARTITIONS: Final = ApiKey.ADD_PARTITIONS_TO_TXN, range(4)  # later versions are for brokers
_END_TRANSACTION: Final = ApiKey.END_TXN, range(4)
_TOPIC_ERRORS: Final = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.TOPIC_AUTHORIZATION_FAILED)


class CoordinatorResult(NamedTuple):
    errors: dict[int, str]
    """Each error code with the topic that it is about, or an empty string."""
    producer_id: int = -1
    """Only `init_producer_id` sets it and the epoch."""
    epoch: int = -1


class TransactionCoordinator:
    """Methods raise RequestFailed, and do not retry."""

    def __init__(self, connection: BrokerConnection, transactional_id: str) -> None:
        self._connection, self._transactional_id = connection, transactional_id

    async def init_producer_id(self, producer_id: int, epoch: int, timeout_ms: int) -> CoordinatorResult:
        """Send InitProducerId. *producer_id* and *epoch* are the current ones, or -1."""
        response = await self._connection.call(
            _INIT_PRODUCER_ID if epoch < 0 else _BUMP_EPOCH,
            transactional_id=self._transactional_id,
            transaction_timeout=timedelta(milliseconds=timeout_ms),
            producer_id=producer_id,
            producer_epoch=epoch,
        )
        return CoordinatorResult(_to_errors(response.error_code), response.producer_id, response.producer_epoch)

    async def allocate_producer_id(self) -> CoordinatorResult:
        """Send InitProducerId for an idempotent producer, which any broker accepts."""
        response = await self._connection.call(
            _INIT_PRODUCER_ID, transactional_id=None, transaction_timeout=timedelta(), producer_id=-1, producer_epoch=-1
        )
        return CoordinatorResult(_to_errors(response.error_code), response.producer_id, response.producer_epoch)

    async def add_partitions(
        self, producer_id: int, epoch: int, partitions: Mapping[str, Sequence[int]]
    ) -> CoordinatorResult:
        response = await self._connection.call(
            _ADD_PARTITIONS,
            v3_and_below_transactional_id=self._transactional_id,
            v3_and_below_producer_id=producer_id,
            v3_and_below_producer_epoch=epoch,
            v3_and_below_topics=[{"name": name, "partitions": numbers} for name, numbers in partitions.items()],
        )
        errors = {
            code: topic.name if code in _TOPIC_ERRORS else ""
            for topic in response.results_by_topic_v3_and_below
            for row in topic.results_by_partition
            if (code := int(row.partition_error_code))
        }
        if len(errors) > 1:
            errors.pop(ErrorCode.OPERATION_NOT_ATTEMPTED, None)
        return CoordinatorResult(errors)

    async def end_transaction(self, producer_id: int, epoch: int, *, is_commit: bool) -> CoordinatorResult:
        response = await self._connection.call(
            _END_TRANSACTION,
            transactional_id=self._transactional_id,
            producer_id=producer_id,
            producer_epoch=epoch,
            committed=is_commit,
        )
        return CoordinatorResult(_to_errors(response.error_code))


def _to_errors(code: int) -> dict[int, str]:
    return {int(code): ""} if code else {}
