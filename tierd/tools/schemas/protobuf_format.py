"""Converts Protobuf messages to JSON with the protobuf library, which is optional."""

from collections.abc import Sequence
from functools import lru_cache

from tierd.tools.schemas.framing import split_indexes
from tierd.tools.schemas.model import FormatOptions, Reading
from tierd.tools.schemas.protobuf_any import BodyParser
from tierd.tools.schemas.protobuf_compiler import compile_files
from tierd.tools.schemas.protobuf_printer import print_message
from tierd.tools.schemas.protobuf_types import MessageTypes


class ProtobufFormat:
    """A registry's schema. The data selects one of its message types."""

    def __init__(self, text: str, references: Sequence[tuple[str, str]], options: FormatOptions) -> None:
        files = compile_files(text, references)
        self._file = files[-1]
        self._types = MessageTypes(files)
        self._bodies = BodyParser(options.source)
        self._options = options
        self._has_implicit_entries = "map_entry" not in text and "{" in text
        self._find_names = lru_cache(maxsize=256)(self._resolve_indexes)

    def decode(self, data: bytes) -> list[Reading]:
        """*data* starts with the message indexes. Return a reading for each type that they can mean and that fits."""
        indexes, payload = split_indexes(data)
        results = []
        problem = ""
        for name in self._find_names(indexes):
            try:
                message = self._types.parse(name, payload)
                results.append(print_message(message, self._types, self._bodies, self._options))
            except ValueError as error:
                problem = str(error)
        if not results:
            raise ValueError(problem or f"the schema has no message with the indexes {list(indexes)}")
        return results

    def _resolve_indexes(self, indexes: tuple[int, ...]) -> list[str]:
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
        return sorted(names)


class MessageFormat:
    """One message type, for data without message indexes."""

    def __init__(self, types: MessageTypes, name: str, options: FormatOptions) -> None:
        self._types = types
        self._name = name
        self._bodies = BodyParser(options.source)
        self._options = options

    def decode(self, data: bytes) -> list[Reading]:
        return [print_message(self._types.parse(self._name, data), self._types, self._bodies, self._options)]
