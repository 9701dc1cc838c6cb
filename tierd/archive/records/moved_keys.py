"""Decides the state of partitions that have keys in common, as after partitions were added. Blocking.

Within a partition, the last record of a key is the one with the highest offset. Offsets of different partitions cannot
be compared, so among their last records the latest timestamp wins. If that does not single one out, the key is
*ambiguous*, and each of the candidates stays in the state.

The keys are kept in a temporary SQLite database, which moves to a file when it outgrows its cache.
"""

import errno
import sqlite3
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import groupby, repeat
from operator import itemgetter
from typing import NamedTuple

from tierd.archive.records.events import RecordBlock
from tierd.archive.records.packed_records import find_tombstones, view_offsets
from tierd.storage.fs.scratch_directory import choose_scratch_parent, open_scratch_directory

_CHUNK_OFFSETS = 8192
_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
PRAGMA cache_size = -32768;
CREATE TABLE last (key, partition, offset, timestamp, is_deleted, PRIMARY KEY (key, partition)) WITHOUT ROWID;
CREATE TABLE state (partition, offset, PRIMARY KEY (partition, offset)) WITHOUT ROWID;
"""


class _LastRecord(NamedTuple):
    key: bytes
    partition: int
    offset: int
    timestamp_ms: int
    is_deleted: bool


class MovedKeys:
    """Use it from one thread, within `open_moved_keys`."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db

    def add(self, block: RecordBlock, keys: Sequence[bytes | None]) -> None:
        """Add the blocks of each partition in order. *keys* are the identities of the records' keys."""
        records, tombstones = block.records, set(find_tombstones(block.records))
        is_deleted = (at in tombstones for at in range(len(records)))
        rows = zip(keys, repeat(block.partition), view_offsets(records), records.timestamps, is_deleted, strict=False)
        keyed = (row for row in rows if row[0] is not None)
        self._db.executemany("INSERT OR REPLACE INTO last VALUES (?, ?, ?, ?, ?)", keyed)

    def resolve(self) -> set[int]:
        """Decide the state, and return the partitions with an ambiguous key."""
        ambiguous: set[int] = set()

        def list_state() -> Iterator[tuple[int, int]]:
            for _, rows in groupby(self._db.execute("SELECT * FROM last ORDER BY key"), itemgetter(0)):
                candidates = _select_latest(map(_LastRecord._make, rows))
                kept = [(row.partition, row.offset) for row in candidates if not row.is_deleted]
                if kept and len(candidates) > 1:
                    ambiguous.update(row.partition for row in candidates)
                yield from kept

        self._db.executemany("INSERT INTO state VALUES (?, ?)", list_state())
        return ambiguous

    def read_offsets(self, partition: int) -> Iterator[array[int]]:
        """Yield the partition's offsets in the state, ascending and in chunks."""
        cursor = self._db.execute("SELECT offset FROM state WHERE partition = ? ORDER BY offset", (partition,))
        while rows := cursor.fetchmany(_CHUNK_OFFSETS):
            yield array("q", map(itemgetter(0), rows))


@contextmanager
def open_moved_keys() -> Iterator[MovedKeys]:
    """The block raises OSError if the database cannot be written."""
    try:
        with (
            open_scratch_directory(choose_scratch_parent()) as directory,
            closing(sqlite3.connect(directory / "keys.db")) as db,
        ):
            db.executescript(_SCHEMA)
            yield MovedKeys(db)
    except sqlite3.OperationalError as error:
        raise OSError(errno.EIO, str(error)) from error


def _select_latest(rows: Iterable[_LastRecord]) -> list[_LastRecord]:
    """Return those of a key's last records that may be the latest. One without a timestamp always may."""
    found = list(rows)
    latest_ms = max(row.timestamp_ms for row in found)
    return [row for row in found if row.timestamp_ms == latest_ms or row.timestamp_ms < 0]
