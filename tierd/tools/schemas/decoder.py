"""Finds the schema of each key and value, decodes it to JSON, and reports the failures."""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple, Protocol
from uuid import UUID

from tierd.archive.records.decoded_fields import Decoded, Field, Undecodable
from tierd.base.text import counted
from tierd.storage.format.record_columns import Headers, RecordColumns
from tierd.tools.schemas.json_format import JsonFormat
from tierd.tools.schemas.model import MAX_JSON_BYTES, DecodeError, SchemaId, SchemaSource, resolve_references

_MAX_REPORTS_PER_SCHEMA = 3
_MAX_REPORTS = 30
_MAX_BLOCK_BYTES = 2 * MAX_JSON_BYTES
_LONG_BYTES = 8
_DAY_MS = 86_400_000


class _Format(Protocol):
    """A compiled schema. Its constructor and `decode` raise whatever the libraries raise for bad input."""

    def decode(self, data: bytes) -> list[str]:
        """Return the JSON text of each possible reading of *data*; at least one."""


class _Candidates(NamedTuple):
    """The schemas that an id can mean."""

    formats: Sequence[_Format] = ()
    origins: Sequence[str] = ()
    registered_ms: int = -1
    error: str | None = None
    """Why one of them is unusable. The others are then not used, because it might be the right one."""


class RecordDecoder:
    """A FieldDecoder for the records of one topic. Use it from one thread."""

    def __init__(self, source: SchemaSource, topic: str, report: Callable[[str, str], None]) -> None:
        """*topic* is the name that it had in Kafka. *report* gets a label and a message with untrusted text."""
        self._source, self._topic, self._report = source, topic, report
        self._find = lru_cache(maxsize=1024)(self._load)
        self._reported: Counter[int | str | None] = Counter()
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

    def decode_column(self, records: RecordColumns, field: Field) -> list[Decoded | Undecodable | None]:
        column = records.keys if field == "key" else records.values
        results: list[Decoded | Undecodable | None] = [None] * len(column)
        header_name, total_bytes = f"__{field}_schema_id", 0
        for at, (data, headers) in enumerate(zip(column, records.headers, strict=True)):
            if data is None or (frame := _split_frame(data, headers, header_name)) is None:
                continue
            schema_id, payload = frame
            if field == "key" and self._is_plain_key(schema_id, data):
                continue
            shown_id = str(schema_id) if isinstance(schema_id, UUID) else schema_id
            try:
                if total_bytes > _MAX_BLOCK_BYTES:
                    raise DecodeError("the decoded records of its batch are too large")
                text = self._decode(schema_id, field, payload, records.timestamps[at])
                results[at] = Decoded(text, shown_id, None, None)
                total_bytes += len(text)
            except DecodeError as error:
                results[at] = Undecodable(shown_id, str(error))
        return results

    def report_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        self.failures += 1
        if self._reported[failure.schema_id] < _MAX_REPORTS_PER_SCHEMA and self._reported.total() < _MAX_REPORTS:
            self._reported[failure.schema_id] += 1
            where = f"{self._topic}-{partition}: offset {offset}"
            schema = "" if failure.schema_id is None else f" with schema id {failure.schema_id}"
            self._report("tierd", f"{where}: cannot decode the {field}{schema}: {failure.reason}")

    def finish(self) -> int:
        """Print the notes, and return the number of failures."""
        if self.failures:
            self._report("tierd", f"could not decode {counted(self.failures, 'key or value', 'keys or values')}")
        return self.failures

    def _decode_and_count(self, partition: int, records: RecordColumns, field: Field) -> list[Decoded | None]:
        column = records.keys if field == "key" else records.values
        results = self.decode_column(records, field)
        for offset, data, result in zip(records.offsets, column, results, strict=True):
            if isinstance(result, Undecodable):
                self.report_failure(partition, offset, field, result)
            elif result is None and data is not None:
                self.undecoded += 1
        return [result if isinstance(result, Decoded) else None for result in results]

    def _is_plain_key(self, schema_id: SchemaId | None, key: bytes) -> bool:
        """Whether a key only looks framed. Big-endian longs and other binary keys can start with a zero byte."""
        is_doubtful = isinstance(schema_id, int) and (
            len(key) == _LONG_BYTES or self._find(schema_id, "key") == _Candidates()
        )
        return is_doubtful and not self._source.has_subject(f"{self._topic}-key")

    def _decode(self, schema_id: SchemaId | None, field: str, payload: bytes, time_ms: int) -> bytes:
        """If the id has had several schemas, all that fit the data must give the same result."""
        if schema_id is None:
            raise DecodeError("its schema id header is invalid")
        found = self._find(schema_id, field)
        results, problem = set(), found.error or f"{self._source.name} has no such schema"
        for schema in found.formats:
            try:
                results.update([text.encode() for text in schema.decode(payload)])
            except Exception as error:  # noqa: BLE001
                problem = "the data ends early" if isinstance(error, IndexError) else _describe(error)
        if len(results) > 1:
            choice = f"; choose with --schemas-topic {' or '.join(found.origins)}" if len(found.origins) > 1 else ""
            raise DecodeError(f"it fits several schemas or message types that have this id{choice}")
        if not results:
            raise DecodeError(problem)
        if 0 <= time_ms < found.registered_ms - _DAY_MS and not self._has_noted_age:
            self._has_noted_age = True
            self._report(
                "note",
                f"some records are older than their schema (id {schema_id}); if the registry was rebuilt with other "
                "ids since they were written, they are decoded with the wrong schema",
            )
        return results.pop()

    def _load(self, schema_id: SchemaId, field: str) -> _Candidates:
        schemas = self._source.find(schema_id, f"{self._topic}-{field}")
        try:
            distinct = {
                (schema.kind, schema.text, () if schema.kind == "JSON" else resolve_references(self._source, schema))
                for schema in schemas
            }
            formats = tuple(_compile(*definition) for definition in sorted(distinct))
        except DecodeError as error:
            return _Candidates(error=str(error))
        origins = tuple(sorted({schema.origin for schema in schemas}))
        return _Candidates(formats, origins, min((schema.registered_ms for schema in schemas), default=-1))


