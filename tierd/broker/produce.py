"""The Produce handler: appends one batch per partition on the event loop.

The response waits for the durability that the topic's settings require, while the connection's next requests are
appended. They are held back only by a transaction check or the validation of a large batch.
"""

import asyncio
import logging
import struct
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, Final

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.futures import shield
from tierd.base.ids import TopicPartition
from tierd.broker.common.counters import Counters
from tierd.broker.common.error_codes import error_code_for, produce_error_row
from tierd.broker.common.ports import BatchValidator
from tierd.broker.maintenance.group_commit import GroupCommitter, find_commit_error
from tierd.broker.network.connection import CloseQuietly, Connection, HandlerResult
from tierd.broker.partitions.bucket_commit import BucketCommitter
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.security.authorizer import Authorizer
from tierd.broker.security.cluster_checks import denied_partitions, may_write, without_denied
from tierd.broker.transactions.coordinator import TransactionCoordinator
from tierd.broker.transactions.handlers import translate_error
from tierd.broker.transactions.ports import VerificationQuery
from tierd.protocol.codes import PRODUCE_SERVED_FROM, ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader, TopicKey, parse_request_header
from tierd.protocol.produce import (
    PartitionProduced,
    ProduceRequest,
    ProduceTemplateCache,
    decode_produce,
    encode_produce_response,
    has_duplicate_partitions,
    key_by_topic_id,
)
from tierd.storage.errors import AppendRefused, OutOfOrderSequence, TransactionRefused
from tierd.storage.format.batch_header import ATTRIBUTES_AT, HEADER_BYTES, TRANSACTIONAL, BatchHeader
from tierd.storage.log.batch_validation import (
    RecordChecks,
    RecordValidator,
    ValidationDeferred,
    ValidationResult,
    validate_batch_bytes,
    validate_records_inline,
)
from tierd.storage.log.log import Log

log = logging.getLogger(__name__)

TopicResponses = Sequence[tuple[TopicKey, list[PartitionProduced]]]
PendingRow = tuple[PartitionProduced, Partition, int]
"""A response entry, its partition, and the offset up to which that must be durable, or confirmed in the bucket."""
DeferredResult = tuple[PartitionProduced, "ProduceContext | None"]
"""The response entry of a deferred append, and what it still waits for."""

_ACKS_ALL = -1
_TIMEOUT_SHARE = 0.9
"""Java's producer disconnects after the timeout that it sends, so the wait for the bucket ends a little earlier."""


class ProduceContext:
    """The parameters of one Produce request and what its response waits for. Created per request, on the hot path."""

    __slots__ = ("acks", "deferred", "now_ms", "pending_commits", "pending_uploads", "transactional_id", "version")

    def __init__(self, version: int, acks: int, transactional_id: str | None, now_ms: int) -> None:
        self.version = version
        self.acks = acks
        self.transactional_id = transactional_id
        self.now_ms = now_ms
        """Wall clock."""
        self.pending_commits: list[PendingRow] = []
        self.pending_uploads: list[PendingRow] = []
        self.deferred: Sequence[tuple[PartitionProduced, asyncio.Future[DeferredResult]]] = ()
        """Placeholder entries, with the deferred appends that will replace them."""

    @property
    def fork(self) -> ProduceContext:
        """A copy for a deferred append, which collects its own pending rows."""
        return ProduceContext(self.version, self.acks, self.transactional_id, self.now_ms)

    def add_deferred(self, row: PartitionProduced, result: asyncio.Future[DeferredResult]) -> None:
        self.deferred = [*self.deferred, (row, result)]

    async def respond_when_done(
        self,
        correlation_id: int,
        topics: TopicResponses,
        connection: Connection,
        commits: GroupCommitter,
        bucket: BucketCommitter | None,
        timeout_ms: int,
    ) -> bytes | None:
        """Respond after all appends, commits and uploads. A batch for which one of them failed gets an error entry."""
        final: dict[int, PartitionProduced] = {}
        for row, future in self.deferred:
            try:
                final[id(row)], forked = await future
                if forked is not None:
                    self.pending_commits += [(row, partition, end) for _, partition, end in forked.pending_commits]
                    self.pending_uploads += [(row, partition, end) for _, partition, end in forked.pending_uploads]
            except (TierdError, OSError) as error:
                final[id(row)] = PartitionProduced(row.partition, error_code_for(error), message=str(error))
        if self.deferred and (self.pending_commits or self.pending_uploads):
            connection.pipeline_request(_count_rows(topics))  # Other requests were pipelined right after their appends.
        await commits.wait_for([(partition, end) for _, partition, end in self.pending_commits])
        if self.pending_uploads:
            assert bucket is not None
            final |= await _wait_for_uploads(bucket, self.pending_uploads, timeout_ms)
        for row, partition, end in self.pending_commits:
            if (failure := find_commit_error(partition, end)) is not None:
                final[id(row)] = PartitionProduced(row.partition, error_code_for(failure), message=str(failure))
        if final:
            topics = [(name, [final.get(id(row), row) for row in rows]) for name, rows in topics]
        return self.respond(correlation_id, topics)

    def respond(self, correlation_id: int, topics: TopicResponses) -> bytes | None:
        """Encode the response. With acks=0, return None, or raise CloseQuietly on failure."""
        if self.acks == 0:
            if any(row.error for _, rows in topics for row in rows):
                raise CloseQuietly
            return None
        return encode_produce_response(correlation_id, self.version, topics)


