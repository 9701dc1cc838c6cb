"""Decodes the keys and values that carry their own schema: Avro containers, and Kafka Connect's JSON."""

import json
import zlib
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from tierd.base.bounded_input import describe_excess
from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.query.records.events import Caveat
from tierd.query.schemas.framing import CONTAINER_MAGIC, Frame, Framing
from tierd.query.schemas.json_format import Plan, compact, convert, iter_members, plan_members
from tierd.query.schemas.logical_types import CONNECT_DECIMAL, choose_connect_conversion, convert_numeric_decimal
from tierd.query.schemas.model import DecodeError, FormatOptions, Reading, describe_error, read_long
from tierd.storage.format import records as varint
from tierd.storage.format.compression import Codec, decompress

if TYPE_CHECKING:
    from tierd.query.schemas.avro_format import AvroFormat


class EmbeddedSchemas:
    """Use it from one thread."""

    def __init__(self, options: FormatOptions) -> None:
        self._options = options
        self._find_container_format = lru_cache(maxsize=64)(self._compile_container)
        self._find_connect_schema = lru_cache(maxsize=64)(partial(_compile_connect_schema, options.unconverted))

    def decode(self, frame: Frame) -> Reading | None:
        """Return None if *frame* has no schema to apply. Raises DecodeError."""
        if frame.framing is Framing.CONNECT_JSON and self._options.connect_types:
            return self._decode_connect_json(frame.payload)
        if frame.framing is not Framing.CONTAINER:
            return None
        try:
            return self._decode_container(frame.payload)
        except Exception as error:  # noqa: BLE001 (the library raises many types for a bad schema)
            raise DecodeError(describe_error(error)) from None

    def is_connect_json(self, data: bytes) -> bool:
        """Return whether *data* starts as Connect's converter writes it. This is much faster than `decode`."""
        if data.startswith(_START):
            with suppress(*_NO_ENVELOPE):
                return bool(self._find_connect_schema(data[len(_START) :].partition(_MIDDLE)[0]))
        return False

    def _decode_container(self, data: bytes) -> Reading:
        """Return the container's record, or an array unless it has exactly one. Raises like `Format`."""
        metadata, at = _read_metadata(data, len(CONTAINER_MAGIC))
        if b"avro.schema" not in metadata:
            raise ValueError("its header has no schema")
        count, records = _join_blocks(data, at, metadata.get(b"avro.codec", b"null").decode())
        schema = self._find_container_format(metadata[b"avro.schema"], is_array=count != 1)
        if count == 1:
            return schema.decode_datum(records)
        block_header = bytearray()
        if count:
            varint.encode(count, block_header)
        reading = schema.decode_datum(bytes(block_header) + records + b"\0")
        return reading.with_caveat(Caveat.SEVERAL_RECORDS, f"it has {counted(count, 'record')}")

    def _compile_container(self, schema: bytes, *, is_array: bool) -> AvroFormat:
        from tierd.query.schemas.avro_format import AvroFormat

        text = schema.decode()
        return AvroFormat(f'{{"type":"array","items":{text}}}' if is_array else text, (), self._options)

    def _decode_connect_json(self, data: bytes) -> Reading | None:
        """Return None if *data* is other JSON, or none. Both members are kept."""
        if data.startswith(_START) and data.endswith(b"}"):  # as the converter writes it, which needs no parsing
            schema, _, payload = data[len(_START) : -1].partition(_MIDDLE)
            with suppress(*_NO_ENVELOPE):
                return self._convert_payload(schema, payload)
        with suppress(*_NO_ENVELOPE):
            members = list(iter_members(compact(data)))
            match sorted(members):
                case [("payload", payload_text), ("schema", schema_text)]:
                    return self._convert_payload(schema_text.encode(), payload_text.encode())
        return None

    def _convert_payload(self, schema_data: bytes, payload: bytes) -> Reading:
        schema = self._find_connect_schema(schema_data)
        return Reading(b"%b%b}" % (schema.prefix, convert(compact(payload), schema.plan).encode()), schema.name)


# --- Parses a key or value that is an Avro object container file, with the schema in its header. No I/O.
# fastavro's reader of containers has no limits, so only the records are left to the library.
_SYNC_BYTES = 16


def _read_metadata(data: bytes, at: int) -> tuple[dict[bytes, bytes], int]:
    metadata: dict[bytes, bytes] = {}
    while True:
        count, at = read_long(data, at)
        if count == 0:
            return metadata, at
        if count < 0:  # the block's size follows
            _, at = read_long(data, at)
        for _ in range(abs(count)):
            name, at = _read_bytes(data, at)
            metadata[name], at = _read_bytes(data, at)


