"""The catalog's SQLite schema and row types."""

import json
import sqlite3
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from typing import Any

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.rewrites import NO_REWRITES, RewriteState
from tierd.remote.format.segment.manifest import IndexLayout
from tierd.remote.format.views import EpochStart
from tierd.remote.store import ByteRange
from tierd.storage.fs.database import Migration


# --- The states of a remote segment and their transitions, as in Kafka's RemoteLogSegmentState.
#     COPY_STARTED -> COPY_FINISHED -> DELETE_STARTED -> DELETE_FINISHED
#          `------------------------------^
#
# A segment is readable only in COPY_FINISHED. The catalog represents DELETE_FINISHED by removing the row.
class CopyState(IntEnum):
    """The lifecycle state of a remote segment.

    The values are Kafka's and are stored in the catalog. Do not change them.
    """

    COPY_STARTED = 0
    COPY_FINISHED = 1
    DELETE_STARTED = 2
    DELETE_FINISHED = 3


TRANSITIONS: dict[CopyState, frozenset[CopyState]] = {
    CopyState.COPY_STARTED: frozenset({CopyState.COPY_FINISHED, CopyState.DELETE_STARTED}),
    CopyState.COPY_FINISHED: frozenset({CopyState.DELETE_STARTED}),
    CopyState.DELETE_STARTED: frozenset({CopyState.DELETE_FINISHED}),
    CopyState.DELETE_FINISHED: frozenset(),
}


class IllegalTransition(TierdError):
    """A segment state change that the lifecycle does not allow. It is a bug in tierd; the catalog is left unchanged."""


def is_valid_transition(old: CopyState, new: CopyState) -> bool:
    return new is old or new in TRANSITIONS[old]  # a retry may repeat a transition


def check_transition(segment: str, old: CopyState, new: CopyState) -> None:
    if not is_valid_transition(old, new):
        raise IllegalTransition(f"{segment}: illegal state transition from {old.name} to {new.name}")


# --- The tables and their rows.
SCHEMA = """
CREATE TABLE meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;

CREATE TABLE partitions (
    topic_id BLOB NOT NULL, partition INTEGER NOT NULL, topic TEXT NOT NULL,
    copied_to INTEGER, log_start INTEGER,
    delete_delay_ms INTEGER,
    head_dirty INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (topic_id, partition)
) WITHOUT ROWID;

CREATE TABLE segments (
    topic_id BLOB NOT NULL, partition INTEGER NOT NULL, base INTEGER NOT NULL, segment_id BLOB NOT NULL,
    state INTEGER NOT NULL, next_base INTEGER NOT NULL, topic TEXT NOT NULL, stem TEXT NOT NULL,
    size_bytes INTEGER NOT NULL, indexes_bytes INTEGER NOT NULL, manifest_bytes INTEGER NOT NULL,
    log_etag TEXT, indexes_etag TEXT, log_crc INTEGER, indexes_crc INTEGER,
    layout TEXT NOT NULL, largest_timestamp_ms INTEGER, largest_timestamp_offset INTEGER,
    append_ms INTEGER NOT NULL, epochs TEXT NOT NULL, records INTEGER, owner_epoch INTEGER,
    released_ms INTEGER, due_ms INTEGER,
    PRIMARY KEY (topic_id, partition, base, segment_id)
) WITHOUT ROWID;
CREATE INDEX segments_unfinished ON segments (state) WHERE state <> 1;
CREATE INDEX segments_released ON segments (released_ms) WHERE released_ms IS NOT NULL;

CREATE TABLE topics (
    topic_id BLOB PRIMARY KEY, topic TEXT NOT NULL, partitions INTEGER NOT NULL, config TEXT NOT NULL,
    created_ms INTEGER NOT NULL, deleted_ms INTEGER,
    dirty INTEGER NOT NULL
) WITHOUT ROWID;
"""

TRANSFORMS = """
ALTER TABLE segments ADD COLUMN stored_bytes INTEGER;
ALTER TABLE segments ADD COLUMN key_id TEXT;
CREATE INDEX segments_key ON segments (key_id) WHERE key_id IS NOT NULL;
"""

ADOPTED = """
ALTER TABLE topics ADD COLUMN adopted INTEGER;
"""


def _forget_range(table: str, row: str, condition: str = "") -> str:
    """Return a statement that deletes the row of *table* whose range has the base offset of a segment's *row*."""
    of_partition = f"topic_id = {row}.topic_id AND partition = {row}.partition"
    start = f"SELECT max(start) FROM {table} WHERE {of_partition} AND start <= {row}.base"  # noqa: S608
    return f"DELETE FROM {table} WHERE {of_partition} AND start = ({start}) AND stop > {row}.base {condition};"  # noqa: S608


