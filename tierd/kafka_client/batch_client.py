"""The network client that implements `SourceCluster`. Importing it loads kafka-python, which is slow."""

import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from enum import Enum, auto
from functools import lru_cache
from itertools import groupby
from typing import Any, Final, TypeVar

from kafka.cluster import collect_hosts
from kafka.protocol.admin import DescribeConfigsRequest, DescribeConfigsResponse
from kafka.protocol.consumer import FetchRequest, ListOffsetsRequest, ListOffsetsResponse
from kafka.protocol.metadata import MetadataRequest, MetadataResponse

from tierd.base.errors import UsageError
from tierd.base.ids import NO_ID, Uuid
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.connection_settings import connection_settings
from tierd.kafka_client.fetch_response import FetchResponse, decode_fetch_response, known
from tierd.kafka_client.fetch_session import FetchSession, SessionRequest
from tierd.kafka_client.source_cluster import (
    AuthenticationFailed,
    Broker,
    ClusterMetadata,
    EpochOffset,
    FetchedPartition,
    FetchPosition,
    FetchResult,
    OffsetKind,
    PartitionMetadata,
    RequestFailed,
    SourcePartition,
    TopicMetadata,
    UnsupportedRequest,
    error_name,
)
from tierd.wire.api_versions import API, ApiKey
from tierd.wire.errors import BadFrame, ErrorCode

T = TypeVar("T")

_READ_COMMITTED: Final = 1
_TOPIC_RESOURCE: Final = 2
_OFFSET_QUERIES: Final = {
    OffsetKind.LOG_START: (-2, 4),
    OffsetKind.LOCAL_START: (-4, 8),
    OffsetKind.LAST_STABLE: (-1, 4),
    OffsetKind.HIGH_WATERMARK: (-1, 4),
}
"""The timestamp to send in ListOffsets, and the lowest version that is used with it."""
_EPOCH_CHECK_FROM: Final = 12
_PARTITION_MAX_BYTES: Final = 4 << 20
_TOPIC_IDS_FROM: Final = API[ApiKey.FETCH].topic_ids_from
_SESSION_ERRORS: Final = (
    ErrorCode.FETCH_SESSION_ID_NOT_FOUND,
    ErrorCode.INVALID_FETCH_SESSION_EPOCH,
    ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR,
)
_STALE_LEADER: Final = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.FENCED_LEADER_EPOCH)


class _Purpose(Enum):
    """A broker answers the requests of a connection in order, and may hold or throttle a Fetch."""

    QUERY = auto()
    FETCH = auto()
    PROBE = auto()


