"""Routes each request frame to its handler and encodes the response.

Large requests are decoded, and large responses encoded, in threads so that the event loop can serve other clients. Only
a few run at once, because a decoded request takes many times the memory of its frame.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from kio.static.protocol import RequestPayload

from tierd.base.ids import Uuid
from tierd.broker.common.counters import Counters
from tierd.broker.common.ports import Handler
from tierd.broker.fetch.handler import FetchHandler
from tierd.broker.network.connection import Connection, HandlerResult
from tierd.broker.network.sender import Reply
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.produce import ProduceHandler
from tierd.protocol.codes import API, ApiKey, BadFrame, ErrorCode, is_served
from tierd.protocol.fetch import FetchRequest, decode_fetch
from tierd.protocol.generic_codec import decode_control, encode_control, make_response
from tierd.protocol.primitives import RequestHeader, parse_request_header
from tierd.protocol.produce import ProduceTemplateCache

LARGE_REQUEST_BYTES = 16 * 1024
"""Larger requests are decoded in a thread."""
_MAX_CONCURRENT_LARGE = 2
_BLOCKING_APIS = frozenset({int(ApiKey.JOIN_GROUP), int(ApiKey.SYNC_GROUP), int(ApiKey.FETCH)})
"""APIs whose response waits for other clients. They must not hold a decoding slot while they wait."""

# Plain ints avoid an enum lookup on every request.
_PRODUCE, _FETCH, _API_VERSIONS = int(ApiKey.PRODUCE), int(ApiKey.FETCH), int(ApiKey.API_VERSIONS)


class RequestDispatcher:
    """The `FrameHandler` for all APIs: decodes a request, calls its API's handler and encodes the response."""

    def __init__(
        self,
        produce: ProduceHandler,
        fetch: FetchHandler,
        control: Mapping[ApiKey, Handler],
        counters: Counters,
        limiter: LargeResponseLimiter,
    ) -> None:
        self._produce = produce
        self._fetch = fetch
        self._control = {int(key): handler for key, handler in control.items()}
        self._counters = counters
        self._limiter = limiter
        self._decode_slots = asyncio.Semaphore(_MAX_CONCURRENT_LARGE)
        self._encode_slots = asyncio.Semaphore(_MAX_CONCURRENT_LARGE)

    def __call__(self, frame: memoryview, connection: Connection) -> HandlerResult:
        response = self._try_fast_path(frame, connection)
        if response is not None:
            return response
        header, position = parse_request_header(frame, connection.session)
        key = header.api_key
        self._counters.requests[key] += 1
        if not is_served(key, header.version):
            return self._handle_unsupported(header)
        connection.sweep_state.api_key = key
        if key == _PRODUCE:
            templates = connection.produce_templates
            if templates is None:
                templates = connection.produce_templates = ProduceTemplateCache()
            return self._produce(header, frame, position, templates, connection)
        if len(frame) > LARGE_REQUEST_BYTES:
            connection.hold_frame()
            return self._handle_large(header, frame, position, connection)
        if key == _FETCH:
            return self._fetch(header, frame, position, connection)
        request = decode_control(key, header.version, frame[position:])
        if key == _API_VERSIONS:
            return _encode(header, api_versions(header.version))
        return self._handle(header, request)

    def _try_fast_path(self, frame: memoryview, connection: Connection) -> HandlerResult:
        """Serve a request that has the shape of an earlier one on its connection; None if it needs the normal path."""
        session, fast_fetch, templates = connection.session, connection.fetch_fast_path, connection.produce_templates
        if fast_fetch is not None and (reply := fast_fetch.answer(frame, session)) is not None:
            self._counters.requests[_FETCH] += 1
            return reply
        if (
            templates is not None
            and (response := self._produce.try_fast_path(frame, templates, connection)) is not None
        ):
            self._counters.requests[_PRODUCE] += 1
            if type(response) is not bytes:
                connection.sweep_state.api_key = _PRODUCE
            return response
        return None

    async def _handle(self, header: RequestHeader, request: RequestPayload) -> Reply:
        semaphore = self._limiter.semaphore_for(header, request)
        if semaphore is None:
            return await self._call_handler(header, request)
        async with semaphore:
            return await self._call_handler(header, request)

    async def _call_handler(self, header: RequestHeader, request: RequestPayload) -> Reply:
        if header.api_key == _API_VERSIONS:
            return _encode(header, api_versions(header.version))
        response = await self._control[header.api_key](header, request)
        if not _is_large(response):
            return _encode(header, response)
        async with self._encode_slots:
            return await asyncio.to_thread(_encode, header, response)

    async def _handle_large(
        self, header: RequestHeader, frame: memoryview, position: int, connection: Connection
    ) -> Reply | None:
        async with self._decode_slots:
            request: Any = await asyncio.to_thread(_decode, header, frame, position)
            connection.release_frame()
            if header.api_key == _FETCH:
                await self._fetch.limiter.wait_for_capacity(request.rows)
            elif header.api_key not in _BLOCKING_APIS:
                return await self._handle(header, request)
        if header.api_key != _FETCH:
            return await self._handle(header, request)
        response = self._fetch.handle(header, request)
        return await response if asyncio.iscoroutine(response) else response

    def _handle_unsupported(self, header: RequestHeader) -> Reply:
        """Reply to ApiVersions in version 0, so that the client can negotiate. Other APIs close the connection."""
        if header.api_key != ApiKey.API_VERSIONS:
            raise BadFrame(
                f"api key {header.api_key} version {header.version} is not supported (client {header.client_id})"
            )
        oldest = header._replace(version=0)
        return _encode(oldest, api_versions(0, ErrorCode.UNSUPPORTED_VERSION))