def _split_frame(data: bytes, headers: Headers, header_name: str) -> tuple[SchemaId | None, bytes] | None:
    """Return the schema id and what follows it, or None without the framing. The id is None if its header is invalid.

    A header with the id takes precedence over a prefix, and ends with the message indexes of Protobuf.
    """
    for name, header in reversed(headers):
        if name == header_name and header is not None:
            if len(header) >= 17 and header[0] == 1:
                return UUID(bytes=header[1:17]), header[17:] + data
            return int.from_bytes(header[1:5]) if len(header) >= 5 and header[0] == 0 else None, header[5:] + data
    return (int.from_bytes(data[1:5]), data[5:]) if len(data) >= 5 and data[0] == 0 else None


def _compile(kind: str, text: str, references: Sequence[tuple[str, str]]) -> _Format:
    """Import only the library that is needed. Raises DecodeError."""
    build: Callable[[str, Sequence[tuple[str, str]]], _Format]
    if kind == "AVRO":
        from tierd.tools.schemas.avro_format import AvroFormat as build
    elif kind == "PROTOBUF":
        from tierd.tools.schemas.protobuf_format import ProtobufFormat as build
    elif kind == "JSON":
        return JsonFormat()
    else:
        raise DecodeError(f"the schema type {kind} is not supported")
    try:
        return build(text, references)
    except OSError:
        raise
    except Exception as error:  # noqa: BLE001
        raise DecodeError(f"the schema is invalid: {_describe(error)}") from None


def _describe(error: Exception) -> str:
    return (str(error) if isinstance(error, ValueError) else f"{type(error).__name__}: {error}")[:300]
