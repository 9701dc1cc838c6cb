"""Quota enforcement: measures each request, sets `throttle_time_ms` in the response and mutes the connection.

As in Kafka since 2.0, the response is sent at once and nothing is read from the connection during the throttle time.
Unlike in Kafka, a throttled Fetch still returns its records, since they have been read already, and a client that
reconnects waits out the rest of its throttle time.
"""

import asyncio
import functools
import struct
from collections.abc import Callable, Coroutine, Generator, Mapping
from dataclasses import dataclass
from time import perf_counter
from typing import Any, Final

from kio.index import load_response_schema

from tierd.base.ids import Uuid
from tierd.broker.common.counters import Counters
from tierd.broker.network.connection import Connection, FrameHandler, HandlerResult
from tierd.broker.network.sender import Reply
from tierd.broker.partitions.disk_throttle import DiskThrottle
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.quotas.manager import ClientQuotaManager, QuotaType
from tierd.broker.security.authorizer import Fields, Handler, Response, split, with_fields
from tierd.broker.security.topic_checks import NO_TOPIC_CONFIG
from tierd.protocol.codes import ApiKey, ErrorCode, has_flexible_header, is_flexible, is_served
from tierd.protocol.generic_codec import field_specs
from tierd.protocol.primitives import LENGTH_BYTES, RequestHeader, parse_request_header

_I32: Final = struct.Struct(">i")
_LIMITS: Final = struct.Struct(">ii")  # Fetch: min bytes, max bytes
_PRODUCE, _FETCH, _API_VERSIONS = int(ApiKey.PRODUCE), int(ApiKey.FETCH), int(ApiKey.API_VERSIONS)
_BYTE_QUOTAS: Final = {_PRODUCE: QuotaType.PRODUCED, _FETCH: QuotaType.FETCHED}
_BITS: Final = {QuotaType.PRODUCED: 1, QuotaType.FETCHED: 2, QuotaType.REQUESTS: 4}
_FETCH_WITHOUT_REPLICA = 15
_ERROR_BYTES: Final = 2
_PERCENT_OF_A_SECOND: Final = 100.0
_Pending = Coroutine[Any, Any, Reply | None]


class RequestThrottler:
    """Wraps the request dispatcher to throttle clients that exceed a quota or produce to a nearly full disk.

    Without quotas or low disk space, it passes requests straight through.
    """

    def __init__(
        self, serve: FrameHandler, quotas: ClientQuotaManager, counters: Counters, disk_throttle: DiskThrottle
    ) -> None:
        self._serve = serve
        self._disk_throttle = disk_throttle
        self._quotas = quotas
        self._counters = counters

    def __call__(self, frame: memoryview, connection: Connection) -> HandlerResult:
        if not self._quotas.any and not self._disk_throttle.delays_ms:
            return self._serve(frame, connection)
        header, position = parse_request_header(frame, connection.session)
        if (owed_ms := self._owed_ms(header, connection)) > 0:
            connection.hold_frame()
            return self._serve_later(owed_ms, frame, connection)
        if header.api_key == _FETCH and not frame.readonly and is_served(_FETCH, header.version):
            self._cap_fetch_size(header, frame, position)
        usage = _Usage(header, connection, len(frame), self._debt_ms(header))
        started_s = perf_counter()
        result = self._serve(frame, connection)
        usage.time_s = perf_counter() - started_s
        if header.api_key == _PRODUCE:
            usage.disk_ms = self._disk_throttle.take_delay_ms()
        if result is None or isinstance(result, (bytes, list)):
            return self._finish(usage, result)
        return _Timed(result, usage, self._finish)

    def _owed_ms(self, header: RequestHeader, connection: Connection) -> int:
        """Return the throttle time left over from the client's other connections. Checked once per quota type."""
        key = _BYTE_QUOTAS.get(header.api_key, QuotaType.REQUESTS)
        bit = _BITS[key]
        if connection.sweep_state.quota_flags & bit or header.api_key == _API_VERSIONS:
            return 0
        connection.sweep_state.quota_flags |= bit
        return self._quotas.owed_ms(key, header.session, header.client_id)

    async def _serve_later(self, owed_ms: int, frame: memoryview, connection: Connection) -> Reply | None:
        self._counters.throttled += 1
        self._counters.throttled_ms += owed_ms
        await asyncio.sleep(owed_ms / 1000)
        result = self(frame, connection)
        return await result if asyncio.iscoroutine(result) else result

    def _debt_ms(self, header: RequestHeader) -> int:
        """Return the mutation quota debt if this API can create or delete partitions."""
        return self._quotas.debt_ms(header.session, header.client_id) if header.api_key in STRICT_FROM else 0

    def _cap_fetch_size(self, header: RequestHeader, frame: memoryview, position: int) -> None:
        """Cap a Fetch's max bytes to what the quota windows allow, so that throttling cannot time the client out."""
        quota_bytes = self._quotas.max_burst(QuotaType.FETCHED, header.session, header.client_id)
        offset = position + (4 if header.version >= _FETCH_WITHOUT_REPLICA else 8)
        if quota_bytes is None or offset + _LIMITS.size > len(frame):
            return
        min_bytes, max_bytes = _LIMITS.unpack_from(frame, offset)
        if max_bytes > quota_bytes:
            _LIMITS.pack_into(frame, offset, min(min_bytes, quota_bytes), quota_bytes)

    def _finish(self, usage: _Usage, reply: Reply | None) -> Reply | None:
        header = usage.header
        key, client = header.api_key, (header.session, header.client_id)
        throttle_ms = 0
        if key == _PRODUCE:
            disk_ms = max(usage.disk_ms, self._disk_throttle.take_delay_ms())  # The append may have been deferred.
            throttle_ms = max(disk_ms, self._quotas.record(QuotaType.PRODUCED, usage.received_bytes, *client))
        elif key == _FETCH and reply is not None:
            throttle_ms = self._quotas.record(QuotaType.FETCHED, _size_bytes(reply), *client)
        elif key in STRICT_FROM:
            throttle_ms = self._mutation_throttle_ms(usage)
        if key != _API_VERSIONS:
            percentage = usage.time_s * _PERCENT_OF_A_SECOND
            throttle_ms = max(throttle_ms, self._quotas.record(QuotaType.REQUESTS, percentage, *client))
        if throttle_ms == 0:
            return reply
        self._counters.throttled += 1
        self._counters.throttled_ms += throttle_ms
        usage.connection.pause(throttle_ms / 1000)
        return reply if reply is None else with_throttle_time(key, header.version, reply, throttle_ms)

    def _mutation_throttle_ms(self, usage: _Usage) -> int:
        """Return the throttle time that controller_mutation_rate imposes on a request.

        API versions that can be rejected for this quota get the token bucket's debt from before the request. Older
        versions get the debt after it. Metadata is throttled only if it created topics.
        """
        header = usage.header
        if header.version >= STRICT_FROM[header.api_key]:
            return usage.debt_ms
        debt_ms = self._debt_ms(header)
        return debt_ms if header.api_key != ApiKey.METADATA or debt_ms > usage.debt_ms else 0


