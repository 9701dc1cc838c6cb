"""Kafka's primitive types. Readers take a memoryview and return (value, next position); writers return bytes.

Readers may raise struct.error, IndexError or UnicodeDecodeError for a truncated or invalid frame. Each decoder converts
those to BadFrame in one place. Slices past the end are checked here, because Python truncates them silently.
"""

import struct
from typing import Final, NamedTuple

from tierd.base.session import NO_SESSION, Session
from tierd.base.text import counted
from tierd.protocol.codes import API, BadFrame, has_flexible_header

I16: Final = struct.Struct(">h")
I32: Final = struct.Struct(">i")

TopicKey = str | bytes
"""A topic's name, or the 16 bytes of its id."""
MAX_TAGS: Final = 32
"""The limit on tagged fields per section. Kafka defines few; each costs event loop time, even before authentication."""
_ID_BYTES: Final = 16
_VARINT_BITS: Final = 35  # five bytes carry a 32-bit number
_SMALL: Final = tuple(bytes([n]) if n < 0x80 else bytes([n & 0x7F | 0x80, n >> 7]) for n in range(0x100))


def read_uvarint(frame: memoryview, position: int) -> tuple[int, int]:
    """Read an unsigned varint of at most five bytes."""
    byte = frame[position]
    if byte < 0x80:
        return byte, position + 1
    value, shift = byte & 0x7F, 7
    while True:
        position += 1
        byte = frame[position]
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position + 1
        shift += 7
        if shift >= _VARINT_BITS:
            raise BadFrame(f"byte {position}: varint longer than five bytes")


def read_string(frame: memoryview, position: int) -> tuple[str | None, int]:
    """Read a legacy nullable string: an i16 length, then the bytes."""
    (length,) = I16.unpack_from(frame, position)
    position += 2
    if length < 0:
        return None, position
    stop = position + length
    if stop > len(frame):
        raise BadFrame(f"byte {position}: string of {length} bytes, only {len(frame) - position} left")
    return str(frame[position:stop], "utf-8"), stop


def read_compact_string(frame: memoryview, position: int) -> tuple[str | None, int]:
    """Read a compact nullable string: a uvarint of length + 1, then the bytes."""
    length = frame[position]
    if length < 0x80:  # inlined here and below, because the varint is almost always one byte
        position += 1
    else:
        length, position = read_uvarint(frame, position)
    if length == 0:
        return None, position
    stop = position + length - 1
    if stop > len(frame):
        raise BadFrame(f"byte {position}: string of {length - 1} bytes, only {len(frame) - position} left")
    return str(frame[position:stop], "utf-8"), stop


def require_non_null(value: str | None, what: str) -> str:
    if value is None:
        raise BadFrame(f"{what} is null")
    return value


def read_compact_topic(frame: memoryview, position: int) -> tuple[TopicKey, int]:
    """Read a topic name, which must not be null."""
    name, position = read_compact_string(frame, position)
    return require_non_null(name, "topic name"), position


def read_topic_id(frame: memoryview, position: int) -> tuple[TopicKey, int]:
    stop = position + _ID_BYTES
    if stop > len(frame):
        raise BadFrame(f"byte {position}: expected a topic id, only {counted(len(frame) - position, 'byte')} left")
    return bytes(frame[position:stop]), stop


def read_count(frame: memoryview, position: int) -> tuple[int, int]:
    """Read the length of a legacy array that must not be null."""
    (count,) = I32.unpack_from(frame, position)
    if count < 0:
        raise BadFrame(f"byte {position}: array of {count} elements")
    return count, position + 4


def read_compact_count(frame: memoryview, position: int) -> tuple[int, int]:
    """Read the length of a compact array that must not be null."""
    count = frame[position]
    if count >= 0x80:
        count, position = read_uvarint(frame, position)
        return count - 1, position
    if count == 0:
        raise BadFrame(f"byte {position}: array is null")
    return count - 1, position + 1


def skip_tags(frame: memoryview, position: int) -> int:
    """Return the position after a tagged field section. The protocol allows unknown tags."""
    if frame[position] == 0:
        return position + 1
    count, position = read_uvarint(frame, position)
    for _ in range(check_tag_count(count)):
        _, position = read_uvarint(frame, position)
        size, position = read_uvarint(frame, position)
        position += size
        if position > len(frame):
            raise BadFrame(f"tagged field ends at byte {position}, beyond the frame of {len(frame)} bytes")
    return position