class BatchClient:
    """See `SourceCluster`. It has up to one connection to each broker for each `_Purpose`."""

    _MAX_IN_FLIGHT = 1

    def __init__(self, properties: Mapping[str, str]) -> None:
        """*properties* include `bootstrap.servers`. Raises UsageError. It does not connect."""
        self._settings = connection_settings(properties)
        self._rack = self._settings.rack
        self._bootstrap = _parse_servers(properties["bootstrap.servers"])
        self._metadata = ClusterMetadata(None, {}, {})
        self._metadata_servers = list(self._bootstrap)
        """In the order in which they are tried. Keeping to one server keeps the metadata from going back in time."""
        self._last_server = self._bootstrap[0]
        self._may_be_stale = self._is_closed = False
        self._connections: dict[tuple[str, int, Hashable], BrokerConnection] = {}
        self._sessions: defaultdict[int, FetchSession] = defaultdict(FetchSession)
        self._decode_all_topics = lru_cache(1)(_decode_metadata)
        self._decode_some_topics = lru_cache(4)(_decode_metadata)

    async def fetch_metadata(self, names: list[str] | None = None) -> ClusterMetadata:
        """Query the topics *names*, or all. Returns the previous object if the response is the same."""
        failures = []
        for server in list(self._metadata_servers):
            try:
                metadata = await _request_metadata(self._connection(*server), names, self._decode_all_topics)
            except RequestFailed as failure:
                failures.append(failure)
                continue
            brokers = [(broker.host, broker.port) for broker in metadata.brokers.values()]
            wanted = dict.fromkeys([*self._bootstrap, *brokers, server])
            servers = [other for other in dict.fromkeys([*self._metadata_servers, *wanted]) if other in wanted]
            # A broker that is cut off from the controller responds with old leaders indefinitely.
            first = servers.index(server) + (self._may_be_stale and metadata == self._metadata)
            self._metadata_servers = servers[first:] + servers[:first]
            self._metadata, self._may_be_stale = metadata, False
            self._last_server = server
            for key in [key for key in self._connections if key[:2] not in wanted]:
                self._connections.pop(key).close()
            return metadata
        raise next((failure for failure in failures if isinstance(failure, AuthenticationFailed)), failures[0])

    def switch_metadata_server(self) -> None:
        if self._last_server in self._metadata_servers:
            self._metadata_servers.remove(self._last_server)
            self._metadata_servers.append(self._last_server)

    def avoid_metadata_servers(self, broker_ids: Collection[int]) -> None:
        brokers = self._metadata.brokers.items()
        preferred = {(broker.host, broker.port) for broker_id, broker in brokers if broker_id not in broker_ids}
        # A bootstrap address may lead to any broker.
        self._metadata_servers.sort(key=lambda server: server not in preferred)

    async def fetch_topics(self, broker_id: int, names: Collection[str]) -> ClusterMetadata:
        return await _request_metadata(self._broker(broker_id), sorted(names), self._decode_some_topics)

    async def list_offsets(
        self, broker_id: int, kind: OffsetKind, partitions: Mapping[SourcePartition, int | None]
    ) -> dict[SourcePartition, EpochOffset]:
        try:
            return await self._list_offsets(broker_id, kind, partitions)
        except UnsupportedRequest:
            if kind is not OffsetKind.LOCAL_START:
                raise
        # Kafka had this query before it had tiered storage.
        return await self._list_offsets(broker_id, OffsetKind.LOG_START, partitions)

    async def _list_offsets(
        self, broker_id: int, kind: OffsetKind, partitions: Mapping[SourcePartition, int | None]
    ) -> dict[SourcePartition, EpochOffset]:
        topic = ListOffsetsRequest.ListOffsetsTopic
        timestamp, min_version = _OFFSET_QUERIES[kind]
        topics = _group_by_topic(
            sorted(partitions),
            lambda part: topic.ListOffsetsPartition(
                partition_index=part.partition, current_leader_epoch=_encode(partitions[part]), timestamp=timestamp
            ),
        )
        request = ListOffsetsRequest(
            min_version=min_version,
            isolation_level=_READ_COMMITTED if kind is OffsetKind.LAST_STABLE else 0,
            topics=[topic(name=name, partitions=rows) for (name, _), rows in topics],
            timeout_ms=20_000,
        )
        cluster_id = self._metadata.cluster_id
        offsets = await self._broker(broker_id).send(
            request,
            lambda response: {
                (topic.name, row.partition_index): EpochOffset(
                    known(row.offset), known(row.leader_epoch), row.error_code
                )
                for topic in ListOffsetsResponse.decode(response.body, response.version).topics
                for row in topic.partitions
            },
        )
        missing = EpochOffset(None, None, ErrorCode.UNKNOWN_SERVER_ERROR)
        results = {part: offsets.get((part.topic, part.partition), missing) for part in partitions}
        errors = await self._check_topic_ids(broker_id, partitions, cluster_id)
        self._may_be_stale |= any(result.error in _STALE_LEADER for result in results.values())
        return results | {part: EpochOffset(None, None, error) for part, error in errors.items()}

    async def describe_configs(
        self, broker_id: int, topics: Collection[str], names: Collection[str]
    ) -> dict[str, dict[str, str | None]]:
        resources = [
            DescribeConfigsRequest.DescribeConfigsResource(
                resource_type=_TOPIC_RESOURCE, resource_name=topic, configuration_keys=list(names)
            )
            for topic in sorted(topics)
        ]
        try:
            return await self._broker(broker_id).send(
                DescribeConfigsRequest(resources=resources),
                lambda response: {
                    result.resource_name: {entry.name: entry.value for entry in result.configs}
                    for result in DescribeConfigsResponse.decode(response.body, response.version).results
                    if not result.error_code
                },
            )
        except UnsupportedRequest:
            return {}

    async def probe(
        self,
        broker_id: int,
        partitions: Mapping[SourcePartition, tuple[FetchPosition, int]],
        max_wait_ms: int,
        max_bytes: int,
    ) -> FetchResult:
        session = FetchSession()
        session.update({part: position for part, (position, _) in partitions.items()})
        sent, limits = SessionRequest(0, -1, session.positions, []), {part: row[1] for part, row in partitions.items()}
        request = _build_fetch(session, sent, limits, max_wait_ms=max_wait_ms, max_bytes=max_bytes)
        response, fetched = await self._send_fetch(broker_id, _Purpose.PROBE, session, request)
        return FetchResult(fetched, response.throttle_ms, checks_epochs=response.version >= _EPOCH_CHECK_FROM)

    async def fetch(
        self, broker_id: int, changes: Mapping[SourcePartition, FetchPosition | None], max_wait_ms: int, max_bytes: int
    ) -> FetchResult:
        session = self._sessions[broker_id]
        session.update(changes)
        fields = {"max_wait_ms": max_wait_ms, "max_bytes": max_bytes, "rack_id": self._rack}
        while session.positions:
            sent = session.next_request()
            request = _build_fetch(session, sent, {}, isolation_level=_READ_COMMITTED, **fields)
            response, fetched = await self._send_fetch(broker_id, _Purpose.FETCH, session, request)
            if not response.error:
                session.complete(sent, response.session_id)
                return FetchResult(fetched, response.throttle_ms)
        return FetchResult({})

    def close(self) -> None:
        self._is_closed = True
        for connection in self._connections.values():
            connection.close()

    async def _send_fetch(
        self, broker_id: int, purpose: _Purpose, session: FetchSession, request: Any
    ) -> tuple[FetchResponse, dict[SourcePartition, FetchedPartition]]:
        """Return a response with an error only if a full request resolves it."""
        cluster_id = self._metadata.cluster_id
        try:
            connection = self._broker(broker_id, purpose)
            response = await connection.send(
                request, lambda raw: decode_fetch_response(*raw), request.max_wait_ms / 1000
            )
        except RequestFailed:
            self._may_be_stale = True
            raise
        if response.error and (request.session_epoch <= 0 or response.error not in _SESSION_ERRORS):
            raise RequestFailed(connection.format_error(f"Fetch failed with {error_name(response.error)}"))
        by_key = session.partitions_by_key
        partitions = {by_key[key]: fetched for key, fetched in response.partitions.items() if key in by_key}
        self._may_be_stale |= any(fetched.error in _STALE_LEADER for fetched in partitions.values())
        if partitions and response.version < _TOPIC_IDS_FROM:
            errors = await self._check_topic_ids(broker_id, partitions, cluster_id)
            partitions |= {part: FetchedPartition(error) for part, error in errors.items()}
        return response, partitions

    async def _check_topic_ids(
        self, broker_id: int, partitions: Collection[SourcePartition], cluster_id: str | None
    ) -> dict[SourcePartition, int]:
        """Return an error for each partition whose name has lost its topic id. Call it after a request by name.

        A broker learns of a deletion before it opens the log of the next topic of that name, so a name that still has
        its id had it during the request.
        """
        with_ids = [part for part in partitions if part.topic_id != NO_ID]
        metadata = await self.fetch_topics(broker_id, {part.topic for part in with_ids})
        if metadata.cluster_id != cluster_id:
            reason = f"it belongs to another cluster, {metadata.cluster_id}"
            raise RequestFailed(self._broker(broker_id).format_error(reason))
        missing = TopicMetadata(NO_ID, {}, error=ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        return {
            part: topic.error or ErrorCode.INCONSISTENT_TOPIC_ID
            for part in with_ids
            if (topic := metadata.topics.get(part.topic, missing)).topic_id != part.topic_id
        }

    def _broker(self, broker_id: int, purpose: Hashable = _Purpose.QUERY) -> BrokerConnection:
        if (broker := self._metadata.brokers.get(broker_id)) is None:
            raise RequestFailed(f"broker {broker_id} is not in the cluster's metadata")
        return self._connection(broker.host, broker.port, purpose)

    def _connection(self, host: str, port: int, purpose: Hashable = _Purpose.QUERY) -> BrokerConnection:
        if self._is_closed:
            raise RequestFailed("the client is closed")
        if (key := (host, port, purpose)) not in self._connections:
            self._connections[key] = BrokerConnection(host, port, self._settings, self._MAX_IN_FLIGHT)
        return self._connections[key]


def _parse_servers(text: str) -> list[tuple[str, int]]:
    try:
        servers = [(host, port) for host, port, _ in collect_hosts([word for word in text.split(",") if word.strip()])]
    except ValueError:
        servers = []
    if not servers or not all(host and 0 < port < 65536 for host, port in servers):
        raise UsageError("the bootstrap servers must be HOST:PORT, separated by commas")
    return servers


def _encode(number: int | None) -> int:
    return -1 if number is None else number


def _group_by_topic(
    partitions: Iterable[SourcePartition], build_row: Callable[[SourcePartition], T]
) -> Iterable[tuple[tuple[str, Uuid], list[T]]]:
    """Group only neighbors, because a broker fills a Fetch response in the order of the request."""
    return [(key, list(map(build_row, run))) for key, run in groupby(partitions, lambda part: part[:2])]


def _build_fetch(
    session: FetchSession, sent: SessionRequest, limits: Mapping[SourcePartition, int], **fields: Any
) -> Any:
    def build_row(part: SourcePartition) -> Any:
        offset, current_epoch, last_epoch = sent.positions[part]
        return FetchRequest.FetchTopic.FetchPartition(
            partition=part.partition,
            current_leader_epoch=_encode(current_epoch),
            fetch_offset=offset,
            last_fetched_epoch=_encode(last_epoch),
            log_start_offset=-1,
            partition_max_bytes=limits.get(part, _PARTITION_MAX_BYTES),
        )

    def build_topics(kind: Any, topics: Iterable[tuple[tuple[str, Uuid], list[Any]]]) -> list[Any]:
        return [kind(topic=name, topic_id=uuid.UUID(bytes=id_.raw), partitions=rows) for (name, id_), rows in topics]

    return FetchRequest(
        min_version=10,  # the first with zstd
        max_version=_TOPIC_IDS_FROM - 1 if session.needs_names else None,
        min_bytes=1,
        session_id=sent.session_id,
        session_epoch=sent.epoch,
        topics=build_topics(FetchRequest.FetchTopic, _group_by_topic(sent.positions, build_row)),
        forgotten_topics_data=build_topics(
            FetchRequest.ForgottenTopic, _group_by_topic(sent.forgotten, lambda part: part.partition)
        ),
        **fields,
    )


async def _request_metadata(
    connection: BrokerConnection, names: list[str] | None, decode: Callable[[int, bytes], ClusterMetadata]
) -> ClusterMetadata:
    topics = None if names is None else [MetadataRequest.MetadataRequestTopic(name=name) for name in names]
    request = MetadataRequest(min_version=7, topics=topics, allow_auto_topic_creation=False)
    metadata = await connection.send(request, lambda response: decode(response.version, bytes(response.body)))
    if not metadata.brokers:
        raise RequestFailed(connection.format_error("its metadata lists no brokers"))
    return metadata


def _decode_metadata(version: int, body: bytes) -> ClusterMetadata:
    response = MetadataResponse.decode(body, version)
    brokers = {broker.node_id: Broker(broker.host, broker.port, broker.rack) for broker in response.brokers}
    if not all(host and host.isprintable() and 0 < port < 65536 for host, port, _ in brokers.values()):
        raise BadFrame("a broker has an invalid address")
    if not all(topic.name for topic in response.topics):
        raise BadFrame("a topic has no name")
    topics = {
        topic.name: TopicMetadata(
            NO_ID if topic.topic_id is None else Uuid(topic.topic_id.bytes),
            {
                row.partition_index: PartitionMetadata(
                    known(row.leader_id), known(row.leader_epoch), row.error_code, tuple(row.isr_nodes)
                )
                for row in topic.partitions
            },
            topic.is_internal,
            topic.error_code,
        )
        for topic in response.topics
    }
    return ClusterMetadata(response.cluster_id, {} if response.error_code else brokers, topics)
