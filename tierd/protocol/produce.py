"""A hand-written codec for Produce v0-v13. Records are not copied out of the receive buffer.

Versions 0-2 are decoded only so that they can be rejected. Version 13 identifies topics by id. tests/protocol compares
the bytes with kio's and with recorded frames.
"""

import struct
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tierd.protocol.codes import API, ApiKey, BadFrame, ErrorCode, is_flexible
from tierd.protocol.primitives import (
    I32,
    LENGTH_BYTES,
    RequestHeader,
    TopicKey,
    as_name,
    check_at_end,
    compact_string,
    compact_topic,
    deduct_rows,
    read_compact_count,
    read_compact_string,
    read_compact_topic,
    read_count,
    read_string,
    read_topic_id,
    read_uvarint,
    require_non_null,
    response_header,
    skip_tags,
    string,
    uvarint,
)

_KEY: Final = int(ApiKey.PRODUCE)
_FLEXIBLE: Final = API[ApiKey.PRODUCE].flexible_from
_ACKS_TIMEOUT: Final = struct.Struct(">hi")
_INDEX_SIZE: Final = struct.Struct(">ii")
_PARTITION: Final = struct.Struct(">ihqqq")  # index, error, base offset, log append time, log start (v5+)
_PARTITION_V2: Final = struct.Struct(">ihqq")
_PARTITION_V0: Final = struct.Struct(">ihq")
_NO_ERRORS_LEGACY: Final = b"\0\0\0\0\xff\xff"  # no record errors, null message
_NO_ERRORS_COMPACT: Final = b"\1\0\0"  # the same, plus empty tagged fields
_TOPIC_IDS_FROM: Final = API[ApiKey.PRODUCE].topic_ids_from
_NO_NAMES: Final[Mapping[bytes, str]] = {}
_TopicRows = list[tuple[TopicKey, list[tuple[int, memoryview | None]]]]
MAX_ROWS: Final = 20_000
"""The limit on topics plus partitions per request. The Java producer stays below it with its default request size."""


class ProduceRequest(NamedTuple):
    """A decoded Produce request. It is a tuple instead of a dataclass because it is created on the hot path."""

    transactional_id: str | None
    acks: int
    timeout_ms: int
    topics: list[tuple[str, list[tuple[int, memoryview | None]]]]
    """(topic, [(partition, records)]); records is a writable view into the frame, None when null."""
    ids: dict[str, bytes] | None = None
    """The topic ids by name, in versions that identify topics by id."""
    unknown: Sequence[tuple[bytes, list[int]]] = ()
    """(topic id, partitions) for each unknown topic id."""


class RecordError(NamedTuple):
    batch_index: int
    message: str | None


class PartitionProduced(NamedTuple):
    """The response for one partition. Offsets and times that are None are encoded as -1."""

    partition: int
    error: int = 0
    base_offset: int | None = None
    log_append_time_ms: int | None = None
    log_start: int | None = None
    record_errors: Sequence[RecordError] = ()
    message: str | None = None


def has_duplicate_partitions(request: ProduceRequest) -> bool:
    """Return whether a partition occurs twice. Kafka then keeps the last batch and silently drops the others."""
    topics = request.topics
    if len(topics) == 1 and len(topics[0][1]) == 1:
        return False
    distinct = {(name, index) for name, rows in topics for index, _ in rows}
    return len(distinct) < sum(len(rows) for _, rows in topics)


def decode_produce(
    frame: memoryview, position: int, version: int, names: Mapping[bytes, str] = _NO_NAMES
) -> ProduceRequest:
    """Decode the request body that starts at *position*. *names* maps topic ids to names. Raise BadFrame."""
    try:
        if version >= _FLEXIBLE:
            return _decode_flexible(frame, position, names if version >= _TOPIC_IDS_FROM else None)
        return _decode_legacy(frame, position, version)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise BadFrame(f"Produce v{version}: {error}") from error


def _decode_legacy(frame: memoryview, position: int, version: int) -> ProduceRequest:
    transactional_id = None
    if version >= 3:
        transactional_id, position = read_string(frame, position)
    acks, timeout_ms = _ACKS_TIMEOUT.unpack_from(frame, position)
    topic_count, position = read_count(frame, position + _ACKS_TIMEOUT.size)
    topics: list[tuple[str, list[tuple[int, memoryview | None]]]] = []
    left = MAX_ROWS
    for _ in range(topic_count):
        name, position = read_string(frame, position)
        count, position = read_count(frame, position)
        left = deduct_rows(left, count)
        partitions: list[tuple[int, memoryview | None]] = []
        for _ in range(count):
            index, size = _INDEX_SIZE.unpack_from(frame, position)
            position += _INDEX_SIZE.size
            if size < 0:
                partitions.append((index, None))
                continue
            partitions.append((index, _slice_records(frame, position, size)))
            position += size
        topics.append((require_non_null(name, "topic name"), partitions))
    check_at_end(frame, position)
    return ProduceRequest(transactional_id, acks, timeout_ms, topics)


