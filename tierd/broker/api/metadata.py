"""The Metadata handler: describes topics and their leaders, and auto-creates topics."""

import logging
from collections.abc import Collection, Iterable
from typing import Any, Final
from uuid import UUID

from tierd.base.errors import DiskFull
from tierd.base.ids import Uuid
from tierd.broker.common.ports import Fields
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.security.acl_binding import CLUSTER_OPERATIONS, OPERATIONS_OMITTED, TOPIC_OPERATIONS
from tierd.broker.topics.manager import TopicError, TopicManager
from tierd.config.topic_names import find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.config.value_types import LONG_MAX
from tierd.protocol.codes import ErrorCode
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)

_MAX_AUTO_CREATED = 100
"""Topics auto-created per request. The rest are created when the client retries."""
_TOPICS_PER_YIELD = 50
_TOPIC_IDS_FROM = 12
"""Versions 10 and 11 have the field, but Kafka refuses its use."""


class MetadataHandler:
    """Handles Metadata requests, and builds the topic entries that DescribeTopicPartitions also uses."""

    def __init__(
        self,
        topics: TopicManager,
        partitions: PartitionManager,
        *,
        node_id: int,
        cluster_id: str,
        advertised: AdvertisedAddress,
        auto_create: bool,
        default_partitions: int,
    ) -> None:
        self._topics = topics
        self._partitions = partitions
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._advertised = advertised
        self._auto_create = auto_create
        self._default_partitions = default_partitions

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        if header.version < _TOPIC_IDS_FROM and any(map(_is_by_id, request.topics or ())):
            rows = [_error_row(row.name or "", row.topic_id, ErrorCode.INVALID_REQUEST) for row in request.topics]
            return {"brokers": (), "topics": rows}
        host, port = self._advertised(header.session.listener)
        with_operations = getattr(request, "include_cluster_authorized_operations", False)
        return {
            "brokers": [{"node_id": self._node_id, "host": host, "port": port, "rack": None}],
            "cluster_id": self._cluster_id,
            "controller_id": self._node_id,
            "topics": await self._with_operations(header, request),
            "cluster_authorized_operations": CLUSTER_OPERATIONS if with_operations else OPERATIONS_OMITTED,
        }

    async def _with_operations(self, header: RequestHeader, request: Any) -> list[dict[str, object]]:
        rows = await self._requested_rows(header, request)
        if getattr(request, "include_topic_authorized_operations", False):
            known = {"topic_authorized_operations": TOPIC_OPERATIONS}
            return [row if row["name"] is None else {**row, **known} for row in rows]
        return rows

    async def _requested_rows(self, header: RequestHeader, request: Any) -> list[dict[str, object]]:
        if request.topics is None or (header.version == 0 and not request.topics):
            return await self._all_rows()
        may_create = self._auto_create and getattr(request, "allow_auto_topic_creation", True)
        creations_left = _MAX_AUTO_CREATED if may_create else 0
        rows = []
        async for requested in iter_yielding(dict.fromkeys(request.topics), _TOPICS_PER_YIELD):
            topic_id = getattr(requested, "topic_id", None)
            if topic_id is not None:  # It selects the topic, whatever the name is.
                rows.append(self._by_id(topic_id))
            else:
                name = requested.name or ""
                known = self._partitions.topic(name) is not None
                rows.append(await self._by_name(name, creations_left > 0))
                creations_left -= not known
        return rows

    async def _all_rows(self) -> list[dict[str, object]]:
        rows = []
        async for name in iter_yielding(sorted(topic.name for topic in self._partitions.topics()), _TOPICS_PER_YIELD):
            topic = self._partitions.topic(name)
            if topic is not None:
                rows.append(self.topic_row(topic))
        return rows

    def _by_id(self, topic_id: UUID) -> dict[str, object]:
        topic = self._partitions.topic_by_id(Uuid(topic_id.bytes))
        return _error_row(None, topic_id, ErrorCode.UNKNOWN_TOPIC_ID) if topic is None else self.topic_row(topic)

    async def _by_name(self, name: str, may_create: bool) -> dict[str, object]:
        topic = self._partitions.topic(name)
        if topic is not None:
            return self.topic_row(topic)
        if find_name_error(name) is not None:
            return _error_row(name, None, ErrorCode.INVALID_TOPIC_EXCEPTION)
        if not may_create or is_internal(name):
            return _error_row(name, None, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        try:
            return self.topic_row(await self._topics.ensure(name, self._default_partitions))
        except TopicError as error:
            return _error_row(name, None, error.code)
        except (DiskFull, OSError) as error:
            log.error("cannot create topic", extra={"topic": name, "why": str(error)})
            return _error_row(name, None, ErrorCode.KAFKA_STORAGE_ERROR)

    def topic_row(self, topic: Topic) -> dict[str, object]:
        """Return the response entry of a topic with all its partitions."""
        partitions = [self.partition_row(topic, number) for number in range(topic.row.partitions)]
        return {**self.topic_fields(topic), "partitions": partitions}

    def topic_fields(self, topic: Topic) -> dict[str, object]:
        """Return the response entry of a topic without its partitions."""
        return {
            "error_code": 0,
            "name": topic.name,
            "topic_id": UUID(bytes=topic.id.raw),
            "is_internal": topic.internal,
        }

    def partition_row(self, topic: Topic, number: int) -> dict[str, object]:
        leader = self._partitions.leader_of(topic, number)
        if leader is None:
            outage = topic.offline.get(number)
            replicas = () if outage is None else (self._node_id,)
            return {
                "error_code": ErrorCode.LEADER_NOT_AVAILABLE,
                "partition_index": number,
                "leader_id": -1,
                "leader_epoch": -1 if outage is None or outage.log is None else outage.log.leader_epoch,
                "replica_nodes": replicas,
                "isr_nodes": replicas,
                "offline_replicas": replicas,
            }
        return {
            "error_code": 0,
            "partition_index": number,
            "leader_id": leader,
            "leader_epoch": topic.partitions[number].log.leader_epoch,
            "replica_nodes": (leader,),
            "isr_nodes": (leader,),
            "offline_replicas": (),
        }


def _is_by_id(requested: Any) -> bool:
    return requested.name is None or getattr(requested, "topic_id", None) is not None


def _error_row(name: str | None, topic_id: UUID | None, code: ErrorCode) -> dict[str, object]:
    return {"error_code": code, "name": name, "topic_id": topic_id, "is_internal": False, "partitions": ()}


# --- Handlers for DescribeCluster, DescribeQuorum and DescribeTopicPartitions.
_BROKERS, _CONTROLLERS = 1, 2
_METADATA: Final = "__cluster_metadata"
_DESCRIBED_TOPICS_PER_YIELD: Final = 200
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
                async for row in iter_yielding(request.topics, _DESCRIBED_TOPICS_PER_YIELD)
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
                return {"topics": [_described_error_row(name, ErrorCode.INVALID_REQUEST) for name in sorted(requested)]}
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
                rows.append(_described_error_row(name, code))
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


def _described_error_row(name: str, code: ErrorCode) -> Fields:
    return {"error_code": code, "name": name, "topic_id": None, "partitions": ()}


# --- Handlers for ElectLeaders and OffsetForLeaderEpoch on a node that leads all of its partitions.
_PREFERRED, _UNCLEAN = 0, 1
_UNDEFINED: Final = -1
_PARTITIONS_PER_YIELD: Final = 200


class ElectLeaders:
    """Handles ElectLeaders. No election is ever needed, because this node leads every partition that it has."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        kind = getattr(request, "election_type", _PREFERRED)
        if kind not in (_PREFERRED, _UNCLEAN):
            return {"error_code": ErrorCode.INVALID_REQUEST, "replica_election_results": ()}
        if request.topic_partitions is None:  # All partitions that need an election.
            return {"error_code": ErrorCode.NONE, "replica_election_results": ()}
        rows = [
            {"topic": requested.topic, "partition_result": self._rows(requested.topic, requested.partitions, kind)}
            for requested in request.topic_partitions
        ]
        return {"error_code": ErrorCode.NONE, "replica_election_results": rows}

    def _rows(self, topic: str, numbers: Iterable[int], kind: int) -> list[Fields]:
        codes = ((number, self._code(topic, number, kind)) for number in numbers)
        return [
            {"partition_id": number, "error_code": code, "error_message": _MESSAGES[code]} for number, code in codes
        ]

    def _code(self, topic: str, number: int, kind: int) -> ErrorCode:
        if self._partitions.serving(topic, number) is not None:
            return ErrorCode.ELECTION_NOT_NEEDED
        if self._partitions.missing_error(topic, number) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        preferred = kind == _PREFERRED
        return ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE if preferred else ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE


_NOT_SERVED: Final = "The only copy of the partition is in an offline data directory, or waits for the bucket."
_MESSAGES: Final = {
    ErrorCode.ELECTION_NOT_NEEDED: "Leader election not needed for topic partition.",
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: "No such topic or partition.",
    ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE: _NOT_SERVED,
    ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE: _NOT_SERVED,
}


class OffsetForLeaderEpoch:
    """Returns the end offset of a leader epoch, which clients use to detect log truncation."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        rows = []
        for topic in request.topics:
            requested = iter_yielding(topic.partitions, _PARTITIONS_PER_YIELD)
            rows.append({"topic": topic.topic, "partitions": [self._row(topic.topic, row) async for row in requested]})
        return {"topics": rows}

    def _row(self, topic: str, requested: Any) -> Fields:
        partition = self._partitions.serving(topic, requested.partition)
        if partition is None:
            return _epoch_row(requested.partition, self._partitions.missing_error(topic, requested.partition))
        client_epoch, latest = requested.current_leader_epoch, partition.log.leader_epoch
        if client_epoch >= 0 and client_epoch != latest:
            code = ErrorCode.FENCED_LEADER_EPOCH if client_epoch < latest else ErrorCode.UNKNOWN_LEADER_EPOCH
            return _epoch_row(requested.partition, code)
        if requested.leader_epoch > latest and partition.log.may_lag:
            return _epoch_row(requested.partition, ErrorCode.UNKNOWN_LEADER_EPOCH)
        epoch, end = _epoch_end(partition, requested.leader_epoch)
        is_last_epoch = end == partition.log.log_end or requested.leader_epoch > latest
        lost_nothing = partition.log.settings.visible_when_durable  # unless the host was rolled back
        if is_last_epoch and lost_nothing and self._partitions.has_unconfirmed_end(partition):
            # This request lacks the client's position. It keeps that, and its next Fetch shows whether it is ahead.
            epoch, end = requested.leader_epoch, LONG_MAX
        return _epoch_row(requested.partition, ErrorCode.NONE, epoch, end)


def _epoch_end(partition: Partition, epoch: int) -> tuple[int, int]:
    """Return the largest leader epoch up to *epoch*, and the offset at which it ends.

    If *epoch* is older than every known epoch, the offset is the start of the first known one.
    """
    log = partition.log
    if not 0 <= epoch <= log.leader_epoch:
        return _UNDEFINED, _UNDEFINED
    found = log.epoch_end(epoch)
    return found or (epoch, log.epochs[0].start_offset if log.epochs else log.log_end)


def _epoch_row(number: int, code: ErrorCode, epoch: int = _UNDEFINED, end: int = _UNDEFINED) -> Fields:
    return {"partition": number, "error_code": code, "leader_epoch": epoch, "end_offset": end}
