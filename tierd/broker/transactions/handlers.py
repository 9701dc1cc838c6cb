"""Handlers for InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, EndTxn, DescribeTransactions and
ListTransactions."""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import NO_ID, TopicPartition
from tierd.broker.common.ports import Fields, Handler, group_by_topic, partition_of
from tierd.broker.common.regex import InvalidPattern, Pattern
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.topics.manager import TopicLookup
from tierd.broker.transactions.coordinator import TransactionCoordinator
from tierd.broker.transactions.markers import MarkerWriter
from tierd.broker.transactions.ports import Marker, VerificationQuery
from tierd.broker.transactions.state_machine import (
    TV2,
    Producer,
    ProducerIdSource,
    State,
    TransactionError,
    TransactionMetadata,
)
from tierd.config.topic_names import OFFSETS_TOPIC, find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader
from tierd.storage.format.snapshot_file import ProducerEntry

log = logging.getLogger(__name__)

Errors = Mapping[TopicPartition, ErrorCode]

_BATCHED_VERSION: Final = 4
"""From this version, AddPartitionsToTxn is an inter-broker API that carries several transactions."""
_TV2_VERSION: Final = 5
"""From this version, EndTxn uses transaction version 2 (KIP-890)."""
_STATE_NAMES: Final = {
    State.EMPTY: "Empty",
    State.ONGOING: "Ongoing",
    State.PREPARE_COMMIT: "PrepareCommit",
    State.PREPARE_ABORT: "PrepareAbort",
    State.COMPLETE_COMMIT: "CompleteCommit",
    State.COMPLETE_ABORT: "CompleteAbort",
}
_KNOWN_STATES: Final = frozenset({*_STATE_NAMES.values(), "PrepareEpochFence", "Dead"})
"""Valid state filters. Kafka has two more states, which are never reported."""
_YIELD_EVERY: Final = 32
"""Transactional ids processed before yielding to the event loop."""


