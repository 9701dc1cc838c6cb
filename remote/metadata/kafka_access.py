"""The ACLs, quotas and SCRAM user names of a Kafka cluster (LAYOUT.md, "Kafka snapshots").

The rows have the form of those in `acl_quota_files`. Nothing here is derived from a password.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import zstandard

from tierd.base.errors import CorruptFile
from tierd.remote.metadata.acl_quota_files import AclRow, QuotaRow
from tierd.remote.metadata.json_document import VERSION, DocumentCodec
from tierd.remote.metadata.json_lines import describe_parse_error, write_lines
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.remote.metadata.row_tables import encode_tables, parse_tables

UserRow = tuple[str, str]
"""A user name and a mechanism for which it has a password, such as `SCRAM-SHA-512`."""

TABLE_NOUNS = {"acls": "ACL", "quotas": "quota", "users": "SCRAM user"}
_ROW_CODECS: Mapping[str, DocumentCodec[Any]] = {
    "acls": DocumentCodec(list[AclRow]),
    "quotas": DocumentCodec(list[QuotaRow]),
    "users": DocumentCodec(list[UserRow]),
}


@dataclass(frozen=True, slots=True)
class AccessTable[Row]:
    """All ACLs, all quotas or all users. Empty `rows` mean that there are none only if `is_current`."""

    state: ReadState
    """The outcome of the latest request."""
    rows: tuple[Row, ...] = ()
    """From the latest complete response, sorted."""
    read_ms: int | None = None
    """A time at which the source had exactly these rows. None if they were never read."""

    @property
    def is_current(self) -> bool:
        return self.state in (ReadState.READ, ReadState.NO_AUTHORIZER)

    @property
    def is_stale(self) -> bool:
        """Whether the rows were read once, but could not be read since `read_ms`."""
        return not self.is_current and self.read_ms is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaAccessFile:
    taken_ms: int
    acls: AccessTable[AclRow]
    quotas: AccessTable[QuotaRow]
    """Each entity is a JSON object from type (`user`, `client-id` or `ip`) to name, with null for the default."""
    users: AccessTable[UserRow]
    needs_login: bool = False
    """Whether a writer of the archive has had to log in to the cluster. Up to 0.4.0, it is not recorded."""

    @property
    def tables(self) -> dict[str, AccessTable[Any]]:
        return {"acls": self.acls, "quotas": self.quotas, "users": self.users}

    @property
    def unread_tables(self) -> dict[str, AccessTable[Any]]:
        """Those that may lack something.

        A cluster without a request for quotas or users has none, but one without ACL requests may have other rules.
        """
        absent: AccessTable[Any] = AccessTable(ReadState.UNSUPPORTED)
        unread = {name: table for name, table in self.tables.items() if not table.is_current}
        return {name: table for name, table in unread.items() if name == "acls" or table != absent}


def encode_kafka_access(file: KafkaAccessFile) -> bytes:
    return write_lines(_to_lines(file))


def _to_lines(file: KafkaAccessFile) -> Iterator[object]:
    states = {name: {"state": table.state, "read_ms": table.read_ms} for name, table in file.tables.items()}
    login = {"needs_login": True} if file.needs_login else {}
    yield {"version": VERSION, "taken_ms": file.taken_ms, **states, **login}
    yield from encode_tables({name: table.rows for name, table in file.tables.items()})


def parse_kafka_access(raw: bytes, where: str) -> KafkaAccessFile:
    """Raises NewerFormat, or CorruptFile if the file is invalid or truncated."""
    parsers = {name: partial(codec.validate, where=where) for name, codec in _ROW_CODECS.items()}
    try:
        head, rows = parse_tables(raw, where, parsers)
        tables = {name: _to_table(head[name], found) for name, found in rows.items()}
        return KafkaAccessFile(taken_ms=int(head["taken_ms"]), needs_login=bool(head.get("needs_login")), **tables)
    except (ValueError, OverflowError, KeyError, TypeError, StopIteration, zstandard.ZstdError) as error:
        raise CorruptFile(where, 0, f"not a snapshot of ACLs and quotas: {describe_parse_error(error)}") from error


def _to_table(header: Mapping[str, Any], rows: list[Any]) -> AccessTable[Any]:
    read_ms = None if header["read_ms"] is None else int(header["read_ms"])
    return AccessTable(ReadState.parse(header["state"]), tuple(rows), read_ms)