def check_tag_count(count: int) -> int:
    if count > MAX_TAGS:
        raise BadFrame(f"{count} tagged fields in one section, the limit is {MAX_TAGS}")
    return count


def deduct_rows(left: int, count: int) -> int:
    """Subtract one topic and its *count* partitions from *left*, the entries that a request may still contain.

    Return the remainder. Raise BadFrame if the limit is exceeded.
    """
    left -= count + 1
    if left < 0:
        raise BadFrame("too many topics and partitions in one request")
    return left


def check_at_end(frame: memoryview, position: int) -> None:
    """Reject trailing bytes, which mean that the client encoded a different schema."""
    if position != len(frame):
        raise BadFrame(f"{counted(len(frame) - position, 'byte')} left after the last field")


def uvarint(value: int) -> bytes:
    """Encode an unsigned varint. Raise ValueError if *value* is negative."""
    if 0 <= value < 0x100:
        return _SMALL[value]
    if 0x100 <= value < 0x4000:  # the records length of a consumer that follows the log
        return bytes((value & 0x7F | 0x80, value >> 7))
    if 0x4000 <= value < 0x200000:  # the records length of most fetches
        return bytes((value & 0x7F | 0x80, value >> 7 & 0x7F | 0x80, value >> 14))
    if value < 0:
        raise ValueError(f"cannot encode {value} as an unsigned varint")
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def string(text: str | None) -> bytes:
    """Encode a legacy nullable string."""
    if text is None:
        return b"\xff\xff"
    raw = text.encode()
    return I16.pack(len(raw)) + raw


def compact_string(text: str | None) -> bytes:
    """Encode a compact nullable string."""
    if text is None:
        return b"\0"
    raw = text.encode()
    return uvarint(len(raw) + 1) + raw


def compact_topic(topic: TopicKey) -> bytes:
    """Encode a topic's name or id."""
    return topic if isinstance(topic, bytes) else compact_string(topic)


def as_name(topic: TopicKey) -> str:
    """Narrow *topic* to a name, in a message version that has no topic ids."""
    assert isinstance(topic, str)
    return topic


def none_if_negative(number: int) -> int | None:
    """Convert the protocol's -1 to None."""
    return None if number < 0 else number


# --- Request headers (versions 1 and 2) and response headers (versions 0 and 1).
_FIXED: Final = struct.Struct(">hhih")  # api key, version, correlation id, client id length
LENGTH_BYTES: Final = 4


class RequestHeader(NamedTuple):
    """A decoded request header. It is a tuple because one is created for every request."""

    api_key: int
    version: int
    correlation_id: int
    client_id: str | None
    session: Session = NO_SESSION
    """The sender's identity, which comes from the connection and not from the frame."""

    @property
    def client_host(self) -> str:
        """The client's address in Kafka's format, such as "/127.0.0.1"."""
        return f"/{self.session.host}"


def parse_request_header(frame: memoryview, session: Session = NO_SESSION) -> tuple[RequestHeader, int]:
    """Return the header and the position of the body. Raise BadFrame for a truncated frame or an unknown API.

    The version may be unsupported (see `is_served`). The caller needs the header to answer such a request.
    """
    try:
        api_key, version, correlation_id, client_length = _FIXED.unpack_from(frame, 0)
        versions = API.get(api_key)
        if versions is None:
            raise BadFrame(f"unsupported API key {api_key}")
        position = _FIXED.size
        client_id = None
        if client_length >= 0:
            stop = position + client_length
            if stop > len(frame):
                raise BadFrame(f"client id of {client_length} bytes exceeds the frame of {len(frame)} bytes")
            client_id = str(frame[position:stop], "utf-8")
            position = stop
        if version >= versions.flexible_from:
            # Almost always a single zero byte.
            position = position + 1 if frame[position] == 0 else skip_tags(frame, position)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise BadFrame(f"request header: {error}") from error
    return RequestHeader(api_key, version, correlation_id, client_id, session), position


def response_header(api_key: int, version: int, correlation_id: int) -> bytes:
    """Encode a response header, without the length prefix."""
    raw = I32.pack(correlation_id)
    return raw + b"\0" if has_flexible_header(api_key, version) else raw


def framed(header: bytes, body: bytes) -> bytes:
    """Return a complete frame: length prefix, header and body."""
    return I32.pack(len(header) + len(body)) + header + body
