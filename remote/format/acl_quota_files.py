"""Access files: backups of the ACLs and quotas in the bucket, for recovery after the local disks are lost.

A file is zstd-compressed JSON lines: a header, the ACLs, the quotas, and a row count (see LAYOUT.md). Files are
immutable, and the one with the highest (epoch, sequence) is current. They contain nothing derived from passwords.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.remote.format.documents import (
    MAX_ROWS_PER_LINE,
    VERSION,
    parsing_lines,
    write_lines,
)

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
    with parsing_lines(raw, where, "a backup of ACLs and quotas") as (head, lines):
        rows = parse_tables(lines, where, {"acls": _parse_acls, "quotas": _parse_quotas})
        return AccessFile(
            taken_ms=int(head["taken_ms"]),
            enforced=bool(head["enforced"]),
            users=int(head["users"]),
            acls=tuple(rows["acls"]),
            quotas=tuple(rows["quotas"]),
            revision=int(head.get("revision", 0)),
        )


def _parse_acls(rows: Any) -> list[AclRow]:
    return [_parse_acl(*row) for row in rows]


def _parse_quotas(rows: Any) -> list[QuotaRow]:
    return [(str(entity), str(key), float(value)) for entity, key, value in rows]


def _parse_acl(
    kind: int, pattern: int, name: str, principal: str, host: str, operation: int, permission: int
) -> AclRow:
    return int(kind), int(pattern), str(name), str(principal), str(host), int(operation), int(permission)


# --- The layout that both kinds of access file share: a header, lines of rows by table name, and the row count. No I/O.
def encode_tables(tables: Mapping[str, Sequence[object]]) -> Iterator[object]:
    """Yield the lines that follow the header."""
    for name, rows in tables.items():
        for start in range(0, len(rows), MAX_ROWS_PER_LINE):
            yield {name: rows[start : start + MAX_ROWS_PER_LINE]}
    yield {"rows": sum(map(len, tables.values()))}


def parse_tables(
    lines: Iterator[dict[str, Any]], where: str, parsers: Mapping[str, Callable[[Any], Iterable[Any]]]
) -> dict[str, list[Any]]:
    """Return each table's rows, within `parsing_lines`. *parsers* convert the rows of one line."""
    tables: dict[str, list[Any]] = {name: [] for name in parsers}
    for line in lines:
        if "rows" in line:
            count = sum(map(len, tables.values()))
            if line["rows"] != count or next(lines, None) is not None:
                raise CorruptFile(where, 0, f"found {counted(count, 'row')}, expected {line['rows']!r}")
            return tables
        for name, parse in parsers.items():
            tables[name] += parse(line.get(name, []))
    raise CorruptFile(where, 0, "the file is truncated: its last line is missing")


# --- The user metadata in which a group or access file names the file before it. No I/O.
# Sequences restart with each epoch, so the keys alone do not show that the last files of an epoch are gone.
_METADATA_NAME = "tierd-follows"

FilePosition = tuple[int, int]
"""The epoch and the sequence of a file."""


def to_follows_metadata(previous: FilePosition | None) -> dict[str, str]:
    return {} if previous is None else {_METADATA_NAME: f"{previous[0]}-{previous[1]}"}


def parse_follows_metadata(metadata: Mapping[str, str] | None) -> FilePosition | None:
    """Return None for the first file, one of release 0.2.0, or a copy that has lost its user metadata."""
    epoch, _, sequence = (metadata or {}).get(_METADATA_NAME, "").partition("-")
    return (int(epoch), int(sequence)) if epoch.isdecimal() and sequence.isdecimal() else None