_ATTRIBUTES_AT = 22  # second byte of the batch's attributes
_CODEC_BITS = 0x07
_ZSTD = 4
_ZSTD_FROM = 7
_ACKS = (-1, 0, 1)
_WIDE_REQUEST_ROWS = 256
"""Java's producer has memory for 2,048 batches by default, and up to five requests in flight. A request with more rows
than this shares no commit with the next one, whose appends would delay its response far longer than the flush does."""

_ERROR_MESSAGES = {
    ErrorCode.INVALID_TXN_STATE: "Partition was not added to the transaction",
    ErrorCode.TRANSACTION_ABORTABLE: "Partition was not added to the transaction",
    ErrorCode.NOT_ENOUGH_REPLICAS: "the transaction coordinator is not available",
    ErrorCode.INVALID_PRODUCER_ID_MAPPING: "the producer id is not the current one of this transactional id",
}


class ProduceHandler:
    """Handles Produce requests. Event loop thread only."""

    def __init__(
        self,
        partitions: PartitionManager,
        clock: Clock,
        counters: Counters,
        commits: GroupCommitter,
        deferred_appends: DeferredAppendQueue[DeferredResult],
        *,
        verifier: TransactionCoordinator,
        appended: Callable[[Partition], None],
        authorizer: Authorizer | None = None,
        is_mirror: bool = False,
        bucket: BucketCommitter | None = None,
    ) -> None:
        self._bucket = bucket
        self._refusal = "a mirror is read-only; produce to its source" if is_mirror else None
        self._authorizer = authorizer
        self._partitions = partitions
        self._clock = clock
        self._counters = counters
        self._appended = appended
        self._commits = commits
        self._txn_check = TransactionCheck(partitions, verifier)
        self._deferred_appends = deferred_appends

    def __call__(
        self,
        header: RequestHeader,
        frame: memoryview,
        position: int,
        templates: ProduceTemplateCache,
        connection: Connection,
    ) -> HandlerResult:
        """Append the batches and respond. With acks=0, return None, or raise CloseQuietly on failure."""
        request = decode_produce(frame, position, header.version, self._partitions.names)
        templates.learn(frame, header, request)
        denied = {} if self._authorizer is None else denied_partitions(self._authorizer.for_request(header), request)
        if request.transactional_id is None:
            return self._append_all(header, request, denied, connection)
        query, errors = self._txn_check.prepare(without_denied(request, denied), header.version)
        if denied:
            errors = {**errors, **denied}
        if query is None:
            return self._append_all(header, request, errors, connection)
        connection.hold_frame()
        return self._verify_and_append(header, request, query, errors, connection)

    async def _verify_and_append(
        self,
        header: RequestHeader,
        request: ProduceRequest,
        query: VerificationQuery,
        errors: PartitionErrors,
        connection: Connection,
    ) -> bytes | None:
        found = await self._txn_check.verify(query, header.version)
        response = self._append_all(header, request, {**errors, **found}, connection)
        del request  # It would keep the receive buffer in memory while the response waits.
        return response if response is None or isinstance(response, bytes) else await response

    def _append_all(
        self, header: RequestHeader, request: ProduceRequest, errors: PartitionErrors, connection: Connection
    ) -> bytes | Coroutine[Any, Any, bytes | None] | None:
        context = ProduceContext(header.version, request.acks, request.transactional_id, self._clock.now_ms())
        request_error = self._request_error(context)
        if request_error is None and has_duplicate_partitions(request):
            request_error = ErrorCode.INVALID_REQUEST  # Otherwise a dropped duplicate could appear acknowledged.
        topics: list[tuple[str, list[PartitionProduced]]] = []
        for name, batches in request.topics:
            rows = []
            deleted = request.ids is not None and self._partitions.names.get(request.ids[name]) != name
            for index, records in batches:
                if request_error is not None:
                    row = PartitionProduced(index, request_error)
                elif deleted:  # Deleted during the transaction check; the name may now belong to another topic.
                    row = PartitionProduced(index, ErrorCode.UNKNOWN_TOPIC_ID)
                elif errors and (error_code := errors.get(TopicPartition(name, index))) is not None:
                    row = PartitionProduced(index, error_code, message=_ERROR_MESSAGES.get(error_code))
                else:
                    row = self._append(context, name, index, records)
                rows.append(row)
            topics.append((name, rows))
        responses = topics if request.ids is None else key_by_topic_id(request, topics)
        return self._respond(context, header.correlation_id, responses, connection, request.timeout_ms)

    def _respond(
        self,
        context: ProduceContext,
        correlation_id: int,
        responses: TopicResponses,
        connection: Connection,
        timeout_ms: int,
    ) -> bytes | Coroutine[Any, Any, bytes | None] | None:
        rows = _count_rows(responses)
        if is_wide := rows > _WIDE_REQUEST_ROWS:
            connection.limit_read_ahead()
        if context.pending_commits or context.deferred or context.pending_uploads:
            if not context.deferred and (context.pending_uploads or not is_wide):
                connection.pipeline_request(rows)
            return context.respond_when_done(
                correlation_id, responses, connection, self._commits, self._bucket, timeout_ms
            )
        return context.respond(correlation_id, responses)

    def try_fast_path(
        self, frame: memoryview, templates: ProduceTemplateCache, connection: Connection
    ) -> bytes | Coroutine[Any, Any, bytes | None] | None:
        """Handle a request with a layout that this connection has used before; None if it needs the normal path."""
        found = templates.match(frame)
        if found is None:
            return None
        template, records = found
        topic, name = template.topic, template.transactional_id
        if template.topic_id is not None and self._partitions.names.get(template.topic_id) != topic:
            return None
        if self._authorizer is not None and not may_write(self._authorizer.permissions(connection.session), template):
            return None
        if name is not None and not self._txn_check.is_in_open_transaction(topic, template.partition, records):
            return None
        context = ProduceContext(frame[3], template.acks, name, self._clock.now_ms())
        row = self._append(context, topic, template.partition, records)
        must_wait = context.pending_commits or context.pending_uploads
        if row.error or row.base_offset is None or row.log_start is None or must_wait:
            header, _ = parse_request_header(frame)
            responses = [(template.topic_id or topic, [row])]
            return self._respond(context, header.correlation_id, responses, connection, template.timeout_ms)
        return template.answer(frame, row.base_offset, row.log_append_time_ms, row.log_start)

    def _request_error(self, context: ProduceContext) -> ErrorCode | None:
        if context.version < PRODUCE_SERVED_FROM:
            return ErrorCode.UNSUPPORTED_VERSION
        if context.acks not in _ACKS:
            return ErrorCode.INVALID_REQUIRED_ACKS
        return None

    def _append(self, context: ProduceContext, topic: str, index: int, records: memoryview | None) -> PartitionProduced:
        partition = self._partitions.serving(topic, index)
        if partition is None:
            return PartitionProduced(index, self._partitions.missing_error(topic, index))
        if partition.archived or self._refusal:
            # Clients do not retry this error, so their writes to other topics continue.
            reason = self._refusal or partition.log.read_only
            return PartitionProduced(index, ErrorCode.TOPIC_AUTHORIZATION_FAILED, message=reason)
        if partition.internal:
            return PartitionProduced(index, ErrorCode.INVALID_TOPIC_EXCEPTION, message="internal topics are read-only")
        if records is None:
            return PartitionProduced(index, ErrorCode.INVALID_RECORD, message="records are null")
        if context.version < _ZSTD_FROM and _codec(records) == _ZSTD:
            return PartitionProduced(index, ErrorCode.UNSUPPORTED_COMPRESSION_TYPE)
        if partition in self._deferred_appends.last:
            return self._defer(context, partition, records, None)
        try:
            return self._write(context, partition, records, validate_records_inline)
        except ValidationDeferred as error:
            return self._defer(context, partition, records, error.look)

    def _defer(
        self, context: ProduceContext, partition: Partition, records: memoryview, rules: RecordChecks | None
    ) -> PartitionProduced:
        """Queue the batch for a deferred append, and return a placeholder for its response entry."""
        topic, index = partition.name.topic, partition.name.partition

        async def append(batch: memoryview, validate: RecordValidator) -> DeferredResult:
            if context.transactional_id is not None:
                # The transaction may have ended meanwhile. Nothing is awaited between this check and the append.
                error_code = await self._txn_check.check_batch(
                    context.transactional_id, topic, index, batch, context.version
                )
                if error_code is not None:
                    return PartitionProduced(index, error_code, message=_ERROR_MESSAGES.get(error_code)), None
            if self._partitions.serving(topic, index) is not partition:
                return PartitionProduced(index, self._partitions.missing_error(topic, index)), None
            forked = context.fork
            row = self._write(forked, partition, batch, validate)
            return row, forked

        try:
            deferred = self._deferred_appends.put(partition, records, rules, append)
        except AppendQueueFull as error:
            return PartitionProduced(index, ErrorCode.KAFKA_STORAGE_ERROR, message=str(error))
        row = PartitionProduced(index)
        context.add_deferred(row, deferred)
        return row

    def _write(
        self, context: ProduceContext, partition: Partition, records: memoryview, validate: RecordValidator
    ) -> PartitionProduced:
        """Append the batch immediately and return the partition's response entry.

        ValidationDeferred propagates; other errors become error entries.
        """
        local_log, index, transactional = partition.log, partition.id.partition, context.transactional_id is not None
        if local_log.waits_for_bucket and (refusal := self._check_bucket(context, partition)) is not None:
            return refusal
        try:
            done = local_log.append(records, now_ms=context.now_ms, in_transaction=transactional, looking=validate)
        except ValidationDeferred:
            raise
        except TransactionRefused as error:
            # As in Kafka, a transactional batch without a transactional id is an authorization failure.
            code = ErrorCode.INVALID_RECORD if transactional else ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
            return PartitionProduced(index, code, message=str(error))
        except AppendRefused as error:
            if type(error) is OutOfOrderSequence and self._partitions.note_client_ahead(partition):
                return PartitionProduced(index, ErrorCode.NOT_LEADER_OR_FOLLOWER)
            return produce_error_row(index, error, local_log.log_start)
        except (TierdError, OSError) as error:
            code = self._partitions.handle_error(partition, error, "append failed")
            return PartitionProduced(index, code, message=str(error))
        self._counters.produced_bytes += len(records)
        self._appended(partition)
        row = PartitionProduced(index, 0, done.first_offset, done.log_append_time_ms, local_log.log_start)
        if local_log.commits and local_log.commit_due:
            self._commits.request(partition)
            if context.acks == _ACKS_ALL or (context.acks and local_log.settings.flush_messages is not None):
                context.pending_commits.append((row, partition, done.next_offset))
        if local_log.waits_for_bucket:
            self._request_upload(context, row, partition, done.next_offset)
        return row

    def _check_bucket(self, context: ProduceContext, partition: Partition) -> PartitionProduced | None:
        """Return an error entry if the partition cannot provide `tierd.acks.durability=bucket` now."""
        index = partition.id.partition
        conflict = self._partitions.defaults.find_durability_conflict(partition.log.settings)
        if conflict is not None or self._bucket is None:
            return PartitionProduced(index, ErrorCode.POLICY_VIOLATION, message=conflict)
        if context.acks == _ACKS_ALL and (outage := self._bucket.find_outage(partition)) is not None:
            return PartitionProduced(index, ErrorCode.NOT_ENOUGH_REPLICAS, message=outage)
        return None

    def _request_upload(self, context: ProduceContext, row: PartitionProduced, partition: Partition, end: int) -> None:
        """Consumers wait for the upload in any case. A duplicate waits like its original."""
        assert self._bucket is not None
        must_wait = context.acks == _ACKS_ALL and partition.log.confirmed_end < end
        self._bucket.request(partition, is_required=must_wait and not self._bucket.is_behind(partition))
        if must_wait:
            context.pending_uploads.append((row, partition, end))


