"""Access files: backups of the ACLs and quotas in the bucket, for recovery after the local disks are lost.

A file is zstd-compressed JSON lines: a header, the ACLs, the quotas, and a row count (see LAYOUT.md). Files are
immutable, and the one with the highest (epoch, sequence) is current. They contain nothing derived from passwords.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import zstandard

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.remote.metadata.json_document import VERSION, check_version
from tierd.remote.metadata.json_lines import MAX_ROWS_PER_LINE, describe_parse_error, read_lines, write_lines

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
    tables: tuple[tuple[str, Sequence[object]], ...] = (("acls", file.acls), ("quotas", file.quotas))
    for name, rows in tables:
        for start in range(0, len(rows), MAX_ROWS_PER_LINE):
            yield {name: rows[start : start + MAX_ROWS_PER_LINE]}
    yield {"rows": len(file.acls) + len(file.quotas)}


def parse_access(raw: bytes, where: str) -> AccessFile:
    """Parse a backup of the ACLs and quotas. Raise NewerFormat, or CorruptFile if the file is invalid or truncated."""
    acls, quotas = list[AclRow](), list[QuotaRow]()
    try:
        lines = read_lines(raw, where)
        head = next(lines)
        check_version(head["version"], where)
        for line in lines:
            if "rows" in line:
                if line["rows"] != len(acls) + len(quotas) or next(lines, None) is not None:
                    found = counted(len(acls) + len(quotas), "row")
                    raise CorruptFile(where, 0, f"found {found}, expected {line['rows']}")
                return AccessFile(
                    taken_ms=int(head["taken_ms"]),
                    enforced=bool(head["enforced"]),
                    users=int(head["users"]),
                    acls=tuple(acls),
                    quotas=tuple(quotas),
                    revision=int(head.get("revision", 0)),
                )
            acls += [_parse_acl(*row) for row in line.get("acls", ())]
            quotas += [(str(entity), str(key), float(value)) for entity, key, value in line.get("quotas", ())]
    except (ValueError, OverflowError, KeyError, TypeError, StopIteration, zstandard.ZstdError) as error:
        raise CorruptFile(where, 0, f"not an access file: {describe_parse_error(error)}") from error
    raise CorruptFile(where, 0, "the file is truncated: its last line is missing")


def _parse_acl(
    kind: int, pattern: int, name: str, principal: str, host: str, operation: int, permission: int
) -> AclRow:
    return int(kind), int(pattern), str(name), str(principal), str(host), int(operation), int(permission)
