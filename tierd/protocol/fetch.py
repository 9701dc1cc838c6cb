"""A hand-written codec for Fetch v4-v18. It encodes a response without its records, which are sent from their files.

From version 13, topics are identified by id. tests/protocol compares the bytes with kio's and with recorded frames.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from tierd.protocol.codes import API, ApiKey, BadFrame, is_flexible
from tierd.protocol.primitives import (
    I32,
    LENGTH_BYTES,
    RequestHeader,
    TopicKey,
    as_name,
    check_at_end,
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

_KEY: Final = int(ApiKey.FETCH)
_FLEXIBLE: Final = API[ApiKey.FETCH].flexible_from
_NO_REPLICA_FROM: Final = 15
_START_V4: Final = struct.Struct(">iiiib")  # replica, max wait, min bytes, max bytes, isolation
_START_V7: Final = struct.Struct(">iiiibii")  # plus session id and session epoch
_START_V15: Final = struct.Struct(">iiibii")  # like v7, but the replica id is a tagged field
_REPLICA_TAG: Final = 1
_PARTITION_V4: Final = struct.Struct(">iqi")  # partition, offset, max bytes
_PARTITION_V5: Final = struct.Struct(">iqqi")  # partition, offset, log start, max bytes
_PARTITION_V9: Final = struct.Struct(">iiqqi")  # partition, leader epoch, offset, log start, max bytes
_PARTITION_V12: Final = struct.Struct(">iiqiqi")  # like v9, plus last fetched epoch after the offset
_RESPONSE_V4: Final = struct.Struct(">ihqq")  # partition, error, high watermark, last stable offset
_RESPONSE_V5: Final = struct.Struct(">ihqqq")  # plus log start offset
_ABORTED: Final = struct.Struct(">qq")
_THROTTLE_ERROR_SESSION: Final = struct.Struct(">ihi")
_NO_REPLICA: Final = I32.pack(-1)
_ABORTED_NULL: Final = b"\0" + _NO_REPLICA
_ABORTED_EMPTY: Final = b"\1" + _NO_REPLICA
MAX_ROWS: Final = 100_000
"""The limit on topics plus partitions per request. Kafka has none, but 30 bytes on the wire take 250 in memory."""


class FetchPartition(NamedTuple):
    partition: int
    offset: int
    max_bytes: int
    current_leader_epoch: int | None = None
    """The leader epoch known to the client, which is fenced if it is stale. None if not given."""
    last_fetched_epoch: int | None = None
    log_start: int | None = None
    """Sent only by followers."""


class FetchRequest(NamedTuple):
    """A decoded Fetch request. It is a tuple instead of a dataclass because it is created on the hot path."""

    max_wait_ms: int
    min_bytes: int
    max_bytes: int
    isolation: int
    """0 read_uncommitted, 1 read_committed."""
    session_id: int
    session_epoch: int
    topics: list[tuple[TopicKey, list[FetchPartition]]]
    """Duplicate partitions have been merged."""
    forgotten: list[tuple[TopicKey, list[int]]]
    """The partitions to remove from the fetch session."""
    replica_id: int | None = None
    """A follower's node id; None for a consumer."""
    rack_id: str | None = None

    @property
    def rows(self) -> int:
        """The number of partitions requested."""
        return sum([len(wanted) for _, wanted in self.topics])


class Aborted(Protocol):
    """An aborted transaction, such as the storage package's `AbortedTxn`."""

    @property
    def producer_id(self) -> int: ...
    @property
    def first_offset(self) -> int: ...


class PartitionFetched(NamedTuple):
    """The response for one partition. Offsets that are None are encoded as -1."""

    partition: int
    error: int = 0
    high_watermark: int | None = None
    last_stable: int | None = None
    log_start: int | None = None
    aborted: Sequence[Aborted] | None = None
    """None for read_uncommitted and on error."""
    records_length: int = 0


def decode_fetch(frame: memoryview, position: int, version: int) -> FetchRequest:
    """Decode the request body that starts at *position*. Raise BadFrame."""
    try:
        replica, session_id, session_epoch = -1, 0, -1
        if version >= _NO_REPLICA_FROM:
            max_wait, min_bytes, max_bytes, isolation, session_id, session_epoch = _START_V15.unpack_from(
                frame, position
            )
            position += _START_V15.size
        elif version >= 7:
            replica, max_wait, min_bytes, max_bytes, isolation, session_id, session_epoch = _START_V7.unpack_from(
                frame, position
            )
            position += _START_V7.size
        else:
            replica, max_wait, min_bytes, max_bytes, isolation = _START_V4.unpack_from(frame, position)
            position += _START_V4.size
        if version >= _FLEXIBLE:
            topics, forgotten, rack, position = _decode_flexible(frame, position, version)
            if version >= _NO_REPLICA_FROM and position < len(frame) and frame[position]:
                replica = _read_replica_id(frame, position)
            position = skip_tags(frame, position)
        else:
            topics, forgotten, rack, position = _decode_legacy(frame, position, version)
        check_at_end(frame, position)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise BadFrame(f"Fetch v{version}: {error}") from error
    if len(topics) > 1 or (topics and len(topics[0][1]) > 1):
        topics = _merge_duplicates(topics)
    replica_id = None if replica < 0 else replica
    fields = (max_wait, min_bytes, max_bytes, isolation, session_id, session_epoch, topics, forgotten, replica_id, rack)
    return tuple.__new__(FetchRequest, fields)