async def _wait_for_uploads(
    bucket: BucketCommitter, uploads: Sequence[PendingRow], timeout_ms: int
) -> dict[int, PartitionProduced]:
    """Return error entries for the uploads that are not confirmed, by the `id` of the entry that each replaces."""
    ends = {partition: end for _, partition, end in uploads}
    failures = await bucket.wait(ends, _TIMEOUT_SHARE * timeout_ms / 1000)
    return {
        id(row): PartitionProduced(row.partition, failure.code, message=str(failure))
        for row, partition, _ in uploads
        if (failure := failures.get(partition)) is not None
    }


def _count_rows(topics: TopicResponses) -> int:
    return sum(len(rows) for _, rows in topics)


def _codec(records: memoryview) -> int | None:
    return records[_ATTRIBUTES_AT] & _CODEC_BITS if len(records) > _ATTRIBUTES_AT else None


# --- Checks that the transactional batches of a Produce request belong to an ongoing transaction (KIP-890).
# As in Kafka, the coordinator is consulted only for a transaction's first batch in each partition. Nothing is awaited
# between the check and the append, so a marker cannot be written in between.
_ADDS_PARTITIONS_FROM = 12
_PRODUCER = struct.Struct(">qhi")  # id, epoch, base sequence
_PRODUCER_AT = 43

