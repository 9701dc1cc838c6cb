"""Applies `--where` to blocks of records, and counts those for which it cannot be evaluated."""

import json
from base64 import b64encode
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import repeat
from typing import Any

from pydantic_core import from_json

from tierd.archive.records.decoded_fields import (
    FIELDS,
    SCHEMA_FIELDS,
    Caveat,
    Decoded,
    Field,
    FieldDecoder,
    Undecodable,
)
from tierd.archive.records.not_covered import NotCovered, NotCoveredKind
from tierd.archive.records.packed_records import take
from tierd.archive.records.where_expression import WhereExpression
from tierd.archive.records.where_interpreter import NotEvaluable, Unparsed
from tierd.base.text import counted, printable
from tierd.storage.format.record_columns import Headers, RecordColumns

_SHOWN_CHARS = 200
_PARSED_TYPES = (dict, list, str)


class _Cause(Enum):
    NOT_JSON = auto()
    UNDECODABLE = auto()
    EXPRESSION = auto()


@dataclass(slots=True)
class _Failures:
    first: str
    counts: Counter[int] = field(default_factory=Counter)
    """By partition."""


class _OpaqueBody(dict[str, Any]):
    """A Protobuf `Any` whose bytes may have the fields that it lacks."""

    def get(self, name: str) -> Any:  # type: ignore[override]
        if name not in self:
            raise ValueError(f"the body of type {self['@type']} is not decoded, so its field {name} is unknown")
        return self[name]


class WhereFilter:
    """The filter of one read. Use it from one thread."""

    def __init__(self, text: str, topic: str, decoder: FieldDecoder | None) -> None:
        has_connect_types = decoder is not None and decoder.has_connect_types
        self._expression = WhereExpression(text, is_decoded=decoder is not None, has_connect_types=has_connect_types)
        self._topic = topic
        self._decoder = decoder
        self._failures: dict[_Cause, _Failures] = {}
        self._final_doubts: list[str] | None = None
        """The doubts when `stop_counting` was called."""

    def stop_counting(self) -> None:
        """Call it before records are evaluated for a second time."""
        self._final_doubts = self._list_doubts()

    @property
    def _is_counting(self) -> bool:
        return self._final_doubts is None

    @property
    def unevaluated(self) -> int:
        """The number of records so far that are left out because the expression could not be evaluated."""
        return sum(failures.counts.total() for failures in self._failures.values())

    @property
    def has_doubts(self) -> bool:
        """Whether the records so far suggest a mistake in the expression."""
        return bool(self._list_doubts())

    def apply(self, partition: int, records: RecordColumns) -> RecordColumns:
        """Return the records for which the expression is true. Raises UsageError, and the decoder's errors."""
        is_true = self._expression.is_true
        selected = []
        for at, record in enumerate(self._iter_records(partition, records)):
            try:
                if is_true(record):
                    selected.append(at)
            except (NotEvaluable, ValueError, TypeError, ArithmeticError, RecursionError) as error:
                if self._is_counting:
                    self._count(partition, records.offsets[at], error)
        return records if len(selected) == len(records) else take(records, selected)

    def not_covered(self) -> Iterator[NotCovered]:
        for failures in self._failures.values():
            records = counted(failures.counts.total(), "record is", "records are")
            yield NotCovered(
                kind=NotCoveredKind.NOT_EVALUATED,
                topic=self._topic,
                partitions=tuple(sorted(failures.counts)),
                message=f"{records} left out, because --where cannot be evaluated; the first is {failures.first}",
            )
        for doubt in self._list_doubts():
            message = f"{self._topic}: --where {doubt}"
            yield NotCovered(kind=NotCoveredKind.DOUBTFUL_EXPRESSION, topic=self._topic, partitions=(), message=message)

    def _list_doubts(self) -> list[str]:
        return list(self._expression.describe_doubts()) if self._final_doubts is None else self._final_doubts

    def _iter_records(self, partition: int, records: RecordColumns) -> Iterator[dict[str, Any]]:
        """Yield the fields that the expression uses. Each record is parsed only when its turn comes."""
        used = self._expression.fields
        columns: dict[str, Iterable[object]] = {"partition": repeat(partition, len(records))}
        if "topic" in used:
            columns["topic"] = repeat(self._topic)
        if "offset" in used:
            columns["offset"] = records.offsets
        if "timestamp" in used:
            columns["timestamp"] = records.timestamps
        if "headers" in used:
            columns["headers"] = map(_show_headers, records.headers)
        for name in FIELDS:
            if any(other.partition("_")[0] == name for other in used):
                columns |= self._read_field(partition, records, name)
        return map(dict, map(zip, repeat(tuple(columns)), zip(*columns.values(), strict=False)))

    def _read_field(self, partition: int, records: RecordColumns, name: Field) -> dict[str, Iterable[object]]:
        stored = records.keys if name == "key" else records.values
        if self._decoder is None:
            return {name: map(_parse, stored)}
        decoded = self._decoder.decode_column(records, name)
        if self._is_counting:
            self._decoder.report_caveats(partition, records, name, decoded)
        columns: dict[str, Iterable[object]] = {name: map(_parse_decoded, stored, decoded)}
        for suffix in SCHEMA_FIELDS:
            if f"{name}_{suffix}" in self._expression.fields:
                columns[f"{name}_{suffix}"] = [_show_schema_field(item, suffix) for item in decoded]
        return columns

    def _count(self, partition: int, offset: int, error: Exception) -> None:
        if not isinstance(error, NotEvaluable):
            cause = _Cause.EXPRESSION
        elif self._decoder is not None and error.data.failure is not None:
            cause = _Cause.UNDECODABLE
            self._decoder.report_failure(partition, offset, error.field, error.data.failure)
        else:
            cause = _Cause.NOT_JSON
        if cause not in self._failures:
            self._failures[cause] = _Failures(f"offset {offset} of {self._topic}-{partition}: {_explain(error)}")
        self._failures[cause].counts[partition] += 1


