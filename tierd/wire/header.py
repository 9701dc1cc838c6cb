"""Request headers (versions 1 and 2) and response headers (versions 0 and 1)."""

import struct
from typing import Final, NamedTuple

from tierd.base.session import NO_SESSION, Session
from tierd.wire.api_versions import API, has_flexible_header
from tierd.wire.errors import BadFrame
from tierd.wire.primitives import I32, skip_tags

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
