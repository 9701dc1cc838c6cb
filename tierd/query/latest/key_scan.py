"""The first pass of `--latest-per-key`: finds the offsets of the last record of each key. Blocking."""

import errno
import heapq
import sqlite3
from array import array
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import batched, chain, groupby, islice, repeat
from operator import attrgetter, itemgetter
from typing import IO, NamedTuple, cast

from tierd.config.topic_settings import MIB
from tierd.query.latest.hash_files import HashFiles, read_items
from tierd.query.latest.shared_keys import SharedKeys
from tierd.query.records.events import Caveat, Decoded, Event, FieldDecoder, MissingRecords, RecordBlock, Undecodable
from tierd.query.records.offset_file import OffsetFile, OffsetList
from tierd.query.records.packed_records import find_tombstones, view_offsets
from tierd.storage.fs.temporary_directories import choose_scratch_parent, open_scratch_directory

_UNCERTAIN = frozenset((Caveat.AMBIGUOUS, Caveat.UNKNOWN_FIELDS))


class KeyScan:
    """Keys are equal if their bytes are. With a decoder, two encodings of the same decoded key are equal too."""

    def __init__(self, decoder: FieldDecoder | None) -> None:
        self._decoder = decoder
        self.latest: dict[int, OffsetList] = {}
        self.missing: dict[int, list[MissingRecords]] = defaultdict(list)
        self.keyless = Counter[int]()
        """The number of records without a key. Like the results above, it is by partition."""
        self.undecodable: set[int] = set()
        """The partitions with a key that cannot be decoded completely and unambiguously."""
        self.sharing: set[int] = set()
        """The partitions with a key, or its tombstone, that another partition has too."""
        self.is_counting = True

    def run(self, events: Iterable[Event], partition_count: int, on_progress: Callable[[], None]) -> None:
        """Find the offset of the last record of each key.

        *events* are those of one partition after another. Raises OSError, and the errors of the decoder.
        """
        file = OffsetFile()
        with closing(SharedKeys()) as shared:

            def add_keys(partition: int, keys: dict[bytes, int]) -> None:
                if partition_count > 1:
                    shared.add(partition, keys)

            for partition, partition_events in groupby(events, attrgetter("partition")):
                with closing(KeyTable()) as table:
                    self._fill(table, partition_events, on_progress)
                    self.latest[partition] = file.add(table.finish(partial(add_keys, partition)))
            self.sharing = shared.finish()
        if self._decoder is not None and self.is_counting:
            self._decoder.stop_reporting("key")

    def compare(
        self, events: Iterable[Event], partitions: Iterable[int], on_progress: Callable[[], None]
    ) -> tuple[set[int], list[MissingRecords]]:
        """Replace the results of `run` for *partitions* that share keys, given their *events*. Raises like it.

        Return those with an ambiguous key (`MovedKeys`), and the missing ranges.
        """
        self.is_counting, missing, file = False, [], OffsetFile()
        with open_moved_keys() as moved:
            for event in events:
                if isinstance(event, MissingRecords):
                    missing.append(event)
                elif event.records:
                    moved.add(event, self._identify_keys(event))
                on_progress()
            ambiguous = moved.resolve()
            self.latest |= {partition: file.add(moved.read_offsets(partition)) for partition in partitions}
        return ambiguous, missing

    def _fill(self, table: KeyTable, events: Iterable[Event], on_progress: Callable[[], None]) -> None:
        for event in events:
            if isinstance(event, MissingRecords):
                self.missing[event.partition].append(event)
            elif event.records:
                self._add(table, event)
            on_progress()

    def _add(self, table: KeyTable, block: RecordBlock) -> None:
        keys = self._identify_keys(block)
        offsets = list(view_offsets(block.records))
        for at in find_tombstones(block.records):
            offsets[at] = TOMBSTONE
        present = cast(Sequence[bytes], keys) if all(keys) else [key for key in keys if key is not None]
        if len(present) < len(keys):
            self.keyless[block.partition] += len(keys) - len(present)
            offsets = [offset for key, offset in zip(keys, offsets, strict=True) if key is not None]
        table.add(present, offsets)

    def _identify_keys(self, block: RecordBlock) -> Sequence[bytes | None]:
        if self._decoder is None:
            return block.records.keys
        decoded = self._decoder.decode_column(block.records, "key")
        if self.is_counting:
            self._decoder.report_caveats(block.partition, block.records, "key", decoded)
        for offset, item in zip(block.records.offsets, decoded, strict=True):
            if item is not None and not _is_certain(item) and self.is_counting:
                self.undecodable.add(block.partition)
                if isinstance(item, Undecodable):
                    self._decoder.report_failure(block.partition, offset, "key", item)
        return list(map(_identify_key, block.records.keys, decoded))


