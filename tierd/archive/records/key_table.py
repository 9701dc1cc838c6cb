"""Finds the last offset of each key in bounded memory. Blocking.

A table that outgrows its memory appends its entries to one of 64 temporary files, by the hash of the key. All entries
of a key are then in one file, in their order, so a table of the next level can reduce each file separately.
"""

import heapq
import marshal
import struct
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain, islice
from tempfile import TemporaryFile
from typing import IO

from tierd.config.topic_settings import MIB
from tierd.storage.fs.scratch_directory import choose_scratch_parent

TOMBSTONE = -1
"""Takes the place of the offset of a record that deletes its key."""

_MEMORY_BYTES = 32 * MIB
_ENTRY_BYTES = 150
"""The memory of an entry, apart from the bytes of its key."""
_FILE_BITS = 6
_MAX_LEVEL = sys.hash_info.width // _FILE_BITS
"""At this level, the hash has no further bits."""
_CHUNK_OFFSETS = 8192
_LENGTH = struct.Struct("Q")
_MARSHAL_VERSION = 2
"""Later versions search for repeated objects, which takes time."""


class KeyTable:
    """Use it from one thread, and close it. Its methods raise OSError."""

    def __init__(self, level: int = 0) -> None:
        self._level = level
        self._offsets: dict[bytes, int] = {}
        self._memory_bytes = 0
        self._files: list[IO[bytes]] = []
        self._cleanup = ExitStack()

    def add(self, keys: Sequence[bytes], offsets: Iterable[int]) -> None:
        """A later entry of a key replaces an earlier one."""
        count_before = len(self._offsets)
        self._offsets.update(zip(keys, offsets, strict=True))
        added = len(self._offsets) - count_before
        added_keys = islice(reversed(self._offsets), added)
        self._memory_bytes += added * _ENTRY_BYTES + sum(map(len, added_keys))
        can_be_divided = len(self._offsets) > 1 and self._level < _MAX_LEVEL
        if self._memory_bytes > _MEMORY_BYTES and can_be_divided:
            self._spill()

    def finish(self) -> Iterator["array[int]"]:
        """Yield the last offsets of the keys that are not deleted, ascending and in chunks."""
        if not self._files:
            offsets = sorted(self._offsets.values())
            self._offsets = {}
            return _split(islice(offsets, offsets.count(TOMBSTONE), None))
        self._spill()
        for file in self._files:
            self._reduce(file)
        return _split(heapq.merge(*(chain.from_iterable(_read_offsets(file)) for file in self._files)))

    def close(self) -> None:
        self._cleanup.close()

    def _spill(self) -> None:
        if not self._files:
            directory = choose_scratch_parent()
            self._files = [self._cleanup.enter_context(TemporaryFile(dir=directory)) for _ in range(1 << _FILE_BITS)]  # noqa: SIM115
        # The next table places its keys by the low bits of their hashes, so the high ones choose the file.
        shift = sys.hash_info.width - _FILE_BITS * (self._level + 1)
        mask = len(self._files) - 1
        groups: list[dict[bytes, int]] = [{} for _ in self._files]
        for key, offset in self._offsets.items():
            groups[hash(key) >> shift & mask][key] = offset
        self._offsets = {}
        self._memory_bytes = 0
        for file, group in zip(self._files, groups, strict=True):
            if group:
                data = marshal.dumps((list(group), list(group.values())), _MARSHAL_VERSION)
                file.write(_LENGTH.pack(len(data)) + data)

    def _reduce(self, file: IO[bytes]) -> None:
        """Replace the entries in *file* with their result."""
        table = KeyTable(self._level + 1)
        try:
            file.seek(0)
            while header := file.read(_LENGTH.size):
                table.add(*marshal.loads(file.read(*_LENGTH.unpack(header))))  # noqa: S302
            file.seek(0)
            file.truncate()
            file.writelines(table.finish())
        finally:
            table.close()


def _read_offsets(file: IO[bytes]) -> Iterator["array[int]"]:
    file.seek(0)
    while data := file.read(8 * _CHUNK_OFFSETS):
        yield array("q", data)


def _split(offsets: Iterator[int]) -> Iterator["array[int]"]:
    while chunk := array("q", islice(offsets, _CHUNK_OFFSETS)):
        yield chunk
