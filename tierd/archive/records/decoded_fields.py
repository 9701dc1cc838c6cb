"""Keys and values that a schema has turned into JSON, and the interface through which filters decode them. No I/O."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple, Protocol

from tierd.storage.format.record_columns import RecordColumns

Field = Literal["key", "value"]

SCHEMA_FIELDS = ("schema_id", "type", "branches")
"""Decoded output has these after `key_` and after `value_`. Each is a field of `Decoded`."""


class Decoded(NamedTuple):
    json: bytes
    """One line."""
    schema_id: int | str | None
    """The registry's id or GUID. None for a schema from a file."""
    type: str | None
    """The full name of the record or message type, if it has one."""
    branches: Mapping[str, str] | None
    """By path, the full name of the branch of each nested Avro union that has several records, if there is any."""
    has_opaque_body: bool = False
    """Whether it has a Protobuf `Any` with the fields `@type` and `base64`, whose body is not completely decoded."""
    has_ignored_id: bool = False
    """Whether a schema file was used in place of the schema id in its prefix."""


class Undecodable(NamedTuple):
    """A key or value that should have a schema, but cannot be decoded."""

    schema_id: int | str | None
    reason: str


class FieldDecoder(Protocol):
    """Use it from one thread."""

    def decode_column(self, records: RecordColumns, field: Field) -> Sequence[Decoded | Undecodable | None]:
        """Return None for nulls and for data without a schema. It counts and reports no record.

        Raises TierdError if the source of the schemas is unavailable.
        """

    def report_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        """Count a failure that affects the result."""

    def stop_reporting(self, field: Field) -> None:
        """Ignore further failures of *field*, because those of all records have been reported."""
