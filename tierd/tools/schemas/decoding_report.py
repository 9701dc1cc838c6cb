"""Counts and reports the keys and values that were not decoded, or only with a caveat."""

from collections import Counter
from collections.abc import Callable, Mapping

from tierd.archive.records.decoded_fields import FIELDS, Caveat, Caveats, Field, Undecodable
from tierd.base.text import counted
from tierd.tools.schemas.framing import Framing
from tierd.tools.schemas.model import SchemaId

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


class DecodingReport:
    def __init__(self, topic: str, report: Callable[[str, str], None]) -> None:
        self._topic = topic
        self._report = report
        self._reported: Counter[int | str | None] = Counter()
        self._counts: Counter[tuple[Framing | Caveat, Field]] = Counter()
        self._examples: dict[Framing | Caveat, str] = {}
        self._has_noted_age = False

    def count_undecoded(self, framing: Framing, field: Field) -> None:
        framing = Framing.GLUE if framing is Framing.GLUE_ZLIB else framing
        self._counts[framing if framing in _NOTES else Framing.NONE, field] += 1

    def count_caveats(self, partition: int, offset: int, field: Field, caveats: Caveats) -> None:
        for caveat, detail in caveats.items():
            self._counts[caveat, field] += 1
            if detail and caveat not in self._examples:
                self._examples[caveat] = f"; the first is offset {offset} of {self._topic}-{partition}: {detail}"

    def print_older_record(self, schema_id: SchemaId) -> None:
        """Print a note that a record is older than its schema, but only for the first such record."""
        if not self._has_noted_age:
            self._has_noted_age = True
            self._report(
                "note",
                f"some records are older than their schema (id {schema_id}); if the schema registry was rebuilt with "
                "other ids since they were written, they are decoded with the wrong schema",
            )

    def print_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        """Print why a key or value cannot be decoded, but only for the first failures."""
        if self._reported[failure.schema_id] < _MAX_REPORTS_PER_SCHEMA and self._reported.total() < _MAX_REPORTS:
            self._reported[failure.schema_id] += 1
            where = f"{self._topic}-{partition}: offset {offset}"
            schema = "" if failure.schema_id is None else f" with schema id {failure.schema_id}"
            self._report("tierd", f"{where}: cannot decode the {field}{schema}: {failure.reason}")

    def print_totals(self, failures: int) -> None:
        for cause, template in _NOTES.items():
            if amounts := [counted(count, field) for field in FIELDS if (count := self._counts[cause, field])]:
                note = template.format(" and ".join(amounts)) + self._examples.get(cause, "")
                self._report("note", f"{self._topic}: {note}")
        if failures:
            self._report("tierd", f"could not decode {counted(failures, 'key or value', 'keys or values')}")
