"""Counts and reports the keys and values that were not decoded, or only with reservations."""

from collections import Counter
from collections.abc import Callable
from enum import StrEnum

from tierd.archive.records.decoded_fields import Field, Undecodable
from tierd.base.text import counted

_MAX_REPORTS_PER_SCHEMA = 3
_MAX_REPORTS = 30


class Note(StrEnum):
    """The placeholder is for the number of keys and values."""

    NO_SCHEMA = "left {} without a schema undecoded"
    GLUE = "left {} undecoded: tierd cannot look up schemas in AWS Glue's registry"
    APICURIO = (
        "left {} undecoded: tierd cannot look up the ids in Apicurio's headers; "
        "pass the schema with --key-schema or --value-schema"
    )
    OPAQUE_BODY = "left an Any body as base64 in {}: no imported or archived schema fits it unambiguously"
    IGNORED_ID = "ignored the registry's schema id in {}, and used the schema file; --decode uses the registered schema"


class DecodingReport:
    def __init__(self, topic: str, report: Callable[[str, str], None]) -> None:
        self._topic = topic
        self._report = report
        self._reported: Counter[int | str | None] = Counter()
        self._counts: Counter[tuple[Note, Field]] = Counter()

    def count(self, note: Note, field: Field) -> None:
        self._counts[note, field] += 1

    def print_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        """Only the first failures are printed."""
        if self._reported[failure.schema_id] < _MAX_REPORTS_PER_SCHEMA and self._reported.total() < _MAX_REPORTS:
            self._reported[failure.schema_id] += 1
            where = f"{self._topic}-{partition}: offset {offset}"
            schema = "" if failure.schema_id is None else f" with schema id {failure.schema_id}"
            self._report("tierd", f"{where}: cannot decode the {field}{schema}: {failure.reason}")

    def print_totals(self, failures: int) -> None:
        fields: tuple[Field, ...] = ("key", "value")
        for note in Note:
            if amounts := [counted(count, field) for field in fields if (count := self._counts[note, field])]:
                self._report("note", f"{self._topic}: {note.value.format(' and '.join(amounts))}")
        if failures:
            self._report("tierd", f"could not decode {counted(failures, 'key or value', 'keys or values')}")