RANGES = f"""
CREATE TABLE blocks (
    topic_id BLOB NOT NULL, partition INTEGER NOT NULL, start INTEGER NOT NULL, stop INTEGER NOT NULL,
    totals TEXT NOT NULL,
    PRIMARY KEY (topic_id, partition, start)
) WITHOUT ROWID;

CREATE TABLE pages (
    topic_id BLOB NOT NULL, partition INTEGER NOT NULL, start INTEGER NOT NULL, stop INTEGER NOT NULL,
    is_loaded INTEGER NOT NULL, page_id BLOB NOT NULL, reference TEXT,
    PRIMARY KEY (topic_id, partition, start)
) WITHOUT ROWID;

CREATE TRIGGER segment_added AFTER INSERT ON segments BEGIN
    {_forget_range("blocks", "NEW")} {_forget_range("pages", "NEW", "AND is_loaded")}
END;
CREATE TRIGGER segment_removed AFTER DELETE ON segments BEGIN
    {_forget_range("blocks", "OLD")} {_forget_range("pages", "OLD", "AND is_loaded")}
END;
CREATE TRIGGER segment_updated AFTER UPDATE ON segments BEGIN {_forget_range("blocks", "OLD")} END;
CREATE TRIGGER segment_rewrapped AFTER UPDATE OF key_id ON segments BEGIN
    {_forget_range("pages", "OLD", "AND is_loaded")}
END;
"""
"""What is known of whole ranges of a partition: see segment_totals.py and unloaded_pages.py."""

_UNVERSIONED_COLUMNS = (
    ("segments", "smallest_timestamp_ms", "INTEGER"),
    ("segments", "manifest_etag", "TEXT"),
    ("segments", "manifest_crc", "INTEGER"),
    ("segments", "is_kept", "INTEGER"),
    ("topics", "revisions", "TEXT"),
)
"""Releases up to 0.4.0 added these without a schema version, so an older catalog can have any of them."""


def add_missing_columns(db: sqlite3.Connection) -> str:
    return "".join(
        f"ALTER TABLE {table} ADD COLUMN {name} {sql_type};"
        for table, name, sql_type in _UNVERSIONED_COLUMNS
        if not db.execute("SELECT 1 FROM pragma_table_info(?) WHERE name = ?", (table, name)).fetchall()
    )


REWRITES = """
ALTER TABLE partitions ADD COLUMN rewrites TEXT;
UPDATE partitions SET rewrites = '{"version":1,"earlier_end":' || max(coalesce(copied_to, 0), coalesce((
    SELECT max(next_base) FROM segments INDEXED BY segments_unfinished
    WHERE state <> 1 AND state = 0 AND topic_id = partitions.topic_id AND partition = partitions.partition
), 0)) || '}';
"""
"""An earlier release has uploaded all that a catalog has when it gets this column."""

MIGRATIONS: tuple[Migration, ...] = (SCHEMA, TRANSFORMS, ADOPTED, lambda db: add_missing_columns(db) + RANGES, REWRITES)

COLUMNS = (
    "topic_id, partition, base, segment_id, state, next_base, topic, stem, size_bytes, indexes_bytes, manifest_bytes,"
    " log_etag, indexes_etag, log_crc, indexes_crc, layout, largest_timestamp_ms, largest_timestamp_offset,"
    " append_ms, epochs, records, owner_epoch, released_ms, due_ms, stored_bytes, key_id, smallest_timestamp_ms,"
    " manifest_etag, manifest_crc, is_kept"
)
INSERT_SEGMENT = f"INSERT OR REPLACE INTO segments ({COLUMNS}) VALUES ({', '.join('?' * len(COLUMNS.split(',')))})"  # noqa: S608

_EMPTY = ByteRange(0, 0)
NO_LAYOUT = IndexLayout(
    offset=_EMPTY, timestamp=_EMPTY, producer_snapshot=_EMPTY, leader_epoch=_EMPTY, transaction=None
)


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogSegment:
    """A remote segment and its lifecycle state."""

    remote: RemoteSegment
    state: CopyState
    manifest_bytes: int = 0
    """0 if unknown, because the row was built from a head entry alone."""
    manifest_etag: str | None = field(default=None, compare=False)
    manifest_crc: int | None = field(default=None, compare=False)
    """Known if this catalog has written the manifest, or has confirmed all objects of the segment."""
    records: int | None = None
    owner_epoch: int | None = None
    """The epoch of the run that uploaded it, if known."""
    released_ms: int | None = None
    """When the log start offset passed it or its topic was deleted. It is deleted after `tierd.delete.delay.ms`."""
    due_ms: int | None = None
    """The earliest time at which a failed, superseded or refused segment is deleted."""
    is_kept: bool = False
    """Whether it was released, but its delete is cancelled because the current retention limits retain it."""

    @property
    def is_superseded(self) -> bool:
        """Whether it was committed, and is being deleted in favor of other segments."""
        return self.state is CopyState.DELETE_STARTED and self.released_ms is None and self.manifest_bytes > 0

    @property
    def has_all_records(self) -> bool:
        """Whether it is known that every offset of the segment has a record."""
        return self.records == self.remote.next_base - self.remote.base

    @property
    def lacks_records(self) -> bool:
        """Whether it is known that some offsets of the segment have no record."""
        offsets = self.remote.next_base - self.remote.base
        return not self.remote.size_bytes or (self.records is not None and self.records < offsets)


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogPartition:
    part: PartitionId
    topic: str
    copied_to: int | None
    log_start: int | None
    delete_delay_ms: int | None
    head_dirty: bool
    rewrites: RewriteState = NO_REWRITES

    @property
    def end_offset(self) -> int:
        """The offset below which everything is uploaded or deleted, like `Head.end_offset`."""
        return max(self.copied_to or 0, self.log_start or 0)