_Topics = list[tuple[TopicKey, list[FetchPartition]]]
_Forgotten = list[tuple[TopicKey, list[int]]]
_Decoded = tuple[_Topics, _Forgotten, str | None, int]
"""The topics, the forgotten topics, the rack id, and the position after them."""


def _merge_duplicates(topics: _Topics) -> _Topics:
    """Merge repeated partitions, keeping the last occurrence. Kafka does the same by reading them into a map."""
    if len(dict(topics)) == len(topics) and all(len({want[0] for want in rows}) == len(rows) for _, rows in topics):
        return topics
    merged: dict[TopicKey, dict[int, FetchPartition]] = {}
    for name, rows in topics:
        merged.setdefault(name, {}).update((want[0], want) for want in rows)
    return [(name, list(by_index.values())) for name, by_index in merged.items()]


def _decode_flexible(frame: memoryview, position: int, version: int) -> _Decoded:
    unpack, size, new = _PARTITION_V12.unpack_from, _PARTITION_V12.size, tuple.__new__
    read_topic = read_topic_id if version >= API[ApiKey.FETCH].topic_ids_from else read_compact_topic
    topic_count, position = read_compact_count(frame, position)
    topics: _Topics = []
    left = MAX_ROWS
    for _ in range(topic_count):
        topic, position = read_topic(frame, position)
        count, position = read_compact_count(frame, position)
        left = deduct_rows(left, count)
        partitions = []
        for _ in range(count):
            index, epoch, offset, fetched_epoch, log_start, limit = unpack(frame, position)
            position += size
            position = position + 1 if frame[position] == 0 else skip_tags(frame, position)
            current = epoch if epoch >= 0 else None
            fetched = fetched_epoch if fetched_epoch >= 0 else None
            start = log_start if log_start >= 0 else None
            # tuple.__new__ is twice as fast as the constructor, and this runs for every partition of every request.
            partitions.append(new(FetchPartition, (index, offset, limit, current, fetched, start)))
        position = skip_tags(frame, position)
        topics.append((topic, partitions))
    topic_count, position = read_compact_count(frame, position)
    forgotten: _Forgotten = []
    for _ in range(topic_count):
        topic, position = read_topic(frame, position)
        count, position = read_compact_count(frame, position)
        left = deduct_rows(left, count)
        forgotten.append((topic, _read_int32s(frame, position, count)))
        position = skip_tags(frame, position + 4 * count)
    rack, position = read_compact_string(frame, position)
    return topics, forgotten, rack, position


def _read_replica_id(frame: memoryview, position: int) -> int:
    """Return the follower's node id from the tagged fields at *position*, or -1 if it is absent."""
    count, position = read_uvarint(frame, position)
    for _ in range(count):
        tag, position = read_uvarint(frame, position)
        size, position = read_uvarint(frame, position)
        if tag == _REPLICA_TAG:
            return int(I32.unpack_from(frame, position)[0])
        position += size
    return -1


def _read_int32s(frame: memoryview, position: int, count: int) -> list[int]:
    return list(struct.unpack_from(f">{count}i", frame, position))


def _decode_legacy(frame: memoryview, position: int, version: int) -> _Decoded:
    topic_count, position = read_count(frame, position)
    topics: _Topics = []
    left = MAX_ROWS
    for _ in range(topic_count):
        name, position = read_string(frame, position)
        count, position = read_count(frame, position)
        left = deduct_rows(left, count)
        partitions = []
        for _ in range(count):
            partition, position = _decode_legacy_partition(frame, position, version)
            partitions.append(partition)
        topics.append((require_non_null(name, "topic name"), partitions))
    forgotten: _Forgotten = []
    rack = None
    if version >= 7:
        topic_count, position = read_count(frame, position)
        for _ in range(topic_count):
            name, position = read_string(frame, position)
            count, position = read_count(frame, position)
            left = deduct_rows(left, count)
            forgotten.append((require_non_null(name, "topic name"), _read_int32s(frame, position, count)))
            position += 4 * count
    if version >= 11:
        rack, position = read_string(frame, position)
    return topics, forgotten, rack, position