def _decode_flexible(frame: memoryview, position: int, names: Mapping[bytes, str] | None) -> ProduceRequest:
    unpack = I32.unpack_from
    read_topic = read_compact_topic if names is None else read_topic_id
    transactional_id, position = read_compact_string(frame, position)
    acks, timeout_ms = _ACKS_TIMEOUT.unpack_from(frame, position)
    topic_count, position = read_compact_count(frame, position + _ACKS_TIMEOUT.size)
    topics: _TopicRows = []
    left = MAX_ROWS
    for _ in range(topic_count):
        topic, position = read_topic(frame, position)
        count, position = read_compact_count(frame, position)
        left = deduct_rows(left, count)
        partitions: list[tuple[int, memoryview | None]] = []
        for _ in range(count):
            (index,) = unpack(frame, position)
            size, position = read_uvarint(frame, position + 4)
            records = None
            if size:
                stop = position + size - 1
                records = frame[position:stop]
                position = stop
            # If the slice above was truncated, reading this byte raises IndexError.
            position = position + 1 if frame[position] == 0 else skip_tags(frame, position)
            partitions.append((index, records))
        position = skip_tags(frame, position)
        topics.append((topic, partitions))
    check_at_end(frame, skip_tags(frame, position))
    if names is None:
        return ProduceRequest(transactional_id, acks, timeout_ms, topics)  # type: ignore[arg-type]
    return _resolve_topic_ids(ProduceRequest(transactional_id, acks, timeout_ms, []), topics, names)


def _resolve_topic_ids(request: ProduceRequest, topics: _TopicRows, names: Mapping[bytes, str]) -> ProduceRequest:
    """Add *topics*, which are keyed by id, to *request* under their names."""
    ids: dict[str, bytes] = {}
    unknown = []
    for topic_id, rows in topics:
        assert isinstance(topic_id, bytes)
        name = names.get(topic_id)
        if name is None:
            unknown.append((topic_id, [index for index, _ in rows]))
        else:
            ids[name] = topic_id
            request.topics.append((name, rows))
    return request._replace(ids=ids, unknown=unknown)


def key_by_topic_id(
    request: ProduceRequest, topics: Sequence[tuple[str, list[PartitionProduced]]]
) -> Sequence[tuple[TopicKey, list[PartitionProduced]]]:
    """Key the responses to *request* by topic id, and add UNKNOWN_TOPIC_ID errors for the unknown ids."""
    assert request.ids is not None
    responses: list[tuple[TopicKey, list[PartitionProduced]]] = [(request.ids[name], rows) for name, rows in topics]
    for topic_id, indexes in request.unknown:
        responses.append((topic_id, [PartitionProduced(index, ErrorCode.UNKNOWN_TOPIC_ID) for index in indexes]))
    return responses


def _slice_records(frame: memoryview, position: int, size: int) -> memoryview:
    records = frame[position : position + size]
    if len(records) != size:
        raise BadFrame(f"byte {position}: {size} bytes of records, only {len(records)} left")
    return records


def encode_produce_response(
    correlation_id: int,
    version: int,
    topics: Sequence[tuple[TopicKey, Sequence[PartitionProduced]]],
    throttle_ms: int = 0,
) -> bytes:
    """Return the complete frame, including its length prefix."""
    out = bytearray(LENGTH_BYTES) + response_header(_KEY, version, correlation_id)
    if version >= _FLEXIBLE:
        out += uvarint(len(topics) + 1)
        for topic, partitions in topics:
            out += compact_topic(topic) + uvarint(len(partitions) + 1)
            for partition in partitions:
                out += _encode_flexible(partition)
            out += b"\0"
        out += I32.pack(throttle_ms) + b"\0"
    else:
        out += I32.pack(len(topics))
        for topic, partitions in topics:
            out += string(as_name(topic)) + I32.pack(len(partitions))
            for partition in partitions:
                out += _encode_legacy(partition, version)
        if version >= 1:
            out += I32.pack(throttle_ms)
    I32.pack_into(out, 0, len(out) - LENGTH_BYTES)
    return bytes(out)


def _encode_flexible(result: PartitionProduced) -> bytes:
    index, error, base, time_ms, start, errors, message = result
    fixed = _PARTITION.pack(
        index, error, -1 if base is None else base, -1 if time_ms is None else time_ms, -1 if start is None else start
    )
    if not errors and message is None:
        return fixed + _NO_ERRORS_COMPACT
    rows = b"".join([I32.pack(at) + compact_string(text) + b"\0" for at, text in errors])
    return fixed + uvarint(len(errors) + 1) + rows + compact_string(message) + b"\0"


def _encode_legacy(result: PartitionProduced, version: int) -> bytes:
    index, error, base, time_ms, start, errors, message = result
    base, time_ms, start = (-1 if value is None else value for value in (base, time_ms, start))
    if version < 2:
        return _PARTITION_V0.pack(index, error, base)
    if version < 5:
        return _PARTITION_V2.pack(index, error, base, time_ms)
    fixed = _PARTITION.pack(index, error, base, time_ms, start)
    if version < 8:
        return fixed
    if not errors and message is None:
        return fixed + _NO_ERRORS_LEGACY
    rows = b"".join([I32.pack(at) + string(text) for at, text in errors])
    return fixed + I32.pack(len(errors)) + rows + string(message)


