"""The message types of a compiled Protobuf schema, and strict parsing with them."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import DecodeError, Message

from tierd.tools.schemas.model import MAX_JSON_BYTES, VALUE_BYTES
from tierd.tools.schemas.protobuf_compiler import iter_messages


class MessageTypes:
    def __init__(self, files: Sequence[Any]) -> None:
        """*files* are FileDescriptorProtos, each after its imports. Raises ValueError."""
        self.pool = descriptor_pool.DescriptorPool()
        for file in files:
            try:
                self.pool.AddSerializedFile(file.SerializeToString())
            except TypeError as error:  # the library's class for an invalid descriptor
                raise ValueError(str(error)) from None
        self.names = {name for file in files for name in _list_names(file.package, file.message_type)}
        """The full names, without the entry types of maps."""
        messages = [message for file in files for message in iter_messages(file.message_type)]
        enums = [enum for parent in (*files, *messages) for enum in parent.enum_type]
        self._scalar_bytes = VALUE_BYTES + max((len(value.name) for enum in enums for value in enum.value), default=0)
        self._message_bytes = max((sum(VALUE_BYTES + len(f.name) for f in m.field) for m in messages), default=0)
        self._message_bytes += self._scalar_bytes
        """The largest decoded size of a message, without the contents of its fields."""
        self._classes: dict[str, Any] = {}

    def parse(self, name: str, data: bytes) -> Any:
        """Raises ValueError unless *data* is a message of this type, without other fields and within the limits."""
        if name not in self._classes:
            self._classes[name] = message_factory.GetMessageClass(self.pool.FindMessageTypeByName(name))
        try:
            message = self._classes[name].FromString(data)
        except DecodeError as error:
            raise ValueError(str(error)) from None
        known_bytes = message.ByteSize()
        message.DiscardUnknownFields()
        if message.ByteSize() != known_bytes:
            raise ValueError(f"the data has fields that {name} does not define")
        sizes = self.estimate_sizes(message) if (len(data) + 1) * self._message_bytes > MAX_JSON_BYTES else ()
        if any(total > MAX_JSON_BYTES for total in accumulate(sizes)):
            raise ValueError("the decoded value would be too large")
        return message

    def estimate_sizes(self, message: Any) -> Iterator[int]:
        """Yield the decoded sizes of the parts of a message. Fields with default values take no bytes in the data."""
        is_any = message.DESCRIPTOR.full_name == "google.protobuf.Any"
        if is_any and message.type_url.rpartition("/")[2] in self.names:
            yield len(message.value) // 2 * self._message_bytes
        yield sum(VALUE_BYTES + len(field.name) for field in message.DESCRIPTOR.fields)
        for _, value in message.ListFields():
            is_single = isinstance(value, Message | str | bytes | int | float)
            for item in (value,) if is_single else value.values() if isinstance(value, Mapping) else value:
                yield from self.estimate_sizes(item) if isinstance(item, Message) else (self._scalar_bytes,)


def _list_names(scope: str, messages: Sequence[Any]) -> Iterator[str]:
    for message in messages:
        name = f"{scope}.{message.name}".removeprefix(".")
        if not message.options.map_entry:
            yield name
        yield from _list_names(name, message.nested_type)
