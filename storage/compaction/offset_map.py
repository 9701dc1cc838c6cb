"""The offset map of compaction: the latest offset of each key in the dirty range, in bounded memory."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import compress, repeat

from tierd.base.errors import UsageError

ENTRY_BYTES = 196
"""The estimated peak size of an entry: a 32-byte key, an offset, and its share of the dict and the sorted offsets."""
_SHORT_BYTES = 32
_HASH_BYTES = 16
_MAX_EDGES = 100_000
_MARKS_PER_KEY = 8
"""Up to this many offsets per key, one flag byte per offset is no larger than a sorted array of 8-byte offsets."""


def map_key(key: bytes) -> bytes | int:
    """Return *key* itself if it is short, or else its hash as an int, which cannot collide with a short key."""
    return key if len(key) <= _SHORT_BYTES else int.from_bytes(blake2b(key, digest_size=_HASH_BYTES).digest(), "big")


class OffsetRanges:
    """Offset ranges, added in ascending order. Adjacent ones are merged, and those beyond a size limit are dropped."""

    def __init__(self) -> None:
        self._edges = array("q")
        """Alternating start and stop offsets."""

    def add(self, start: int, stop: int) -> None:
        edges = self._edges
        if edges and edges[-1] == start:
            edges[-1] = stop
        elif len(edges) < _MAX_EDGES:
            edges.extend((start, stop))

    def __contains__(self, offset: int) -> bool:
        return bisect_right(self._edges, offset) % 2 == 1


class OffsetMap:
    """Maps each record key to its latest offset, for compaction.

    Fill it in offset order, call `close`, then query it. It works on whole batches so that the loops run in C.
    """

    def __init__(self, memory_bytes: int, start: int = 0) -> None:
        """The map covers the offsets from *start* on; lower ones were compacted before."""
        self._max_entries = memory_bytes // ENTRY_BYTES
        if self._max_entries < 1:
            raise UsageError(f"{memory_bytes} bytes are too few for a compaction offset map")
        self._offsets: dict[bytes | int, int] = {}
        self._ordered = array("q")
        self._marks = bytearray()
        self.start = self.stop = start
        """The map covers [start, stop). Records from `stop` on are retained regardless of their key."""
        self.dense = OffsetRanges()
        """The batches that are fully mapped and have consecutive offsets, so that `latest_within` applies."""
        self.valued = OffsetRanges()
        """The `dense` batches that have no tombstones."""

    def __len__(self) -> int:
        return len(self._offsets)

    def put(self, key: bytes, offset: int) -> bool:
        """Record *offset* as the latest of *key*, or return False if the map is full."""
        offsets = self._offsets
        if len(offsets) >= self._max_entries:
            return False
        offsets[key if len(key) <= _SHORT_BYTES else map_key(key)] = offset
        self.stop = offset + 1
        return True

    def put_all(self, keys: Sequence[bytes], offsets: Sequence[int], longest: int | None = None) -> bool:
        """Like `put` for several keys of at most *longest* bytes, if known. Return False unless all of them fit."""
        if len(self._offsets) + len(keys) > self._max_entries:
            return all(map(self.put, keys, offsets))
        if keys:
            short = longest is not None and longest <= _SHORT_BYTES
            self._offsets.update(zip(keys if short else _map_keys(keys), offsets, strict=True))
            self.stop = offsets[-1] + 1
        return True

    def close(self) -> None:
        """Build the lookup structure for `latest_within`. No key may be added afterwards."""
        span, latest = self.stop - self.start, self._offsets.values()
        # A record that was not validated when it was produced can claim an offset after its batch.
        if span > _MARKS_PER_KEY * len(latest) or max(latest, default=-1) >= self.stop:
            self._ordered = array("q", sorted(latest))
            return
        marks, start = bytearray(span), self.start
        for offset in latest:
            marks[offset - start] = 1
        self._marks = marks

    def latest(self, keys: Sequence[bytes]) -> Iterator[int]:
        """Yield the latest offset of each key, or -1 if it is not in the map."""
        return map(self._offsets.get, _map_keys(keys), repeat(-1))

    def latest_within(self, start: int, stop: int) -> list[int]:
        """Return the offsets in [start, stop) that are the latest of their key, relative to *start*. The map must be
        closed and cover the range."""
        if self._marks:
            return list(compress(range(stop - start), self._marks[start - self.start : stop - self.start]))
        ordered = self._ordered
        return [offset - start for offset in ordered[bisect_left(ordered, start) : bisect_left(ordered, stop)]]


def _map_keys(keys: Sequence[bytes]) -> Iterable[bytes | int]:
    return keys if max(map(len, keys), default=0) <= _SHORT_BYTES else map(map_key, keys)
