"""Converts Protobuf messages to JSON with the protobuf library, which is optional."""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Any

from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.message import DecodeError, Message

from tierd.tools.schemas.model import MAX_JSON_BYTES, VALUE_BYTES, read_long, to_json
from tierd.tools.schemas.protobuf_compiler import compile_files, iter_messages

_MAX_INDEXES = 100


class ProtobufFormat:
    def __init__(self, text: str, references: Sequence[tuple[str, str]]) -> None:
        files = compile_files(text, references)
        self._file, self._pool = files[-1], descriptor_pool.DescriptorPool()
        for file in files:
            self._pool.AddSerializedFile(file.SerializeToString())
        self._has_implicit_entries = "map_entry" not in text and "{" in text
        self._find_classes = lru_cache(maxsize=256)(self._build_classes)
        messages = [message for file in files for message in iter_messages(file.message_type)]
        enums = [enum for parent in (*files, *messages) for enum in parent.enum_type]
        self._scalar_bytes = VALUE_BYTES + max((len(value.name) for enum in enums for value in enum.value), default=0)
        self._message_bytes = max((sum(VALUE_BYTES + len(f.name) for f in m.field) for m in messages), default=0)
        self._message_bytes += self._scalar_bytes
        """The largest decoded size of a message, without the contents of its fields."""

    def decode(self, data: bytes) -> list[str]:
        """*data* starts with the message indexes. Return the JSON for each type that they can mean and that fits."""
        count, at = read_long(data, 0)
        if not 0 <= count <= _MAX_INDEXES:
            raise ValueError("invalid message indexes")
        indexes = []
        for _ in range(count):
            index, at = read_long(data, at)
            indexes.append(index)
        results, problem = [], f"the schema has no message with the indexes {indexes}"
        for message_class in self._find_classes(tuple(indexes) or (0,)):
            try:
                results.append(self._convert(message_class.FromString(data[at:]), len(data)))
            except (DecodeError, ValueError) as error:
                problem = str(error)
        if not results:
            raise ValueError(problem)
        return results

    def _build_classes(self, indexes: tuple[int, ...]) -> list[Any]:
        """Some serializers count the entry types that `map<K, V>` implies among the nested messages, and some not."""
        names = set()
        for counts_entries in {True, not self._has_implicit_entries}:
            path, messages = [self._file.package], self._file.message_type
            for index in indexes:
                messages = [message for message in messages if counts_entries or not message.options.map_entry]
                if not 0 <= index < len(messages) or messages[index].options.map_entry:
                    break
                path, messages = [*path, messages[index].name], messages[index].nested_type
            else:
                names.add(".".join(filter(None, path)))
        return [message_factory.GetMessageClass(self._pool.FindMessageTypeByName(name)) for name in sorted(names)]

    def _convert(self, message: Any, size_bytes: int) -> str:
        known_bytes = message.ByteSize()
        message.DiscardUnknownFields()
        if message.ByteSize() != known_bytes:
            raise ValueError(f"the data has fields that {message.DESCRIPTOR.full_name} does not define")
        sizes = self._estimate_sizes(message) if size_bytes * self._message_bytes > MAX_JSON_BYTES else ()
        if any(total > MAX_JSON_BYTES for total in accumulate(sizes)):
            raise ValueError("the decoded value would be too large")
        options = {"always_print_fields_with_no_presence": True, "preserving_proto_field_name": True}
        text = to_json(document := json_format.MessageToDict(message, descriptor_pool=self._pool, **options))
        if "\"b'" in text or '"b\\"' in text:  # the library writes an invalid proto2 string as Python's repr
            copy = json_format.ParseDict(document, type(message)(), descriptor_pool=self._pool)
            if copy.ByteSize() > known_bytes:
                raise ValueError("a string is not valid UTF-8")
        return text

    def _estimate_sizes(self, message: Any) -> Iterator[int]:
        """Yield the decoded sizes of the parts of a message. Fields with default values take no bytes in the data."""
        if message.DESCRIPTOR.full_name == "google.protobuf.Any":
            yield len(message.value) // 2 * self._message_bytes
        yield sum(VALUE_BYTES + len(field.name) for field in message.DESCRIPTOR.fields)
        for _, value in message.ListFields():
            is_single = isinstance(value, Message | str | bytes | int | float)
            for item in (value,) if is_single else value.values() if isinstance(value, Mapping) else value:
                yield from self._estimate_sizes(item) if isinstance(item, Message) else (self._scalar_bytes,)
