"""Handlers that describe topics, their leaders and the cluster. Metadata also auto-creates topics."""

import logging
from collections.abc import Collection, Iterable
from typing import Any, Final
from uuid import UUID

from tierd.base.errors import DiskFull
from tierd.base.ids import Uuid
from tierd.broker.common.ports import Fields, Handler
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.security.acl_binding import CLUSTER_OPERATIONS, OPERATIONS_OMITTED, TOPIC_OPERATIONS
from tierd.broker.topics.manager import TopicError, TopicManager
from tierd.config.model import Settings
from tierd.config.topic_names import find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.config.value_types import LONG_MAX
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)

_MAX_AUTO_CREATED = 100
"""Topics auto-created per request. The rest are created when the client retries."""
_TOPICS_PER_YIELD = 50
_TOPIC_IDS_FROM = 12
"""Versions 10 and 11 have the field, but Kafka refuses its use."""
_BROKERS, _CONTROLLERS = 1, 2
_METADATA: Final = "__cluster_metadata"
_DESCRIBED_TOPICS_PER_YIELD: Final = 200
_MAX_PARTITIONS: Final = 2_000
"""Per response, like Kafka's max.request.partition.size.limit. The client gets the rest through the cursor."""
_NO_ELR: Final[Fields] = {"eligible_leader_replicas": (), "last_known_elr": ()}


