"""The codec for every API except Produce and Fetch, which uses kio's message classes."""

import dataclasses
import datetime
import functools
import io
import struct
import types
import typing
import uuid
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode as KioErrorCode
from kio.schema.index import api_key_map, schema_name_map
from kio.serial import entity_writer
from kio.static.protocol import RequestPayload, ResponsePayload

from tierd.protocol.codes import BadFrame
from tierd.protocol.primitives import (
    I16,
    I32,
    check_tag_count,
    framed,
    read_compact_string,
    read_string,
    read_uvarint,
    response_header,
)

# --- The codec for every API except Produce and Fetch. It uses kio's message classes and encoder, and its own decoder.
# `make_response` lets a handler answer all versions with one call, by omitting the fields that a version lacks.
_NO_TIME = datetime.timedelta(0)
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


def decode_control(api_key: int, version: int, body: memoryview) -> RequestPayload:
    """Decode the request body of a supported version. Raise BadFrame. Memory use is bounded by `MAX_ELEMENTS`.

    Like Kafka, ignore bytes after the last field: librdkafka 2.16 sends three extra zeros in a Metadata v13 request for
    all topics.
    """
    entity = load_request_schema(api_key, version)
    source = DecodeCursor(body, 0)
    try:
        request: RequestPayload = get_reader(entity)(source)
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise BadFrame(f"{entity.__name__} v{version}: {error}") from error
    return request


def encode_control(correlation_id: int, version: int, response: ResponsePayload) -> bytes:
    """Return the complete frame, including its length prefix."""
    body = io.BytesIO()
    entity_writer(type(response))(body, response)
    return framed(response_header(response.__api_key__, version, correlation_id), body.getvalue())


def make_response(api_key: int, version: int, **fields: object) -> ResponsePayload:
    """Build the response of *version* from plain values.

    Times are integer milliseconds, error codes are integers, arrays are iterables and nested messages are mappings. kio
    values are also accepted. A field that this version lacks is omitted, and one that no version has raises TypeError.
    A missing field gets its default, or the zero value of its type.
    """
    entity = load_response_schema(api_key, version)
    response: ResponsePayload = _build(entity, fields)
    return response


def _build(entity: type[Any], values: Mapping[str, object]) -> Any:
    unknown = values.keys() - _all_field_names(entity.__api_key__, entity.__name__)
    if unknown:
        raise TypeError(f"no version of {entity.__name__} has {', '.join(sorted(unknown))}")
    return entity(**{spec.name: _field_value(spec, values) for spec in field_specs(entity)})


def _field_value(spec: FieldSpec, values: Mapping[str, object]) -> object:
    if spec.name not in values:
        return _zero_value(spec) if spec.default is dataclasses.MISSING else spec.default
    value: Any = values[spec.name]
    if not spec.array or value is None:
        return _convert_element(spec, value)
    return tuple([_convert_element(spec, element) for element in value])


def _convert_element(spec: FieldSpec, value: Any) -> object:
    if spec.entity is not None and isinstance(value, Mapping):
        return _build(spec.entity, value)
    if spec.kafka_type == "error_code":
        return KioErrorCode(value)
    if spec.kafka_type in ("timedelta_i32", "timedelta_i64") and not isinstance(value, datetime.timedelta):
        return datetime.timedelta(milliseconds=value)
    if spec.kafka_type == "datetime_i64" and isinstance(value, int):
        return _EPOCH + datetime.timedelta(milliseconds=value)
    return value


def _zero_value(spec: FieldSpec) -> object:
    if spec.array and not spec.nullable:
        return ()
    if spec.nullable or spec.kafka_type == "uuid":
        return None
    if spec.entity is not None:
        return _build(spec.entity, {})
    return _ZEROS.get(spec.kafka_type or "", 0)


_ZEROS: dict[str, object] = {
    "string": "",
    "bytes": b"",
    "bool": False,
    "error_code": KioErrorCode.none,
    "timedelta_i32": _NO_TIME,
    "timedelta_i64": _NO_TIME,
    "datetime_i64": _EPOCH,
}


@functools.cache
def _all_field_names(api_key: int, class_name: str) -> frozenset[str]:
    """Return the field names that the class has in any version of the API."""
    names: set[str] = set()
    for version in schema_name_map[api_key_map[api_key]]:
        names |= _collect_field_names(load_response_schema(api_key, version), class_name)
    return frozenset(names)


def _collect_field_names(entity: type[Any], class_name: str) -> set[str]:
    names = {spec.name for spec in field_specs(entity)} if entity.__name__ == class_name else set()
    for spec in field_specs(entity):
        if spec.entity is not None:
            names |= _collect_field_names(spec.entity, class_name)
    return names


# --- Decodes a message from the definition of its kio class, checking every length before allocating memory for it.
# kio 0.6's native decoder allocates as many array elements as a frame claims, so an 11-byte Metadata request can abort
# the process with a failed allocation of 32 GiB. kio therefore only provides the classes and the encoder.
# tests/wire compares both decoders on every recorded frame.
MAX_ELEMENTS: Final = 100_000
"""The limit on array elements per request. Kafka has none, but a byte on the wire may take a hundred in memory."""

