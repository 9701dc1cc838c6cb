"""Converts IPC messages (frozen dataclasses) to JSON values and back, based on their type hints.

Both processes run the same build of tierd, so there is no versioning: an unknown or missing field is an error.

pydantic's JSON does not suffice. It cannot encode a file name that is not UTF-8, which an error may contain, or a
mapping whose keys are dataclasses. It would also give each partition its own copy of its topic's id and settings.
"""

import base64
import dataclasses
import functools
import json
import types
import typing
from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import Path
from typing import Any

from pydantic import BaseModel, SecretStr

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import TopicSettings

_Codec = Callable[[Any], Any]
_PLAIN = (int, str, bool, float, types.NoneType)
_PLAIN_FIELDS = (*_PLAIN, int | None, str | None)
_CACHED_VALUES = 256
_DEFAULT_SETTINGS = TopicSettings()


class BadMessage(TierdError):
    """A message does not match its type. The other process is a different build of tierd, or has a bug."""


def encode(hint: Any, value: Any) -> Any:
    """Convert *value*, whose type is *hint*, to JSON values."""
    return _encoder(hint)(value)


def decode(hint: Any, raw: Any) -> Any:
    """Reverse `encode`. Raise BadMessage if *raw* does not match the type *hint*."""
    try:
        return _decoder(hint)(raw)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        remedy = "if tierd was upgraded while it was running, restart it"
        raise BadMessage(f"cannot decode IPC message as {hint}: {error!r}; {remedy}") from error


@functools.cache
def _encoder(hint: Any) -> _Codec:
    origin = typing.get_origin(hint)
    if origin in (types.UnionType, typing.Union):
        inner = _encoder(_unwrap_optional(hint))
        return lambda value: None if value is None else inner(value)
    if origin is tuple:
        item = _encoder(_find_item_type(hint))
        return lambda value: list(map(item, value))
    if origin is frozenset:
        return lambda value: sorted(value)
    if hint in (Uuid, Path):
        return str
    if hint is PartitionId:
        return lambda part: [_format_id(part.topic_id.raw), part.partition]
    if hint is bytes:
        return lambda value: base64.b64encode(value).decode("ascii")
    if dataclasses.is_dataclass(hint):
        return _encode_settings if hint is TopicSettings else _dataclass_encoder(typing.cast(Any, hint))
    return _encode_simple(hint, origin)


@functools.cache
def _dataclass_encoder(cls: Any) -> _Codec:
    fields = [(name, _encoder(kind)) for name, kind in _field_types(cls).items()]
    return lambda value: {name: code(getattr(value, name)) for name, code in fields}


@functools.lru_cache(_CACHED_VALUES)
def _encode_settings(settings: TopicSettings) -> str:
    """Encode the fields that differ from the defaults as one string. Every partition's view repeats its settings."""
    fields, defaults = map(_dataclass_encoder(TopicSettings), (settings, _DEFAULT_SETTINGS))
    return json.dumps({name: raw for name, raw in fields.items() if raw != defaults[name]})


@functools.lru_cache(_CACHED_VALUES)
def _decode_settings(text: str) -> Any:
    """Reverse `_encode_settings`. The partitions of a topic share the result."""
    defaults = _dataclass_encoder(TopicSettings)(_DEFAULT_SETTINGS)
    return _dataclass_decoder(TopicSettings)({**defaults, **json.loads(text)})


@functools.lru_cache(_CACHED_VALUES)
def _format_id(raw: bytes) -> str:
    return str(Uuid(raw))


_parse_id = functools.lru_cache(_CACHED_VALUES)(Uuid.parse)
"""The partitions of a topic share its id."""


def _decode_partition_id(raw: Any) -> PartitionId:
    topic_id, partition = raw
    return PartitionId(_parse_id(topic_id), partition if type(partition) is int else _check_type(partition, int))


def _row_codec(cls: Any, find_codec: Callable[[Any], _Codec], build: _Codec) -> _Codec:
    """A NamedTuple becomes an array, whose plain fields are not checked. Use it for thousands of rows in a message."""
    kinds = enumerate(typing.get_type_hints(cls).values())
    codecs = [(at, find_codec(kind)) for at, kind in kinds if kind not in _PLAIN_FIELDS]

    def convert(row: Any) -> Any:
        fields = list(row)
        for at, code in codecs:
            fields[at] = code(fields[at])
        return build(fields)

    return convert if codecs else build


