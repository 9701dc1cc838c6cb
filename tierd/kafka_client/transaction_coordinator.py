"""The requests of one transactional id to its coordinator, in the protocol of KIP-98."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Final, NamedTuple

from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode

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
