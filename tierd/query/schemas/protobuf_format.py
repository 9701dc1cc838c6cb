"""Converts Protobuf messages to JSON with the protobuf library, which is optional."""

import math
import re
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, time
from functools import lru_cache, partial
from itertools import accumulate
from typing import Any

from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError as ProtobufDecodeError
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from tierd.query.records.events import Caveat
from tierd.query.schemas.framing import Frame, Framing, split_indexes
from tierd.query.schemas.logical_types import convert_decimal_struct
from tierd.query.schemas.model import (
    MAX_JSON_BYTES,
    VALUE_BYTES,
    DecodeError,
    FormatOptions,
    Reading,
    Schema,
    SchemaSource,
    read_varint,
    resolve_references,
    to_json,
)
from tierd.query.schemas.protobuf_compiler import compile_files, decode_descriptor, iter_messages

_MAP_FIELD = re.compile(r"\bmap\s*+<")

_Decode = Callable[[str, bytes], Reading]
"""Takes the name of a message type, and the data."""


class ProtobufFormat:
    """A registry's schema. The data selects one of its message types."""

    def __init__(self, text: str, references: Sequence[tuple[str, str]], options: FormatOptions) -> None:
        files = compile_files(text, references)
        self._decode = _bind_decoder(MessageTypes(files), options)
        has_implicit_entries = "map_entry" not in text and _MAP_FIELD.search(text) is not None
        self._find_names = lru_cache(maxsize=256)(partial(_resolve_indexes, files[-1], has_implicit_entries))

    def decode(self, data: bytes) -> list[Reading]:
        """Return a reading for each type that the message indexes can mean and that fits.

        *data* starts with the indexes.
        """
        indexes, payload = split_indexes(data)
        if not (names := self._find_names(indexes)):
            raise ValueError(f"the schema has no message with the indexes {list(indexes)}")
        return _read_each(self._decode, names, payload)


class MessageFormat:
    """The message type that the user has named in a schema file.

    A message index refers to the registered schema, whose messages may be in another order than those of the file. So
    it is followed only if the data fits, and a conflict is a caveat either way.
    """

    def __init__(self, types: MessageTypes, name: str, options: FormatOptions) -> None:
        self._name = name
        self._decode = _bind_decoder(types, options)
        file = types.find_file(name)
        self._find_names = lru_cache(maxsize=256)(partial(_resolve_indexes, file, True))
        self._glue_names = sorted(full_name for full_name, _ in _iter_named(file.package, file.message_type))
        """Glue's index is a position in this list."""

    def decode_frame(self, frame: Frame) -> Reading:
        if frame.framing in (Framing.NONE, Framing.LENGTH_PREFIX):
            return self._decode(self._name, frame.payload)
        if frame.framing is Framing.SINGLE_OBJECT:
            raise ValueError("the schema is not Avro's")
        indexed, payload = self._split_index(frame)
        if not indexed or self._name in indexed:
            return self._decode(self._name, payload)
        readings = _read_each(self._decode, (*indexed, self._name), payload)
        reading = min(readings, key=lambda item: item.is_partial)
        detail = f"its index names {indexed[0]}, and it is decoded as {reading.type}"
        return reading.with_caveat(Caveat.OTHER_MESSAGE, detail)

    def _split_index(self, frame: Frame) -> tuple[Sequence[str], bytes]:
        """Return the types that the index can mean in the file, and the message."""
        if frame.framing in (Framing.GLUE, Framing.GLUE_ZLIB):
            index, at = read_varint(frame.payload, 0)
            return self._glue_names[index : index + 1], frame.payload[at:]
        indexes, payload = split_indexes(frame.payload)
        return self._find_names(indexes), payload


def _bind_decoder(types: MessageTypes, options: FormatOptions) -> _Decode:
    return partial(decode_message, types=types, bodies=BodyParser(options.source), options=options)


