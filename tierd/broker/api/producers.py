"""Handlers for DescribeProducers and WriteTxnMarkers, which tools use to find and abort hanging transactions."""

from collections.abc import Iterable
from typing import Any

from tierd.base.ids import TopicPartition
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.transactions.marker_writer import MarkerWriter
from tierd.broker.transactions.ports import Marker
from tierd.config.topic_names import find_name_error
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

Fields = dict[str, object]

_PARTITIONS_PER_YIELD = 10
"""Low, because a partition can have very many producers."""
_BUMPS_EPOCH_FROM = 2
"""From this transaction version on, every commit or abort bumps the producer epoch."""


class WriteTxnMarkers:
    """Handles WriteTxnMarkers: writes the commit or abort markers that an admin client requests."""

    def __init__(self, markers: MarkerWriter) -> None:
        self._markers = markers

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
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


class DescribeProducers:
    """Lists the active producers of partitions. A partition that is requested more than once is returned once."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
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
