"""Numbered snapshots of a Kafka cluster's metadata, which several writers share (LAYOUT.md, "Kafka snapshots").

Calls block. All of them may raise RemoteUnavailable.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Any

from pydantic import TypeAdapter

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.text import counted, parse_unsigned
from tierd.config.cleanup_policy import CleanupPolicy, SourcePolicy
from tierd.remote import crc
from tierd.remote.errors import NotFound
from tierd.remote.format.acl_quota_files import AclRow, QuotaRow, encode_tables, parse_tables
from tierd.remote.format.documents import (
    VERSION,
    DocumentCodec,
    Id,
    NewerFormat,
    parsing_lines,
    retry_if_corrupt,
    write_lines,
)
from tierd.remote.object_keys import KafkaSeries, KafkaSnapshotKey, Keys
from tierd.remote.store import ObjectStore

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, order=True)
class ListedSnapshot:
    sequence: int
    key: str
    modified_ms: int
    """On the bucket's clock."""


def list_snapshots(store: ObjectStore, keys: Keys, series: KafkaSeries, first: int = 0) -> list[ListedSnapshot]:
    """List the files of a series from sequence *first* on, oldest first."""
    after = keys.kafka_snapshot(series, first - 1) if first else None
    listed = ((keys.parse(info.key), info) for info in store.list(keys.kafka_folder(series), start_after=after))
    return sorted(
        ListedSnapshot(key.sequence, info.key, info.modified_ms)
        for key, info in listed
        if isinstance(key, KafkaSnapshotKey)
    )


def read_snapshots[T](
    store: ObjectStore, listed: Sequence[ListedSnapshot], parse: Callable[[bytes, str], T]
) -> Iterator[T]:
    """Yield the readable files among *listed*, newest first. Corrupt ones are logged. Raises NewerFormat."""

    def read(key: str) -> T:
        return parse(store.get(key), key)

    for snapshot in reversed(listed):
        try:
            yield retry_if_corrupt(partial(read, snapshot.key))
        except NotFound:
            continue  # pruned since the listing
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("skipping a corrupt snapshot of Kafka's metadata: %s", error)


def put_snapshot(store: ObjectStore, keys: Keys, series: KafkaSeries, sequence: int, raw: bytes) -> ListedSnapshot:
    """Create a file. Raises PreconditionFailed if another writer has created it."""
    key = keys.kafka_snapshot(series, sequence)
    return ListedSnapshot(sequence, key, store.put(key, raw, crc32c=crc.crc32c(raw), if_none_match=True).modified_ms)


# --- Whether a part of a Kafka cluster's metadata could be read, as the snapshots record it.
class ReadState(StrEnum):
    """The values are stored, and appear in JSON output."""

    READ = "read"
    DENIED = "denied"
    UNSUPPORTED = "unsupported"
    UNSUPPORTED_LOGIN = "unsupported_login"
    NO_AUTHORIZER = "no_authorizer"
    NOT_IMPORTED = "not_imported"
    """An import has found that there are some."""
    FAILED = "failed"

    @classmethod
    def parse(cls, value: object) -> ReadState:
        """A value of a later release counts as FAILED."""
        return cls(str(value)) if value in list(cls) else cls.FAILED

    @property
    def explanation(self) -> str:
        return _EXPLANATIONS[self]


_EXPLANATIONS = {
    ReadState.READ: "the request succeeded",
    ReadState.DENIED: "tierd's Kafka user lacked the permission",
    ReadState.UNSUPPORTED: "the source had no request for it that tierd supports",
    ReadState.UNSUPPORTED_LOGIN: "the request is not supported with tierd's Kafka login",
    ReadState.NO_AUTHORIZER: "the source had no authorizer",
    ReadState.NOT_IMPORTED: "an import does not archive them",
    ReadState.FAILED: "the request failed",
}


# --- How long tierd keeps the files of a series: group and access files, Kafka snapshots and the commit history.
KEEP_NEWEST = 10
"""This many of the newest snapshots are always kept."""
KEEP_HOURS = 48
"""The last snapshot of each hour is kept for this long, and so is the whole commit history."""


# --- The settings of a Kafka cluster's topics, as `tierd watch` uploads them (LAYOUT.md, "Kafka snapshots").
# They are separate from the `config` in `topic_files`, which holds settings that tierd applies unconditionally.
_DEFAULT_DELETE_RETENTION_MS = 86_400_000