def _explain(error: Exception) -> str:
    if not isinstance(error, NotEvaluable):
        return f"{printable(str(error), _SHOWN_CHARS)}; a condition before && can exclude such records"
    if error.data.failure is not None:
        return f"its {error.field} cannot be decoded"
    advice = "; Avro and Protobuf need --decode or a schema file" if error.data.is_binary else ""
    return f"its {error.field} is not a JSON object or array{advice}"


def _parse(data: bytes | None) -> object:
    if data is None:
        return None
    try:
        parsed = _load_json(data)
    except ValueError, RecursionError:
        return Unparsed(_show_bytes(data))
    return parsed if type(parsed) in _PARSED_TYPES else Unparsed(_show_bytes(data))


def _parse_decoded(data: bytes | None, decoded: Decoded | Undecodable | None) -> object:
    if decoded is None:
        return _parse(data)
    if isinstance(decoded, Undecodable):
        return Unparsed(None, decoded)
    try:
        if decoded.caveats and Caveat.OPAQUE_BODY in decoded.caveats:
            return json.loads(decoded.json, object_hook=_mark_opaque)
        return _load_json(decoded.json)
    except ValueError, RecursionError:
        return Unparsed(_show_bytes(decoded.json))


def _mark_opaque(fields: dict[str, Any]) -> dict[str, Any]:
    return _OpaqueBody(fields) if "@type" in fields and "base64" in fields else fields


def _load_json(data: bytes) -> object:
    """The first parser is faster, but it refuses a byte order mark, half a surrogate pair and deep nesting."""
    try:
        return from_json(data)
    except ValueError:
        return json.loads(data.decode("utf-8-sig"))


def _show_schema_field(decoded: Decoded | Undecodable | None, name: str) -> object:
    if isinstance(decoded, Undecodable):
        return Unparsed(None, decoded)
    return None if decoded is None else getattr(decoded, name)


def _show_headers(headers: Headers) -> list[dict[str, object]]:
    return [
        {"key": _show_bytes(name.encode(errors="surrogateescape")), "value": _show_bytes(data)}
        for name, data in headers
    ]


def _show_bytes(data: bytes | None) -> object:
    """Return what `cat --json` prints for *data*."""
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(data or b"").decode()}
