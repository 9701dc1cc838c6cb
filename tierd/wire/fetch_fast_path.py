"""The Fetch fast path. A consumer's requests differ only in correlation id, session and offset, so one is a template.

A flexible-version request for a single partition is recognized by its constant bytes, and its response is built from
precomputed parts. This avoids most of the Python work per request. All other requests use `wire.fetch`. The tests
compare both paths.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from tierd.wire.api_versions import API, ApiKey, is_flexible
from tierd.wire.fetch import Aborted, FetchRequest, encode_aborted
from tierd.wire.header import LENGTH_BYTES, RequestHeader
from tierd.wire.primitives import read_compact_topic, read_topic_id, uvarint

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