class MetadataHandlers:
    """Describes the topics and the cluster."""

    def __init__(
        self,
        topics: TopicManager,
        partitions: PartitionManager,
        settings: Settings,
        cluster_id: str,
        advertised: AdvertisedAddress,
    ) -> None:
        self._topics = topics
        self._partitions = partitions
        self._settings = settings
        self._node_id = settings.node_id
        self._cluster_id = cluster_id
        self._advertised = advertised

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.METADATA: self.metadata,
            ApiKey.DESCRIBE_TOPIC_PARTITIONS: self.describe_topic_partitions,
            ApiKey.DESCRIBE_CLUSTER: self.describe_cluster,
            ApiKey.DESCRIBE_QUORUM: self.describe_quorum,
        }

    async def metadata(self, header: RequestHeader, request: Any) -> dict[str, object]:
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
        may_create = self._settings.auto_create_topics and getattr(request, "allow_auto_topic_creation", True)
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
                rows.append(self._topic_row(topic))
        return rows

    def _by_id(self, topic_id: UUID) -> dict[str, object]:
        topic = self._partitions.topic_by_id(Uuid(topic_id.bytes))
        return _error_row(None, topic_id, ErrorCode.UNKNOWN_TOPIC_ID) if topic is None else self._topic_row(topic)

    async def _by_name(self, name: str, may_create: bool) -> dict[str, object]:
        topic = self._partitions.topic(name)
        if topic is not None:
            return self._topic_row(topic)
        if find_name_error(name) is not None:
            return _error_row(name, None, ErrorCode.INVALID_TOPIC_EXCEPTION)
        if not may_create or is_internal(name):
            return _error_row(name, None, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        try:
            return self._topic_row(await self._topics.ensure(name, self._settings.num_partitions))
        except TopicError as error:
            return _error_row(name, None, error.code)
        except (DiskFull, OSError) as error:
            log.error("cannot create topic", extra={"topic": name, "why": str(error)})
            return _error_row(name, None, ErrorCode.KAFKA_STORAGE_ERROR)

    def _topic_row(self, topic: Topic) -> dict[str, object]:
        """Return the response entry of a topic with all its partitions."""
        partitions = [self._partition_row(topic, number) for number in range(topic.row.partitions)]
        return {**self._topic_fields(topic), "partitions": partitions}

    def _topic_fields(self, topic: Topic) -> dict[str, object]:
        """Return the response entry of a topic without its partitions."""
        return {
            "error_code": 0,
            "name": topic.name,
            "topic_id": UUID(bytes=topic.id.raw),
            "is_internal": topic.internal,
        }

    def _partition_row(self, topic: Topic, number: int) -> dict[str, object]:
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

    async def describe_topic_partitions(self, header: RequestHeader, request: Any) -> Fields:
        """Describe the requested topics, or all, sorted by name and paginated with a cursor."""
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
            page = [{**self._partition_row(topic, number), **_NO_ELR} for number in range(first, stop)]
            fields = self._topic_fields(topic)
            rows.append({**fields, "partitions": page, "topic_authorized_operations": TOPIC_OPERATIONS})
            if stop < topic.row.partitions:
                return {"topics": rows, "next_cursor": {"topic_name": name, "partition_index": stop}}
            limit -= len(page)
            first = 0
        return {"topics": rows, "next_cursor": None}

    async def describe_cluster(self, header: RequestHeader, request: Any) -> Fields:
        """Report a single broker that is also the controller."""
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

    async def describe_quorum(self, header: RequestHeader, request: Any) -> Fields:
        """Describe a one-node quorum, like Kafka in combined mode. Without a metadata log, its offsets are 0."""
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


def _is_by_id(requested: Any) -> bool:
    return requested.name is None or getattr(requested, "topic_id", None) is not None


def _error_row(name: str | None, topic_id: UUID | None, code: ErrorCode) -> dict[str, object]:
    return {"error_code": code, "name": name, "topic_id": topic_id, "is_internal": False, "partitions": ()}


def _no_quorum(partition: int) -> Fields:
    return {"partition_index": partition, "error_code": ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "leader_id": 0}


def _described_error_row(name: str, code: ErrorCode) -> Fields:
    return {"error_code": code, "name": name, "topic_id": None, "partitions": ()}


# --- Handlers for ElectLeaders and OffsetForLeaderEpoch on a node that leads all of its partitions.
_PREFERRED, _UNCLEAN = 0, 1
_UNDEFINED: Final = -1
_PARTITIONS_PER_YIELD: Final = 200
_NOT_SERVED: Final = "The only copy of the partition is in an offline data directory, or waits for the bucket."
_MESSAGES: Final = {
    ErrorCode.ELECTION_NOT_NEEDED: "Leader election not needed for topic partition.",
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: "No such topic or partition.",
    ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE: _NOT_SERVED,
    ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE: _NOT_SERVED,
}


class LeaderHandlers:
    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    def table(self) -> dict[ApiKey, Handler]:
        return {ApiKey.ELECT_LEADERS: self.elect_leaders, ApiKey.OFFSET_FOR_LEADER_EPOCH: self.offset_for_leader_epoch}

    async def elect_leaders(self, header: RequestHeader, request: Any) -> Fields:
        """No election is ever needed, because this node leads every partition that it has."""
        kind = getattr(request, "election_type", _PREFERRED)
        if kind not in (_PREFERRED, _UNCLEAN):
            return {"error_code": ErrorCode.INVALID_REQUEST, "replica_election_results": ()}
        if request.topic_partitions is None:  # All partitions that need an election.
            return {"error_code": ErrorCode.NONE, "replica_election_results": ()}
        rows = [
            {
                "topic": requested.topic,
                "partition_result": self._election_rows(requested.topic, requested.partitions, kind),
            }
            for requested in request.topic_partitions
        ]
        return {"error_code": ErrorCode.NONE, "replica_election_results": rows}

    def _election_rows(self, topic: str, numbers: Iterable[int], kind: int) -> list[Fields]:
        codes = ((number, self._election_code(topic, number, kind)) for number in numbers)
        return [
            {"partition_id": number, "error_code": code, "error_message": _MESSAGES[code]} for number, code in codes
        ]

    def _election_code(self, topic: str, number: int, kind: int) -> ErrorCode:
        if self._partitions.serving(topic, number) is not None:
            return ErrorCode.ELECTION_NOT_NEEDED
        if self._partitions.missing_error(topic, number) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        preferred = kind == _PREFERRED
        return ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE if preferred else ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE

    async def offset_for_leader_epoch(self, header: RequestHeader, request: Any) -> Fields:
        """Return the end offset of a leader epoch, which clients use to detect log truncation."""
        rows = []
        for topic in request.topics:
            requested = iter_yielding(topic.partitions, _PARTITIONS_PER_YIELD)
            rows.append(
                {
                    "topic": topic.topic,
                    "partitions": [self._find_epoch_end(topic.topic, row) async for row in requested],
                }
            )
        return {"topics": rows}

    def _find_epoch_end(self, topic: str, requested: Any) -> Fields:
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
