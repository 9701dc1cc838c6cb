"""Finds the schema of each key and value, and decodes it to JSON."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import NamedTuple
from uuid import UUID

from tierd.archive.records.decoded_fields import Decoded, Field, Undecodable
from tierd.storage.format.record_columns import Headers, RecordColumns
from tierd.tools.schemas import framing
from tierd.tools.schemas.decoding_report import DecodingReport, Note
from tierd.tools.schemas.json_format import JsonFormat
from tierd.tools.schemas.model import (
    MAX_JSON_BYTES,
    DecodeError,
    Format,
    FormatOptions,
    Reading,
    SchemaId,
    SchemaSource,
    describe_error,
    resolve_references,
    to_json,
)
from tierd.tools.schemas.schema_files import SchemaFile

_MAX_BLOCK_BYTES = 2 * MAX_JSON_BYTES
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


class RecordDecoder:
    """A FieldDecoder for the records of one topic. Use it from one thread."""

    def __init__(
        self, options: FormatOptions, files: Mapping[Field, SchemaFile], topic: str, report: Callable[[str, str], None]
    ) -> None:
        """*topic* is the name that it had in Kafka. *report* gets a label and a message with untrusted text.

        A field without an entry in *files* uses `options.source`, if there is one.
        """
        self._options = options
        self._files = {field: (file, file.build_format(options)) for field, file in files.items()}
        self._topic = topic
        self._print = report
        self._report = DecodingReport(topic, report)
        self._find = lru_cache(maxsize=1024)(self._load)
        self._has_noted_age = False
        self._reported_fields: set[Field] = set()
        self.failures = 0
        """The number of keys and values that could not be decoded."""
        self.undecoded = 0
        """The number of keys and values, other than nulls, that `decode` left as they are for lack of a schema."""

    def decode(self, partition: int, records: RecordColumns) -> tuple[list[Decoded | None], list[Decoded | None]]:
        """Return the keys and the values for output, with None for those that are to be written as bytes.

        These are nulls, data without a schema, and failures. Raises TierdError if the source is unavailable.
        """
        return self._decode_and_count(partition, records, "key"), self._decode_and_count(partition, records, "value")

    def decode_column(self, records: RecordColumns, field: Field) -> list[Decoded | Undecodable | None]:
        column = records.keys if field == "key" else records.values
        source = self._options.source
        results: list[Decoded | Undecodable | None] = []
        total_bytes = 0
        for data, headers, time_ms in zip(column, records.headers, records.timestamps, strict=True):
            result: Decoded | Undecodable | None = None
            is_full = total_bytes > _MAX_BLOCK_BYTES
            if data is not None and field in self._files:
                result = _refuse_excess(None) if is_full else self._decode_with_file(field, data)
            elif data is not None and source is not None:
                result = self._decode_with_id(source, field, data, headers, time_ms, is_full)
            if isinstance(result, Decoded):
                total_bytes += len(result.json) + (sum(map(len, result.branches)) if result.branches else 0)
            results.append(result)
        return results

    def report_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        if field not in self._reported_fields:
            self.failures += 1
            self._report.print_failure(partition, offset, field, failure)

    def stop_reporting(self, field: Field) -> None:
        self._reported_fields.add(field)

    def finish(self) -> int:
        """Print the notes, and return the number of failures."""
        self._report.print_totals(self.failures)
        return self.failures

    def _decode_and_count(self, partition: int, records: RecordColumns, field: Field) -> list[Decoded | None]:
        column = records.keys if field == "key" else records.values
        results = self.decode_column(records, field)
        for offset, data, headers, result in zip(records.offsets, column, records.headers, results, strict=True):
            if isinstance(result, Decoded):
                if result.has_opaque_body:
                    self._report.count(Note.OPAQUE_BODY, field)
                if result.has_ignored_id:
                    self._report.count(Note.IGNORED_ID, field)
            elif isinstance(result, Undecodable):
                self.report_failure(partition, offset, field, result)
            elif data is not None:
                self.undecoded += 1
                self._report.count(_explain_missing_schema(field, data, headers), field)
        return [result if isinstance(result, Decoded) else None for result in results]

    def _decode_with_file(self, field: Field, data: bytes) -> Decoded | Undecodable:
        file, schema = self._files[field]
        read = partial(_read, _Candidates((schema,)))
        try:
            return _to_decoded(_read_field(read, field, data), None)
        except DecodeError as error:
            failure = Undecodable(None, f"it does not fit {file.name}: {error}")
        if (prefix := framing.split_prefix(data)) is not None:
            with suppress(DecodeError, IndexError, ValueError):
                payload = framing.split_indexes(prefix[1])[1] if file.is_protobuf else prefix[1]
                return _to_decoded(_read_field(read, field, payload), None)._replace(has_ignored_id=True)
        return failure

    def _decode_with_id(
        self, source: SchemaSource, field: Field, data: bytes, headers: Headers, time_ms: int, is_full: bool
    ) -> Decoded | Undecodable | None:
        if (frame := framing.split_frame(data, headers, f"__{field}_schema_id")) is None:
            return None
        schema_id, payload = frame
        if schema_id is None:
            return Undecodable(None, "its schema id header is invalid")
        if field == "key" and self._is_plain_key(source, schema_id, data):
            return None
        shown_id = str(schema_id) if isinstance(schema_id, UUID) else schema_id
        if is_full:
            return _refuse_excess(shown_id)
        found = self._find(source, schema_id, field)
        try:
            if not found.formats:
                raise DecodeError(found.error or f"{source.name} has no such schema")
            reading = _read_field(partial(_read, found), field, payload)
        except DecodeError as error:
            is_plain = framing.has_apicurio_id(headers, field) or (field == "value" and self._is_long(source, data))
            return None if is_plain and not isinstance(error, _AmbiguousData) else Undecodable(shown_id, str(error))
        if 0 <= time_ms < found.registered_ms - _DAY_MS and not self._has_noted_age:
            self._has_noted_age = True
            self._print(
                "note",
                f"some records are older than their schema (id {schema_id}); if the registry was rebuilt with other "
                "ids since they were written, they are decoded with the wrong schema",
            )
        return _to_decoded(reading, shown_id)

    def _is_plain_key(self, source: SchemaSource, schema_id: SchemaId, key: bytes) -> bool:
        """Whether a key only looks framed. Big-endian longs and other binary keys can start with a zero byte."""
        is_doubtful = isinstance(schema_id, int) and (
            len(key) == _LONG_BYTES or self._find(source, schema_id, "key") == _Candidates()
        )
        return is_doubtful and not source.has_subject(f"{self._topic}-key")

    def _is_long(self, source: SchemaSource, value: bytes) -> bool:
        """Whether a value that did not decode is a big-endian long.

        Unlike a key, it is tried first, because a topic with several event types has no subject of its own.
        """
        return len(value) == _LONG_BYTES and value[0] == 0 and not source.has_subject(f"{self._topic}-value")

    def _load(self, source: SchemaSource, schema_id: SchemaId, field: Field) -> _Candidates:
        schemas = source.find(schema_id, f"{self._topic}-{field}")
        try:
            distinct = {
                (schema.kind, schema.text, () if schema.kind == "JSON" else resolve_references(source, schema))
                for schema in schemas
            }
            formats = tuple(_compile(*definition, self._options) for definition in sorted(distinct))
        except DecodeError as error:
            return _Candidates(error=str(error))
        origins = tuple(sorted({schema.origin for schema in schemas}))
        return _Candidates(formats, origins, min((schema.registered_ms for schema in schemas), default=-1))


def _read(found: _Candidates, data: bytes) -> Reading:
    """If the id has had several schemas, all that fit the data must give the same JSON. Raises DecodeError."""
    readings: list[Reading] = []
    problem = ""
    for schema in found.formats:
        try:
            readings += schema.decode(data)
        except Exception as error:  # noqa: BLE001
            problem = "the data ends early" if isinstance(error, IndexError) else describe_error(error)
    if not readings:
        raise DecodeError(problem)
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


def _read_field(read: Callable[[bytes], Reading], field: Field, data: bytes) -> Reading:
    """A key that does not decode as it is may be a windowed key. Raises DecodeError."""
    try:
        return read(data)
    except DecodeError:
        readings = []
        for key, window in framing.split_window(data) if field == "key" else ():
            with suppress(DecodeError):
                readings.append(_add_window(read(key), window))
        if len(readings) != 1:
            raise
        return readings[0]


def _add_window(key: Reading, window: dict[str, int]) -> Reading:
    text = b'{"key":%b,%b' % (key.json, to_json(window).removeprefix("{").encode())
    branches = {f"key{'' if path[0] == '[' else '.'}{path}": name for path, name in (key.branches or {}).items()}
    return key._replace(json=text, branches=branches or None)


def _to_decoded(reading: Reading, schema_id: int | str | None) -> Decoded:
    return Decoded(reading.json, schema_id, reading.type, reading.branches, reading.has_opaque_body)


def _refuse_excess(schema_id: int | str | None) -> Undecodable:
    return Undecodable(schema_id, "the decoded records of its batch are too large")


def _explain_missing_schema(field: Field, data: bytes, headers: Headers) -> Note:
    if headers and framing.has_apicurio_id(headers, field):
        return Note.APICURIO
    return Note.GLUE if framing.has_glue_prefix(data) else Note.NO_SCHEMA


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
