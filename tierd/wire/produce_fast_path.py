"""The Produce fast path. A producer's requests differ only in correlation id and records, so one serves as a template.

A flexible-version request with one batch for one partition and acks other than 0 is recognized by its constant bytes,
and its response is built from precomputed parts. This saves a third of the work per request. All other requests use
`wire.produce`. tests/wire compares both paths.
"""

import struct
from typing import Final

from tierd.wire.api_versions import ApiKey, is_flexible
from tierd.wire.header import RequestHeader
from tierd.wire.primitives import I32, compact_topic, uvarint
from tierd.wire.produce import ProduceRequest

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