PartitionErrors = Mapping[TopicPartition, ErrorCode]


class TransactionCheck:
    """Verifies with the coordinator that transactional batches belong to an open transaction.

    Event loop thread only.
    """

    def __init__(self, partitions: PartitionManager, verifier: TransactionCoordinator) -> None:
        self._partitions = partitions
        self._verifier = verifier

    def prepare(self, request: ProduceRequest, version: int) -> tuple[VerificationQuery | None, PartitionErrors]:
        """Return the query for the coordinator, if one is needed, and the errors that are known without it."""
        assert request.transactional_id is not None
        producers: set[tuple[int, int]] = set()
        to_verify: list[TopicPartition] = []
        errors: dict[TopicPartition, ErrorCode] = {}
        for name, log, (producer_id, epoch, sequence) in self._transactional(request):
            producers.add((producer_id, epoch))
            if self._partitions.serving(name.topic, name.partition) is None:
                errors[name] = self._partitions.missing_error(name.topic, name.partition)
            elif log.in_transaction(producer_id, epoch):
                continue
            elif version >= _ADDS_PARTITIONS_FROM and sequence and not log.knows_producer(producer_id):
                # The epoch began with this transaction, so a nonzero sequence means that a batch is missing.
                errors[name] = ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
            else:
                to_verify.append(name)
        if len(producers) > 1:
            names = (name for name, _, _ in self._transactional(request))
            return None, dict.fromkeys(names, ErrorCode.INVALID_PRODUCER_ID_MAPPING)
        if not to_verify:
            return None, errors
        query = VerificationQuery(request.transactional_id, *producers.pop(), tuple(to_verify))
        return None if self._verifier.covers(query) else query, errors

    def is_in_open_transaction(self, topic: str, index: int, batch: memoryview) -> bool:
        """Return whether the partition already knows the batch's transaction, so that no check is needed."""
        partition = self._partitions.get(topic, index)
        if partition is None or len(batch) < HEADER_BYTES or not batch[ATTRIBUTES_AT + 1] & TRANSACTIONAL:
            return False
        producer_id, epoch, _ = _PRODUCER.unpack_from(batch, _PRODUCER_AT)
        return partition.log.in_transaction(producer_id, epoch)

    async def verify(self, query: VerificationQuery, version: int) -> PartitionErrors:
        """Return the partitions that must be rejected. The others may be appended to until the next await."""
        found = await self._verifier.verify(query, add=version >= _ADDS_PARTITIONS_FROM)
        return {name: translate_error(error, ApiKey.PRODUCE, version) for name, error in found.items()}

    async def check_batch(
        self, transactional_id: str, topic: str, index: int, batch: memoryview, version: int
    ) -> ErrorCode | None:
        """Return the error code for one batch, or None if it may be appended before the next await."""
        request = ProduceRequest(transactional_id, 0, 0, [(topic, [(index, batch)])])
        query, errors = self.prepare(request, version)
        if query is not None:
            errors = {**errors, **await self.verify(query, version)}
        return errors.get(TopicPartition(topic, index))

    def _transactional(self, request: ProduceRequest) -> Iterator[tuple[TopicPartition, Log, tuple[int, int, int]]]:
        """Yield the partition, log and (producer id, epoch, sequence) of each transactional batch."""
        for topic, batches in request.topics:
            for index, records in batches:
                if records is None or len(records) < HEADER_BYTES or not records[ATTRIBUTES_AT + 1] & TRANSACTIONAL:
                    continue
                partition = self._partitions.get(topic, index)
                producer = _PRODUCER.unpack_from(records, _PRODUCER_AT)
                if partition is not None and producer[0] >= 0 and partition.log.read_only is None:
                    yield TopicPartition(topic, index), partition.log, producer


