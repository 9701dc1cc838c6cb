"""The offset map of compaction: the latest offset of each key in the dirty range, in bounded memory.

As in Kafka, the map has a 128-bit hash in place of each key. Cython compiles this module (see `tierd.native`).
"""

from array import array
from bisect import bisect_right
from collections.abc import Sequence

import cython

from tierd.base.errors import UsageError

ENTRY_BYTES = 48
"""The peak memory for each key of a full map: 24 bytes, a third more for free slots, and half as much while growing."""
_FIRST_SLOTS = 1024
_MAX_EDGES = 100_000
_MARKS_PER_ENTRY = 128
"""The bits that fit into the memory which a map no longer needs for growing."""


class OffsetRanges:
    """Offset ranges, added in ascending order. Adjacent ones are merged, and those beyond a size limit are dropped."""

    def __init__(self) -> None:
        self._edges = array("q")
        """Alternating start and stop offsets."""

    def add(self, start: int, stop: int) -> None:
        edges = self._edges
        if edges and edges[len(edges) - 1] == start:
            edges[len(edges) - 1] = stop
        elif len(edges) < _MAX_EDGES:
            edges.extend((start, stop))

    def __contains__(self, offset: int) -> bool:
        return bisect_right(self._edges, offset) % 2 == 1


@cython.final
@cython.cclass
class _Table:
    """A hash table with linear probing. A slot has the halves of a hash and an offset, which is -1 if it is free."""

    cells: cython.longlong[::1]
    slots: cython.Py_ssize_t

    def __init__(self, slots: cython.Py_ssize_t) -> None:
        self.cells, self.slots = array("q", [-1]) * (3 * slots), slots

    @cython.cfunc
    @cython.exceptval(-1)
    def find(self, first: cython.longlong, second: cython.longlong) -> cython.Py_ssize_t:
        """Return the position of the hash's slot, or of the free one that it would get."""
        at: cython.Py_ssize_t = 3 * ((first & 0x7FFF_FFFF_FFFF_FFFF) % self.slots)
        while self.cells[at + 2] >= 0 and (self.cells[at] != first or self.cells[at + 1] != second):
            at = 0 if at + 3 == 3 * self.slots else at + 3
        return at

    @cython.cfunc
    @cython.exceptval(-1)
    def put(self, first: cython.longlong, second: cython.longlong, offset: cython.longlong) -> cython.int:
        """Return the number of new entries."""
        at: cython.Py_ssize_t = self.find(first, second)
        is_new: cython.bint = self.cells[at + 2] < 0
        self.cells[at], self.cells[at + 1], self.cells[at + 2] = first, second, offset
        return is_new


class OffsetMap:
    """Maps each record key to its latest offset. Fill it in offset order, call `close`, then query it.

    The halves of a hash are Python's own SipHash, whose secret is random, of the key and of the key with a suffix.
    """

    def __init__(self, memory_bytes: int, start: int = 0) -> None:
        """The map covers the offsets from *start* on; lower ones were compacted before."""
        self._max_entries = memory_bytes // ENTRY_BYTES
        if self._max_entries < 1:
            raise UsageError(f"{memory_bytes} bytes are too few for a compaction offset map")
        self._sizes = [self._max_entries * 4 // 3 + 1]
        """The slot counts of the tables that are still to come, in descending order."""
        while (smallest := min(self._sizes)) >= 2 * _FIRST_SLOTS:
            self._sizes.append(smallest // 2)
        self._table = _Table(self._sizes.pop())
        self._entries = 0
        self._marks = bytearray()
        self._marked_to = start
        self.start = self.stop = start
        """The map covers [start, stop). Records from `stop` on are retained regardless of their key."""
        self.dense = OffsetRanges()
        """The batches to which `latest_within` applies."""
        self.valued = OffsetRanges()
        """The `dense` batches that have no tombstones."""

    def put_all(self, keys: list[bytes], offsets: Sequence[int]) -> bool:
        """Record the *offsets* as the latest of the *keys*. Return False unless all of them fit."""
        table: _Table = self._table
        entries: cython.Py_ssize_t = self._entries
        max_entries: cython.Py_ssize_t = self._max_entries
        done: cython.Py_ssize_t = 0
        offset: cython.longlong
        for offset in offsets:
            if entries == max_entries:
                break
            if 4 * entries >= 3 * table.slots:
                table = self._table = _copy_table(table, self._sizes.pop())
            key: bytes = keys[done]
            entries += table.put(hash(key), hash(key + b"\0"), offset)
            done += 1
        self._entries = entries
        if done:
            self.stop = offsets[done - 1] + 1
        return done == len(keys)

    def note_dense(self, start: int, stop: int, *, has_tombstones: bool) -> None:
        """Record that the map has all keys of a batch with consecutive offsets."""
        if stop - self.start <= self._max_entries * _MARKS_PER_ENTRY:
            self._marked_to = stop
            self.dense.add(start, stop)
            if not has_tombstones:
                self.valued.add(start, stop)

    def close(self) -> None:
        """Set a bit for each latest offset, for `latest_within`. No key may be added afterwards."""
        table: _Table = self._table
        start: cython.longlong = self.start
        stop: cython.longlong = self._marked_to
        self._marks = bytearray((stop - start) // 8 + 1)
        marks: cython.uchar[::1] = self._marks
        for slot in range(table.slots):
            offset: cython.longlong = table.cells[3 * slot + 2]
            if start <= offset < stop:
                marks[(offset - start) >> 3] |= 1 << ((offset - start) & 7)

    def latest(self, keys: list[bytes]) -> list[int]:
        """Return the latest offset of each key, or -1 if it is not in the map."""
        table: _Table = self._table
        found = []
        key: bytes
        for key in keys:
            found.append(table.cells[table.find(hash(key), hash(key + b"\0")) + 2])
        return found

    def latest_within(self, start: int, stop: int) -> list[int]:
        """Return the offsets of a `dense` batch that are the latest of their key, relative to its *start*."""
        marks: cython.uchar[::1] = self._marks
        first: cython.Py_ssize_t = start - self.start
        count: cython.Py_ssize_t = stop - start
        found = []
        for number in range(count):
            if marks[(first + number) >> 3] >> ((first + number) & 7) & 1:
                found.append(number)
        return found


def _copy_table(old: _Table, slots: cython.Py_ssize_t) -> _Table:
    new: _Table = _Table(slots)
    for slot in range(old.slots):
        if old.cells[3 * slot + 2] >= 0:
            new.put(old.cells[3 * slot], old.cells[3 * slot + 1], old.cells[3 * slot + 2])
    return new
