"""The network client that implements `SourceCluster`."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Final

from tierd.base.ids import NO_ID
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.cluster_connections import METADATA_VERSIONS, ClusterConnections
from tierd.kafka_client.fetch_request import FETCH_VERSIONS, FetchRequest
from tierd.kafka_client.fetch_response import FetchResponse, decode_fetch_response
from tierd.kafka_client.fetch_session import FetchSession, SessionRequest
from tierd.kafka_client.messages import Request
from tierd.kafka_client.source_cluster import (
    ClusterMetadata,
    EpochOffset,
    FetchedPartition,
    FetchPosition,
    FetchResult,
    OffsetKind,
    RequestFailed,
    SourcePartition,
    TopicMetadata,
    UnsupportedRequest,
    error_name,
)
from tierd.wire.api_versions import API, ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.primitives import none_if_negative

_LIST_OFFSETS_VERSIONS: Final = range(4, 12)
_DESCRIBE_CONFIGS: Final = ApiKey.DESCRIBE_CONFIGS, range(1, 5)
_REQUIRED_APIS: Final = (
    (ApiKey.FETCH, FETCH_VERSIONS),
    (ApiKey.METADATA, range(7, METADATA_VERSIONS.stop)),
    (ApiKey.LIST_OFFSETS, _LIST_OFFSETS_VERSIONS),
)
"""These have leader epochs, without which a truncation of the source could go unnoticed."""
_PROBES: Final = "probes"
_NO_SESSION_EPOCH: Final = -1
"""It also closes the session that the request names."""
_CLOSE_TIMEOUT_S: Final = 2.0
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
_TOPIC_IDS_FROM: Final = API[ApiKey.FETCH].topic_ids_from
_SESSION_ERRORS: Final = (
    ErrorCode.FETCH_SESSION_ID_NOT_FOUND,
    ErrorCode.INVALID_FETCH_SESSION_EPOCH,
    ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR,
)
_STALE_LEADER: Final = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.FENCED_LEADER_EPOCH)


class BatchClient(ClusterConnections):
    """See `SourceCluster`. It has a connection to each broker for queries, one for probes, and one for each lane."""

    def __init__(self, properties: Mapping[str, str]) -> None:
        super().__init__(properties)
        self._sessions: defaultdict[tuple[int, int], FetchSession] = defaultdict(FetchSession)
        """By broker id and lane."""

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
        timestamp, min_version = _OFFSET_QUERIES[kind]
        rows = defaultdict(list)
        for part in sorted(partitions):
            epoch = -1 if partitions[part] is None else partitions[part]
            row = {"partition_index": part.partition, "current_leader_epoch": epoch, "timestamp": timestamp}
            rows[part.topic].append(row)
        cluster_id = self._metadata.cluster_id
        connection = self._broker(broker_id)
        response = await connection.call(
            (ApiKey.LIST_OFFSETS, range(min_version, _LIST_OFFSETS_VERSIONS.stop)),
            replica_id=-1,
            isolation_level=_READ_COMMITTED if kind is OffsetKind.LAST_STABLE else 0,
            topics=[{"name": name, "partitions": rows[name]} for name in rows],
            timeout=timedelta(seconds=20),
        )
        offsets = {
            (topic.name, row.partition_index): EpochOffset(
                none_if_negative(row.offset), none_if_negative(row.leader_epoch), int(row.error_code)
            )
            for topic in response.topics
            for row in topic.partitions
        }
        missing = EpochOffset(None, None, ErrorCode.UNKNOWN_SERVER_ERROR)
        results = {part: offsets.get((part.topic, part.partition), missing) for part in partitions}
        errors = await self._check_identity(broker_id, connection, partitions, cluster_id)
        self._may_be_stale |= any(result.error in _STALE_LEADER for result in results.values())
        return results | {part: EpochOffset(None, None, error) for part, error in errors.items()}

    async def describe_configs(
        self, broker_id: int, topics: Collection[str], names: Collection[str]
    ) -> dict[str, dict[str, str | None]]:
        resources = [
            {"resource_type": _TOPIC_RESOURCE, "resource_name": topic, "configuration_keys": tuple(names)}
            for topic in sorted(topics)
        ]
        try:
            response = await self._broker(broker_id).call(_DESCRIBE_CONFIGS, resources=resources)
        except UnsupportedRequest:
            return {}
        return {
            result.resource_name: {entry.name: entry.value for entry in result.configs}
            for result in response.results
            if not result.error_code
        }

    async def probe(
        self,
        broker_id: int,
        partitions: Mapping[SourcePartition, tuple[FetchPosition, int]],
        max_wait_ms: int,
        max_bytes: int,
    ) -> FetchResult:
        session = FetchSession()
        session.update({part: position for part, (position, _) in partitions.items()})
        sent = SessionRequest(0, _NO_SESSION_EPOCH, session.positions, [])
        limits = {part: limit for part, (_, limit) in partitions.items()}
        request = FetchRequest(sent, max_wait_ms, max_bytes, partition_max_bytes=limits)
        response, result = await self._send_fetch(broker_id, _PROBES, session, request)
        return result._replace(checks_epochs=response.version >= _EPOCH_CHECK_FROM)

    async def fetch(
        self,
        broker_id: int,
        changes: Mapping[SourcePartition, FetchPosition | None],
        max_wait_ms: int,
        max_bytes: int,
        lane: int = 0,
    ) -> FetchResult:
        session = self._sessions[broker_id, lane]
        # A broker that has restarted since the last Fetch may have lost the end of these partitions.
        had_partitions = bool(session.positions)
        session.update(changes)
        while session.positions:
            sent = session.next_request()
            request = FetchRequest(sent, max_wait_ms, max_bytes, is_read_committed=True, rack=self._settings.rack)
            response, result = await self._send_fetch(broker_id, lane, session, request, report_loss=had_partitions)
            if not response.error:
                session.complete(sent, response.session_id)
                return result
        return FetchResult({})

    async def open_lane(self, broker_id: int, lane: int) -> None:
        await self._broker(broker_id, lane).open()

    async def close_lane(self, broker_id: int, lane: int) -> None:
        session = self._sessions.pop((broker_id, lane), FetchSession())
        session_id = session.next_request().session_id
        with suppress(RequestFailed, TimeoutError):
            connection = self._broker(broker_id, lane)
            try:
                if session_id and connection.is_connected:
                    request = FetchRequest(SessionRequest(session_id, _NO_SESSION_EPOCH, {}, []), 0, 0)
                    async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                        await self._send_fetch(broker_id, lane, session, request)
            finally:
                connection.close()
                self._connections = {key: other for key, other in self._connections.items() if other is not connection}

    async def _request_metadata(
        self, connection: BrokerConnection, names: list[str] | None, decode: Callable[[int, bytes], ClusterMetadata]
    ) -> ClusterMetadata:
        try:
            await connection.open(_REQUIRED_APIS)
        except UnsupportedRequest as error:
            reason = "tierd can only fetch from a source with the protocol of Kafka 2.1 or later"
            raise UnsupportedRequest(f"{error}; {reason}") from None
        return await super()._request_metadata(connection, names, decode)

    async def _send_fetch(
        self,
        broker_id: int,
        lane: int | str,
        session: FetchSession,
        request: FetchRequest,
        *,
        report_loss: bool = False,
    ) -> tuple[FetchResponse, FetchResult]:
        """Return a response with an error only if a full request resolves it."""
        cluster_id = self._metadata.cluster_id
        versions = range(FETCH_VERSIONS.start, _TOPIC_IDS_FROM) if session.needs_names else FETCH_VERSIONS
        try:
            connection = self._broker(broker_id, lane)
            response, transfer_ms = await connection.send(
                Request(ApiKey.FETCH, versions, request.encode_body),
                lambda raw: (decode_fetch_response(raw.version, raw.body), raw.transfer_ms),
                request.max_wait_ms / 1000,
                report_loss=report_loss,
            )
        except RequestFailed:
            self._may_be_stale = True
            raise
        if response.error and (request.session.epoch <= 0 or response.error not in _SESSION_ERRORS):
            raise RequestFailed(connection.format_error(f"Fetch failed with {error_name(response.error)}"))
        by_key = session.partitions_by_key
        partitions = {by_key[key]: fetched for key, fetched in response.partitions.items() if key in by_key}
        self._may_be_stale |= any(fetched.error in _STALE_LEADER for fetched in partitions.values())
        if partitions and response.version < _TOPIC_IDS_FROM:
            errors = await self._check_identity(broker_id, connection, partitions, cluster_id)
            partitions |= {part: FetchedPartition(error) for part, error in errors.items()}
        return response, FetchResult(partitions, response.throttle_ms, transfer_ms=transfer_ms)

    async def _check_identity(
        self,
        broker_id: int,
        connection: BrokerConnection,
        partitions: Collection[SourcePartition],
        cluster_id: str | None,
    ) -> dict[SourcePartition, int]:
        """Return an error for each partition whose name has lost its topic id. Call it after a request by name.

        A broker learns of a deletion before it opens the log of the next topic of that name, so a name that still has
        its id had it during the request. Without topic ids, only the cluster id is checked, once per socket.
        """
        with_ids = [part for part in partitions if part.topic_id != NO_ID]
        if with_ids:
            metadata = await self.fetch_topics(broker_id, {part.topic for part in with_ids})
        elif connection.cluster_id != cluster_id:
            metadata = await self._request_metadata(connection, [], self._decode_some_topics)
        else:
            return {}
        if metadata.cluster_id != cluster_id:
            reason = f"it belongs to another cluster, {metadata.cluster_id}"
            raise RequestFailed(connection.format_error(reason))
        missing = TopicMetadata(NO_ID, {}, error=ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        errors = {}
        for part in with_ids:
            topic = metadata.topics.get(part.topic, missing)
            predates_ids = topic.topic_id == NO_ID and not topic.error  # during a rolling upgrade
            if topic.topic_id != part.topic_id and not predates_ids:
                errors[part] = topic.error or ErrorCode.INCONSISTENT_TOPIC_ID
        return errors
