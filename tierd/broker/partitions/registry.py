"""The registry: the SQLite database of topics, partition placements, moves, ACLs, quotas and credentials.

It is authoritative, and every change is durable before the client gets a response (WAL, `synchronous=FULL`). Any thread
may use the single connection; writes are serialized.
"""

import json
import os
import sqlite3
import stat
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from tierd.base.errors import StartRefused
from tierd.base.files import path_exists
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.topic_changes import RevisedConfig, Revisions
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.acl_quota_files import AclRow, QuotaRow
from tierd.storage.fs.database import (
    DatabaseDamaged,
    open_database,
    open_read_only,
    read_schema_version,
    transaction,
    translate_errors,
)

_SCHEMA = """
CREATE TABLE meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE topics (
    id BLOB PRIMARY KEY,
    name TEXT NOT NULL,
    partitions INTEGER NOT NULL,
    config TEXT NOT NULL,
    created_ms INTEGER NOT NULL,
    adopted INTEGER NOT NULL DEFAULT 0,
    deleted_ms INTEGER
) WITHOUT ROWID;
CREATE UNIQUE INDEX live_names ON topics (name) WHERE deleted_ms IS NULL;
"""
_SCHEMA_2 = """
CREATE TABLE placements (
    topic BLOB NOT NULL,
    partition INTEGER NOT NULL,
    directory TEXT NOT NULL,
    PRIMARY KEY (topic, partition)
) WITHOUT ROWID;
CREATE TABLE moves (
    topic BLOB NOT NULL,
    partition INTEGER NOT NULL,
    source TEXT NOT NULL,
    target TEXT NOT NULL,
    folder TEXT NOT NULL,
    swapped INTEGER NOT NULL,
    PRIMARY KEY (topic, partition)
) WITHOUT ROWID;
"""
_SCHEMA_3 = """
CREATE TABLE acls (
    kind INTEGER NOT NULL,
    pattern INTEGER NOT NULL,
    name TEXT NOT NULL,
    principal TEXT NOT NULL,
    host TEXT NOT NULL,
    operation INTEGER NOT NULL,
    permission INTEGER NOT NULL,
    PRIMARY KEY (kind, pattern, name, principal, host, operation, permission)
) WITHOUT ROWID;
CREATE TABLE quotas (
    entity TEXT NOT NULL,
    key TEXT NOT NULL,
    value REAL NOT NULL,
    PRIMARY KEY (entity, key)
) WITHOUT ROWID;
"""
_SCHEMA_4 = """
CREATE TABLE passwords (
    user TEXT NOT NULL,
    mechanism INTEGER NOT NULL,
    salt BLOB NOT NULL,
    iterations INTEGER NOT NULL,
    stored_key BLOB NOT NULL,
    server_key BLOB NOT NULL,
    PRIMARY KEY (user, mechanism)
) WITHOUT ROWID;
"""
_MIGRATIONS = (_SCHEMA, _SCHEMA_2, _SCHEMA_3, _SCHEMA_4)
"""The migration to each schema version from the previous one."""
_OTHERS = 0o007
PasswordRow = tuple[str, int, bytes, int, bytes, bytes]
"""User, mechanism, and the fields of a SCRAM credential."""

_COLUMNS = "SELECT id, name, partitions, created_ms, config, adopted, deleted_ms FROM topics "
_LIVE = _COLUMNS + "WHERE deleted_ms IS NULL ORDER BY name"
_DELETED = _COLUMNS + "WHERE deleted_ms IS NOT NULL ORDER BY name, id"
_REVISIONS = "revisions:"
"""Starts the meta key of a topic's revisions."""
_ACCESS_REVISION = "access.revision"
INHERITED = "inherited"
"""Meta key that is set from a restore or the start of a recovery until the earlier transactions are ended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicRow:
    """A topic in the registry. *config* holds only the overrides that clients set, under Kafka's names."""

    id: Uuid
    name: str
    partitions: int
    created_ms: int
    config: Mapping[str, str] = field(default_factory=dict)
    adopted: bool = False
    """Found in a data directory that Kafka wrote. Unset retention settings then keep everything."""
    deleted_ms: int | None = None
    revisions: Revisions = field(default_factory=dict)

    @property
    def settings(self) -> RevisedConfig:
        return RevisedConfig(self.config, self.revisions)

    def with_settings(self, settings: RevisedConfig) -> TopicRow:
        return replace(self, config=settings.config, revisions=settings.revisions)


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveRow:
    """A move of a partition between two data directories, which are identified by directory id."""

    part: PartitionId
    source: str
    target: str
    folder: str
    """The name of the copy in the target directory until it is renamed."""
    swapped: bool = False
    """The copy is complete and may already be renamed. If both directories exist, the target is authoritative."""