def _decode(header: RequestHeader, frame: memoryview, position: int) -> RequestPayload | FetchRequest:
    if header.api_key == _FETCH:
        return decode_fetch(frame, position, header.version)
    return decode_control(header.api_key, header.version, frame[position:])


def _is_large(response: Mapping[str, object]) -> bool:
    rows = [row for value in response.values() if isinstance(value, (list, tuple)) for row in value]
    nested = [value for row in rows if isinstance(row, Mapping) for value in row.values()]
    return len(rows) + sum(len(value) for value in nested if isinstance(value, (list, tuple))) > LARGE_RESPONSE_ROWS


def _encode(header: RequestHeader, response: Mapping[str, object]) -> bytes:
    payload = make_response(header.api_key, header.version, **response)
    return encode_control(header.correlation_id, header.version, payload)


# --- The ApiVersions response: supported API versions and features.
TRANSACTION_VERSION: Final = 2
"""KIP-890: every commit or abort bumps the producer epoch, and Produce adds partitions to the transaction. Clients use
it only if it is finalized; older clients keep using the previous protocol."""
GROUP_VERSION: Final = 1
"""KIP-848: the consumer group protocol."""
FEATURES: Final = {"group.version": GROUP_VERSION, "transaction.version": TRANSACTION_VERSION}
_FEATURES_EPOCH: Final = 2
"""Increase this whenever the features change: clients use the highest epoch."""
_ZERO_MINIMUM_FROM: Final = 4
"""Clients of older ApiVersions versions reject a feature with minimum version 0, so Kafka omits it for them."""


def api_versions(version: int, error: ErrorCode = ErrorCode.NONE) -> dict[str, object]:
    """Return the fields of the ApiVersions response: the supported API versions and features.

    Only the features in `FEATURES` are advertised; for everything else, clients rely on the API versions.
    """
    supported = [{"name": name, "min_version": 0, "max_version": level} for name, level in FEATURES.items()]
    return {
        "error_code": error,
        "api_keys": [
            {"api_key": int(key), "min_version": versions.first, "max_version": versions.last}
            for key, versions in API.items()
        ],
        "supported_features": supported if version >= _ZERO_MINIMUM_FROM else [],
        "finalized_features_epoch": _FEATURES_EPOCH,
        "finalized_features": [
            {"name": name, "max_version_level": level, "min_version_level": level} for name, level in FEATURES.items()
        ],
    }


# --- Limits how many large responses of each API are built at once.
# Each one takes event loop time and many MiB until it is encoded. Hundreds at once would starve other requests for
# seconds, even though each yields regularly.
LARGE_RESPONSE_ROWS: Final = 200
"""A response with more rows than this, including nested rows, is large."""
_MAX_CONCURRENT: Final = 2
_MAX_TOPICS_COUNTED: Final = 20
_ALWAYS_LIMITED: Final[frozenset[int]] = frozenset(
    {
        ApiKey.LIST_GROUPS,
        ApiKey.DESCRIBE_GROUPS,
        ApiKey.CONSUMER_GROUP_DESCRIBE,
        ApiKey.LIST_TRANSACTIONS,
        ApiKey.DESCRIBE_PRODUCERS,
        ApiKey.DESCRIBE_CONFIGS,
        ApiKey.LIST_CONFIG_RESOURCES,
        ApiKey.DESCRIBE_TOPIC_PARTITIONS,
        ApiKey.DESCRIBE_LOG_DIRS,
        ApiKey.DESCRIBE_ACLS,
        ApiKey.DESCRIBE_CLIENT_QUOTAS,
        ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS,
    }
)
"""Occasional requests from admin tools. They only list state, and wait for nothing except its initial load."""
_METADATA: Final = int(ApiKey.METADATA)


class LargeResponseLimiter:
    """Limits how many large responses are built at once, with one semaphore per API. Event loop thread only."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions
        self._semaphores: defaultdict[int, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(_MAX_CONCURRENT))

    def semaphore_for(self, header: RequestHeader, request: Any) -> asyncio.Semaphore | None:
        """Return the semaphore to hold until the response is encoded, or None if the request is not limited.

        Clients request metadata for a few topics all the time, so Metadata is limited only for many partitions.
        """
        key = header.api_key
        is_large = key == _METADATA and self._estimate_rows(header, request.topics) > LARGE_RESPONSE_ROWS
        return self._semaphores[key] if is_large or key in _ALWAYS_LIMITED else None

    def _estimate_rows(self, header: RequestHeader, topics: Any) -> int:
        if topics is None or (not topics and header.version == 0):
            return sum([topic.row.partitions for topic in self._partitions.topics()])
        if len(topics) > _MAX_TOPICS_COUNTED:
            return LARGE_RESPONSE_ROWS + 1
        found = [self._find_topic(row) for row in topics]
        return sum([topic.row.partitions for topic in found if topic is not None])

    def _find_topic(self, row: Any) -> Topic | None:
        topic_id = getattr(row, "topic_id", None)
        if row.name is None and topic_id is not None:
            return self._partitions.topic_by_id(Uuid(topic_id.bytes))
        return self._partitions.topic(row.name or "")
