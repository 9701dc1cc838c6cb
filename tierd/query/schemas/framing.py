"""Recognizes what surrounds the serialized data of a key or value, such as a schema id. No I/O.

Binary data can look framed by chance. This module therefore only lists the possibilities, and a schema decides.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple, Protocol
from uuid import UUID

from tierd.query.records.events import FIELDS, Field
from tierd.query.schemas.model import DecodeError, Reading, SchemaId, read_long, read_varint, to_json
from tierd.storage.format.record_columns import Headers

CONTAINER_MAGIC = b"Obj\x01"
_ID_PREFIX_BYTES = 5
_GUID_PREFIX_BYTES = 17
_GLUE_PREFIX_BYTES = 18
"""The version 3, the compression, and a UUID."""
_SINGLE_OBJECT_MAGIC = b"\xc3\x01"
_SINGLE_OBJECT_PREFIX_BYTES = 10
_MAX_INDEXES = 100
_ID_HEADERS = {field: f"__{field}_schema_id" for field in FIELDS}
_APICURIO_IDS = ("globalId", "contentId", "contentHash", "artifactId")
_APICURIO_HEADERS = {field: {f"apicurio.{field}.{name}" for name in _APICURIO_IDS} for field in FIELDS}


class Framing(StrEnum):
    """The values describe a key or value in messages."""

    NONE = "without a prefix"
    ID_PREFIX = "after a schema id"
    ID_HEADER = "with a schema id in a header"
    APICURIO_HEADER = "with Apicurio's header"
    GLUE = "after AWS Glue's prefix"
    GLUE_ZLIB = "after AWS Glue's prefix for zlib"
    SINGLE_OBJECT = "in Avro's single-object encoding"
    CONTAINER = "as an Avro container"
    LENGTH_PREFIX = "after a length prefix"
    CONNECT_JSON = "as Kafka Connect's JSON"


class Frame(NamedTuple):
    framing: Framing
    payload: bytes
    """With a registry's id, a Protobuf message is preceded by its message indexes."""
    schema_id: SchemaId | None = None
    """The registry's id, which is None in an invalid header; or Avro's fingerprint."""


class FileFormat(Protocol):
    """One type of a schema file."""

    def decode_frame(self, frame: Frame) -> Reading:
        """The payload is not compressed. Raises whatever the libraries raise for bad input."""


_GLUE_STARTS = {b"\x03\x00": Framing.GLUE, b"\x03\x05": Framing.GLUE_ZLIB}


def list_frames(data: bytes, headers: Headers, field: Field, *, is_protobuf: bool = False) -> list[Frame]:
    """Return the frames that *data* may have, the most certain one first. It may also have none."""
    frames = []
    named = dict(headers) if headers else ()
    if _ID_HEADERS[field] in named and (frame := _find_id_header(data, headers, field)):
        frames.append(frame)
    if data and (frame := _find_prefix(data)):
        frames.append(frame)
    if is_protobuf and (frame := _find_length_prefix(data)):
        frames.append(frame)
    if named and not _APICURIO_HEADERS[field].isdisjoint(named):
        frames.append(Frame(Framing.APICURIO_HEADER, data))
    return frames


def split_indexes(data: bytes) -> tuple[tuple[int, ...], bytes]:
    """Return the position of a Protobuf message type in its file, and the message. Raises IndexError or ValueError."""
    count, at = read_long(data, 0)
    if not 0 <= count <= _MAX_INDEXES:
        raise ValueError("invalid message indexes")
    indexes = []
    for _ in range(count):
        index, at = read_long(data, at)
        indexes.append(index)
    return tuple(indexes) or (0,), data[at:]