def _encode_simple(hint: Any, origin: Any) -> _Codec:
    if hasattr(hint, "_make"):
        return _row_codec(hint, _encoder, list)
    if isinstance(hint, type) and issubclass(hint, BaseModel):
        return lambda value: _dump_with_secrets(value.model_dump(exclude_unset=True))
    if origin in (dict, Mapping):
        key_code, value_code = map(_encoder, typing.get_args(hint))
        return lambda value: [[key_code(key), value_code(element)] for key, element in value.items()]
    if hint in _PLAIN:
        return lambda value: value
    if isinstance(hint, type) and issubclass(hint, Enum):
        return lambda value: value.value
    raise TypeError(f"no codec for {hint!r}")


@functools.cache
def _decoder(hint: Any) -> _Codec:
    origin = typing.get_origin(hint)
    if origin in (types.UnionType, typing.Union):
        inner = _decoder(_unwrap_optional(hint))
        return lambda raw: None if raw is None else inner(raw)
    if origin is tuple:
        item = _decoder(_find_item_type(hint))
        return lambda raw: tuple(map(item, raw))
    if origin is frozenset:
        return frozenset
    if hint is Uuid:
        return _parse_id
    if hint is PartitionId:
        return _decode_partition_id
    if hint is bytes:
        return lambda raw: base64.b64decode(raw, validate=True)
    if dataclasses.is_dataclass(hint):
        return _decode_settings if hint is TopicSettings else _dataclass_decoder(typing.cast(Any, hint))
    return _decode_simple(hint, origin)


def _decode_simple(hint: Any, origin: Any) -> _Codec:
    if hasattr(hint, "_make"):
        return _row_codec(hint, _decoder, hint._make)
    if isinstance(hint, type) and issubclass(hint, BaseModel):
        return hint.model_validate
    if hint in _PLAIN:
        return lambda raw: raw if type(raw) is hint else _check_type(raw, hint)
    if origin in (dict, Mapping):
        key_code, value_code = map(_decoder, typing.get_args(hint))
        return lambda raw: {key_code(key): value_code(element) for key, element in raw}
    if hint is Path or (isinstance(hint, type) and issubclass(hint, Enum)):
        return lambda raw: hint(raw)
    raise TypeError(f"no codec for {hint!r}")


@functools.cache
def _dataclass_decoder(cls: Any) -> _Codec:
    fields = [(name, _decoder(kind)) for name, kind in _field_types(cls).items()]

    def build(raw: Any) -> Any:
        if len(raw) != len(fields):
            raise ValueError(f"{cls.__name__} has {len(fields)} fields, got {sorted(raw)}")
        return cls(**{name: code(raw[name]) for name, code in fields})

    return build


def _field_types(cls: Any) -> dict[str, Any]:
    hints = typing.get_type_hints(cls)
    return {field.name: hints[field.name] for field in dataclasses.fields(cls)}


def _dump_with_secrets(value: Any) -> Any:
    """Convert settings to JSON values, with secrets in clear text. Only our two processes can read the socket pair."""
    if isinstance(value, dict):
        return {name: _dump_with_secrets(element) for name, element in value.items()}
    if isinstance(value, tuple):
        return [_dump_with_secrets(element) for element in value]
    if isinstance(value, SecretStr):
        return value.get_secret_value()
    return str(value) if isinstance(value, Path) else value


def _find_item_type(hint: Any) -> Any:
    """Items of different types need a NamedTuple."""
    kinds = set(typing.get_args(hint)) - {...}
    if len(kinds) != 1:
        raise TypeError(f"no codec for {hint!r}")
    return kinds.pop()


def _unwrap_optional(hint: Any) -> Any:
    kinds = [kind for kind in typing.get_args(hint) if kind is not type(None)]
    if len(kinds) != 1:
        raise TypeError(f"no codec for {hint!r}")
    return kinds[0]


def _check_type(raw: Any, kind: type) -> Any:
    fits = isinstance(raw, (int, float)) if kind is float else type(raw) is kind
    if not fits:
        raise ValueError(f"{raw!r} is not {kind.__name__}")
    return raw