def _read_each(decode: _Decode, names: Sequence[str], payload: bytes) -> list[Reading]:
    """Return the readings that fit. If there are none, raise a ValueError with the problem of the last type."""
    readings = []
    problem = ""
    for name in names:
        try:
            readings.append(decode(name, payload))
        except ValueError as error:
            problem = str(error)
    if not readings:
        raise ValueError(problem)
    return readings


def _resolve_indexes(file: Any, has_implicit_entries: bool, indexes: tuple[int, ...]) -> list[str]:
    """Some serializers count the entry types that `map<K, V>` implies among the nested messages, and some not."""
    names = set()
    for counts_entries in {True, not has_implicit_entries}:
        path, messages = [file.package], file.message_type
        for index in indexes:
            messages = [message for message in messages if counts_entries or not message.options.map_entry]
            if not 0 <= index < len(messages) or messages[index].options.map_entry:
                break
            path, messages = [*path, messages[index].name], messages[index].nested_type
        else:
            names.add(".".join(filter(None, path)))
    return sorted(names)


# --- Finds the type of an `Any` body among the archived schemas. Envelopes use `Any` in order not to import that type.
_MAX_NAMES = 1000
_MAX_VERSIONS = 100
"""Each name takes a scan of the schemas, and each version a run of protoc."""


class BodyParser:
    def __init__(self, source: SchemaSource | None) -> None:
        self._source = source
        self._versions: dict[str, list[MessageTypes]] = {}

    def parse(self, name: str, data: bytes) -> tuple[MessageTypes, Any] | None:
        """Return the newest version of the type that fits *data*, and the message.

        Return None if none fits, or if those that fit disagree on the name or the value of a stored field.
        """
        if name not in self._versions and len(self._versions) < _MAX_NAMES:
            self._versions[name] = self._compile_versions(name)
        fits = []
        for types in self._versions.get(name, ()):
            with suppress(ValueError):
                fits.append((types, types.parse(name, data)))
        is_certain = len(fits) == 1 or len({str(message) for _, message in fits}) == 1
        return fits[-1] if is_certain else None

    def _compile_versions(self, name: str) -> list[MessageTypes]:
        """Return none if one of them is unusable, because that might be the right one."""
        if self._source is None or not all(part.isidentifier() for part in name.split(".")):
            return []
        schemas = [schema for schema in self._source.list_schemas("PROTOBUF") if _may_define(schema, name)]
        schemas.sort(key=lambda schema: schema.offset)
        try:
            distinct = dict.fromkeys((schema.text, resolve_references(self._source, schema)) for schema in schemas)
            if len(distinct) > _MAX_VERSIONS:
                return []
            versions = [MessageTypes(compile_files(*definition)) for definition in distinct]
        except DecodeError, ValueError:
            return []
        return [types for types in versions if name in types.names]


def _may_define(schema: Schema, name: str) -> bool:
    parts = name.split(".")
    if (descriptor := decode_descriptor(schema.text)) is not None:
        return all(part.encode() in descriptor for part in parts)
    return all(part in schema.text for part in parts) and bool(re.search(rf"\bmessage\s+{parts[-1]}\b", schema.text))


# --- Protobuf's JSON mapping, extended by `Any` bodies of other schemas and by Kafka Connect's types.
# The library has no public hook for either, so this overrides methods of its printer.
_LibraryPrinter: Any = vars(json_format)["_Printer"]


def decode_message(name: str, data: bytes, types: MessageTypes, bodies: BodyParser, options: FormatOptions) -> Reading:
    """Raises ValueError."""
    message, unknown_field = types.parse_known_fields(name, data)
    printer = (_ConnectPrinter if options.connect_types else _Printer)(types, bodies)
    text = to_json(printer.convert(message))
    if "\"b'" in text or '"b\\"' in text:  # the library writes an invalid proto2 string as Python's repr
        _StringChecker(types, bodies).convert(message)
    reading = Reading(text.encode(), name)
    if printer.has_opaque_body:
        reading = reading.with_caveat(Caveat.OPAQUE_BODY)
    return reading.with_caveat(Caveat.UNKNOWN_FIELDS, f"it has {unknown_field}") if unknown_field else reading


