"""What the schema sources and the record formats share: schemas, their references, and errors. No I/O."""

import json
import re
import sys
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple, Protocol
from uuid import UUID

from tierd.base.errors import TierdError
from tierd.query.records.events import NO_CAVEATS, Caveat, Caveats, Decoded

MAX_JSON_BYTES = 128 * 1024 * 1024
"""The limit on the estimated memory for the decoded form of a record."""
VALUE_BYTES = 32
"""The estimate for one decoded value, without its name and content."""
MAX_REFERENCES = 200

SchemaId = int | UUID
to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":")).encode


class DecodeError(TierdError):
    """A key or value cannot be decoded. The read continues."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Schema:
    kind: str
    """AVRO, PROTOBUF or JSON."""
    text: str
    subject: str
    """It starts with `:.CONTEXT:` outside the default context, and is empty if it is unknown."""
    references: tuple[tuple[str, str, int], ...]
    """The name, subject and version of each schema that this one imports."""
    origin: str = ""
    """The topic that has the schema, as `<topic>.<id>`."""
    offset: int = 0
    registered_ms: int = -1

    @classmethod
    def parse(cls, document: Any, **position: Any) -> Schema:
        """Convert a registry's response or record. Raises ValueError."""
        try:
            subject = document.get("subject") or ""
            context = subject.removesuffix(strip_context(subject))
            references = tuple(
                (str(item["name"]), context * (item["subject"][:2] != ":.") + item["subject"], int(item["version"]))
                for item in document.get("references") or ()
            )
            kind, text = str(document.get("schemaType") or "AVRO"), sys.intern(document["schema"])
        except AttributeError, KeyError, TypeError, OverflowError:
            raise ValueError("not a schema") from None
        return cls(kind=kind, text=text, subject=subject, references=references, **position)


class SchemaSource(Hashable, Protocol):
    """Methods raise TierdError if the source is unavailable."""

    name: str

    def find(self, schema_id: SchemaId, subject: str) -> list[Schema]:
        """Return the schemas that have had this id; only those of *subject* if there are any."""

    def find_version(self, subject: str, version: int, referrer: Schema) -> Schema | None:
        """Return the target of a reference."""

    def has_subject(self, subject: str) -> bool:
        """Return whether the subject exists or has existed."""

    def list_schemas(self, kind: str) -> list[Schema]:
        """Return all schemas of this kind that are known without a request."""


@dataclass(frozen=True, slots=True)
class FormatOptions:
    source: SchemaSource | None = None
    """None if only schema files are used."""
    connect_types: bool = False
    unconverted: set[str] = field(default_factory=set, init=False)
    """The formats add the Connect types that they failed to convert. The decoder clears it after each record."""


class Reading(NamedTuple):
    """The result of decoding data with one schema. The fields are like those of `Decoded`."""

    json: bytes
    type: str | None
    branches: Mapping[str, str] | None = None
    caveats: Caveats = NO_CAVEATS

    @property
    def is_partial(self) -> bool:
        return Caveat.UNKNOWN_FIELDS in self.caveats

    def to_decoded(self, schema_id: int | str | None = None) -> Decoded:
        return Decoded(self.json, schema_id, self.type, self.branches, self.caveats)

    def with_caveat(self, caveat: Caveat, detail: str = "") -> Reading:
        return Reading(self.json, self.type, self.branches, {**self.caveats, caveat: detail})


class Format(Protocol):
    """A compiled schema. Its constructor and `decode` raise whatever the libraries raise for bad input."""

    def decode(self, data: bytes) -> list[Reading]:
        """Return each possible reading of *data*; at least one."""


def describe_error(error: Exception) -> str:
    if isinstance(error, IndexError):
        return "the data ends early"
    return (str(error) if isinstance(error, ValueError | DecodeError) else f"{type(error).__name__}: {error}")[:300]


def strip_context(subject: str) -> str:
    return subject[2:].partition(":")[2] if subject.startswith(":.") else subject


def resolve_references(source: SchemaSource, schema: Schema) -> tuple[tuple[str, str], ...]:
    """Return the name and text of every schema that *schema* imports, each after its own imports.

    As in Confluent's clients, the first reference with a name counts, which also ends cycles. Raises DecodeError.
    """
    names: set[str] = set()
    resolved: list[tuple[str, str]] = []

    def visit(referrer: Schema) -> None:
        for name, subject, version in referrer.references:
            if name in names:
                continue
            names.add(name)
            if len(names) > MAX_REFERENCES:
                raise DecodeError(f"the schema has more than the limit of {MAX_REFERENCES} references")
            if (target := source.find_version(subject, version, referrer)) is None:
                raise DecodeError(f"the schema refers to version {version} of {subject}, which {source.name} lacks")
            visit(target)
            resolved.append((name, target.text))

    visit(schema)
    return tuple(resolved)


def read_long(data: bytes, at: int) -> tuple[int, int]:
    """Return the zigzag varint at *at*, and its end. Raises IndexError or ValueError."""
    number, end = read_varint(data, at)
    return (number >> 1) ^ -(number & 1), end


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the unsigned varint at *at*, and its end. Raises IndexError or ValueError."""
    number = shift = 0
    while (byte := data[at]) > 0x7F and shift < 70:
        number, shift, at = number | (byte & 0x7F) << shift, shift + 7, at + 1
    if (number := number | byte << shift) >> 64 or shift > 63:
        raise ValueError(f"the number before byte {at} has more than 64 bits")
    return number, at + 1


# --- Limits the size of a schema before a library parses it. A token takes few bytes, but much time and memory.
MAX_TOKENS = 500_000
COMMENT = r"//[^\n]*+|/\*.*?(?:\*/|\Z)"
_STRING = r"""["](?>[^"\\\n]++|\\.)*+"?|'(?>[^'\\\n]++|\\.)*+'?"""
_TOKEN = re.compile(rf"{COMMENT}|{_STRING}|\w++|[\[{{}}(,;]", re.DOTALL)


class SchemaTooLarge(DecodeError):
    def __init__(self) -> None:
        super().__init__(f"the schema and its imports have more than the limit of {MAX_TOKENS:,} tokens")


class TokenBudget:
    """A limit on the number of tokens in one schema with its imports. Methods raise SchemaTooLarge."""

    def __init__(self) -> None:
        self._remaining = MAX_TOKENS

    def spend(self, count: int) -> None:
        self._remaining -= count
        if self._remaining < 0:
            raise SchemaTooLarge

    def spend_on(self, text: str) -> None:
        """Spend the tokens of *text*, which is JSON or a .proto file."""
        self.spend(sum(1 for _ in islice(_TOKEN.finditer(text), self._remaining + 1)))
