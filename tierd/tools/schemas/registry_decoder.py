"""Decodes keys or values with the schemas that their ids have in a registry."""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import NamedTuple
from uuid import UUID

from tierd.archive.records.decoded_fields import Decoded, Field, Undecodable
from tierd.tools.schemas.framing import Frame, Framing
from tierd.tools.schemas.json_format import JsonFormat
from tierd.tools.schemas.model import (
    DecodeError,
    Format,
    FormatOptions,
    Reading,
    SchemaId,
    SchemaSource,
    describe_error,
    resolve_references,
)
from tierd.tools.schemas.windowed_keys import read_key

_LONG_BYTES = 8
_DAY_MS = 86_400_000


class _Candidates(NamedTuple):
    """The schemas that an id can mean."""

    formats: Sequence[Format] = ()
    origins: Sequence[str] = ()
    registered_ms: int = -1
    error: str | None = None
    """Why one of them is unusable. The others are then not used, because it might be the right one."""


class _AmbiguousData(DecodeError):
    """Several schemas fit the data, with different results."""


class RegistryDecoder:
    """A decoder that uses the schemas of a schema registry, for one field of one topic. Use it from one thread."""

    def __init__(
        self,
        source: SchemaSource,
        options: FormatOptions,
        topic: str,
        field: Field,
        on_older: Callable[[SchemaId], None],
    ) -> None:
        """*on_older* is called for each record that is much older than its schema."""
        self._source = source
        self._options = options
        self._field = field
        self._subject = f"{topic}-{field}"
        self._on_older = on_older
        self._find = lru_cache(maxsize=1024)(self._load)

    def decode(self, data: bytes, frames: Sequence[Frame], time_ms: int) -> Decoded | Undecodable | None:
        """The first of *frames* has the id. Return None if *data* only looks framed.

        Raises TierdError if the source is unavailable.
        """
        _, payload, schema_id = frames[0]
        if schema_id is None:
            return Undecodable(None, "its schema id header is invalid")
        if self._field == "key" and self._is_plain_key(schema_id, data):
            return None
        shown_id = str(schema_id) if isinstance(schema_id, UUID) else schema_id
        found = self._find(schema_id)
        try:
            if not found.formats:
                raise DecodeError(found.error or f"{self._source.name} has no such schema")
            reading = read_key(partial(_read, found), payload) if self._field == "key" else _read(found, payload)
        except DecodeError as error:
            is_plain = frames[-1].framing is Framing.APICURIO_HEADER or self._is_long_value(data)
            return None if is_plain and not isinstance(error, _AmbiguousData) else Undecodable(shown_id, str(error))
        if 0 <= time_ms < found.registered_ms - _DAY_MS:
            self._on_older(schema_id)
        return reading.to_decoded(shown_id)

    def _is_plain_key(self, schema_id: SchemaId, key: bytes) -> bool:
        """Big-endian longs and other binary keys can start with a zero byte."""
        is_doubtful = isinstance(schema_id, int) and (len(key) == _LONG_BYTES or self._find(schema_id) == _Candidates())
        return is_doubtful and not self._source.has_subject(self._subject)

    def _is_long_value(self, data: bytes) -> bool:
        """Whether a value that did not decode is a big-endian long.

        Unlike a key, it is tried first, because a topic with several event types has no subject of its own.
        """
        looks_like_long = self._field == "value" and len(data) == _LONG_BYTES and data[0] == 0
        return looks_like_long and not self._source.has_subject(self._subject)

    def _load(self, schema_id: SchemaId) -> _Candidates:
        schemas = self._source.find(schema_id, self._subject)
        try:
            distinct = {
                (schema.kind, schema.text, () if schema.kind == "JSON" else resolve_references(self._source, schema))
                for schema in schemas
            }
            formats = tuple(_compile(*definition, self._options) for definition in sorted(distinct))
        except DecodeError as error:
            return _Candidates(error=str(error))
        origins = tuple(sorted({schema.origin for schema in schemas}))
        return _Candidates(formats, origins, min((schema.registered_ms for schema in schemas), default=-1))


def _read(found: _Candidates, data: bytes) -> Reading:
    """Decode *data* with the schemas of its id.

    If the id has had several schemas, all that fit the data must give the same JSON. Raises DecodeError.
    """
    readings: list[Reading] = []
    problem = ""
    for schema in found.formats:
        try:
            readings += schema.decode(data)
        except Exception as error:  # noqa: BLE001
            problem = describe_error(error)
    if not readings:
        raise DecodeError(problem)
    if len(readings) > 1:  # the writer's schema has all fields of the data
        readings = [reading for reading in readings if not reading.is_partial] or readings
    result = readings.pop()
    for other in readings:
        if other.json != result.json:
            choice = f"; choose with --schemas-topic {' or '.join(found.origins)}" if len(found.origins) > 1 else ""
            raise _AmbiguousData(f"it fits several schemas or message types that have this id{choice}")
        if other.type != result.type:
            result = result._replace(type=None)
        if other.branches != result.branches:
            result = result._replace(branches=None)
    return result


def _compile(kind: str, text: str, references: Sequence[tuple[str, str]], options: FormatOptions) -> Format:
    """Import only the library that is needed. Raises DecodeError."""
    build: Callable[[str, Sequence[tuple[str, str]], FormatOptions], Format]
    if kind == "AVRO":
        from tierd.tools.schemas.avro_format import AvroFormat as build
    elif kind == "PROTOBUF":
        from tierd.tools.schemas.protobuf_format import ProtobufFormat as build
    elif kind == "JSON":
        return JsonFormat(text, options)
    else:
        raise DecodeError(f"the schema type {kind} is not supported")
    try:
        return build(text, references, options)
    except OSError:
        raise
    except Exception as error:  # noqa: BLE001
        raise DecodeError(f"the schema is invalid: {describe_error(error)}") from None
