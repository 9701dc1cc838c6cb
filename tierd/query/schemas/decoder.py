"""Decodes the keys and values of a topic to JSON, with a schema file, a registry or their own schema."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import NamedTuple
from uuid import UUID

from tierd.base.text import counted
from tierd.query.records.events import FIELDS, Caveat, Decoded, Field, Undecodable
from tierd.query.schemas.embedded_schemas import EmbeddedSchemas, inflate_zlib
from tierd.query.schemas.framing import FileFormat, Frame, Framing, list_frames, read_key
from tierd.query.schemas.json_format import JsonFormat
from tierd.query.schemas.model import (
    MAX_JSON_BYTES,
    DecodeError,
    Format,
    FormatOptions,
    Reading,
    SchemaId,
    SchemaSource,
    describe_error,
    resolve_references,
)
from tierd.storage.format.record_columns import Headers, RecordColumns

_MAX_BLOCK_BYTES = 2 * MAX_JSON_BYTES
_TOO_LARGE = Undecodable(None, "the decoded records of its batch are too large")

_MAX_REPORTS_PER_SCHEMA = 3
_MAX_REPORTS = 30
_USE_FILE = "pass the schema with --key-schema or --value-schema"
_NOTES: Mapping[Framing | Caveat, str] = {
    Framing.NONE: "left {} without a schema undecoded",
    Framing.GLUE: f"left {{}} undecoded: tierd cannot look up schemas in AWS Glue Schema Registry; {_USE_FILE}",
    Framing.APICURIO_HEADER: f"left {{}} undecoded: tierd cannot look up the ids in Apicurio's headers; {_USE_FILE}",
    Framing.SINGLE_OBJECT: f"left {{}} in Avro's single-object encoding undecoded; {_USE_FILE}",
    Framing.CONNECT_JSON: "left {} in Kafka Connect's JSON as they are; --connect-types converts their types",
    Caveat.AMBIGUOUS: "found several readings of {}, and took the one that most other records have",
    Caveat.OTHER_MESSAGE: "found the message index of another type than the given one in {}",
    Caveat.UNKNOWN_FIELDS: "left out fields that the schema does not define in {}",
    Caveat.UNCONVERTED: "could not convert a decimal, date or time in {}, and left it as it is stored",
    Caveat.OPAQUE_BODY: "left an Any body as base64 in {}: no imported or archived schema fits it unambiguously",
    Caveat.SEVERAL_RECORDS: "decoded the Avro container in {} as an array, because it does not have exactly one record",
    Caveat.OTHER_FINGERPRINT: "used the schema file for {} with the fingerprint of another schema; fields may be wrong",
    Caveat.IGNORED_ID: "ignored the schema registry's id in {}, and used the schema file",
}
"""For data that is left undecoded, by its framing, and for caveats. The placeholder is for the number."""

_Result = Decoded | Undecodable | None


class RecordDecoder:
    """A FieldDecoder for the records of one topic. Use it from one thread."""

    def __init__(
        self, options: FormatOptions, files: Mapping[Field, SchemaFile], topic: str, report: Callable[[str, str], None]
    ) -> None:
        """*topic* is the name that it had in Kafka. *report* gets a label and a message with untrusted text.

        A field without an entry in *files* uses `options.source`, if there is one.
        """
        options = replace(options)  # with a set of unconverted types of its own
        self.has_connect_types = options.connect_types
        self._unconverted = options.unconverted
        self._topic = topic
        self._report = report
        self._embedded = EmbeddedSchemas(options)
        self._files = {field: FileDecoder(file, options, self._embedded, field) for field, file in files.items()}
        self._registries = {
            field: RegistryDecoder(options.source, options, topic, field, self._note_older_record)
            for field in FIELDS
            if options.source is not None
        }
        self._reported_fields: set[Field] = set()
        self._filtered_fields: set[Field] = set()
        """Their caveats are counted by a filter, which sees more records than the output."""
        self._printed_failures: Counter[int | str | None] = Counter()
        """By schema id."""
        self._counts: Counter[tuple[Framing | Caveat, Field]] = Counter()
        self._examples: dict[Framing | Caveat, str] = {}
        self._has_noted_age = False
        self.failures = 0
        """The number of keys and values that could not be decoded."""
        self.undecoded = 0
        """The number of keys and values, other than nulls, that `decode` left as they are for lack of a schema."""

    def decode(self, partition: int, records: RecordColumns) -> tuple[list[Decoded | None], list[Decoded | None]]:
        """Return the keys and the values for output, with None for those that are to be written as bytes.

        These are nulls, data without a schema, and failures. Raises TierdError if the source is unavailable.
        """
        return self._decode_and_count(partition, records, "key"), self._decode_and_count(partition, records, "value")

    def decode_column(self, records: RecordColumns, field: Field) -> list[_Result]:
        column = records.keys if field == "key" else records.values
        rows = list(zip(column, records.headers, records.timestamps, strict=True))
        results: list[_Result] = []
        ambiguous = []
        total_bytes = 0
        for data, headers, time_ms in rows:
            result = None if data is None else self._decode_one(field, data, headers, time_ms, total_bytes)
            if type(result) is Decoded:
                total_bytes += len(result.json) + (sum(map(len, result.branches)) if result.branches else 0)
                if result.caveats and Caveat.AMBIGUOUS in result.caveats:
                    ambiguous.append(len(results))
            results.append(result)
        for at in ambiguous:  # the later records of the block may show which reading is right
            data, headers, time_ms = rows[at]
            results[at] = self._decode_one(field, data or b"", headers, time_ms, 0)
        return results

    def report_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        """Count the failure. Print its reason only if it is among the first."""
        if field in self._reported_fields:
            return
        self.failures += 1
        printed = self._printed_failures
        if printed[failure.schema_id] < _MAX_REPORTS_PER_SCHEMA and printed.total() < _MAX_REPORTS:
            printed[failure.schema_id] += 1
            where = f"{self._topic}-{partition}: offset {offset}"
            schema = "" if failure.schema_id is None else f" with schema id {failure.schema_id}"
            self._report("tierd", f"{where}: cannot decode the {field}{schema}: {failure.reason}")

    def report_caveats(self, partition: int, records: RecordColumns, field: Field, column: Sequence[_Result]) -> None:
        self._filtered_fields.add(field)
        self._count_caveats(partition, records, field, column)

    def stop_reporting(self, field: Field) -> None:
        self._reported_fields.add(field)

    def finish(self) -> int:
        """Print the notes, and return the number of failures."""
        for cause, template in _NOTES.items():
            if amounts := [counted(count, field) for field in FIELDS if (count := self._counts[cause, field])]:
                note = template.format(" and ".join(amounts)) + self._examples.get(cause, "")
                self._report("note", f"{self._topic}: {note}")
        if self.failures:
            self._report("tierd", f"could not decode {counted(self.failures, 'key or value', 'keys or values')}")
        return self.failures

    def _decode_one(self, field: Field, data: bytes, headers: Headers, time_ms: int, block_bytes: int) -> _Result:
        """Decode one key or value. *block_bytes* is the size of the results for the earlier records."""
        result = self._apply_schema(field, data, headers, time_ms, block_bytes)
        if self._unconverted:
            detail = f"it has an unexpected {min(self._unconverted)}"
            self._unconverted.clear()
            if type(result) is Decoded:
                return result._replace(caveats={**result.caveats, Caveat.UNCONVERTED: detail})
        return result

    def _apply_schema(self, field: Field, data: bytes, headers: Headers, time_ms: int, block_bytes: int) -> _Result:
        file = self._files.get(field)
        frames = list_frames(data, headers, field, is_protobuf=file is not None and file.is_protobuf)
        if file is None and not frames:
            return None
        if block_bytes > _MAX_BLOCK_BYTES:
            return _TOO_LARGE
        if file is not None:
            return file.decode(data, frames)
        if frames[0].framing in (Framing.ID_PREFIX, Framing.ID_HEADER):
            return self._registries[field].decode(data, frames, time_ms) if self._registries else None
        try:
            reading = self._embedded.decode(frames[0])
        except DecodeError as error:
            return Undecodable(None, f"it does not decode {frames[0].framing}: {error}")
        return None if reading is None else reading.to_decoded()

    def _decode_and_count(self, partition: int, records: RecordColumns, field: Field) -> list[Decoded | None]:
        column = records.keys if field == "key" else records.values
        results = self.decode_column(records, field)
        if field not in self._filtered_fields:
            self._count_caveats(partition, records, field, results)
        for offset, data, headers, result in zip(records.offsets, column, records.headers, results, strict=True):
            if type(result) is Undecodable:
                self.report_failure(partition, offset, field, result)
            elif result is None and data is not None:
                self.undecoded += 1
                self._counts[self._explain_missing_schema(field, data, headers), field] += 1
        return [result if type(result) is Decoded else None for result in results]

    def _count_caveats(self, partition: int, records: RecordColumns, field: Field, column: Sequence[_Result]) -> None:
        if field in self._reported_fields:
            return
        for offset, result in zip(records.offsets, column, strict=True):
            if type(result) is Decoded and result.caveats:
                for caveat, detail in result.caveats.items():
                    self._counts[caveat, field] += 1
                    if detail and caveat not in self._examples:
                        where = f"offset {offset} of {self._topic}-{partition}"
                        self._examples[caveat] = f"; the first is {where}: {detail}"

    def _explain_missing_schema(self, field: Field, data: bytes, headers: Headers) -> Framing:
        """Return the key of the note for *data*."""
        if not (frames := list_frames(data, headers, field)):
            return Framing.NONE
        framing = Framing.GLUE if frames[-1].framing is Framing.GLUE_ZLIB else frames[-1].framing
        is_other_json = framing is Framing.CONNECT_JSON and not self._embedded.is_connect_json(data)
        return framing if framing in _NOTES and not is_other_json else Framing.NONE

    def _note_older_record(self, schema_id: SchemaId) -> None:
        """Print a note that a record is older than its schema, but only for the first such record."""
        if not self._has_noted_age:
            self._has_noted_age = True
            self._report(
                "note",
                f"some records are older than their schema (id {schema_id}); if the schema registry was rebuilt with "
                "other ids since they were written, they are decoded with the wrong schema",
            )


# --- Decodes keys or values with the schemas that their ids have in a registry.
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
        from tierd.query.schemas.avro_format import AvroFormat as build
    elif kind == "PROTOBUF":
        from tierd.query.schemas.protobuf_format import ProtobufFormat as build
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


# --- Decodes keys or values with a schema file, and decides which framing and which type of the file each has.
# Every possible reading is tried. If several fit with different results, the one that was the only fit for most other
# records is taken, with a caveat.
_DECIDING_RECORDS = 20
"""If this many fit only one type of the file, and none fits only another, the others are no longer tried."""
_WITH_ID = (Framing.ID_PREFIX, Framing.ID_HEADER, Framing.GLUE, Framing.GLUE_ZLIB)


class SchemaFile(NamedTuple):
    name: str
    types: Mapping[str, Callable[[FormatOptions], FileFormat]]
    """By name, the types that the data may have. The most likely one is first."""
    is_protobuf: bool


class _Fit(NamedTuple):
    framing: Framing
    type_name: str
    """Empty if the data has its own schema."""
    reading: Reading

    def __str__(self) -> str:
        return f"as {self.type_name} {self.framing}" if self.type_name else self.framing


class FileDecoder:
    """A decoder that uses a schema file, for one field of one topic. Use it from one thread."""

    def __init__(self, file: SchemaFile, options: FormatOptions, embedded: EmbeddedSchemas, field: Field) -> None:
        self.is_protobuf = file.is_protobuf
        self._file_name = file.name
        self._formats = {name: build(options) for name, build in file.types.items()}
        self._embedded = embedded
        self._is_key = field == "key"
        self._sole_fits = Counter[tuple[Framing, str]]()

    def decode(self, data: bytes, frames: list[Frame]) -> Decoded | Undecodable:
        fits: list[_Fit] = []
        problems: dict[Framing, Exception] = {}
        for frame in frames:
            if frame.framing is not Framing.APICURIO_HEADER:
                self._try_frame(frame, fits, problems)
        if not fits or fits[0].framing is not Framing.ID_HEADER:  # a header is not there by chance
            self._try_frame(Frame(Framing.NONE, data), fits, problems)
        if not fits:
            return Undecodable(None, self._describe_misfit(problems))
        if len(fits) == 1:
            framing, type_name, reading = fits[0]
            self._count_sole_fit(framing, type_name)
        else:
            framing, _, reading = self._choose(fits)
        if framing in _WITH_ID:
            reading = reading.with_caveat(Caveat.IGNORED_ID)
        return reading.to_decoded()

    def _try_frame(self, frame: Frame, fits: list[_Fit], problems: dict[Framing, Exception]) -> None:
        """Add to *fits* or *problems*."""
        try:
            if (reading := self._embedded.decode(frame)) is not None:
                fits.append(_Fit(frame.framing, "", reading))
                return
            if frame.framing is Framing.CONNECT_JSON:
                return
            if frame.framing is Framing.GLUE_ZLIB:
                frame = frame._replace(payload=inflate_zlib(frame.payload))
        except (DecodeError, ValueError) as error:
            problems[frame.framing] = error
            return
        for name, schema in self._formats.items():
            try:
                if self._is_key:
                    reading = read_key(partial(_read_payload, schema, frame), frame.payload)
                else:
                    reading = schema.decode_frame(frame)
            except Exception as error:  # noqa: BLE001 (the libraries raise many types for bad data)
                problems.setdefault(frame.framing, error.with_traceback(None))
            else:
                fits.append(_Fit(frame.framing, name, reading))

    def _count_sole_fit(self, framing: Framing, type_name: str) -> None:
        self._sole_fits[framing, type_name] += 1
        if len(self._formats) == 1 or self._sole_fits[framing, type_name] != _DECIDING_RECORDS:
            return
        if type_name and all(name in (type_name, "") for _, name in self._sole_fits):
            self._formats = {type_name: self._formats[type_name]}

    def _choose(self, fits: list[_Fit]) -> _Fit:
        fits = [fit for fit in fits if Caveat.OTHER_FINGERPRINT not in fit.reading.caveats] or fits
        best = min(fits, key=lambda fit: (-self._sole_fits[fit.framing, fit.type_name], fit.reading.is_partial))
        for other in fits:
            is_same = (other.reading.json, other.reading.type) == (best.reading.json, best.reading.type)
            is_worse = other.reading.is_partial and not best.reading.is_partial
            if not is_same and not is_worse:
                detail = f"decoded {best}, although it also fits {other}"
                return best._replace(reading=best.reading.with_caveat(Caveat.AMBIGUOUS, detail))
        return best

    def _describe_misfit(self, problems: dict[Framing, Exception]) -> str:
        if len(problems) == 1:
            return f"it does not fit {self._file_name}: {describe_error(problems[Framing.NONE])}"
        causes = (f"{framing} ({describe_error(error)})" for framing, error in problems.items())
        return f"it does not fit {self._file_name} {', nor '.join(causes)}"


def _read_payload(schema: FileFormat, frame: Frame, payload: bytes) -> Reading:
    try:
        return schema.decode_frame(Frame(frame.framing, payload, frame.schema_id))
    except Exception as error:  # noqa: BLE001
        raise DecodeError(describe_error(error)) from None
