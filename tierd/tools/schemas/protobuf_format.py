"""Converts Protobuf messages to JSON with the protobuf library, which is optional."""

import re
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

from tierd.archive.records.decoded_fields import Caveat
from tierd.tools.schemas.framing import Frame, Framing, split_indexes
from tierd.tools.schemas.model import FormatOptions, Reading, read_varint
from tierd.tools.schemas.protobuf_any import BodyParser
from tierd.tools.schemas.protobuf_compiler import compile_files
from tierd.tools.schemas.protobuf_printer import decode_message
from tierd.tools.schemas.protobuf_types import MessageTypes, list_full_names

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
        self._glue_names = sorted(list_full_names(file))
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
