"""Checks that the transactional batches of a Produce request belong to an ongoing transaction (KIP-890).

As in Kafka, the coordinator is consulted only for a transaction's first batch in each partition. Nothing is awaited
between the check and the append, so a marker cannot be written in between.
"""

import struct
from collections.abc import Iterator, Mapping

from tierd.base.ids import TopicPartition
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.transactions.error_translation import translate_error
from tierd.broker.transactions.ports import TransactionVerifier, VerificationQuery
from tierd.storage.format.batch_header import ATTRIBUTES_AT, HEADER_BYTES, TRANSACTIONAL
from tierd.storage.log.log import Log
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.produce import ProduceRequest

_ADDS_PARTITIONS_FROM = 12
_PRODUCER = struct.Struct(">qhi")  # id, epoch, base sequence
_PRODUCER_AT = 43

PartitionErrors = Mapping[TopicPartition, ErrorCode]


class TransactionCheck:
    """Verifies with the coordinator that transactional batches belong to an open transaction.

    Event loop thread only.
    """

    def __init__(self, partitions: PartitionManager, verifier: TransactionVerifier) -> None:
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