# --- The Produce fast path. A producer's requests differ only in correlation id and records, so one serves as a
# template.
#
# A flexible-version request with one batch for one partition and acks other than 0 is recognized by its constant bytes,
# and its response is built from precomputed parts. This saves a third of the work per request. All other requests use
# `wire.produce`. tests/protocol compares both paths.
_KEY_END: Final = 4  # api key and version
_BODY: Final = 8  # after the correlation id
_TAIL: Final = b"\0\0\0"  # the empty tagged fields of the partition, the topic and the request
_ROW: Final = struct.Struct(">ihqqq")  # index, error, base offset, log append time, log start
_RESPONSE_TAIL: Final = b"\1\0\0\0" + b"\0\0\0\0\0"  # no record errors, no message, no tags; not throttled, no tags
_ONE: Final = uvarint(2)  # a compact count of one
_MAX_VARINT_BITS: Final = 35
_MAX_TEMPLATES: Final = 64
_MAX_TOTAL_BYTES: Final = (
    8 * 1024
)  # the total size of one connection's template keys, since there may be many connections
_MAX_PREFIX_BYTES: Final = (
    1024  # limits the bytes before the records, because the client controls the length of the names
)


class ProduceTemplate:
    """The constant fields of one client's requests: topic, partition, acks, timeout, transactional id and version."""

    __slots__ = ("_head", "_length", "acks", "partition", "timeout_ms", "topic", "topic_id", "transactional_id")

    def __init__(
        self,
        topic: str,
        topic_id: bytes | None,
        partition: int,
        acks: int,
        transactional_id: str | None,
        timeout_ms: int = 30_000,
    ) -> None:
        self.topic = topic
        self.topic_id = topic_id
        """The id that the topic had when the template was created. None if the requests use its name."""
        self.partition = partition
        self.acks = acks
        self.timeout_ms = timeout_ms
        self.transactional_id = transactional_id
        self._head = b"\0" + _ONE + compact_topic(topic_id or topic) + _ONE
        self._length = I32.pack(_BODY - _KEY_END + len(self._head) + _ROW.size + len(_RESPONSE_TAIL))

    def answer(self, frame: memoryview, base_offset: int, log_append_time_ms: int | None, log_start: int) -> bytes:
        """Return the complete response to *frame*, whose batch was appended."""
        time_ms = -1 if log_append_time_ms is None else log_append_time_ms
        row = _ROW.pack(self.partition, 0, base_offset, time_ms, log_start)
        return b"".join((self._length, frame[_KEY_END:_BODY], self._head, row, _RESPONSE_TAIL))


class ProduceTemplateCache:
    """A bounded cache of one connection's Produce request templates, used to match requests without decoding them."""

    __slots__ = ("_size_at", "_templates")

    def __init__(self) -> None:
        self._templates: dict[bytes, ProduceTemplate] = {}
        self._size_at = 0  # the position of the records length, which all cached templates share

    def learn(self, frame: memoryview, header: RequestHeader, request: ProduceRequest) -> None:
        """Create a template from a fully decoded request, if it is eligible."""
        if not is_flexible(ApiKey.PRODUCE, header.version) or request.acks == 0:
            return
        if len(request.topics) != 1 or len(request.topics[0][1]) != 1 or request.unknown:
            return
        topic, [(partition, records)] = request.topics[0]
        if records is None:
            return
        size_at = len(frame) - len(_TAIL) - len(records) - len(uvarint(len(records) + 1))
        if size_at > _MAX_PREFIX_BYTES:
            return
        located = _find_records(frame, size_at)
        if located is None or len(located) != len(records):
            return
        if size_at != self._size_at or len(self._templates) >= min(_MAX_TEMPLATES, _MAX_TOTAL_BYTES // size_at):
            self._templates.clear()
            self._size_at = size_at
        self._templates[_key(frame, size_at)] = ProduceTemplate(
            topic,
            None if request.ids is None else request.ids[topic],
            partition,
            request.acks,
            request.transactional_id,
            request.timeout_ms,
        )

    def match(self, frame: memoryview) -> tuple[ProduceTemplate, memoryview] | None:
        """Return the template of *frame* and a writable view of its records, or None if it needs the full decoder."""
        shape = self._templates.get(_key(frame, self._size_at))
        if shape is None:
            return None
        records = _find_records(frame, self._size_at)
        return None if records is None else (shape, records)


def _key(frame: memoryview, size_at: int) -> bytes:
    return b"".join((frame[:_KEY_END], frame[_BODY:size_at]))


def _find_records(frame: memoryview, at: int) -> memoryview | None:
    """Return the records whose length is at *at*, if exactly those bytes and the tail follow."""
    stop = len(frame) - len(_TAIL)
    if at >= stop or bytes(frame[stop:]) != _TAIL:
        return None
    size = shift = 0
    while shift < _MAX_VARINT_BITS:
        byte = frame[at]
        at += 1
        size |= (byte & 0x7F) << shift
        if byte < 0x80:
            return frame[at:stop] if size == stop - at + 1 else None
        shift += 7
    return None