class TransactionHandlers:
    """The request handlers of the transaction coordinator."""

    def __init__(
        self,
        transactions: TransactionCoordinator,
        topics: TopicLookup,
        fresh_id: ProducerIdSource,
        offsets_partitions: Callable[[], Awaitable[int]],
        wait_for_ids: Callable[[], Awaitable[None]],
    ) -> None:
        """*offsets_partitions* returns the partition count of `__consumer_offsets`, or raises TierdError or OSError.
        *wait_for_ids* returns once *fresh_id* can be called without blocking on the disk."""
        self._transactions = transactions
        self._topics = topics
        self._fresh_id = fresh_id
        self._offsets_partitions = offsets_partitions
        self._wait_for_ids = wait_for_ids

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.INIT_PRODUCER_ID: self.init_producer_id,
            ApiKey.ADD_PARTITIONS_TO_TXN: self.add_partitions,
            ApiKey.ADD_OFFSETS_TO_TXN: self.add_offsets,
            ApiKey.END_TXN: self.end,
            ApiKey.DESCRIBE_TRANSACTIONS: self.describe,
            ApiKey.LIST_TRANSACTIONS: self.list_transactions,
        }

    async def init_producer_id(self, header: RequestHeader, request: Any) -> Fields:
        """Return a producer id and epoch. An idempotent producer without a transactional id always gets a new id."""
        try:
            await self._wait_for_ids()
            if request.transactional_id is None:
                producer_id, epoch = self._fresh_id(), 0
            else:
                producer_id, epoch = await self._init(request)
        except DiskFull:
            return {"error_code": ErrorCode.KAFKA_STORAGE_ERROR, "producer_id": -1, "producer_epoch": -1}
        except TransactionError as error:
            return {"error_code": _code(header, error), "producer_id": -1, "producer_epoch": -1}
        return {"error_code": ErrorCode.NONE, "producer_id": producer_id, "producer_epoch": epoch}

    async def _init(self, request: Any) -> tuple[int, int]:
        _check_id(request.transactional_id)
        timeout_ms = round(request.transaction_timeout.total_seconds() * 1000)
        if not 0 < timeout_ms <= self._transactions.limits.max_timeout_ms:
            reason = f"timeout of {timeout_ms} ms must be positive and at most transaction.max.timeout.ms"
            raise TransactionError(ErrorCode.INVALID_TRANSACTION_TIMEOUT, reason)
        producer = Producer(getattr(request, "producer_id", -1), getattr(request, "producer_epoch", -1))
        if (producer.id < 0) is not (producer.epoch < 0):
            raise TransactionError(ErrorCode.INVALID_REQUEST, "producer id and epoch must both be set or both be unset")
        resuming = None if producer.id < 0 else producer
        return await self._transactions.init(request.transactional_id, timeout_ms, resuming)

    async def add_partitions(self, header: RequestHeader, request: Any) -> Fields:
        if header.version < _BATCHED_VERSION:
            producer = Producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
            requested = _partitions_of(request.v3_and_below_topics)
            errors = await self._add(header, request.v3_and_below_transactional_id, producer, requested, version=0)
            return {"results_by_topic_v3_and_below": _by_topic(errors)}
        results = [
            {
                "transactional_id": entry.transactional_id,
                "topic_results": _by_topic(await self._add_or_verify(header, entry)),
            }
            for entry in request.transactions
        ]
        return {"error_code": ErrorCode.NONE, "results_by_transaction": results}

    async def _add_or_verify(self, header: RequestHeader, entry: Any) -> Errors:
        requested, producer = _partitions_of(entry.topics), Producer(entry.producer_id, entry.producer_epoch)
        if not entry.verify_only:
            return await self._add(header, entry.transactional_id, producer, requested, version=TV2)
        query = VerificationQuery(entry.transactional_id, producer.id, producer.epoch, requested)
        errors = await self._transactions.verify(query, add=False)
        return {tp: errors.get(tp, ErrorCode.NONE) for tp in requested}

    async def _add(
        self,
        header: RequestHeader,
        transactional_id: str,
        producer: Producer,
        requested: list[TopicPartition],
        *,
        version: int,
    ) -> Errors:
        """Add all of the *requested* partitions or none of them."""
        invalid = {tp: code for tp in requested if (code := self._check_partition(tp)) is not None}
        if invalid:
            return {tp: invalid.get(tp, ErrorCode.OPERATION_NOT_ATTEMPTED) for tp in requested}
        try:
            _check_id(transactional_id)
            await self._transactions.add(transactional_id, producer, requested, version=version)
        except TransactionError as error:
            return dict.fromkeys(requested, _code(header, error))
        return dict.fromkeys(requested, ErrorCode.NONE)

    def _check_partition(self, tp: TopicPartition) -> ErrorCode | None:
        if is_internal(tp.topic):  # offsets are added with AddOffsetsToTxn or TxnOffsetCommit
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        topic_id = self._topics.topic_id(tp.topic, tp.partition)
        if topic_id == NO_ID:
            return ErrorCode.POLICY_VIOLATION  # the topic is read-only
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if topic_id is None else None

    async def add_offsets(self, header: RequestHeader, request: Any) -> Fields:
        """Add the group's partition of `__consumer_offsets` to the transaction."""
        try:
            _check_id(request.transactional_id)
            offsets = TopicPartition(OFFSETS_TOPIC, partition_of(request.group_id, await self._offsets_partitions()))
            producer = Producer(request.producer_id, request.producer_epoch)
            await self._transactions.add(request.transactional_id, producer, [offsets], version=0)
        except TransactionError as error:
            return {"error_code": _code(header, error)}
        except TierdError, OSError:  # the topic cannot be created now
            return {"error_code": ErrorCode.COORDINATOR_NOT_AVAILABLE}
        return {"error_code": ErrorCode.NONE}

    async def end(self, header: RequestHeader, request: Any) -> Fields:
        """Handle EndTxn. Respond once the commit or abort is durable. The markers may be written later."""
        version = TV2 if header.version >= _TV2_VERSION else 0
        producer = Producer(request.producer_id, request.producer_epoch)
        try:
            _check_id(request.transactional_id)
            producer_id, epoch = await self._transactions.end(
                request.transactional_id, producer, commit=request.committed, version=version
            )
        except TransactionError as error:
            return {"error_code": _code(header, error), "producer_id": -1, "producer_epoch": -1}
        return {"error_code": ErrorCode.NONE, "producer_id": producer_id, "producer_epoch": epoch}

    async def describe(self, header: RequestHeader, request: Any) -> Fields:
        names = iter_yielding(dict.fromkeys(request.transactional_ids), _YIELD_EVERY)
        return {"transaction_states": [await self._describe_one(name) async for name in names]}

    async def _describe_one(self, transactional_id: str) -> Fields:
        try:
            txn = await self._transactions.describe(transactional_id) if transactional_id else None
            error = ErrorCode.TRANSACTIONAL_ID_NOT_FOUND if transactional_id else ErrorCode.INVALID_REQUEST
        except TransactionError as failure:
            txn, error = None, failure.code
        if txn is None:
            return {"transactional_id": transactional_id, "error_code": error}
        topics = group_by_topic((tp.topic, tp.partition) for tp in txn.partitions)
        return {
            "transactional_id": transactional_id,
            "error_code": ErrorCode.NONE,
            "transaction_state": _STATE_NAMES[txn.state],
            "transaction_timeout": txn.timeout_ms,
            "transaction_start_time": _start_time_ms(txn),
            "producer_id": txn.producer_id,
            "producer_epoch": txn.producer_epoch,
            "topics": [{"topic": name, "partitions": numbers} for name, numbers in topics.items()],
        }

    async def list_transactions(self, header: RequestHeader, request: Any) -> Fields:
        regex = getattr(request, "transactional_id_pattern", None)
        try:
            pattern = Pattern(regex) if regex else None
            transactions = await self._transactions.list_all()
        except InvalidPattern:
            return {"error_code": ErrorCode.INVALID_REGULAR_EXPRESSION}
        except TransactionError as error:
            return {"error_code": error.code}
        matches = self._filter(request, transactions)
        if pattern is not None:
            candidates = iter_yielding(matches.items(), _YIELD_EVERY)
            matches = {name: txn async for name, txn in candidates if pattern.matches(name)}
        return {
            "error_code": ErrorCode.NONE,
            "unknown_state_filters": sorted(frozenset(request.state_filters) - _KNOWN_STATES),
            "transaction_states": [
                {"transactional_id": name, "producer_id": txn.producer_id, "transaction_state": _STATE_NAMES[txn.state]}
                for name, txn in matches.items()
            ],
        }

    def _filter(self, request: Any, transactions: dict[str, TransactionMetadata]) -> dict[str, TransactionMetadata]:
        states, ids = frozenset(request.state_filters), frozenset(request.producer_id_filters)
        longer_than_ms = getattr(request, "duration_filter", -1)
        now_ms = self._transactions.wall_ms()

        def is_selected(txn: TransactionMetadata) -> bool:
            # An id without a start time passes every duration filter, as in Kafka.
            long_enough = longer_than_ms < 0 or now_ms - _start_time_ms(txn) > longer_than_ms
            right_state = not states or _STATE_NAMES[txn.state] in states
            return long_enough and right_state and (not ids or txn.producer_id in ids)

        return {name: txn for name, txn in transactions.items() if is_selected(txn)}