def _decode_legacy_partition(frame: memoryview, position: int, version: int) -> tuple[FetchPartition, int]:
    epoch = log_start = -1
    if version >= 9:
        index, epoch, offset, log_start, max_bytes = _PARTITION_V9.unpack_from(frame, position)
        position += _PARTITION_V9.size
    elif version >= 5:
        index, offset, log_start, max_bytes = _PARTITION_V5.unpack_from(frame, position)
        position += _PARTITION_V5.size
    else:
        index, offset, max_bytes = _PARTITION_V4.unpack_from(frame, position)
        position += _PARTITION_V4.size
    current = epoch if epoch >= 0 else None
    start = log_start if log_start >= 0 else None
    return FetchPartition(index, offset, max_bytes, current, None, start), position


def encode_fetch_response(
    correlation_id: int,
    version: int,
    topics: Sequence[tuple[TopicKey, Sequence[PartitionFetched]]],
    *,
    throttle_ms: int = 0,
    error: int = 0,
    session_id: int = 0,
) -> list[bytes]:
    """Return the response as chunks. Chunk i is followed by the records of the i-th partition that has any.

    The last chunk ends the response and may be empty. The length prefix in the first chunk includes the records.
    """
    out = bytearray(LENGTH_BYTES) + response_header(_KEY, version, correlation_id)
    if version >= 7:
        out += _THROTTLE_ERROR_SESSION.pack(throttle_ms, error, session_id)
    else:
        out += I32.pack(throttle_ms)
    encode = _encode_flexible if version >= _FLEXIBLE else _encode_legacy
    chunks, records_bytes = encode(out, version, topics)
    size = sum(map(len, chunks)) - LENGTH_BYTES + records_bytes
    I32.pack_into(chunks[0], 0, size)
    return [bytes(chunk) for chunk in chunks]


def _encode_flexible(
    out: bytearray, _version: int, topics: Sequence[tuple[TopicKey, Sequence[PartitionFetched]]]
) -> tuple[list[bytearray], int]:
    """Return the chunks, starting with *out*, and the total length of the records between them."""
    chunks, records_bytes = [out], 0
    pack = _RESPONSE_V5.pack
    out += uvarint(len(topics) + 1)
    for topic, partitions in topics:
        out += compact_topic(topic) + uvarint(len(partitions) + 1)
        for index, error, high, stable, start, aborted, length in partitions:
            out += pack(
                index,
                error,
                -1 if high is None else high,
                -1 if stable is None else stable,
                -1 if start is None else start,
            )
            out += encode_aborted(aborted) + uvarint(length + 1)
            if length > 0:
                records_bytes += length
                out = bytearray()
                chunks.append(out)
            out += b"\0"
        out += b"\0"
    out += b"\0"
    return chunks, records_bytes


def _encode_legacy(
    out: bytearray, version: int, topics: Sequence[tuple[TopicKey, Sequence[PartitionFetched]]]
) -> tuple[list[bytearray], int]:
    """Like `_encode_flexible`, for versions below 12."""
    chunks, records_bytes = [out], 0
    out += I32.pack(len(topics))
    for topic, partitions in topics:
        out += string(as_name(topic)) + I32.pack(len(partitions))
        for fetched in partitions:
            out += _encode_legacy_partition(fetched, version) + I32.pack(fetched.records_length)
            if fetched.records_length > 0:
                records_bytes += fetched.records_length
                out = bytearray()
                chunks.append(out)
    return chunks, records_bytes


def encode_aborted(aborted: Sequence[Aborted] | None) -> bytes:
    """Encode a partition's aborted transactions and preferred read replica, for version 12 and later."""
    if not aborted:
        return _ABORTED_NULL if aborted is None else _ABORTED_EMPTY
    rows = b"".join([_ABORTED.pack(txn.producer_id, txn.first_offset) + b"\0" for txn in aborted])
    return uvarint(len(aborted) + 1) + rows + _NO_REPLICA


def _encode_legacy_partition(fetched: PartitionFetched, version: int) -> bytes:
    index, error, high, stable, start, aborted, _ = fetched
    high, stable, start = (-1 if offset is None else offset for offset in (high, stable, start))
    if version >= 5:
        fixed = _RESPONSE_V5.pack(index, error, high, stable, start)
    else:
        fixed = _RESPONSE_V4.pack(index, error, high, stable)
    if aborted is None:
        rows = [I32.pack(-1)]
    else:
        rows = [I32.pack(len(aborted)), *(_ABORTED.pack(txn.producer_id, txn.first_offset) for txn in aborted)]
    if version >= 11:
        rows.append(_NO_REPLICA)
    return fixed + b"".join(rows)