def _find_id_header(data: bytes, headers: Headers, field: Field) -> Frame | None:
    """The header ends with the message indexes of Protobuf."""
    for name, header in reversed(headers):
        if name != _ID_HEADERS[field] or header is None:
            continue
        if len(header) >= _GUID_PREFIX_BYTES and header[0] == 1:
            return Frame(
                Framing.ID_HEADER, header[_GUID_PREFIX_BYTES:] + data, UUID(bytes=header[1:_GUID_PREFIX_BYTES])
            )
        is_valid = len(header) >= _ID_PREFIX_BYTES and header[0] == 0
        schema_id = int.from_bytes(header[1:_ID_PREFIX_BYTES]) if is_valid else None
        return Frame(Framing.ID_HEADER, header[_ID_PREFIX_BYTES:] + data, schema_id)
    return None


def _find_prefix(data: bytes) -> Frame | None:
    """The first byte tells these apart."""
    if data[0] == 0 and len(data) >= _ID_PREFIX_BYTES:
        return Frame(Framing.ID_PREFIX, data[_ID_PREFIX_BYTES:], int.from_bytes(data[1:_ID_PREFIX_BYTES]))
    start = data[:2]
    if start in _GLUE_STARTS and len(data) >= _GLUE_PREFIX_BYTES:
        return Frame(_GLUE_STARTS[start], data[_GLUE_PREFIX_BYTES:])
    if start == _SINGLE_OBJECT_MAGIC and len(data) >= _SINGLE_OBJECT_PREFIX_BYTES:
        fingerprint = int.from_bytes(data[len(start) : _SINGLE_OBJECT_PREFIX_BYTES])
        return Frame(Framing.SINGLE_OBJECT, data[_SINGLE_OBJECT_PREFIX_BYTES:], fingerprint)
    if data.startswith(CONTAINER_MAGIC):
        return Frame(Framing.CONTAINER, data)
    if data.lstrip()[:1] == b"{" and b'"schema"' in data and b'"payload"' in data:
        return Frame(Framing.CONNECT_JSON, data)
    return None


def _find_length_prefix(data: bytes) -> Frame | None:
    try:
        length, at = read_varint(data, 0)
    except IndexError, ValueError:
        return None
    return Frame(Framing.LENGTH_PREFIX, data[at:]) if length == len(data) - at else None


# --- Decodes the keys of Kafka Streams and ksqlDB that end with the times of their window. No I/O.
_WINDOW_TIMES_MS = range(946_684_800_000, 4_102_444_800_000)
"""The years 2000 to 2099."""


def read_key(read: Callable[[bytes], Reading], data: bytes) -> Reading:
    """A key that does not decode as it is may be a windowed key. Like *read*, it raises DecodeError."""
    try:
        return read(data)
    except DecodeError:
        readings = []
        for key, window in _split_window(data):
            with suppress(DecodeError):
                readings.append(_add_window(read(key), window))
        if len(readings) != 1:
            raise
        return readings[0]


def _split_window(key: bytes) -> Iterator[tuple[bytes, dict[str, int]]]:
    """Yield the inner key and the times for each form of a Kafka Streams windowed key that *key* can have."""
    last_ms = int.from_bytes(key[-8:])
    if len(key) >= 8 and last_ms in _WINDOW_TIMES_MS:
        yield key[:-8], {"window_start": last_ms}
    changelog_ms = int.from_bytes(key[-12:-4])
    if len(key) >= 12 and changelog_ms in _WINDOW_TIMES_MS:
        sequence = int.from_bytes(key[-4:])  # zero unless the store keeps duplicates, which differ only in it
        yield key[:-12], {"window_start": changelog_ms} | ({"window_sequence": sequence} if sequence else {})
    end_ms = int.from_bytes(key[-16:-8])
    if len(key) >= 16 and _WINDOW_TIMES_MS.start <= last_ms <= end_ms < _WINDOW_TIMES_MS.stop:
        yield key[:-16], {"window_start": last_ms, "window_end": end_ms}


def _add_window(key: Reading, window: dict[str, int]) -> Reading:
    text = b'{"key":%b,%b' % (key.json, to_json(window).removeprefix("{").encode())
    branches = {f"key{'' if path[0] == '[' else '.'}{path}": name for path, name in (key.branches or {}).items()}
    return key._replace(json=text, branches=branches or None)