def _check_id(transactional_id: str) -> None:
    if not transactional_id:
        raise TransactionError(ErrorCode.INVALID_REQUEST, "the transactional id is empty")


def _code(header: RequestHeader, error: TransactionError) -> ErrorCode:
    api = ApiKey(header.api_key)
    fields = {"api": api.name, "client": header.client_id, "code": error.code.name, "why": str(error)}
    log.debug("transaction request rejected", extra=fields)
    return translate_error(error.code, api, header.version)


def _partitions_of(topics: Iterable[Any]) -> list[TopicPartition]:
    return [TopicPartition(topic.name, number) for topic in topics for number in topic.partitions]


def _by_topic(errors: Errors) -> list[Fields]:
    rows: defaultdict[str, list[Fields]] = defaultdict(list)
    for tp, code in errors.items():
        rows[tp.topic].append({"partition_index": tp.partition, "partition_error_code": code})
    return [{"name": topic, "results_by_partition": partitions} for topic, partitions in rows.items()]


def _start_time_ms(txn: TransactionMetadata) -> int:
    return -1 if txn.started_ms is None else txn.started_ms


# --- Translates the transaction coordinator's error codes for each API version, as Kafka does.
# Older clients do not know some codes, misinterpret them, or give up when they should retry.
_ALL: Final = 1 << 15
"""A version limit that includes every version."""
_Rule = tuple[ErrorCode, int, ErrorCode]
"""(original code, version below which the rule applies, replacement). The first matching rule is used."""


def _fenced(below: int) -> _Rule:
    return ErrorCode.PRODUCER_FENCED, below, ErrorCode.INVALID_PRODUCER_EPOCH