# --- The Fetch fast path. A consumer's requests differ only in correlation id, session and offset, so one is a
# template.
#
# A flexible-version request for a single partition is recognized by its constant bytes, and its response is built from
# precomputed parts. This avoids most of the Python work per request. All other requests use `wire.fetch`. The tests
# compare both paths.
TAIL: Final = b"\0\0\0"
"""The bytes after the records: the empty tagged fields of the partition, the topic and the response."""
_SESSION_AT: Final = 17  # offset in the body, after replica id, max wait, min bytes, max bytes and isolation level
_REPLICA_BYTES: Final = 4
_REPLICA_UNTIL: Final = 14
_SESSION_BYTES: Final = 8
_MAX_REQUEST_BYTES: Final = (
    1024  # the template lives as long as its connection, and the client controls the length of the names
)
_ONE: Final = uvarint(2)  # a compact count of one
_INDEX_AND_EPOCH: Final = 8


class FetchVariables(NamedTuple):
    """The fields of a request that are not part of its template."""

    correlation_id: int
    session_id: int
    session_epoch: int
    offset: int


class FetchTemplate:
    """The constant bytes of a client's repeated single-partition Fetch, used to match the next one without decoding it.

    A connection keeps the most recent template.
    """

    __slots__ = ("_constant", "_fields", "_head", "_length", "_response", "_rest_bytes", "request", "topic", "want")

    def __init__(self, frame: memoryview, session_at: int, offset_at: int, topic: bytes, request: FetchRequest) -> None:
        between, after = offset_at - session_at - _SESSION_BYTES, len(frame) - offset_at - 8
        self._fields = struct.Struct(f">4si{session_at - 8}sii{between}sq{after}s")
        self._length = len(frame)
        start, _, begin, _, _, middle, _, end = self._fields.unpack(frame)
        self._constant = (start, begin, middle, end)
        self.request = request
        """The request that the template was created from. Only its session and offset vary."""
        self.topic, (self.want,) = request.topics[0]
        """`want` is the request's only partition entry."""
        self._head = _ONE + topic + _ONE
        # Length, correlation id, no tags, throttle, error, session, topic; partition, error and three offsets.
        self._response = struct.Struct(f">iiBihi{len(self._head)}sihqqq")
        self._rest_bytes = self._response.size - LENGTH_BYTES + len(TAIL)

    def match(self, frame: memoryview) -> FetchVariables | None:
        """Return the variable fields of *frame*, or None if it does not match and needs the full decoder."""
        if len(frame) != self._length:
            return None
        start, correlation, begin, session, epoch, middle, offset, end = self._fields.unpack(frame)
        if (start, begin, middle, end) != self._constant:
            return None
        return tuple.__new__(FetchVariables, (correlation, session, epoch, offset))

    def answer(
        self,
        asked: FetchVariables,
        session_id: int,
        high_watermark: int,
        last_stable: int,
        log_start: int,
        aborted: Sequence[Aborted] | None,
        records_length: int,
    ) -> bytes:
        """Return the response bytes that precede the records. `TAIL` follows the records.

        *asked* is the result of `match` for this request.
        """
        rest = encode_aborted(aborted) + uvarint(records_length + 1)
        size = self._rest_bytes + len(rest) + records_length
        row = (self.want[0], 0, high_watermark, last_stable, log_start)
        return self._response.pack(size, asked[0], 0, 0, 0, session_id, self._head, *row) + rest


def create_fetch_template(
    frame: memoryview, header: RequestHeader, position: int, request: FetchRequest
) -> FetchTemplate | None:
    """Return a template for a fully decoded request whose body starts at *position*, or None if it is not eligible."""
    if not is_flexible(ApiKey.FETCH, header.version) or len(frame) > _MAX_REQUEST_BYTES:
        return None
    topics = request.topics
    if len(topics) != 1 or len(topics[0][1]) != 1 or request.forgotten:
        return None
    session_at = position + _SESSION_AT - (0 if header.version <= _REPLICA_UNTIL else _REPLICA_BYTES)
    topic_at = session_at + _SESSION_BYTES + 1
    read_topic = read_topic_id if header.version >= API[ApiKey.FETCH].topic_ids_from else read_compact_topic
    _, partitions_at = read_topic(frame, topic_at)
    if frame[topic_at - 1] != 2 or frame[partitions_at] != 2:
        return None  # a duplicate partition, or a count with a non-minimal encoding
    topic = bytes(frame[topic_at:partitions_at])
    return FetchTemplate(frame, session_at, partitions_at + 1 + _INDEX_AND_EPOCH, topic, request)