@dataclass(slots=True)
class _Usage:
    """The resources that one request has used so far."""

    header: RequestHeader
    connection: Connection
    received_bytes: int
    debt_ms: int
    time_s: float = 0.0
    disk_ms: int = 0
    """The throttle time imposed because a disk that it wrote to is low on space."""


class _Timed(Coroutine[Any, Any, Reply | None]):
    """Wraps a handler coroutine and measures the time that it runs, excluding the time that it is suspended."""

    __slots__ = ("_done", "_pending", "_usage")

    def __init__(self, result: _Pending, usage: _Usage, done: Callable[[_Usage, Reply | None], Reply | None]) -> None:
        self._pending, self._usage, self._done = result, usage, done

    def send(self, value: Any) -> Any:
        return self._step(self._pending.send, value)

    def throw(self, *error: Any) -> Any:
        return self._step(self._pending.throw, *error)

    def close(self) -> None:
        self._pending.close()

    @property
    def cr_await(self) -> _Pending:
        """Expose the wrapped coroutine as native coroutines do, so that diagnostics can follow the await chain."""
        return self._pending

    def __await__(self) -> Generator[Any, Any, Reply | None]:
        return self  # `await` only needs an iterator with `send` and `throw`

    def __iter__(self) -> _Timed:
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def _step(self, step: Callable[..., Any], *values: Any) -> Any:
        started_s = perf_counter()
        try:
            return step(*values)
        except StopIteration as end:
            self._usage.time_s += perf_counter() - started_s
            started_s = perf_counter()
            raise StopIteration(self._done(self._usage, end.value)) from None
        finally:
            self._usage.time_s += perf_counter() - started_s


def with_throttle_time(api_key: int, version: int, reply: Reply, throttle_ms: int) -> Reply:
    """Set the throttle time in an encoded response, if its version has that field."""
    if isinstance(reply, list):
        first = reply[0]
        assert isinstance(first, bytes)
        return [_patch_throttle_time(api_key, version, first, throttle_ms), *reply[1:]]
    return _patch_throttle_time(api_key, version, reply, throttle_ms)


def _patch_throttle_time(api_key: int, version: int, raw: bytes, throttle_ms: int) -> bytes:
    offset = _throttle_offset(api_key, version)
    if offset is None or not is_served(api_key, version):
        return raw
    offset = offset if offset >= 0 else len(raw) + offset
    return b"".join((raw[:offset], _I32.pack(min(throttle_ms, 2**31 - 1)), raw[offset + _I32.size :]))