_RULES: Final[Mapping[ApiKey, tuple[_Rule, ...]]] = {
    ApiKey.INIT_PRODUCER_ID: (_fenced(4),),
    ApiKey.ADD_PARTITIONS_TO_TXN: (_fenced(2),),
    ApiKey.ADD_OFFSETS_TO_TXN: (_fenced(2),),
    ApiKey.END_TXN: (_fenced(2),),
    ApiKey.PRODUCE: (
        _fenced(_ALL),
        (ErrorCode.TRANSACTION_ABORTABLE, 11, ErrorCode.INVALID_TXN_STATE),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 12, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, _ALL, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.COORDINATOR_NOT_AVAILABLE, _ALL, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.NOT_COORDINATOR, _ALL, ErrorCode.NOT_ENOUGH_REPLICAS),
    ),
    ApiKey.TXN_OFFSET_COMMIT: (
        _fenced(_ALL),
        (ErrorCode.TRANSACTION_ABORTABLE, 4, ErrorCode.INVALID_TXN_STATE),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 2, ErrorCode.COORDINATOR_NOT_AVAILABLE),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 5, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS),
        (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, 2, ErrorCode.COORDINATOR_NOT_AVAILABLE),
    ),
}


def translate_error(code: ErrorCode, api: ApiKey, version: int) -> ErrorCode:
    """Return the code that a client of this API version receives for *code*."""
    rules = _RULES.get(api, ())
    return next((replacement for original, below, replacement in rules if code is original and version < below), code)


# --- Handlers for DescribeProducers and WriteTxnMarkers, which tools use to find and abort hanging transactions.
_PARTITIONS_PER_YIELD = 10
"""Low, because a partition can have very many producers."""
_BUMPS_EPOCH_FROM = 2
"""From this transaction version on, every commit or abort bumps the producer epoch."""


class HangingTransactionHandlers:
    def __init__(self, partitions: PartitionManager, markers: MarkerWriter) -> None:
        self._partitions = partitions
        self._markers = markers

    def table(self) -> dict[ApiKey, Handler]:
        return {ApiKey.WRITE_TXN_MARKERS: self.write_markers, ApiKey.DESCRIBE_PRODUCERS: self.describe_producers}

    async def write_markers(self, header: RequestHeader, request: Any) -> Fields:
        """Write the commit or abort markers that an admin client requests."""
        return {"markers": [await self._write(marker) for marker in request.markers]}

    async def _write(self, marker: Any) -> Fields:
        partitions = [TopicPartition(topic.name, index) for topic in marker.topics for index in topic.partition_indexes]
        end = Marker(
            marker.producer_id,
            marker.producer_epoch,
            marker.coordinator_epoch,
            marker.transaction_result,
            epoch_bumped=getattr(marker, "transaction_version", 0) >= _BUMPS_EPOCH_FROM,
        )
        codes = await self._markers.write(end, partitions)
        topics = [
            {
                "name": topic.name,
                "partitions": [
                    {"partition_index": index, "error_code": codes[TopicPartition(topic.name, index)]}
                    for index in topic.partition_indexes
                ],
            }
            for topic in marker.topics
        ]
        return {"producer_id": marker.producer_id, "topics": topics}

    async def describe_producers(self, header: RequestHeader, request: Any) -> Fields:
        """List the active producers of partitions. A partition that is requested more than once is returned once."""
        topics = []
        for topic in request.topics:
            indexes = iter_yielding(dict.fromkeys(topic.partition_indexes), _PARTITIONS_PER_YIELD)
            topics.append({"name": topic.name, "partitions": [self._describe(topic.name, n) async for n in indexes]})
        return {"topics": topics}

    def _describe(self, topic: str, index: int) -> Fields:
        if (reason := find_name_error(topic)) is not None:
            return _row(index, ErrorCode.INVALID_TOPIC_EXCEPTION, reason)
        partition = self._partitions.serving(topic, index)
        if partition is None:
            return _row(index, self._partitions.missing_error(topic, index))
        return _row(index, ErrorCode.NONE, None, map(_producer_row, partition.log.producers))


def _row(index: int, error: ErrorCode, message: str | None = None, producers: Iterable[Fields] = ()) -> Fields:
    return {
        "partition_index": index,
        "error_code": error,
        "error_message": message,
        "active_producers": list(producers),
    }


def _producer_row(producer: ProducerEntry) -> Fields:
    return {
        "producer_id": producer.producer_id,
        "producer_epoch": producer.epoch,
        "last_sequence": _or_minus_one(producer.last_sequence),
        "last_timestamp": producer.timestamp_ms,
        "coordinator_epoch": _or_minus_one(producer.coordinator_epoch),
        "current_txn_start_offset": _or_minus_one(producer.txn_first_offset),
    }


def _or_minus_one(value: int | None) -> int:
    return -1 if value is None else value
