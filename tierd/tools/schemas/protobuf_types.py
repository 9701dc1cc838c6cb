"""The message types of a compiled Protobuf schema, and parsing with them."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from tierd.tools.schemas.model import MAX_JSON_BYTES, VALUE_BYTES
from tierd.tools.schemas.protobuf_compiler import iter_messages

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
        except DecodeError as error:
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


def list_full_names(file: Any) -> list[str]:
    """Return those of all messages in a FileDescriptorProto."""
    return [name for name, _ in _iter_named(file.package, file.message_type)]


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