_MAX_DURATION: Final = datetime.timedelta(days=999_999_998)
_UUID_BYTES: Final = 16
_SHORT_INT32_ARRAYS: Final = tuple(struct.Struct(f">x{count}i") for count in range(8))
_ERROR_CODES: Final = {int(error): error for error in KioErrorCode}


class DecodeCursor:
    """The read position and remaining element budget of one message body."""

    __slots__ = ("elements", "frame", "max_elements", "position")

    def __init__(self, frame: memoryview, position: int, max_elements: int = MAX_ELEMENTS) -> None:
        self.frame = frame
        self.position = position
        self.elements = self.max_elements = max_elements

    def uvarint(self) -> int:
        value, self.position = read_uvarint(self.frame, self.position)
        return value

    def i16(self) -> int:
        return int(I16.unpack(self.take(I16.size))[0])

    def i32(self) -> int:
        return int(I32.unpack(self.take(I32.size))[0])

    def string(self) -> str:
        """Read a string with an i16 length. Null becomes ""."""
        value, self.position = read_string(self.frame, self.position)
        return value or ""

    def take(self, size: int) -> memoryview:
        start, self.position = self.position, self.position + size
        if self.position > len(self.frame):
            raise BadFrame(f"byte {start}: expected {size} bytes, only {len(self.frame) - start} left")
        return self.frame[start : self.position]

    def count(self, count: int) -> int:
        """Validate an array length, where -1 means null, and charge it to the element budget."""
        if not -1 <= count <= len(self.frame) - self.position:
            raise BadFrame(f"byte {self.position}: array of {count} elements in a frame of {len(self.frame)} bytes")
        self.elements -= max(count, 0)
        if self.elements < 0:
            raise BadFrame(f"more than {self.max_elements} array elements")
        return count


Reader = Callable[[DecodeCursor], Any]


def _fixed_reader(form: str) -> Reader:
    code = struct.Struct(form)

    def read(source: DecodeCursor) -> Any:
        (value,) = code.unpack_from(source.frame, source.position)
        source.position += code.size
        return value

    return read


_I16: Final = _fixed_reader(">h")
_I32: Final = _fixed_reader(">i")
_I64: Final = _fixed_reader(">q")


def _read_uuid(source: DecodeCursor) -> uuid.UUID | None:
    """Read a UUID. Return None for the all-zero id, which means null."""
    value = uuid.UUID(bytes=bytes(source.take(_UUID_BYTES)))
    return value if value.int else None


def _read_error(source: DecodeCursor) -> int:
    """Return kio's error code, or a plain integer for one that it does not know."""
    code: int = _I16(source)
    return _ERROR_CODES.get(code, code)


def _read_i64_timedelta(source: DecodeCursor) -> datetime.timedelta:
    """Read milliseconds, clamped to the range of a timedelta (about two million years)."""
    value = _I64(source)
    limit = int(_MAX_DURATION.total_seconds()) * 1000
    return datetime.timedelta(milliseconds=max(-limit, min(limit, value)))


def _read_datetime(source: DecodeCursor) -> datetime.datetime | None:
    value = _I64(source)
    if value == -1:
        return None
    try:
        return datetime.datetime.fromtimestamp(value / 1000, tz=datetime.UTC)
    except (OverflowError, OSError, ValueError) as error:
        raise BadFrame(f"timestamp {value} ms: {error}") from error


_PRIMITIVES: Final[dict[str, Reader]] = {
    "bool": lambda source: source.take(1)[0] != 0,
    "int8": _fixed_reader(">b"),
    "int16": _I16,
    "int32": _I32,
    "int64": _I64,
    "uint16": _fixed_reader(">H"),
    "float64": _fixed_reader(">d"),
    "error_code": _read_error,
    "timedelta_i32": lambda source: datetime.timedelta(milliseconds=_I32(source)),
    "timedelta_i64": _read_i64_timedelta,
    "datetime_i64": _read_datetime,
    "uuid": _read_uuid,
}


def _read_string(source: DecodeCursor) -> str | None:
    value, source.position = read_string(source.frame, source.position)
    return value


def _read_compact_string(source: DecodeCursor) -> str | None:
    value, source.position = read_compact_string(source.frame, source.position)
    return value


def _read_bytes(source: DecodeCursor) -> bytes | None:
    size = _I32(source)
    return None if size < 0 else bytes(source.take(size))


def _read_compact_bytes(source: DecodeCursor) -> bytes | None:
    size = source.uvarint()
    return None if size == 0 else bytes(source.take(size - 1))


_SIZED: Final[dict[tuple[str, bool], Reader]] = {
    ("string", False): _read_string,
    ("string", True): _read_compact_string,
    ("bytes", False): _read_bytes,
    ("bytes", True): _read_compact_bytes,
    ("records", False): _read_bytes,
    ("records", True): _read_compact_bytes,
}