class _Printer(_LibraryPrinter):  # type: ignore[misc]
    """Converts one message."""

    def __init__(self, types: MessageTypes, bodies: BodyParser) -> None:
        super().__init__(
            preserving_proto_field_name=True, always_print_fields_with_no_presence=True, descriptor_pool=types.pool
        )
        self._types = types
        self._bodies = bodies
        self._body_bytes = 0
        self.has_opaque_body = False

    def convert(self, message: Any) -> Any:
        return self._MessageToJsonObject(message)

    def _FieldToJsonObject(self, field: Any, value: Any) -> Any:
        """The library takes much longer to find that these need no conversion."""
        if type(value) is str or type(value) is bool:
            return value
        kind = field.cpp_type
        if kind == FieldDescriptor.CPPTYPE_INT32 or (kind == FieldDescriptor.CPPTYPE_DOUBLE and math.isfinite(value)):
            return value
        return _LibraryPrinter._FieldToJsonObject(self, field, value)

    def _AnyMessageToJsonObject(self, message: Any) -> Any:
        name = message.type_url.rpartition("/")[2]
        if not message.ListFields():
            return super()._AnyMessageToJsonObject(message)
        if name in self._types.names:
            return self._convert_imported_body(name, message)
        if (found := self._bodies.parse(name, message.value)) is None:
            return self._keep_opaque(message)
        types, body = found
        self._body_bytes += sum(types.estimate_sizes(body))
        if self._body_bytes > MAX_JSON_BYTES:
            raise ValueError("the decoded value would be too large")
        outer_types = self._types
        self._use_types(types)
        document = super()._AnyMessageToJsonObject(message)
        self._use_types(outer_types)
        return document

    def _convert_imported_body(self, name: str, message: Any) -> Any:
        """The library drops the fields that the imported version lacks, so such a body gets its bytes too."""
        document = super()._AnyMessageToJsonObject(message)
        try:
            self._types.parse(name, message.value)
        except ValueError:
            return document | self._keep_opaque(message)
        return document

    def _keep_opaque(self, message: Any) -> dict[str, str]:
        self.has_opaque_body = True
        return {"@type": message.type_url, "base64": b64encode(message.value).decode()}

    def _use_types(self, types: MessageTypes) -> None:
        self._types = types
        self.descriptor_pool = types.pool


class _StringChecker(_Printer):
    def _FieldToJsonObject(self, field: Any, value: Any) -> Any:
        if field.type == field.TYPE_STRING and isinstance(value, bytes):
            raise ValueError("a string is not valid UTF-8")
        return super()._FieldToJsonObject(field, value)


class _ConnectPrinter(_Printer):
    """Connect's converter drops the namespace of a nested message, and the names of Debezium's dates and times."""

    def _MessageToJsonObject(self, message: Any) -> Any:
        document = super()._MessageToJsonObject(message)
        descriptor = message.DESCRIPTOR
        if descriptor.full_name == "confluent.type.Decimal" or descriptor.name == "VariableScaleDecimal":
            return convert_decimal_struct(document)
        with suppress(ValueError):  # a partial date or a leap second stays an object
            if descriptor.full_name == "google.type.Date":
                return date(message.year, message.month, message.day).isoformat()
            if descriptor.full_name == "google.type.TimeOfDay" and 0 <= message.nanos < 10**9:
                fraction = f"{message.nanos:09}".removesuffix("000").removesuffix("000")
                return f"{time(message.hours, message.minutes, message.seconds)}.{fraction}"
        return document


# --- The message types of a compiled Protobuf schema, and parsing with them.
_VARINT = 0


