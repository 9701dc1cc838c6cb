"""What a record reader yields: blocks of records, and the offset ranges that it cannot read."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from types import MappingProxyType
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol

from tierd.base.errors import Archived, ArchiveIncomplete, CorruptFile, TierdError
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.storage.format.record_columns import RecordColumns

if TYPE_CHECKING:
    from tierd.query.records.batch_builder import PreparedBatch

UNREADABLE = (CorruptFile, KeyMissing, NotFound, RequestRefused)
"""The errors that concern one segment. Any other error, such as an outage, ends the read."""
Formatter = Callable[[int, RecordColumns], bytes]
"""Formats records of a partition. It must be pure, because the decoding threads call it ahead of the consumer."""


@dataclass(frozen=True, slots=True)
class RecordBlock:
    """Consecutive selected records of one partition, typically about 1 MiB. It may have none."""

    partition: int
    records: RecordColumns
    next_offset: int
    """Where to resume: every selected record below this offset has been yielded, or reported as missing."""
    prepared: tuple[RecordColumns, Formatter, bytes] | None = field(default=None, compare=False, repr=False)
    """Records that a decoding thread has formatted, its formatter, and the result."""
    batches: Iterable[PreparedBatch] = field(default=(), compare=False, repr=False)
    """The same records, if the read has `BatchRules`. Iterate only once."""

    def format(self, formatter: Formatter) -> bytes:
        if self.prepared is not None and self.prepared[0] is self.records and self.prepared[1] == formatter:
            return self.prepared[2]
        return formatter(self.partition, self.records)


class MissingCause(StrEnum):
    """Why records cannot be read. The values appear in JSON output."""

    GAP = "gap"
    CORRUPT = "corrupt"
    KEY_MISSING = "key_missing"
    GLACIER = "glacier"
    REFUSED = "refused"
    DELETED = "deleted"
    TRANSACTION_UNKNOWN = "transaction_unknown"


@dataclass(frozen=True, slots=True)
class MissingRecords:
    """Offsets [start, stop) of a partition that may have selected records, but cannot be read."""

    topic: str
    partition: int
    start: int
    stop: int | None
    """None if the end of the partition is unknown."""
    cause: MissingCause
    detail: str
    """It follows "offset 5" or "offsets 5 to 9", so it must not refer to them with a pronoun."""
    is_accepted: bool = False
    """Whether their loss has been accepted, so that no later read is expected to return them."""

    @property
    def may_be_damage(self) -> bool:
        """Whether deleted or overwritten objects can be the cause."""
        return not self.is_accepted and self.cause in (
            MissingCause.GAP,
            MissingCause.CORRUPT,
            MissingCause.TRANSACTION_UNKNOWN,
        )

    def __str__(self) -> str:
        if self.stop is None:
            offsets = f"offsets from {self.start} on"
        else:
            offsets = (
                f"offset {self.start}" if self.stop == self.start + 1 else f"offsets {self.start} to {self.stop - 1}"
            )
        return f"{self.topic}-{self.partition}: cannot read {offsets}: {self.detail}"


Event = RecordBlock | MissingRecords


class MissingRecordsError(ArchiveIncomplete):
    """Some of the selected records cannot be read. `missing` has their partition, offsets and the cause."""

    def __init__(self, missing: MissingRecords) -> None:
        super().__init__(str(missing))
        self.missing = missing


def end_with_error[T](items: Iterator[T]) -> Iterator[T | TierdError]:
    """Yield an error as the last item, so that a caller that reads ahead can raise it after the preceding items."""
    try:
        yield from items
    except TierdError as error:
        yield error


def explain(error: TierdError) -> tuple[MissingCause, str]:
    """Return the cause for one of the UNREADABLE errors, and its message with the remedy.

    Raises *error* if it concerns the server and not the segment.
    """
    if isinstance(error, RequestRefused) and error.is_server_wide:
        raise error
    if isinstance(error, KeyMissing):
        return MissingCause.KEY_MISSING, str(error)
    if isinstance(error, Archived):
        return MissingCause.GLACIER, str(error)  # it has the remedy
    if isinstance(error, NotFound):
        return MissingCause.GAP, f"{error}; it was deleted after the bucket was listed"
    if isinstance(error, RequestRefused):
        return MissingCause.REFUSED, str(error)
    return MissingCause.CORRUPT, f"{error}; `tierd verify --deep` checks the whole archive"


# --- Keys and values that a schema has turned into JSON, and the interface through which filters decode them. No I/O.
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
NO_CAVEATS: Caveats = MappingProxyType({})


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