# --- Validates large batches off the event loop, and appends them in arrival order.
# While a batch is being validated, later batches for its partition queue behind it. A received batch is appended even
# if its client has disconnected, which an acks=0 producer may do immediately.
MAX_QUEUED_BYTES: Final = 64 * 1024 * 1024
"""Total size of the queued batches. A single batch may exceed it."""

type Append[_Result] = Callable[[memoryview, RecordValidator], Coroutine[Any, Any, _Result]]
"""Appends a batch with the given record validator. If it raises ValidationDeferred, it is called again."""


class AppendQueueFull(TierdError):
    """The queue is at its size limit. The producer can retry."""


class ThreadValidator:
    """Validates batches in a thread. It needs no worker process, but competes with the event loop for the GIL."""

    async def validate(self, batch: memoryview, rules: RecordChecks) -> ValidationResult:
        return await asyncio.to_thread(validate_batch_bytes, batch, rules)

    async def close(self) -> None:
        """Nothing to close."""


class DeferredAppendQueue[Result]:
    """Queues batches that await validation, and appends each partition's in arrival order. Event loop thread only."""

    def __init__(self, validator: BatchValidator) -> None:
        self._validator = validator
        self.last: dict[Partition, asyncio.Task[Result]] = {}
        """The last queued batch of each partition that has any. New batches must wait for it."""
        self._tasks: set[asyncio.Task[Result]] = set()
        self._queued_bytes = 0

    def put(
        self, partition: Partition, batch: memoryview, rules: RecordChecks | None, append: Append[Result]
    ) -> asyncio.Future[Result]:
        """Queue a copy of *batch*: validate it against *rules*, if given, and *append* it after the earlier batches.

        Raise AppendQueueFull. The caller need not await the returned future.
        """
        if self._queued_bytes and self._queued_bytes + len(batch) > MAX_QUEUED_BYTES:
            raise AppendQueueFull(f"{self._queued_bytes} bytes of batches are waiting for validation; retry later")
        self._queued_bytes += len(batch)
        copy = memoryview(bytearray(batch))
        task = asyncio.create_task(self._run(copy, rules, self.last.get(partition), append))
        self.last[partition] = task
        self._tasks.add(task)
        task.add_done_callback(lambda done: self._on_done(partition, done, len(copy)))
        result = shield(task)
        result.add_done_callback(_report_unexpected)
        return result

    async def _run(
        self,
        batch: memoryview,
        rules: RecordChecks | None,
        previous: asyncio.Task[Result] | None,
        append: Append[Result],
    ) -> Result:
        validate: RecordValidator = validate_records_inline
        try:
            if rules is not None:
                validate = _cached_verdict(rules, await self._validator.validate(batch, rules))
        finally:
            if previous is not None:
                await asyncio.wait({previous})
        while True:
            try:
                return await append(batch, validate)
            except ValidationDeferred as error:  # It was queued only for ordering, or the settings have changed.
                validate = _cached_verdict(error.look, await self._validator.validate(batch, error.look))

    def _on_done(self, partition: Partition, task: asyncio.Task[Result], size_bytes: int) -> None:
        self._queued_bytes -= size_bytes
        self._tasks.discard(task)
        if self.last.get(partition) is task:
            del self.last[partition]

    async def close(self) -> None:
        """Wait until all queued batches are appended, then close the validator."""
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._validator.close()


def _report_unexpected[Result](result: asyncio.Future[Result]) -> None:
    """Report unexpected errors, even if the client has disconnected."""
    error = None if result.cancelled() else result.exception()
    if error is not None and not isinstance(error, (TierdError, OSError)):
        result.get_loop().call_exception_handler({"message": "an append failed", "exception": error})


def _cached_verdict(validated_rules: RecordChecks, verdict: ValidationResult) -> RecordValidator:
    def validate(batch: memoryview, header: BatchHeader, rules: RecordChecks) -> ValidationResult:
        if rules != validated_rules:
            raise ValidationDeferred(rules)
        return verdict

    return validate