def _is_certain(key: Decoded | Undecodable) -> bool:
    """Two different keys can be decoded alike if a part of them is left out or misread."""
    return isinstance(key, Decoded) and (not key.caveats or _UNCERTAIN.isdisjoint(key.caveats))


def _identify_key(stored: bytes | None, decoded: Decoded | Undecodable | None) -> bytes | None:
    """The first byte keeps decoded keys apart from the others."""
    if isinstance(decoded, Decoded) and _is_certain(decoded):
        return b"D%b\n%a" % (decoded.json, (decoded.type, decoded.branches))
    return None if stored is None else b"S" + stored


# --- Decides the state of partitions that have keys in common, as after partitions were added. Blocking.
# Within a partition, the last record of a key is the one with the highest offset. Offsets of different partitions
# cannot be compared, so among their last records the latest timestamp wins. If that does not single one out, the key is
# *ambiguous*, and each of the candidates stays in the state.
#
# The keys are kept in a temporary SQLite database, which moves to a file when it outgrows its cache.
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
                records = list(map(_LastRecord._make, rows))
                latest_ms = max(row.timestamp_ms for row in records)
                # A record without a timestamp may always be the latest.
                candidates = [row for row in records if row.timestamp_ms == latest_ms or row.timestamp_ms < 0]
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


# --- Finds the last offset of each key in bounded memory. Blocking.
# A table that outgrows its memory appends its entries to one of 64 temporary files, by the hash of the key. All entries
# of a key are then in one file, in their order, so a table of the next level can reduce each file separately.
TOMBSTONE = -1
"""Takes the place of the offset of a record that deletes its key."""

_MEMORY_BYTES = 32 * MIB
_ENTRY_BYTES = 150
"""The memory of an entry, apart from the bytes of its key."""


class KeyTable:
    """Use it from one thread, and close it. Its methods raise OSError."""

    def __init__(self, level: int = 0) -> None:
        self._level = level
        self._offsets: dict[bytes, int] = {}
        self._memory_bytes = 0
        self._spilled = HashFiles(level)

    def add(self, keys: Sequence[bytes], offsets: Iterable[int]) -> None:
        """A later entry of a key replaces an earlier one."""
        count_before = len(self._offsets)
        self._offsets.update(zip(keys, offsets, strict=True))
        added = len(self._offsets) - count_before
        added_keys = islice(reversed(self._offsets), added)
        self._memory_bytes += added * _ENTRY_BYTES + sum(map(len, added_keys))
        can_be_divided = len(self._offsets) > 1 and self._spilled.can_divide
        if self._memory_bytes > _MEMORY_BYTES and can_be_divided:
            self._spill()

    def finish(self, on_keys: Callable[[dict[bytes, int]], None]) -> Iterator[array[int]]:
        """Yield the last offsets of the keys that are not deleted, ascending and in chunks.

        Before that, *on_keys* gets tables that together have each key once, also a deleted one.
        """
        if not self._spilled.files:
            on_keys(self._offsets)
            offsets = sorted(self._offsets.values())
            self._offsets = {}
            starts = range(bisect_right(offsets, TOMBSTONE), len(offsets), _CHUNK_OFFSETS)
            return (array("q", offsets[start : start + _CHUNK_OFFSETS]) for start in starts)
        self._spill()
        for file in self._spilled.files:
            self._reduce(file, on_keys)
        merged = heapq.merge(*(chain.from_iterable(_read_offsets(file)) for file in self._spilled.files))
        return (array("q", chunk) for chunk in batched(merged, _CHUNK_OFFSETS, strict=False))

    def close(self) -> None:
        self._spilled.close()

    def _spill(self) -> None:
        shift = self._spilled.shift
        mask = self._spilled.mask
        groups: list[dict[bytes, int]] = [{} for _ in range(self._spilled.count)]
        for key, offset in self._offsets.items():
            groups[hash(key) >> shift & mask][key] = offset
        self._offsets = {}
        self._memory_bytes = 0
        for number, group in enumerate(groups):
            if group:
                self._spilled.append(number, (list(group), list(group.values())))

    def _reduce(self, file: IO[bytes], on_keys: Callable[[dict[bytes, int]], None]) -> None:
        """Replace the entries in *file* with their result."""
        with closing(KeyTable(self._level + 1)) as table:
            for keys, offsets in read_items(file):
                table.add(keys, offsets)
            file.seek(0)
            file.truncate()
            file.writelines(table.finish(on_keys))


def _read_offsets(file: IO[bytes]) -> Iterator[array[int]]:
    file.seek(0)
    while data := file.read(8 * _CHUNK_OFFSETS):
        yield array("q", data)
