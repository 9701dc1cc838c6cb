"""Access files: backups of the ACLs and quotas in the bucket, for recovery after the local disks are lost.

A file is zstd-compressed JSON lines: a header, the ACLs, the quotas, and a row count (see LAYOUT.md). Files are
immutable, and the one with the highest (epoch, sequence) is current. They contain nothing derived from passwords.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import zstandard

from tierd.base.errors import CorruptFile
from tierd.remote.metadata.json_document import VERSION
from tierd.remote.metadata.json_lines import describe_parse_error, write_lines
from tierd.remote.metadata.row_tables import encode_tables, parse_tables

AclRow = tuple[int, int, str, str, str, int, int]
"""Resource type, pattern type, name, principal, host, operation and permission, with Kafka's numeric codes."""
QuotaRow = tuple[str, str, float]
"""Quota entity, quota key and value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessFile:
    """A snapshot of all ACLs and quotas."""

    taken_ms: int
    """The broker's wall clock time of the snapshot."""
    enforced: bool
    """Whether the authorizer was enabled."""
    users: int
    """The number of users that had a password."""
    acls: tuple[AclRow, ...] = ()
    quotas: tuple[QuotaRow, ...] = ()
    revision: int = 0
    """Increases with each change of the ACLs or quotas. 0 if an earlier release wrote the file."""

    @property
    def is_empty(self) -> bool:
        return not (self.enforced or self.users or self.acls or self.quotas)


def encode_access(file: AccessFile) -> bytes:
    """Encode a backup of the ACLs and quotas as zstd-compressed JSON lines. Thread-safe."""
    return write_lines(_to_lines(file))


def _to_lines(file: AccessFile) -> Iterator[object]:
    header = {"version": VERSION, "taken_ms": file.taken_ms, "enforced": file.enforced, "users": file.users}
    yield {**header, "revision": file.revision} if file.revision else header
    yield from encode_tables({"acls": file.acls, "quotas": file.quotas})


def parse_access(raw: bytes, where: str) -> AccessFile:
    """Parse a backup of the ACLs and quotas. Raise NewerFormat, or CorruptFile if the file is invalid or truncated."""
    try:
        head, rows = parse_tables(raw, where, {"acls": _parse_acls, "quotas": _parse_quotas})
        return AccessFile(
            taken_ms=int(head["taken_ms"]),
            enforced=bool(head["enforced"]),
            users=int(head["users"]),
            acls=tuple(rows["acls"]),
            quotas=tuple(rows["quotas"]),
            revision=int(head.get("revision", 0)),
        )
    except (ValueError, OverflowError, KeyError, TypeError, StopIteration, zstandard.ZstdError) as error:
        raise CorruptFile(where, 0, f"not a backup of ACLs and quotas: {describe_parse_error(error)}") from error


def _parse_acls(rows: Any) -> list[AclRow]:
    return [_parse_acl(*row) for row in rows]


def _parse_quotas(rows: Any) -> list[QuotaRow]:
    return [(str(entity), str(key), float(value)) for entity, key, value in rows]


def _parse_acl(
    kind: int, pattern: int, name: str, principal: str, host: str, operation: int, permission: int
) -> AclRow:
    return int(kind), int(pattern), str(name), str(principal), str(host), int(operation), int(permission)
