"""The base of tierd's own clients: a cluster's metadata, and the connections to its brokers."""

import asyncio
import random
import re
from collections.abc import Callable, Collection, Hashable, Mapping
from functools import lru_cache
from typing import Any, Final

from tierd.base.errors import UsageError
from tierd.base.ids import NO_ID, Uuid
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.connection_settings import UnsupportedProperty, connection_settings
from tierd.kafka_client.messages import Api, Response, build_request, decode_response
from tierd.kafka_client.source_cluster import (
    AuthenticationFailed,
    Broker,
    ClusterMetadata,
    LoginUnavailable,
    PartitionMetadata,
    RequestFailed,
    TopicMetadata,
    UnsupportedRequest,
)
from tierd.protocol.codes import ApiKey, BadFrame
from tierd.protocol.primitives import none_if_negative

METADATA_VERSIONS: Final = range(4, 14)
"""Earlier versions would create the topics that they query."""
_DEFAULT_PORT: Final = 9092
_SERVER: Final = re.compile(
    r"(?:\[(?P<ipv6>[^]]+)\]|(?P<host>[^]:[]+))(?::(?P<port>[0-9]{1,5}))?"
    r"|(?P<bare_ipv6>[0-9a-fA-F]*(?::[0-9a-fA-F.]*){2,})"
)


class ClusterConnections:
    """All methods run on one event loop, and raise RequestFailed.

    A broker answers the requests of a connection in order, so each purpose that may be slow has its own connection.
    Short queries share the one whose purpose is None.
    """

    _MAX_IN_FLIGHT = 1

    def __init__(self, properties: Mapping[str, str]) -> None:
        """*properties* include `bootstrap.servers`. Raises UsageError. It does not connect."""
        self._settings = connection_settings(properties)
        self._bootstrap = _parse_servers(properties["bootstrap.servers"])
        self._metadata = ClusterMetadata(None, {}, {})
        self._metadata_servers = list(self._bootstrap)
        """In the order in which they are tried. Keeping to one server keeps the metadata from going back in time."""
        self._last_server = self._bootstrap[0]
        self._may_be_stale = self._is_closed = False
        self._connections: dict[tuple[str, int, Hashable], BrokerConnection] = {}
        self._decode_all_topics = lru_cache(1)(_decode_metadata)
        self._decode_some_topics = lru_cache(4)(_decode_metadata)

    async def fetch_metadata(self, names: list[str] | None = None) -> ClusterMetadata:
        """Query the topics *names*, or all. Returns the previous object if the response is the same."""
        failures = []
        for server in list(self._metadata_servers):
            try:
                metadata = await self._request_metadata(self._connection(*server), names, self._decode_all_topics)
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
        lasting = [failure for failure in failures if isinstance(failure, AuthenticationFailed | UnsupportedRequest)]
        raise (lasting or failures)[0]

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
        return await self._request_metadata(self._broker(broker_id), sorted(names), self._decode_some_topics)

    def change_properties(self, properties: Mapping[str, str]) -> None:
        """Log in again with *properties* before each connection's next request. Raises UsageError."""
        self._settings = connection_settings(properties)
        for connection in self._connections.values():
            connection.change_settings(self._settings)

    def close(self) -> None:
        self._is_closed = True
        for connection in self._connections.values():
            connection.close()

    async def _request_metadata(
        self, connection: BrokerConnection, names: list[str] | None, decode: Callable[[int, bytes], ClusterMetadata]
    ) -> ClusterMetadata:
        request = build_request(
            (ApiKey.METADATA, METADATA_VERSIONS),
            topics=None if names is None else [{"name": name, "topic_id": None} for name in names],
            allow_auto_topic_creation=False,
            include_cluster_authorized_operations=False,
            include_topic_authorized_operations=False,
        )
        metadata = await connection.send(request, lambda response: decode(response.version, bytes(response.body)))
        if not metadata.brokers:
            raise RequestFailed(connection.format_error("its metadata lists no brokers"))
        connection.cluster_id = metadata.cluster_id
        return metadata

    def _broker(self, broker_id: int, purpose: Hashable = None) -> BrokerConnection:
        if (broker := self._metadata.brokers.get(broker_id)) is None:
            raise RequestFailed(f"broker {broker_id} is not in the cluster's metadata")
        return self._connection(broker.host, broker.port, purpose)

    def _connection(self, host: str, port: int, purpose: Hashable = None) -> BrokerConnection:
        if self._is_closed:
            raise RequestFailed("the client is closed")
        if (key := (host, port, purpose)) not in self._connections:
            self._connections[key] = BrokerConnection(host, port, self._settings, self._MAX_IN_FLIGHT)
        return self._connections[key]