@functools.cache
def _throttle_offset(api_key: int, version: int) -> int | None:
    """Return the offset of the throttle time in the frame, negative if from the end, or None if there is none."""
    if api_key == _PRODUCE:
        tags = 1 if is_flexible(api_key, version) else 0
        return -_I32.size - tags if version >= 1 else None
    offset = LENGTH_BYTES + _I32.size + (1 if has_flexible_header(api_key, version) else 0)
    for spec in field_specs(load_response_schema(api_key, version)):
        if spec.name == "throttle_time":
            return offset
        if spec.kafka_type != "error_code":
            return None
        offset += _ERROR_BYTES
    return None


def _size_bytes(reply: Reply) -> int:
    if isinstance(reply, bytes):
        return len(reply)
    return sum([len(part) if isinstance(part, bytes) else part.length for part in reply])


# --- The controller_mutation_rate quota (KIP-599), which limits the rate of partition creation and deletion.
_NEVER: Final = 1 << 15
STRICT_FROM: Final = {
    int(ApiKey.CREATE_TOPICS): 6,
    int(ApiKey.DELETE_TOPICS): 5,
    int(ApiKey.CREATE_PARTITIONS): 3,
    int(ApiKey.METADATA): _NEVER,
}
"""The first version of each API that can be rejected with THROTTLING_QUOTA_EXCEEDED. Earlier versions, and automatic
topic creation, succeed and are throttled afterwards."""
_THROTTLED: Final[Fields] = {
    "error_code": ErrorCode.THROTTLING_QUOTA_EXCEEDED,
    "error_message": "The throttling quota has been exceeded.",
}
_NOT_CREATED: Final[Fields] = {**_THROTTLED, "topic_id": None, **NO_TOPIC_CONFIG}


class MutationQuota:
    def __init__(self, quotas: ClientQuotaManager, partitions: PartitionManager, default_partitions: int) -> None:
        self._quotas = quotas
        self._partitions = partitions
        self._default_partitions = default_partitions

    def wrap(self, table: Mapping[ApiKey, Handler]) -> dict[ApiKey, Handler]:
        """Return the handlers of *table* that create or delete partitions, each wrapped in the quota check."""
        apis = {
            ApiKey.CREATE_TOPICS: (self._count_created, "topics", lambda row: {"name": row.name, **_NOT_CREATED}),
            ApiKey.CREATE_PARTITIONS: (self._count_added, "results", lambda row: {"name": row.name, **_THROTTLED}),
            ApiKey.DELETE_TOPICS: (self._count_deleted, "responses", _not_deleted),
        }
        wrapped = {key: self._with_quota(table[key], *arguments) for key, arguments in apis.items()}
        return {**wrapped, ApiKey.METADATA: self._with_auto_create_quota(table[ApiKey.METADATA])}

    def _charge(self, header: RequestHeader, count: int, *, strict: bool) -> bool:
        return self._quotas.record_mutations(count, header.session, header.client_id, strict=strict)

    def _with_quota(
        self, handler: Handler, partitions: Callable[[Any], int], rows: str, to_error: Callable[[Any], Fields]
    ) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Response:
            if not self._quotas.any or getattr(request, "validate_only", False):
                response: Response = await handler(header, request)
                return response
            field = "topics" if hasattr(request, "topics") else "topic_names"
            strict = header.version >= STRICT_FROM[header.api_key]
            topics = getattr(request, field)
            allowed, throttled = await split(topics, lambda row: self._charge(header, partitions(row), strict=strict))
            response = await handler(header, with_fields(request, **{field: tuple(allowed)}))
            return {**response, rows: [*response[rows], *map(to_error, throttled)]}

        return handle

    def _with_auto_create_quota(self, handler: Handler) -> Handler:
        """Charge the topics that a Metadata request created, after the fact."""

        async def handle(header: RequestHeader, request: Any) -> Response:
            limited = self._quotas.any and request.topics
            absent = {row.name for row in request.topics if self._partitions.topic(row.name) is None} if limited else ()
            response: Response = await handler(header, request)
            for row in response["topics"] if absent else ():
                if row["name"] in absent and not row["error_code"]:
                    self._charge(header, len(row["partitions"]), strict=False)
            return response

        return handle

    def _count_created(self, row: Any) -> int:
        return len(row.assignments) or (self._default_partitions if row.num_partitions < 0 else row.num_partitions)

    def _count_added(self, row: Any) -> int:
        topic = self._partitions.topic(row.name)
        return 0 if topic is None else max(row.count - topic.row.partitions, 0)

    def _count_deleted(self, row: Any) -> int:
        topic_id = getattr(row, "topic_id", None)
        if topic_id is not None:
            topic = self._partitions.topic_by_id(Uuid(topic_id.bytes))
        else:
            topic = self._partitions.topic(getattr(row, "name", row))
        return 0 if topic is None else topic.row.partitions


def _not_deleted(row: Any) -> Fields:
    return {"name": getattr(row, "name", row), "topic_id": getattr(row, "topic_id", None), **_THROTTLED}