def _join_blocks(data: bytes, at: int, codec: str) -> tuple[int, bytes]:
    """Return the number of records and their data. The sync marker starts at *at*."""
    sync = data[at : at + _SYNC_BYTES]
    at += _SYNC_BYTES
    total_count = 0
    records = bytearray()
    while at != len(data):
        count, at = read_long(data, at)
        block, at = _read_bytes(data, at)
        if not 0 <= count < (1 << 63) - total_count or not data.startswith(sync, at):
            raise ValueError(f"the block before byte {at} is corrupt")
        at += _SYNC_BYTES
        total_count += count
        records += inflate_avro_block(codec, block)
        if len(records) > len(data):
            check_inflated_size(len(records))
    return total_count, bytes(records)


def _read_bytes(data: bytes, at: int) -> tuple[bytes, int]:
    length, start = read_long(data, at)
    if not 0 <= length <= len(data) - start:
        raise ValueError(f"invalid length at byte {at} of the data")
    return data[start : start + length], start + length


# --- Converts the decimals, dates and times in the `{"schema":...,"payload":...}` of Connect's JsonConverter. No I/O.
_START = b'{"schema":'
_MIDDLE = b',"payload":'
_NO_ENVELOPE = (ValueError, RecursionError, AttributeError, KeyError, TypeError)


class _Schema(NamedTuple):
    prefix: bytes
    """The output before the payload."""
    name: str | None
    plan: Plan


def _compile_connect_schema(failed: set[str], data: bytes) -> _Schema:
    """The schema is null if the record has none."""
    text = compact(data)
    prefix = _START + text.encode() + _MIDDLE
    if (schema := json.loads(text)) is None:
        return _Schema(prefix, None, None)
    name = schema.get("name")
    shown_name = name if isinstance(name, str) and name.isprintable() else None
    return _Schema(prefix, shown_name, _plan_conversions(failed, schema))


def _plan_conversions(failed: set[str], schema: Any) -> Plan:
    name = schema.get("name")
    if conversion := choose_connect_conversion(name, schema.get("parameters"), failed):
        return partial(convert_numeric_decimal, conversion) if name == CONNECT_DECIMAL else conversion
    plan = partial(_plan_conversions, failed)
    match schema["type"]:
        case "struct":
            return plan_members({field["field"]: plan(field) for field in schema["fields"]})
        case "array":
            return plan_members({}, plan(schema["items"]))
        case "map" if schema["keys"]["type"] == "string":
            return plan_members({}, plan(schema["values"]))
        case "map":  # an array of pairs
            pair = plan_members({0: plan(schema["keys"]), 1: plan(schema["values"])})
            return plan_members({}, pair)
    return None


# --- Decompresses the data inside a key or value, up to a limit. The functions raise ValueError. No I/O.
MAX_INFLATED_BYTES = 32 * 1024 * 1024
_XZ_MEMORY_BYTES = 128 * 1024 * 1024
_CRC_BYTES = 4


def inflate_zlib(data: bytes) -> bytes:
    return _inflate_stream(zlib.decompressobj(), data, zlib.error)


def inflate_avro_block(codec: str, data: bytes) -> bytes:
    """Decompress a block of an Avro container file.

    `bz2` and `lzma` are imported on demand, because some builds of Python lack them.
    """
    if codec == "null":
        return data
    if codec == "deflate":
        return _inflate_stream(zlib.decompressobj(-zlib.MAX_WBITS), data, zlib.error)
    if codec == "snappy":
        return _inflate_as_batch(Codec.SNAPPY, data[:-_CRC_BYTES])
    if codec == "zstandard":
        return _inflate_as_batch(Codec.ZSTD, data)
    if codec == "bzip2":
        import bz2

        return _inflate_stream(bz2.BZ2Decompressor(), data, OSError)
    if codec == "xz":
        import lzma

        return _inflate_stream(lzma.LZMADecompressor(memlimit=_XZ_MEMORY_BYTES), data, lzma.LZMAError)
    raise ValueError(f"the codec {codec[:40]} is not in Avro's specification")


def check_inflated_size(size_bytes: int) -> None:
    if size_bytes > MAX_INFLATED_BYTES:
        raise ValueError(f"the decompressed data is {describe_excess(MAX_INFLATED_BYTES)}")


def _inflate_stream(decompressor: Any, data: bytes, error_type: type[Exception]) -> bytes:
    try:
        plain: bytes = decompressor.decompress(data, MAX_INFLATED_BYTES + 1)
    except error_type as error:
        raise ValueError(f"the compressed data is corrupt: {error}") from None
    check_inflated_size(len(plain))
    if not decompressor.eof:
        raise ValueError("the compressed data ends early")
    return plain


def _inflate_as_batch(codec: Codec, data: bytes) -> bytes:
    try:
        return decompress(codec, data, limit_bytes=MAX_INFLATED_BYTES)
    except CorruptFile as error:
        raise ValueError(error.reason) from None