_CLOSE_TIMEOUT_S = 5
"""A write that hangs for longer keeps the connection open until the process exits."""


class Registry:
    """The SQLite database of topics, partition locations, ACLs, quotas and credentials.

    Every write is durable when its method returns, and raises DiskFull if there is no space for it.
    """

    def __init__(self, db: sqlite3.Connection, path: Path) -> None:
        self._db = db
        self._path = path
        self._write = threading.Lock()
        self._reading = threading.Lock()
        """The connection has one prepared statement for each query, which two threads must not run at once."""
        self.access_changes = 0
        """The number of changes to ACLs, quotas or credentials since the registry was opened."""

    @classmethod
    def open(cls, path: Path) -> Registry:
        """Open or create *path*. Raise DiskFull, OSError, or StartRefused if it is damaged, locked or too new."""
        _restrict_permissions(path)
        try:
            return cls(open_database(path, _MIGRATIONS, "registry"), path)
        except DatabaseDamaged as error:
            raise StartRefused(
                f"{error}: the registry is damaged; restore it from a copy, or move it away and start with the same "
                "--data: topics are then adopted from their directories"
            ) from error

    @classmethod
    @contextmanager
    def open_read_only(cls, path: Path) -> Iterator[Registry | None]:
        """Open *path* for `get`, without changing any file. Yield None if there is no registry yet.

        Raise DatabaseDamaged, OSError, or StartRefused if it is inaccessible or too new.
        """
        if not path_exists(path):
            yield None
            return
        with open_read_only(path) as db:
            yield cls(db, path) if read_schema_version(db, path, _MIGRATIONS, "registry") else None

    def close(self) -> None:
        """Close the database after any write in another thread, since closing it during one would crash the process."""
        if self._write.acquire(timeout=_CLOSE_TIMEOUT_S):
            try:
                self._db.close()
            finally:
                self._write.release()

    def get(self, key: str) -> str | None:
        rows = self._read("SELECT value FROM meta WHERE key = ?", (key,))
        return str(rows[0][0]) if rows else None

    def put(self, key: str, value: str) -> None:
        with self._writing():
            self._db.execute("INSERT INTO meta VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = ?2", (key, value))

    def topics(self) -> list[TopicRow]:
        """Return the live topics, sorted by name."""
        return self._rows(_LIVE)

    def deleted(self) -> list[TopicRow]:
        """Return the deleted topics whose tombstone is not yet confirmed in the bucket."""
        return self._rows(_DELETED)

    def add(self, row: TopicRow) -> None:
        """Add a topic. Raise sqlite3.IntegrityError if its name or id is in use; callers check that first."""
        with self._writing():
            self._db.execute(
                "INSERT INTO topics VALUES (?, ?, ?, ?, ?, ?, ?)",
                (
                    row.id.raw,
                    row.name,
                    row.partitions,
                    json.dumps(dict(row.config), sort_keys=True),
                    row.created_ms,
                    int(row.adopted),
                    row.deleted_ms,
                ),
            )
            self._save_revisions(row.id, row.settings)

    def set_config(self, topic_id: Uuid, settings: RevisedConfig) -> None:
        with self._writing():
            self._db.execute(
                "UPDATE topics SET config = ? WHERE id = ?",
                (json.dumps(dict(settings.config), sort_keys=True), topic_id.raw),
            )
            self._save_revisions(topic_id, settings)

    def _save_revisions(self, topic_id: Uuid, settings: RevisedConfig) -> None:
        """Store the revisions with the settings that they describe, which reveals a change by an earlier release."""
        if settings.revisions:
            text = json.dumps({"config": dict(settings.config), "revisions": dict(settings.revisions)})
            self._db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (f"{_REVISIONS}{topic_id}", text))

    def _delete_revisions(self, topic_id: Uuid) -> None:
        self._db.execute("DELETE FROM meta WHERE key = ?", (f"{_REVISIONS}{topic_id}",))

    def update(self, row: TopicRow) -> None:
        """Replace a topic's partition count, settings, creation time and adopted flag in one transaction."""
        config = json.dumps(dict(row.config), sort_keys=True)
        with self._writing():
            self._db.execute(
                "UPDATE topics SET partitions = ?, config = ?, created_ms = ?, adopted = ? WHERE id = ?",
                (row.partitions, config, row.created_ms, int(row.adopted), row.id.raw),
            )
            self._save_revisions(row.id, row.settings)

    def set_partitions(self, topic_id: Uuid, partitions: int) -> None:
        with self._writing():
            self._db.execute("UPDATE topics SET partitions = ? WHERE id = ?", (partitions, topic_id.raw))

    def mark_deleted(self, topic_id: Uuid, deleted_ms: int) -> None:
        """Free the topic's name. Its id is kept until `forget`."""
        with self._writing():
            self._db.execute(
                "UPDATE topics SET deleted_ms = ? WHERE id = ? AND deleted_ms IS NULL", (deleted_ms, topic_id.raw)
            )
            self._delete_revisions(topic_id)

    def forget(self, topic_id: Uuid) -> None:
        """Remove a deleted topic, unless an offline directory still has partitions of it."""
        with self._writing():
            self._db.execute(
                "DELETE FROM topics WHERE id = ?1 AND deleted_ms IS NOT NULL"
                " AND NOT EXISTS (SELECT 1 FROM placements WHERE topic = ?1)",
                (topic_id.raw,),
            )

    def remove(self, topic_id: Uuid) -> None:
        """Remove a topic whose directories are gone, without a trace that would delete it from the bucket."""
        with self._writing():
            self._db.execute("DELETE FROM placements WHERE topic = ?", (topic_id.raw,))
            self._db.execute("DELETE FROM topics WHERE id = ?", (topic_id.raw,))
            self._delete_revisions(topic_id)

    def placements(self) -> dict[PartitionId, str]:
        """Return the id of the data directory of every known partition."""
        found = self._read("SELECT topic, partition, directory FROM placements")
        return {PartitionId(Uuid(raw), number): directory for raw, number, directory in found}

    def place(self, rows: Mapping[PartitionId, str]) -> None:
        """Record the data directory of each partition."""
        if rows:
            with self._writing():
                self._db.executemany(
                    "INSERT INTO placements VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET directory = excluded.directory",
                    [(part.topic_id.raw, part.partition, directory) for part, directory in rows.items()],
                )

    def unplace(self, parts: Iterable[PartitionId]) -> None:
        """Remove the placements of partitions that no longer exist."""
        rows = [(part.topic_id.raw, part.partition) for part in parts]
        if rows:
            with self._writing():
                self._db.executemany("DELETE FROM placements WHERE topic = ? AND partition = ?", rows)

    def moves(self) -> list[MoveRow]:
        found = self._read("SELECT topic, partition, source, target, folder, swapped FROM moves")
        return [
            MoveRow(
                part=PartitionId(Uuid(raw), number),
                source=source,
                target=target,
                folder=folder,
                swapped=bool(swapped),
            )
            for raw, number, source, target, folder, swapped in found
        ]

    def save_move(self, row: MoveRow) -> None:
        """Record the start or the progress of a move."""
        part = row.part
        with self._writing():
            self._db.execute(
                "INSERT OR REPLACE INTO moves VALUES (?, ?, ?, ?, ?, ?)",
                (part.topic_id.raw, part.partition, row.source, row.target, row.folder, int(row.swapped)),
            )

    def end_move(self, part: PartitionId) -> None:
        with self._writing():
            self._db.execute("DELETE FROM moves WHERE topic = ? AND partition = ?", (part.topic_id.raw, part.partition))

    def acls(self) -> list[AclRow]:
        return self._read("SELECT kind, pattern, name, principal, host, operation, permission FROM acls")

    def change_acls(self, added: Iterable[AclRow], removed: Iterable[AclRow]) -> None:
        """Apply the changes atomically. Adding an existing ACL or removing a missing one has no effect."""
        with self._writing():
            self._count_access_change()
            self._db.executemany("INSERT OR IGNORE INTO acls VALUES (?, ?, ?, ?, ?, ?, ?)", added)
            self._db.executemany(
                "DELETE FROM acls WHERE kind = ? AND pattern = ? AND name = ? AND principal = ? AND host = ?"
                " AND operation = ? AND permission = ?",
                removed,
            )

    def quotas(self) -> list[QuotaRow]:
        return self._read("SELECT entity, key, value FROM quotas")

    def change_quotas(self, added: Iterable[QuotaRow], removed: Iterable[tuple[str, str]]) -> None:
        """Apply the changes atomically. *removed* has (entity, key) pairs."""
        with self._writing():
            self._count_access_change()
            self._db.executemany("DELETE FROM quotas WHERE entity = ? AND key = ?", removed)
            self._db.executemany("INSERT OR REPLACE INTO quotas VALUES (?, ?, ?)", added)

    def access_revision(self) -> int:
        """Return a number that increases with each change of the ACLs or quotas."""
        return int(self.get(_ACCESS_REVISION) or 0)

    def replace_access(self, acls: Iterable[AclRow], quotas: Iterable[QuotaRow], *, after_revision: int) -> None:
        """Atomically replace all ACLs and quotas, with a revision above *after_revision*."""
        with self._writing():
            self._count_access_change(after_revision)
            self._db.execute("DELETE FROM acls")
            self._db.execute("DELETE FROM quotas")
            self._db.executemany("INSERT OR IGNORE INTO acls VALUES (?, ?, ?, ?, ?, ?, ?)", acls)
            self._db.executemany("INSERT OR REPLACE INTO quotas VALUES (?, ?, ?)", quotas)

    def _count_access_change(self, after_revision: int = 0) -> None:
        self.access_changes += 1
        revision = max(self.access_revision(), after_revision) + 1
        self._db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_ACCESS_REVISION, str(revision)))

    def passwords(self, user: str | None = None) -> list[PasswordRow]:
        """Return the credentials of one user, or of all."""
        query = "SELECT user, mechanism, salt, iterations, stored_key, server_key FROM passwords"
        return self._read(query) if user is None else self._read(f"{query} WHERE user = ?", (user,))

    def change_passwords(self, upserts: Iterable[PasswordRow], deletes: Iterable[tuple[str, int]]) -> None:
        """Apply the changes atomically. *deletes* has (user, mechanism) pairs."""
        with self._writing():
            self.access_changes += 1
            self._db.executemany("DELETE FROM passwords WHERE user = ? AND mechanism = ?", deletes)
            self._db.executemany("INSERT OR REPLACE INTO passwords VALUES (?, ?, ?, ?, ?, ?)", upserts)

    def _read(self, query: str, values: Sequence[object] = ()) -> list[Any]:
        with self._reading, translate_errors(self._path):
            return self._db.execute(query, values).fetchall()

    def _rows(self, query: str) -> list[TopicRow]:
        revised = dict(self._read("SELECT key, value FROM meta WHERE key GLOB ?", (f"{_REVISIONS}*",)))
        rows = [
            TopicRow(
                id=Uuid(raw),
                name=name,
                partitions=partitions,
                created_ms=created_ms,
                config=json.loads(config),
                adopted=bool(adopted),
                deleted_ms=deleted_ms,
            )
            for raw, name, partitions, created_ms, config, adopted, deleted_ms in self._read(query)
        ]
        return [_with_revisions(row, revised.get(f"{_REVISIONS}{row.id}")) for row in rows] if revised else rows

    @contextmanager
    def _writing(self) -> Iterator[None]:
        with self._write, transaction(self._db, self._path):
            yield


