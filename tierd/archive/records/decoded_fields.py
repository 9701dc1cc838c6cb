"""Keys and values that a schema has turned into JSON, and the interface through which filters decode them. No I/O."""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Literal, NamedTuple, Protocol

from tierd.storage.format.record_columns import RecordColumns

Field = Literal["key", "value"]
FIELDS: tuple[Field, ...] = ("key", "value")

SCHEMA_FIELDS = ("schema_id", "type", "branches")
"""Decoded output has these after `key_` and after `value_`. Each is a field of `Decoded`."""


class Caveat(Enum):
    """A reason for which a decoded key or value may be incomplete, or not what its writer meant."""

    AMBIGUOUS = auto()
    """It fits the schema file in several ways, with different results."""
    OTHER_MESSAGE = auto()
    """Its Protobuf message index names another type than the user did."""
    UNKNOWN_FIELDS = auto()
    """It has Protobuf fields that the schema lacks."""
    UNCONVERTED = auto()
    """It has a value of a Kafka Connect type in an unexpected form, which is left as it is."""
    OPAQUE_BODY = auto()
    """It has a Protobuf `Any` with the fields `@type` and `base64`, whose body is not completely decoded."""
    SEVERAL_RECORDS = auto()
    """It is an Avro container, and an array because it does not have exactly one record."""
    OTHER_FINGERPRINT = auto()
    """Its Avro fingerprint is not that of the schema file."""
    IGNORED_ID = auto()
    """A schema file was used in place of its schema id."""


Caveats = Mapping[Caveat, str]
"""Each has a detail for the user, which may be empty."""
NO_CAVEATS: Caveats = frozendict()


class Decoded(NamedTuple):
    json: bytes
    """One line."""
    schema_id: int | str | None
    """The registry's id or GUID. None for a schema from a file."""
    type: str | None
    """The full name of the record or message type, if it has one."""
    branches: Mapping[str, str] | None
    """By path, the full name of the branch of each nested Avro union that has several records, if there is any."""
    caveats: Caveats = NO_CAVEATS


class Undecodable(NamedTuple):
    """A key or value that should have a schema, but cannot be decoded."""

    schema_id: int | str | None
    reason: str


class FieldDecoder(Protocol):
    """Use it from one thread."""

    has_connect_types: bool
    """Whether it converts Kafka Connect's and Debezium's types."""

    def decode_column(self, records: RecordColumns, field: Field) -> Sequence[Decoded | Undecodable | None]:
        """Return None for nulls and for data without a schema. It counts and reports no record.

        Raises TierdError if the source of the schemas is unavailable.
        """

    def report_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        """Count a failure that affects the result."""

    def report_caveats(
        self, partition: int, records: RecordColumns, field: Field, column: Sequence[Decoded | Undecodable | None]
    ) -> None:
        """Count the caveats of a *column* that decides which records are selected. The output then counts none."""

    def stop_reporting(self, field: Field) -> None:
        """Ignore further failures and caveats of *field*, because those of all records have been reported."""