class MessageTypes:
    """The message types of a compiled Protobuf schema."""

    def __init__(self, files: Sequence[Any]) -> None:
        """*files* are FileDescriptorProtos, each after its imports. Raises ValueError."""
        self.pool = descriptor_pool.DescriptorPool()
        for file in files:
            try:
                self.pool.AddSerializedFile(file.SerializeToString())
            except TypeError as error:  # the library's class for an invalid descriptor
                raise ValueError(str(error)) from None
        named = (item for file in files for item in _iter_named(file.package, file.message_type))
        self._files = {file.name: file for file in files}
        self.names = {name for name, message in named if not message.options.map_entry}
        """The full names, without the entry types of maps."""
        messages = [message for file in files for message in iter_messages(file.message_type)]
        enums = [enum for parent in (*files, *messages) for enum in parent.enum_type]
        self._scalar_bytes = VALUE_BYTES + max((len(value.name) for enum in enums for value in enum.value), default=0)
        self._message_bytes = max((sum(VALUE_BYTES + len(f.name) for f in m.field) for m in messages), default=0)
        self._message_bytes += self._scalar_bytes
        """The largest decoded size of a message, without the contents of its fields."""
        self._classes: dict[str, Any] = {}

    def find_file(self, name: str) -> Any:
        """Return the FileDescriptorProto that defines a type."""
        return self._files[self.pool.FindMessageTypeByName(name).file.name]

    def parse(self, name: str, data: bytes) -> Any:
        """Raises ValueError unless *data* is a message of this type, without other fields and within the limits."""
        message, unknown_field = self.parse_known_fields(name, data)
        if unknown_field:
            raise ValueError(f"the data has fields that {name} does not define")
        return message

    def parse_known_fields(self, name: str, data: bytes) -> tuple[Any, str]:
        """Like `parse`, but *data* may be of another version of the type. Also describe its first unknown field."""
        if name not in self._classes:
            self._classes[name] = message_factory.GetMessageClass(self.pool.FindMessageTypeByName(name))
        try:
            message = self._classes[name].FromString(data)
        except ProtobufDecodeError as error:
            raise ValueError(str(error)) from None
        total_bytes = message.ByteSize()
        message.DiscardUnknownFields()
        known_bytes = message.ByteSize()
        sizes = self.estimate_sizes(message) if (len(data) + 1) * self._message_bytes > MAX_JSON_BYTES else ()
        if any(total > MAX_JSON_BYTES for total in accumulate(sizes)):
            raise ValueError("the decoded value would be too large")
        if known_bytes == total_bytes:
            return message, ""
        return message, _check_unknown_fields(self._classes[name].FromString(data))

    def estimate_sizes(self, message: Any) -> Iterator[int]:
        """Yield the decoded sizes of the parts of a message. Fields with default values take no bytes in the data."""
        is_any = message.DESCRIPTOR.full_name == "google.protobuf.Any"
        if is_any and message.type_url.rpartition("/")[2] in self.names:
            yield len(message.value) // 2 * self._message_bytes
        yield sum(VALUE_BYTES + len(field.name) for field in message.DESCRIPTOR.fields)
        for item in _iter_values(message):
            yield from self.estimate_sizes(item) if isinstance(item, Message) else (self._scalar_bytes,)


def _check_unknown_fields(message: Any) -> str:
    """Describe the first. Raises ValueError if one has a known number, which suggests another message type."""
    first = ""
    for part in _iter_parts(message):
        for unknown in UnknownFieldSet(part):
            field = part.DESCRIPTOR.fields_by_number.get(unknown.field_number)
            is_enum_value = field is not None and field.enum_type is not None and unknown.wire_type == _VARINT
            if field is not None and not is_enum_value:
                raise ValueError(f"field {field.number} of the data does not have the type of {field.full_name}")
            first = first or f"field {unknown.field_number} of {part.DESCRIPTOR.full_name}"
    return first or "a field of a map entry"


def _iter_named(scope: str, messages: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    for message in messages:
        name = f"{scope}.{message.name}".removeprefix(".")
        yield name, message
        yield from _iter_named(name, message.nested_type)


def _iter_values(message: Any) -> Iterator[Any]:
    for _, value in message.ListFields():
        if isinstance(value, Message | str | bytes | int | float):
            yield value
        else:
            yield from value.values() if isinstance(value, Mapping) else value


def _iter_parts(message: Any) -> Iterator[Any]:
    """Yield *message* and all messages inside it."""
    yield message
    for value in _iter_values(message):
        if isinstance(value, Message):
            yield from _iter_parts(value)
