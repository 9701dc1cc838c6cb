"""Chooses the version of a request, and encodes and decodes messages. It does no I/O.

kio defines the messages, and only the versions in use are imported. `generic_codec` reads the responses, because kio's
own decoder trusts the array lengths of a frame and refuses unknown error codes.
"""

import dataclasses
import io
import struct
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from kio.index import load_request_schema, load_response_schema
from kio.schema.index import api_key_map
from kio.serial import entity_writer
from kio.serial.errors import SerialError

from tierd.kafka_client.source_cluster import RequestFailed, UnsupportedRequest
from tierd.protocol.codes import API, ApiKey, BadFrame, is_flexible
from tierd.protocol.generic_codec import DecodeCursor, field_specs, get_reader
from tierd.protocol.primitives import I32, skip_tags, string

DECODE_ERRORS: Final = (BadFrame, struct.error, IndexError, ValueError)
"""What a decoder raises for a malformed response."""

_HEADER: Final = struct.Struct(">hhi")  # API key, version, correlation id
_MAX_ELEMENTS: Final = 2_500_000
"""The array elements in the metadata of about 300,000 partitions."""

_import_lock: Final = threading.Lock()
"""kio's packages import their own modules, so a concurrent import could return one that is half initialized."""

Api = tuple[int, range]
"""An API key, and the versions that the client can use."""


class Request(NamedTuple):
    api_key: int
    versions: range
    encode_body: Callable[[int], Sequence[bytes | memoryview]]
    """Returns the pieces of the body in the given version."""

    @property
    def name(self) -> str:
        return f"{_name_api(self.api_key)}Request"


class Response(NamedTuple):
    api_key: int
    version: int
    body: memoryview
    transfer_ms: float = 0
    """The time from its first byte to its last."""


def choose_version(api: Api, offered: Mapping[int, range]) -> int:
    """Return the highest version that the broker has *offered* too. Raises UnsupportedRequest."""
    api_key, ours = api
    theirs = offered.get(api_key)
    if not theirs:
        raise UnsupportedRequest(f"it does not support {_name_api(api_key)} requests")
    version = min(ours[-1], theirs[-1])
    if version < max(ours[0], theirs[0]):
        raise UnsupportedRequest(
            f"it supports {_name_api(api_key)} v{theirs[0]} to v{theirs[-1]}, and tierd needs v{ours[0]} to v{ours[-1]}"
        )
    return version


def build_request(api: Api, **fields: object) -> Request:
    """Build a request that can be encoded in any version of *api*.

    *fields* has kio's names, with mappings for nested messages. Each version takes the fields that it has.
    """
    api_key, versions = api

    def encode_body(version: int) -> list[bytes]:
        entity, _ = _load_schemas(api_key, version)
        body = io.BytesIO()
        try:
            entity_writer(entity)(body, _build_entity(entity, fields))
        except (SerialError, struct.error) as error:
            raise RequestFailed(f"a value does not fit into {entity.__name__} v{version}: {error}") from None
        return [body.getvalue()]

    return Request(api_key, versions, encode_body)


def encode_frame(request: Request, version: int, correlation_id: int, client_id: str) -> bytes:
    """Return the request with its length and header. The body is copied once."""
    no_tags = b"\0" if _is_flexible(request.api_key, version) else b""
    header = _HEADER.pack(request.api_key, version, correlation_id) + string(client_id) + no_tags
    body = request.encode_body(version)
    return b"".join([I32.pack(len(header) + sum(map(len, body))), header, *body])


def strip_header(frame: memoryview, api_key: int, version: int, correlation_id: int) -> memoryview:
    """Return the body of a response. *frame* has no length prefix. Raises DECODE_ERRORS."""
    if I32.unpack_from(frame)[0] != correlation_id:
        raise BadFrame("wrong correlation id")
    has_tags = _is_flexible(api_key, version) and api_key != ApiKey.API_VERSIONS
    return frame[skip_tags(frame, I32.size) if has_tags else I32.size :]


def decode_response(response: Response) -> Any:
    """Return kio's message, which has only the fields of its version. Raises DECODE_ERRORS."""
    cursor = DecodeCursor(response.body, 0, _MAX_ELEMENTS)
    _, entity = _load_schemas(response.api_key, response.version)
    return get_reader(entity)(cursor)


def read_throttle_ms(response: Response) -> int:
    """Read the throttle time without decoding the response. Raises DECODE_ERRORS."""
    if response.api_key == ApiKey.OFFSET_FETCH and response.version < 3:
        return 0
    position = -I32.size if response.api_key == ApiKey.PRODUCE else 0
    return int(I32.unpack_from(response.body, position)[0])


@cache
def _load_schemas(api_key: int, version: int) -> tuple[type[Any], type[Any]]:
    """Import the classes of the request and the response."""
    with _import_lock:
        return load_request_schema(api_key, version), load_response_schema(api_key, version)


def _name_api(api_key: int) -> str:
    return api_key_map[api_key].title().replace("_", "")


def _is_flexible(api_key: int, version: int) -> bool:
    """The table of tierd's broker saves importing the schema of a Fetch."""
    return is_flexible(api_key, version) if api_key in API else _load_schemas(api_key, version)[0].__flexible__


def _build_entity(entity: type[Any], fields: Mapping[str, Any]) -> Any:
    values = {}
    for spec in field_specs(entity):
        value = fields[spec.name] if spec.default is dataclasses.MISSING else fields.get(spec.name, spec.default)
        if spec.entity is not None and value is not None:
            value = tuple(_build_entity(spec.entity, element) for element in value)
        values[spec.name] = value
    return entity(**values)
