"""The network client that implements `SourceCluster`."""

import asyncio
import struct
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from tierd.base.ids import NO_ID
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.cluster_connections import METADATA_VERSIONS, ClusterConnections
from tierd.kafka_client.messages import Request
from tierd.kafka_client.source_cluster import (
    AbortedTransaction,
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
from tierd.protocol.codes import API, ApiKey, BadFrame, ErrorCode
from tierd.protocol.primitives import (
    I32,
    TopicKey,
    compact_string,
    none_if_negative,
    read_compact_topic,
    read_string,
    read_topic_id,
    read_uvarint,
    skip_tags,
    string,
    uvarint,
)
from tierd.storage.format.batch_header import LENGTH_END, MIN_BATCH_BYTES
from tierd.storage.format.batch_walk import find_last_whole_batch

# --- The client's side of an incremental fetch session (KIP-227) with one broker. It does no I/O.
_LAST_EPOCH: Final = 2**31 - 1


class SessionRequest(NamedTuple):
    session_id: int
    epoch: int
    """0 for a full request, which also closes the session *session_id*."""
    positions: Mapping[SourcePartition, FetchPosition]
    forgotten: list[SourcePartition]


class FetchSession:
    """The client's side of an incremental fetch session with one broker.

    Unless `complete` follows `next_request`, the broker's state is unknown, and the next request is a full one.
    """

    def __init__(self) -> None:
        self.positions: dict[SourcePartition, FetchPosition] = {}
        """Least recently changed first, so that no partition starves at a broker that grants no session."""
        self.partitions_by_key: dict[tuple[TopicKey, int], SourcePartition] = {}
        """By topic name and by topic id."""
        self.needs_names = False
        """Whether a topic without an id has been added."""
        self._changed: dict[SourcePartition, None] = {}
        """In order, so that the partitions of a topic stay together in the request."""
        self._id = self._epoch = 0

    def update(self, changes: Mapping[SourcePartition, FetchPosition | None]) -> None:
        for part, position in changes.items():
            self._remove(self.partitions_by_key.get((part.topic, part.partition), part) if position else part)
            if position is not None:
                self.positions[part] = position
                self.partitions_by_key[part.topic, part.partition] = part
                self.partitions_by_key[part.topic_id.raw, part.partition] = part
                self._changed[part] = None
                if part.topic_id == NO_ID and not self.needs_names:
                    self.needs_names, self._epoch = True, 0

    def _remove(self, part: SourcePartition) -> None:
        if self.positions.pop(part, None) is not None:
            self._changed[part] = None
            del self.partitions_by_key[part.topic, part.partition]
            self.partitions_by_key.pop((part.topic_id.raw, part.partition), None)

    def next_request(self) -> SessionRequest:
        changed, epoch = self._changed, self._epoch
        self._changed, self._epoch = {}, 0
        forgotten = [part for part in changed if part not in self.positions]
        # If the session has names, forgetting a deleted topic would also remove its successor.
        if epoch == 0 or any((part.topic, part.partition) in self.partitions_by_key for part in forgotten):
            return SessionRequest(self._id, 0, self.positions, [])
        positions = {part: self.positions[part] for part in changed if part in self.positions}
        return SessionRequest(self._id, epoch, positions, forgotten)

    def complete(self, request: SessionRequest, session_id: int) -> None:
        """Record the session id of the response, which is 0 if the broker has granted no session or has closed it."""
        self._id, self._epoch = session_id, request.epoch % _LAST_EPOCH + 1 if session_id else 0


# --- Encodes a Fetch request. A mirror sends a row for every active partition, and kio's objects would cost too much.
FETCH_VERSIONS: Final = range(10, 19)
"""Version 10 is the first with zstd."""

_FLEXIBLE_FROM: Final = API[ApiKey.FETCH].flexible_from
_TOPIC_IDS_FROM: Final = API[ApiKey.FETCH].topic_ids_from
_RACK_FROM: Final = 11
_NO_REPLICA_ID_FROM: Final = 15
_PARTITION_MAX_BYTES: Final = 4 << 20
_REQUEST_START: Final = struct.Struct(">iiibii")  # wait, min and max bytes, isolation level, session id and epoch
_ROW: Final = struct.Struct(">iiqqi")  # partition, current epoch, offset, log start offset, max bytes
_FLEXIBLE_ROW: Final = struct.Struct(">iiqiqix")  # adds the last fetched epoch after the offset, and no tags


class FetchRequest(NamedTuple):
    session: SessionRequest
    max_wait_ms: int
    max_bytes: int
    is_read_committed: bool = False
    rack: str = ""
    partition_max_bytes: Mapping[SourcePartition, int] | None = None

    def encode_body(self, version: int) -> list[bytes]:
        session, limits = self.session, self.partition_max_bytes
        is_flexible = version >= _FLEXIBLE_FROM

        def encode_row(part: SourcePartition) -> bytes:
            offset, current_epoch, last_epoch = session.positions[part]
            current_epoch = -1 if current_epoch is None else current_epoch
            max_bytes = limits[part] if limits else _PARTITION_MAX_BYTES
            if not is_flexible:
                return _ROW.pack(part.partition, current_epoch, offset, -1, max_bytes)
            last_epoch = -1 if last_epoch is None else last_epoch
            return _FLEXIBLE_ROW.pack(part.partition, current_epoch, offset, last_epoch, -1, max_bytes)

        pieces = [
            I32.pack(-1) if version < _NO_REPLICA_ID_FROM else b"",
            _REQUEST_START.pack(
                self.max_wait_ms, 1, self.max_bytes, self.is_read_committed, session.session_id, session.epoch
            ),
            _encode_topics(version, session.positions, encode_row),
            _encode_topics(version, session.forgotten, lambda part: I32.pack(part.partition)),
        ]
        if is_flexible:
            pieces += compact_string(self.rack), b"\0"
        elif version >= _RACK_FROM:
            pieces.append(string(self.rack))
        return pieces


def _encode_topics(
    version: int, partitions: Iterable[SourcePartition], encode_row: Callable[[SourcePartition], bytes]
) -> bytes:
    """Group only neighbors, because a broker fills its response in the order of the request."""
    topics = []
    for (name, topic_id), run in groupby(partitions, itemgetter(0, 1)):
        rows = _encode_array(version, list(map(encode_row, run)))
        if version >= _TOPIC_IDS_FROM:
            topics.append(topic_id.raw + rows + b"\0")
        elif version >= _FLEXIBLE_FROM:
            topics.append(compact_string(name) + rows + b"\0")
        else:
            topics.append(string(name) + rows)
    return _encode_array(version, topics)


def _encode_array(version: int, elements: list[bytes]) -> bytes:
    length = uvarint(len(elements) + 1) if version >= _FLEXIBLE_FROM else I32.pack(len(elements))
    return length + b"".join(elements)


# --- The client and its connections.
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


# --- Decodes a Fetch response, from version 10. It does not copy the records.
_RESPONSE_START: Final = struct.Struct(">ihi")  # throttle time, error, session id
_PARTITION: Final = struct.Struct(">ihqqq")  # partition, error, high watermark, last stable offset, log start offset
_ABORTED: Final = struct.Struct(">qq")
_DIVERGING: Final = struct.Struct(">iq")
_DIVERGING_TAG: Final = 0


class FetchResponse(NamedTuple):
    version: int
    throttle_ms: int
    error: int
    session_id: int
    partitions: dict[tuple[TopicKey, int], FetchedPartition]


def decode_fetch_response(version: int, body: memoryview) -> FetchResponse:
    """Raises BadFrame, struct.error, IndexError or UnicodeDecodeError."""
    throttle_ms, error, session_id = _RESPONSE_START.unpack_from(body)
    is_flexible = version >= API[ApiKey.FETCH].flexible_from
    has_ids = version >= API[ApiKey.FETCH].topic_ids_from
    read_topic = read_topic_id if has_ids else read_compact_topic if is_flexible else read_string
    partitions: dict[tuple[TopicKey, int], FetchedPartition] = {}
    topics, position = _read_length(body, _RESPONSE_START.size, is_flexible)
    for _ in range(topics):
        topic, position = read_topic(body, position)
        count, position = _read_length(body, position, is_flexible)
        for _ in range(count):
            index, fetched, position = _read_partition(body, position, version, is_flexible)
            partitions[topic or "", index] = fetched
        if is_flexible:
            position = skip_tags(body, position)
    return FetchResponse(version, throttle_ms, error, session_id, partitions)


def _read_length(body: memoryview, position: int, is_flexible: bool) -> tuple[int, int]:
    """Read the length of an array or of bytes. Null counts as empty."""
    if is_flexible:
        length, position = read_uvarint(body, position)
        return max(length - 1, 0), position
    return max(I32.unpack_from(body, position)[0], 0), position + I32.size


def _read_partition(
    body: memoryview, position: int, version: int, is_flexible: bool
) -> tuple[int, FetchedPartition, int]:
    index, error, high, stable, start = _PARTITION.unpack_from(body, position)
    count, position = _read_length(body, position + _PARTITION.size, is_flexible)
    aborted = []
    for _ in range(count):
        aborted.append(AbortedTransaction(*_ABORTED.unpack_from(body, position)))
        position = skip_tags(body, position + _ABORTED.size) if is_flexible else position + _ABORTED.size
    replica, diverging = -1, None
    if version >= 11:
        (replica,) = I32.unpack_from(body, position)
        position += I32.size
    size, position = _read_length(body, position, is_flexible)
    if position + size > len(body):
        raise BadFrame(f"byte {position}: {size} bytes of records, only {len(body) - position} left")
    records = _trim_to_whole_batches(body[position : position + size])
    position += size
    tags, position = read_uvarint(body, position) if is_flexible else (0, position)
    for _ in range(tags):
        tag, position = read_uvarint(body, position)
        size, position = read_uvarint(body, position)
        if tag == _DIVERGING_TAG:
            epoch, end_offset = _DIVERGING.unpack_from(body, position)
            diverging = EpochOffset(end_offset, none_if_negative(epoch)) if end_offset >= 0 else None
        position += size
    if records is None:
        return index, FetchedPartition(ErrorCode.CORRUPT_MESSAGE), position
    offsets = none_if_negative(high), none_if_negative(stable), none_if_negative(start)
    return index, FetchedPartition(error, *offsets, records, aborted, diverging, none_if_negative(replica)), position


def _trim_to_whole_batches(records: memoryview) -> memoryview | None:
    """Drop the batch that the size limit has cut. Return None if the length of the first batch is invalid."""
    _, stop = find_last_whole_batch(records)
    if not stop and len(records) >= LENGTH_END:
        (length,) = I32.unpack_from(records, LENGTH_END - I32.size)
        if LENGTH_END + length < MIN_BATCH_BYTES:
            return None
    return records[:stop]
