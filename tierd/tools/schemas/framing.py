"""Recognizes what surrounds the serialized data of a key or value: schema ids, message indexes and windows. No I/O."""

from collections.abc import Iterator
from uuid import UUID

from tierd.storage.format.record_columns import Headers
from tierd.tools.schemas.model import SchemaId, read_long

_PREFIX_BYTES = 5
_MAX_INDEXES = 100
_GLUE_STARTS = (b"\x03\x00", b"\x03\x05")
"""The version, and no compression or zlib. A UUID follows."""
_GLUE_PREFIX_BYTES = 18
_APICURIO_IDS = ("globalId", "contentId", "contentHash", "artifactId")
_WINDOW_TIMES_MS = range(946_684_800_000, 4_102_444_800_000)
"""The years 2000 to 2099."""


def split_frame(data: bytes, headers: Headers, header_name: str) -> tuple[SchemaId | None, bytes] | None:
    """Return the schema id and what follows it, or None without the framing. The id is None if its header is invalid.

    A header with the id takes precedence over a prefix, and ends with the message indexes of Protobuf.
    """
    for name, header in reversed(headers):
        if name == header_name and header is not None:
            if len(header) >= 17 and header[0] == 1:
                return UUID(bytes=header[1:17]), header[17:] + data
            prefix = split_prefix(header)
            return prefix[0] if prefix else None, header[_PREFIX_BYTES:] + data
    return split_prefix(data)


def split_prefix(data: bytes) -> tuple[int, bytes] | None:
    if len(data) < _PREFIX_BYTES or data[0] != 0:
        return None
    return int.from_bytes(data[1:_PREFIX_BYTES]), data[_PREFIX_BYTES:]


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


def split_window(key: bytes) -> Iterator[tuple[bytes, dict[str, int]]]:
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


def has_glue_prefix(data: bytes) -> bool:
    return len(data) >= _GLUE_PREFIX_BYTES and data.startswith(_GLUE_STARTS)


def has_apicurio_id(headers: Headers, field: str) -> bool:
    prefix = f"apicurio.{field}."
    return any(name.startswith(prefix) and name.removeprefix(prefix) in _APICURIO_IDS for name, _ in headers)