REWRITE_STATE = DocumentCodec(RewriteState)


@lru_cache(1024)
def parse_rewrites(text: str | None) -> RewriteState:
    return NO_REWRITES if text is None else REWRITE_STATE.parse(text.encode(), "the catalog's record of rewrites")


def truncate_segments(db: sqlite3.Connection) -> None:
    """Delete all segments except the unresolved uploads. SQLite does that at once only if no trigger would fire."""
    unresolved = f"state <> {int(CopyState.COPY_FINISHED)} AND state = {int(CopyState.COPY_STARTED)}"  # uses the index
    kept, triggers = db.execute(f"SELECT {COLUMNS} FROM segments WHERE {unresolved}").fetchall(), []  # noqa: S608
    for schema in ("main", "temp"):
        query = f"SELECT name, sql FROM {schema}.sqlite_master WHERE type = 'trigger' AND tbl_name = 'segments'"  # noqa: S608
        for name, sql in db.execute(query).fetchall():
            db.execute(f"DROP TRIGGER {schema}.{name}")
            triggers.append(sql if schema == "main" else sql.replace("CREATE", "CREATE TEMP", 1))
    for statement in ("DELETE FROM segments", "DELETE FROM blocks", "DELETE FROM pages", *triggers):
        db.execute(statement)
    db.executemany(INSERT_SEGMENT, kept)


def to_row(segment: CatalogSegment) -> tuple[Any, ...]:
    """Return the values in the order of COLUMNS."""
    remote = segment.remote
    return (
        remote.part.topic_id.raw,
        remote.part.partition,
        remote.base,
        remote.segment_id.raw,
        int(segment.state),
        remote.next_base,
        remote.topic,
        remote.stem,
        remote.size_bytes,
        remote.indexes_bytes,
        segment.manifest_bytes,
        remote.log_etag,
        remote.indexes_etag,
        remote.log_crc,
        remote.indexes_crc,
        dump_layout(remote.layout),
        remote.largest_timestamp_ms,
        remote.largest_timestamp_offset,
        remote.append_ms,
        json.dumps([[entry.epoch, entry.start] for entry in remote.epochs]),
        segment.records,
        segment.owner_epoch,
        segment.released_ms,
        segment.due_ms,
        remote.stored_bytes,
        remote.key_id,
        remote.smallest_timestamp_ms,
        segment.manifest_etag,
        segment.manifest_crc,
        segment.is_kept or None,
    )


def from_row(row: tuple[Any, ...]) -> CatalogSegment:
    remote = RemoteSegment(
        part=PartitionId(Uuid(row[0]), row[1]),
        topic=row[6],
        base=row[2],
        next_base=row[5],
        segment_id=Uuid(row[3]),
        stem=row[7],
        size_bytes=row[8],
        indexes_bytes=row[9],
        log_etag=row[11],
        indexes_etag=row[12],
        log_crc=row[13],
        indexes_crc=row[14],
        layout=parse_layout(row[15]),
        largest_timestamp_ms=row[16],
        largest_timestamp_offset=row[17],
        append_ms=row[18],
        epochs=parse_epochs(row[19]),
        stored_bytes=row[24],
        key_id=row[25],
        smallest_timestamp_ms=row[26],
    )
    return CatalogSegment(
        remote=remote,
        state=CopyState(row[4]),
        manifest_bytes=row[10],
        manifest_etag=row[27],
        manifest_crc=row[28],
        records=row[20],
        owner_epoch=row[21],
        released_ms=row[22],
        due_ms=row[23],
        is_kept=bool(row[29]),
    )


def parse_epochs(text: str) -> tuple[EpochStart, ...]:
    return tuple(EpochStart(epoch, start) for epoch, start in json.loads(text))


def dump_layout(layout: IndexLayout) -> str:
    """Encode five [start, stop] pairs in object order. The last is null if there is no transaction index."""
    parts = (layout.offset, layout.timestamp, layout.producer_snapshot, layout.leader_epoch, layout.transaction)
    return json.dumps([None if part is None else [part.start, part.stop] for part in parts])


def parse_layout(text: str) -> IndexLayout:
    return layout_from_ranges([ByteRange(*pair) for pair in json.loads(text) if pair is not None])


def layout_from_ranges(ranges: list[ByteRange]) -> IndexLayout:
    """Build the layout of `.indexes` from its four or five byte ranges. An empty segment has none."""
    if not ranges:
        return NO_LAYOUT
    offset, timestamp, snapshot, epochs = ranges[:4]
    transaction = ranges[4] if len(ranges) > 4 else None
    return IndexLayout(
        offset=offset, timestamp=timestamp, producer_snapshot=snapshot, leader_epoch=epochs, transaction=transaction
    )