@dataclass(frozen=True, slots=True)
class EarlierRetention:
    """A value of `delete.retention.ms` that was found raised at *until_ms*."""

    retention_ms: int
    until_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaTopicSettings:
    """One topic as Kafka last described it. Values are in Kafka's format, and sensitive ones are omitted."""

    topic: str
    topic_id: Id | None
    """The id under which the topic is archived, or would be. None if neither Kafka nor tierd has given it one."""
    kafka_topic_id: Id | None = None
    partitions: int
    replication_factor: int
    overrides: Mapping[str, str] | None
    """The settings of the topic itself. None if tierd was never permitted to read them."""
    inherited: Mapping[str, str] = field(default_factory=dict)
    """The values that come from the broker's configuration. The cleanup policy and the retention limits are included
    even if they are Kafka's defaults."""
    deleted_ms: int | None = None
    """When the topic was found deleted."""
    earlier_delete_retention: tuple[EarlierRetention, ...] = ()
    """Those that are lower than all later values, oldest first."""
    became_compacted: bool = False
    """Whether the topic is compacted, but an earlier snapshot showed it without compaction."""

    @property
    def effective(self) -> dict[str, str]:
        return {**self.inherited, **(self.overrides or {})}

    @property
    def is_compacted(self) -> bool:
        """False if that is unknown."""
        return CleanupPolicy.of(self.effective).is_compacted

    @property
    def source_policy(self) -> SourcePolicy:
        return SourcePolicy.of(self.topic, self.inherited, self.overrides or {})

    @property
    def delete_retention_ms(self) -> int | None:
        """None if it is unknown."""
        text = self.effective.get("delete.retention.ms", str(_DEFAULT_DELETE_RETENTION_MS))
        return None if self.overrides is None else parse_unsigned(text)

    def find_lowest_delete_retention_ms(self, since_ms: int) -> int | None:
        """Return the lowest known value that the cleaner may have applied since *since_ms*."""
        earlier = (item.retention_ms for item in self.earlier_delete_retention if item.until_ms >= since_ms)
        return min(earlier, default=self.delete_retention_ms)


@dataclass(frozen=True, slots=True)
class KafkaTopicFile:
    taken_ms: int
    topics: tuple[KafkaTopicSettings, ...]
    """The selected topics, whether or not their records are archived, and the deleted ones that the bucket has."""

    def by_id(self) -> dict[Uuid, KafkaTopicSettings]:
        """Return the topics by the id under which they are archived."""
        return {topic.topic_id: topic for topic in self.topics if topic.topic_id is not None}


_TOPIC = TypeAdapter(KafkaTopicSettings)
_CODEC = DocumentCodec(KafkaTopicSettings)


def _encode_topic(topic: KafkaTopicSettings) -> Any:
    omitted = {name for name in ("earlier_delete_retention", "became_compacted") if not getattr(topic, name)}
    return _TOPIC.dump_python(topic, mode="json", exclude=omitted)


def encode_kafka_topics(file: KafkaTopicFile) -> bytes:
    topics = map(_encode_topic, file.topics)
    return write_lines([{"version": VERSION, "taken_ms": file.taken_ms}, *topics, {"topics": len(file.topics)}])


def parse_kafka_topics(raw: bytes, where: str) -> KafkaTopicFile:
    """Raises NewerFormat, or CorruptFile if the file is invalid or truncated."""
    with parsing_lines(raw, where, "a file of topic settings") as (head, lines):
        taken_ms, topics = int(head["taken_ms"]), list[KafkaTopicSettings]()
        for line in lines:
            if "topic" not in line:
                if line["topics"] != len(topics) or next(lines, None) is not None:
                    raise CorruptFile(where, 0, f"found {counted(len(topics), 'topic')}, expected {line['topics']!r}")
                return KafkaTopicFile(taken_ms, tuple(topics))
            topics.append(_CODEC.validate(line, where))
    raise CorruptFile(where, 0, "the file is truncated: its last line is missing")


def read_kafka_topic_settings(store: ObjectStore, keys: Keys) -> KafkaTopicFile | None:
    """Return the newest readable snapshot, or None. Blocking. Raises NewerFormat, RemoteUnavailable."""
    return next(read_snapshots(store, list_snapshots(store, keys, KafkaSeries.TOPICS), parse_kafka_topics), None)


# --- The ACLs, quotas and SCRAM user names of a Kafka cluster (LAYOUT.md, "Kafka snapshots").
# The rows have the form of those in `acl_quota_files`. Nothing here is derived from a password.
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
    with parsing_lines(raw, where, "a snapshot of ACLs and quotas") as (head, lines):
        rows = parse_tables(lines, where, parsers)
        tables = {name: _to_table(head[name], found) for name, found in rows.items()}
        return KafkaAccessFile(taken_ms=int(head["taken_ms"]), needs_login=bool(head.get("needs_login")), **tables)


def _to_table(header: Mapping[str, Any], rows: list[Any]) -> AccessTable[Any]:
    read_ms = None if header["read_ms"] is None else int(header["read_ms"])
    return AccessTable(ReadState.parse(header["state"]), tuple(rows), read_ms)
