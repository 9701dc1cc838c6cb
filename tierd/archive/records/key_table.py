"""Finds the last offset of each key in bounded memory. Blocking.

A table that outgrows its memory appends its entries to one of 64 temporary files, by the hash of the key. All entries
of a key are then in one file, in their order, so a table of the next level can reduce each file separately.
"""

import heapq
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain, islice
from typing import IO

from tierd.archive.records.hash_files import HashFiles, read_items
from tierd.config.topic_settings import MIB

TOMBSTONE = -1
"""Takes the place of the offset of a record that deletes its key."""

_MEMORY_BYTES = 32 * MIB
_ENTRY_BYTES = 150
"""The memory of an entry, apart from the bytes of its key."""
_CHUNK_OFFSETS = 8192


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
        return _split(heapq.merge(*(chain.from_iterable(_read_offsets(file)) for file in self._spilled.files)))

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


def _split(offsets: Iterator[int]) -> Iterator[array[int]]:
    while chunk := array("q", islice(offsets, _CHUNK_OFFSETS)):
        yield chunk