def _parse_servers(text: str) -> list[tuple[str, int]]:
    """Return the servers in random order. Like Java's client, ignore a prefix such as `SSL://`."""
    words = [word.strip().rpartition("://")[2] for word in text.split(",") if word.strip()]
    servers = [
        (found["host"] or found["ipv6"] or found["bare_ipv6"], int(found["port"] or _DEFAULT_PORT))
        for word in words
        if (found := _SERVER.fullmatch(word))
    ]
    if not servers or len(servers) < len(words) or not all(0 < port < 65536 for _, port in servers):
        raise UsageError("the bootstrap servers must be HOST:PORT, separated by commas")
    random.shuffle(servers)
    return servers


def _decode_metadata(version: int, body: bytes) -> ClusterMetadata:
    response = decode_response(Response(ApiKey.METADATA, version, memoryview(body)))
    brokers = {broker.node_id: Broker(broker.host, broker.port, broker.rack) for broker in response.brokers}
    if not all(host and host.isprintable() and 0 < port < 65536 for host, port, _ in brokers.values()):
        raise BadFrame("a broker has an invalid address")
    if not all(topic.name for topic in response.topics):
        raise BadFrame("a topic has no name")
    topics = {topic.name: _to_topic_metadata(topic) for topic in response.topics}
    return ClusterMetadata(response.cluster_id, {} if getattr(response, "error_code", 0) else brokers, topics)


def _to_topic_metadata(topic: Any) -> TopicMetadata:
    partitions = {
        row.partition_index: PartitionMetadata(
            none_if_negative(row.leader_id),
            none_if_negative(getattr(row, "leader_epoch", -1)),
            int(row.error_code),
            row.isr_nodes,
        )
        for row in topic.partitions
    }
    topic_id = Uuid(topic.topic_id.bytes) if getattr(topic, "topic_id", None) else NO_ID
    return TopicMetadata(topic_id, partitions, topic.is_internal, int(topic.error_code))


# --- The client of `ClusterRequests`, which limits the time of each request, including that of connecting.
_CONNECT_ATTEMPTS: Final = 2


class KioClient(ClusterConnections):
    """Methods raise RequestFailed. After `disconnect`, it can be used on another event loop."""

    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        super().__init__(properties)
        self._timeout_s = timeout_s

    @property
    def broker_ids(self) -> list[int]:
        return sorted(self._metadata.brokers)

    async def connect(self) -> ClusterMetadata:
        """Find a broker that responds, and learn the addresses of the others."""
        for _ in self._metadata_servers[:_CONNECT_ATTEMPTS]:
            try:
                async with asyncio.timeout(self._timeout_s):
                    return await self.fetch_metadata([])
            except TimeoutError:
                self._metadata_servers.append(self._metadata_servers.pop(0))
        raise RequestFailed(f"no broker responded within {self._timeout_s:g} s")

    def disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    async def send(self, api: Api, broker_id: int | None = None, **fields: object) -> Any:
        """Send a request to one broker or to any, and return kio's response. See `build_request`."""
        connection = self._connection(*self._last_server) if broker_id is None else self._broker(broker_id)
        request = build_request(api, **fields)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await connection.send(request, decode_response)
        except TimeoutError:
            reason = f"no response to {request.name} within {self._timeout_s:g} s"
            raise RequestFailed(connection.format_error(reason)) from None


# --- Tests whether a new connection with some client properties works. Open connections outlive a changed password.
_TIMEOUT_S = 10.0


class LoginProbe:
    """A test of whether a new connection with some client properties works.

    It keeps its OAuth token and the brokers' addresses between attempts.
    """

    def __init__(self, properties: Mapping[str, str]) -> None:
        """Blocks, but does not connect. Raises UsageError."""

        self._client: KioClient | None
        try:
            self._client = KioClient(properties, _TIMEOUT_S)
        except UnsupportedProperty:
            self._client = None

    async def attempt(self) -> RequestFailed | None:
        """Return why no broker accepts a new connection. A login that only librdkafka supports always passes."""
        if self._client is None:
            return None
        try:
            await self._client.connect()
        except LoginUnavailable as failure:  # open connections also outlive a revoked client secret
            return AuthenticationFailed(str(failure))
        except RequestFailed as failure:
            return failure
        finally:
            self._client.disconnect()
        return None
