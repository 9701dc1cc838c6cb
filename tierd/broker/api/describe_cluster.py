"""Handlers for DescribeCluster, DescribeQuorum and DescribeTopicPartitions."""

from collections.abc import Collection
from typing import Any, Final

from tierd.broker.api.metadata import MetadataHandler
from tierd.broker.common.acl_operations import CLUSTER_OPERATIONS, OPERATIONS_OMITTED, TOPIC_OPERATIONS
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.partitions.manager import PartitionManager
from tierd.config.topic_names import find_name_error
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

Fields = dict[str, object]

_BROKERS, _CONTROLLERS = 1, 2
_METADATA: Final = "__cluster_metadata"
_TOPICS_PER_YIELD: Final = 200
_MAX_PARTITIONS: Final = 2_000
"""Per response, like Kafka's max.request.partition.size.limit. The client gets the rest through the cursor."""


class DescribeCluster:
    """Handles DescribeCluster. It reports a single broker that is also the controller."""

    def __init__(self, *, node_id: int, cluster_id: str, advertised: AdvertisedAddress) -> None:
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._advertised = advertised

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        endpoint_type = getattr(request, "endpoint_type", _BROKERS)
        if endpoint_type != _BROKERS:
            known = endpoint_type == _CONTROLLERS
            code = ErrorCode.MISMATCHED_ENDPOINT_TYPE if known else ErrorCode.UNSUPPORTED_ENDPOINT_TYPE
            return {"error_code": code, "error_message": f"Endpoint type {endpoint_type} is not served by a broker."}
        host, port = self._advertised(header.session.listener)
        broker = {"broker_id": self._node_id, "host": host, "port": port, "rack": None, "is_fenced": False}
        operations = CLUSTER_OPERATIONS if request.include_cluster_authorized_operations else OPERATIONS_OMITTED
        return {
            "error_code": ErrorCode.NONE,
            "endpoint_type": _BROKERS,
            "cluster_id": self._cluster_id,
            "controller_id": self._node_id,
            "brokers": [broker],
            "cluster_authorized_operations": operations,
        }


class DescribeQuorum:
    """Describes a one-node quorum, like Kafka in combined mode. There is no metadata log, so its offsets are 0."""

    def __init__(self, *, node_id: int, advertised: AdvertisedAddress) -> None:
        self._node_id = node_id
        self._advertised = advertised

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        requested = [(row.topic_name, [part.partition_index for part in row.partitions]) for row in request.topics[:2]]
        if requested != [(_METADATA, [0])]:
            rows = [
                {
                    "topic_name": row.topic_name,
                    "partitions": [_no_quorum(part.partition_index) for part in row.partitions],
                }
                async for row in iter_yielding(request.topics, _TOPICS_PER_YIELD)
            ]
            return {"error_code": ErrorCode.NONE, "error_message": "", "topics": rows}
        host, port = self._advertised(header.session.listener)
        listener = {"name": header.session.listener, "host": host, "port": port}
        return {
            "error_code": ErrorCode.NONE,
            "error_message": "",
            "topics": [{"topic_name": _METADATA, "partitions": [self._quorum()]}],
            "nodes": [{"node_id": self._node_id, "listeners": [listener]}],
        }

    def _quorum(self) -> Fields:
        voter = {"replica_id": self._node_id, "log_end_offset": 0}
        return {
            "partition_index": 0,
            "error_code": ErrorCode.NONE,
            "error_message": "",
            "leader_id": self._node_id,
            "leader_epoch": 1,
            "high_watermark": 0,
            "current_voters": [voter],
            "observers": (),
        }


class DescribeTopicPartitions:
    """Describes the requested topics, or all, sorted by name and paginated with a cursor."""

    def __init__(self, partitions: PartitionManager, metadata: MetadataHandler) -> None:
        self._partitions = partitions
        self._metadata = metadata

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        requested = {row.name for row in request.topics}
        names = requested or {topic.name for topic in self._partitions.topics()}
        first = 0
        if request.cursor is not None:
            begin, first = request.cursor.topic_name, request.cursor.partition_index
            if first < 0 or (requested and begin not in requested):
                return {"topics": [_error_row(name, ErrorCode.INVALID_REQUEST) for name in sorted(requested)]}
            names = {name for name in names if name >= begin}
            first = first if begin in names else 0
        limit = max(min(request.response_partition_limit, _MAX_PARTITIONS), 1)
        return self._page(sorted(names), first, limit)

    def _page(self, names: Collection[str], first: int, limit: int) -> Fields:
        rows: list[Fields] = []
        for name in names:
            if limit == 0:
                return {"topics": rows, "next_cursor": {"topic_name": name, "partition_index": 0}}
            topic = self._partitions.topic(name)
            if topic is None:
                unknown = find_name_error(name) is None
                code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if unknown else ErrorCode.INVALID_TOPIC_EXCEPTION
                rows.append(_error_row(name, code))
                continue
            stop = min(first + limit, topic.row.partitions)
            page = [{**self._metadata.partition_row(topic, number), **_NO_ELR} for number in range(first, stop)]
            fields = self._metadata.topic_fields(topic)
            rows.append({**fields, "partitions": page, "topic_authorized_operations": TOPIC_OPERATIONS})
            if stop < topic.row.partitions:
                return {"topics": rows, "next_cursor": {"topic_name": name, "partition_index": stop}}
            limit -= len(page)
            first = 0
        return {"topics": rows, "next_cursor": None}


def _no_quorum(partition: int) -> Fields:
    return {"partition_index": partition, "error_code": ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "leader_id": 0}


_NO_ELR: Final[Fields] = {"eligible_leader_replicas": (), "last_known_elr": ()}


def _error_row(name: str, code: ErrorCode) -> Fields:
    return {"error_code": code, "name": name, "topic_id": None, "partitions": ()}
