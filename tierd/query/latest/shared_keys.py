"""Finds the partitions that have a key in common with another one, in bounded memory. Blocking.

It compares 64-bit hashes, so two of 100 million keys are wrongly taken as equal in one of about 4,000 runs. Hashes are
passed as bytes that hold native integers. Cython compiles this module (see `tierd.native`).
"""

from array import array
from collections import defaultdict
from contextlib import closing
from itertools import accumulate, pairwise

import cython

from tierd.query.latest.hash_files import HashFiles, read_items

_HASH_BYTES = 8
_MAX_HASHES = 400_000
"""A set of these takes about 30 MiB."""


class SharedKeys:
    """Use it from one thread, and close it. Its methods raise OSError."""

    def __init__(self, level: int = 0) -> None:
        self._level = level
        self._hashes: dict[int, list[bytes]] = defaultdict(list)
        self._count = 0
        self._spilled = HashFiles(level)

    def add(self, partition: int, table: dict[bytes, int]) -> None:
        """Add the keys of *table*. Add each key of a partition only once."""
        self._add_hashes(partition, hash_table_keys(table))

    def finish(self) -> set[int]:
        if not self._spilled.files:
            return self._compare()
        self._spill()
        partitions: set[int] = set()
        for file in self._spilled.files:
            with closing(SharedKeys(self._level + 1)) as part:
                for partition, hashes in read_items(file):
                    part._add_hashes(partition, hashes)
                partitions |= part.finish()
        return partitions

    def close(self) -> None:
        self._spilled.close()

    def _add_hashes(self, partition: int, hashes: bytes) -> None:
        self._hashes[partition].append(hashes)
        self._count += len(hashes) // _HASH_BYTES
        if self._count > _MAX_HASHES and self._spilled.can_divide:
            self._spill()

    def _compare(self) -> set[int]:
        joined = {partition: b"".join(pieces) for partition, pieces in self._hashes.items()}
        if not has_repeated_hash(b"".join(joined.values())):
            return set()
        by_partition = {partition: array("q", hashes) for partition, hashes in joined.items()}
        seen: set[int] = set()
        shared: set[int] = set()
        for hashes in by_partition.values():
            shared.update(seen.intersection(hashes))
            seen.update(hashes)
        return {partition for partition, hashes in by_partition.items() if not shared.isdisjoint(hashes)}

    def _spill(self) -> None:
        for partition, pieces in self._hashes.items():
            for number, group in enumerate(group_hashes(b"".join(pieces), self._spilled.shift, self._spilled.mask)):
                if group:
                    self._spilled.append(number, (partition, group))
        self._hashes.clear()
        self._count = 0


def hash_table_keys(table: dict[bytes, int]) -> bytes:
    """Return Python's own hashes of the keys, which each bytes object has cached."""
    hashes = array("q", [0]) * len(table)
    view: cython.longlong[::1] = hashes
    number: cython.Py_ssize_t
    for number, key in enumerate(table):
        view[number] = hash(key)
    return hashes.tobytes()


def has_repeated_hash(hashes: bytes) -> bool:
    items: cython.const_longlong[::1] = memoryview(hashes).cast("q")
    mask: cython.Py_ssize_t = (2 << (len(hashes) // _HASH_BYTES).bit_length()) - 1
    # A table with linear probing holds the number of each hash, plus one.
    table: cython.uint[::1] = array("I", [0]) * (mask + 1)
    is_repeated = False
    with cython.nogil:
        for number in range(len(items)):
            slot: cython.Py_ssize_t = items[number] & mask
            while table[slot] and items[table[slot] - 1] != items[number]:
                slot = (slot + 1) & mask
            if table[slot]:
                is_repeated = True
                break
            table[slot] = number + 1
    return is_repeated


def group_hashes(hashes: bytes, shift: cython.int, mask: cython.int) -> list[bytes]:
    """Return the hashes for each value of `hash >> shift & mask`. This is a counting sort."""
    if not 0 <= shift < 64:
        raise ValueError(f"invalid shift {shift}")
    items: cython.const_longlong[::1] = memoryview(hashes).cast("q")
    counts = array("q", [0]) * (mask + 1)
    places: cython.longlong[::1] = counts
    for number in range(len(items)):
        places[items[number] >> shift & mask] += 1
    starts = list(accumulate(counts, initial=0))
    places, grouped = array("q", starts), array("q", hashes)
    view: cython.longlong[::1] = grouped
    for number in range(len(items)):
        group: cython.Py_ssize_t = items[number] >> shift & mask
        view[places[group]] = items[number]
        places[group] += 1
    return [memoryview(grouped)[start:stop].tobytes() for start, stop in pairwise(starts)]