def _with_revisions(row: TopicRow, text: str | None) -> TopicRow:
    """Add the stored revisions to *row*. A setting that an earlier release has changed since gets the next one."""
    if text is None:
        return row
    stored = json.loads(text)
    return row.with_settings(RevisedConfig(stored["config"], stored["revisions"]).revise(row.config, now_ms=0))


def settings_for(registry: Registry, defaults: TopicDefaults) -> Callable[[TopicPartition], TopicSettings]:
    """Return the function that `LogDirectory.open` uses to get the effective settings of a partition."""
    rows = {row.name: row for row in registry.topics()}
    known: dict[str, TopicSettings] = {}

    def resolve(partition: TopicPartition) -> TopicSettings:
        settings = known.get(partition.topic)
        if settings is None:
            row = rows.get(partition.topic)
            settings = (
                defaults.resolve(partition.topic, adopted=True)
                if row is None
                else defaults.resolve(row.name, row.config, adopted=row.adopted)
            )
            known[partition.topic] = settings
        return settings

    return resolve


def topic_id_for(registry: Registry) -> Callable[[TopicPartition], Uuid | None]:
    """Return a function that looks up the topic id of a partition whose `partition.metadata` is missing."""
    ids = {row.name: row.id for row in registry.topics()}
    return lambda partition: ids.get(partition.topic)


def _restrict_permissions(path: Path) -> None:
    """Make the database files inaccessible to other users, who could brute-force the password hashes.

    Group access is left unchanged, because it may be intentional.
    """
    for file in (path, path.with_name(f"{path.name}-wal"), path.with_name(f"{path.name}-shm")):
        if path_exists(file) and (mode := file.stat().st_mode) & _OTHERS and file.stat().st_uid == os.geteuid():
            file.chmod(stat.S_IMODE(mode) & ~_OTHERS)