class FieldSpec(NamedTuple):
    """The type of one field of a kio class."""

    name: str
    kafka_type: str | None
    """None for a nested entity."""
    entity: type[Any] | None
    array: bool
    nullable: bool
    tag: int | None
    default: Any
    """`dataclasses.MISSING` if the field has no default."""


_field_specs: Final[dict[type[Any], tuple[FieldSpec, ...]]] = {}
_readers: Final[dict[type[Any], Reader]] = {}


def field_specs(entity: type[Any]) -> tuple[FieldSpec, ...]:
    """Return the fields of a kio class in wire order."""
    specs = _field_specs.get(entity)
    if specs is None:
        hints = typing.get_type_hints(entity)
        specs = tuple(_create_field_spec(field, hints[field.name]) for field in dataclasses.fields(entity))
        _field_specs[entity] = specs
    return specs


def _create_field_spec(field: dataclasses.Field[Any], hint: Any) -> FieldSpec:
    nullable = False
    if typing.get_origin(hint) in (types.UnionType, typing.Union):
        nullable = True
        (hint,) = (inner for inner in typing.get_args(hint) if inner is not types.NoneType)
    array = typing.get_origin(hint) is tuple
    if array:
        hint = typing.get_args(hint)[0]
        if typing.get_origin(hint) in (types.UnionType, typing.Union):  # an array of nullable ids
            (hint,) = (inner for inner in typing.get_args(hint) if inner is not types.NoneType)
    nested = hint if dataclasses.is_dataclass(hint) else None
    return FieldSpec(
        field.name,
        field.metadata.get("kafka_type"),
        typing.cast("type[Any] | None", nested),
        array,
        nullable,
        field.metadata.get("tag"),
        field.default,
    )


def get_reader(entity: type[Any]) -> Reader:
    """Return a function that reads one *entity*. It raises BadFrame and the errors listed in `primitives`."""
    read = _readers.get(entity)
    if read is None:
        read = _readers[entity] = _make_reader(entity)
    return read


def _make_reader(entity: type[Any]) -> Reader:
    flexible: bool = entity.__flexible__
    plain = tuple((spec.name, _field_reader(spec, flexible)) for spec in field_specs(entity) if spec.tag is None)
    tagged = {
        spec.tag: (spec.name, _field_reader(spec, flexible)) for spec in field_specs(entity) if spec.tag is not None
    }

    def read(source: DecodeCursor) -> Any:
        values = {name: read_field(source) for name, read_field in plain}
        if flexible and source.frame[source.position] == 0:  # no tagged fields
            source.position += 1
        elif flexible:
            _read_tags(source, tagged, values)
        return entity(**values)

    return read


def _read_tags(source: DecodeCursor, tagged: dict[int, tuple[str, Reader]], values: dict[str, Any]) -> None:
    for _ in range(check_tag_count(source.uvarint())):
        tag, size = source.uvarint(), source.uvarint()
        stop = source.position + size
        known = tagged.get(tag)
        if known is None:
            source.take(size)
            continue
        name, read_field = known
        values[name] = read_field(source)
        if source.position != stop:
            raise BadFrame(f"tagged field {name} ends at byte {source.position} instead of {stop}")


def _field_reader(spec: FieldSpec, flexible: bool) -> Reader:
    element = _element_reader(spec, flexible)
    if not spec.array:
        return element

    def read(source: DecodeCursor) -> tuple[Any, ...] | None:
        count = source.count(source.uvarint() - 1 if flexible else _I32(source))
        if count < 0:
            if not spec.nullable:
                raise BadFrame(f"{spec.name} is null")
            return None
        return tuple([element(source) for _ in range(count)])

    return _short_int32_array_reader(read) if flexible and spec.kafka_type == "int32" else read


def _short_int32_array_reader(read_any: Reader) -> Reader:
    """Add a fast path to the reader of a compact array. Metadata has three lists of replicas for each partition."""

    def read(source: DecodeCursor) -> Any:
        count = source.frame[source.position] - 1
        if not 0 <= count < len(_SHORT_INT32_ARRAYS) or count > source.elements:
            return read_any(source)
        code = _SHORT_INT32_ARRAYS[count]
        values = code.unpack_from(source.frame, source.position)
        source.position += code.size
        source.elements -= count
        return values

    return read


def _element_reader(spec: FieldSpec, flexible: bool) -> Reader:
    if spec.entity is not None:
        nested = get_reader(spec.entity)
        return _nullable_reader(nested) if spec.nullable and not spec.array and spec.tag is None else nested
    kafka_type = spec.kafka_type or ""
    if kafka_type in _PRIMITIVES:
        return _PRIMITIVES[kafka_type]
    sized = _SIZED[kafka_type, flexible]
    if spec.nullable and not spec.array:
        return sized

    def read(source: DecodeCursor) -> Any:
        value = sized(source)
        if value is None:
            raise BadFrame(f"{spec.name} is null")
        return value

    return read


def _nullable_reader(nested: Reader) -> Reader:
    """Wrap the reader of a nullable struct, which starts with a byte that is negative for null (KIP-893)."""

    def read(source: DecodeCursor) -> Any:
        return None if source.take(1)[0] >= 0x80 else nested(source)

    return read
