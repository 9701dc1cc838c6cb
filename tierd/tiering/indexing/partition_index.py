"""Adds ranges to the key index of one partition, and keeps the number of its objects small. Blocking."""

import os
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.key_index.excluded_ranges import ExcludedRanges, join_ranges
from tierd.archive.key_index.format import MAX_RANGES, IndexedRange, encode_index
from tierd.archive.key_index.hashes import HASH_BYTES
from tierd.archive.key_index.objects import HashSecret, IndexObject, select_current
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.records.plan import SegmentRead, plan_partition
from tierd.archive.records.selection import Selection
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import Uuid
from tierd.remote.byte_range import ByteRange
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, KeyMissing, NotFound, ObjectArchived, RequestRefused
from tierd.remote.features.versioning import as_versioned_store
from tierd.remote.metadata._segment_tag import segment_tag
from tierd.remote.object_keys import _IndexKey
from tierd.remote.store_factory import Bucket

_MAX_KEYS = 12_000_000
"""Per object. It then has 36 MB, and writing it takes about 130 MB of memory."""
_CHECKPOINT_RANGES = 2048
"""An interrupted run loses at most this many ranges, or 1 GiB."""
_MERGE_RATIO = 8
_ALWAYS_MERGED_KEYS = 20_000
"""The previous object is merged into a new one if it has no more keys than this, or up to the ratio times its keys."""
_KEYS_PER_RANGE = 100
"""In that comparison, a range counts as this many keys, because a merge lists its segment."""


@dataclass(frozen=True, slots=True)
class UsableObject:
    """An object whose header is intact, and whose hashes can be computed."""

    source: IndexObject
    key_id: str | None
    key_count: int
    range_count: int


class PartitionIndex:
    """One partition's index during one run. Methods raise the store's errors."""

    def __init__(self, bucket: Bucket, log: PartitionLog, erased_to: int, listed: Sequence[IndexObject]) -> None:
        self._bucket, self._log, self._erased_to = bucket, log, erased_to
        self._listed, self._corrupt = list(listed), list[IndexObject]()
        self._generation = max((item.name.generation for item in listed), default=0)
        self._usable: dict[str, UsableObject] = {}
        self._segments: dict[int, RemoteSegment] = {}
        """By tag, the segments that are to be indexed, and those of merged objects."""
        self._ranges: list[IndexedRange] = []
        self._hashes: list[bytes] = []
        self._key_count = self._added_ranges = 0
        self._secret: HashSecret | None = None
        self.problems: list[str] = []

    def find_unindexed(self) -> list[list[SegmentRead]]:
        """Return what the objects lack, in runs between which there is none. A new object must not span two runs.

        A segment counts as indexed only under its current encryption key. Those that are indexed under the key of the
        newest segment are not listed, so that a run costs little more in a long partition.
        """
        indexed, newest = self._read_headers(), self._log.segments.tail.rows[-1:]
        known = (item for key_id in {None, *(row.remote.key_id for row in newest)} for item in indexed[key_id].values())
        log = replace(self._log, excluded=ExcludedRanges(item for item in known if not item.end))
        runs: list[list[SegmentRead]] = []
        names, stop = [item.source.name for item in self.objects], 0
        for read in plan_partition(log, Selection(read_committed=False)).reads:
            segment, tag = read.row.remote, segment_tag(read.row.remote)
            done = indexed[segment.key_id].get(tag)
            if segment.base < self._erased_to or (done is not None and not done.end):
                continue
            start, position = (segment.base, 0) if done is None else (done.stop, done.end)
            if not runs or (stop < start and any(stop <= name.last and name.first < start for name in names)):
                runs.append([])
            self._segments[tag], stop = segment, segment.next_base
            runs[-1].append(SegmentRead(read.row, start, stop, byte_range=ByteRange(position, segment.size_bytes)))
        return runs

    @property
    def objects(self) -> list[UsableObject]:
        return [self._usable[item.key] for item in select_current(self._listed) if item.key in self._usable]

    def add(self, item: IndexedRange, hashes: bytes, secret: HashSecret) -> None:
        """Add the next range of a run."""
        key_count = len(hashes) // HASH_BYTES
        if secret != self._secret or self._added_ranges >= _CHECKPOINT_RANGES or not self._has_room(key_count, 1):
            self.flush()
        self._secret = secret
        self._added_ranges += 1
        if self._ranges and self._ranges[-1].is_followed_by(item) and self._hashes[-1] == hashes:
            self._ranges[-1] = self._ranges[-1].join(item)
        else:
            self._ranges.append(item)
            self._hashes.append(hashes)
            self._key_count += key_count

    def flush(self) -> None:
        """Write the added ranges, together with those of small objects before them."""
        if self._secret is None or not self._ranges:
            return
        start = self._ranges[0].start
        for previous in sorted(self.objects, key=lambda item: item.source.name.last, reverse=True):
            if previous.source.name.last < start and not self._merge(previous, self._secret):
                break
        ranges, oldest = self._ranges, min(self._ranges, key=lambda item: item.start)
        data, header_bytes = encode_index(ranges, self._hashes, self._secret.key_id, self._secret.check)
        key_count, self._ranges, self._hashes, self._key_count, self._added_ranges = self._key_count, [], [], 0, 0
        segment, last = self._segments[oldest.tag], max(item.stop for item in ranges) - 1
        self._generation += 1
        place = segment.topic, segment.part.topic_id, segment.part.partition
        name = _IndexKey(*place, oldest.start, last, self._generation, header_bytes, Uuid(os.urandom(16)))
        written = IndexObject(name, self._bucket.keys._index_object(name), len(data))
        self._bucket.store.put(written.key, data, crc32c=crc32c(data))
        self._withdraw_if_erased(written, segment)
        self._listed.append(written)
        self._usable[written.key] = UsableObject(written, self._secret.key_id, key_count, len(ranges))
        self.delete_unused()

    def delete_unused(self) -> None:
        """Delete the superseded and the corrupt objects. Readers ignore them, so a refusal is left to the sweep."""
        kept = {item.key for item in select_current(self._listed)} - {item.key for item in self._corrupt}
        if unused := [item.key for item in self._listed if item.key not in kept]:
            with suppress(AccessRefused, RequestRefused):
                self._bucket.store.delete(unused)
            self._listed = [item for item in self._listed if item.key in kept]

    def _read_headers(self) -> defaultdict[str | None, dict[int, IndexedRange]]:
        """Return the indexed beginning of each segment, by encryption key and tag."""

        def read(source: IndexObject) -> list[IndexedRange]:
            try:
                header = source.read_header(self._bucket)
            except (CorruptFile, ObjectArchived):
                self._corrupt.append(source)
                return []
            except (KeyMissing, NotFound):
                return []
            if header is None:
                return []
            self._usable[source.key] = UsableObject(source, header.key_id, header.key_count, len(header.ranges))
            return join_ranges(header.ranges)

        current, by_key = select_current(self._listed), defaultdict[str | None, list[IndexedRange]](list)
        with self._bucket.transfers.group() as group:
            for source, ranges in zip(current, group.imap(read, current, 8), strict=True):
                if ranges:
                    by_key[self._usable[source.key].key_id] += ranges
        indexed = defaultdict[str | None, dict[int, IndexedRange]](dict)
        for key_id, ranges in by_key.items():
            indexed[key_id] = {item.tag: item for item in join_ranges(ranges) if not item.position}
        return indexed

    def _has_room(self, key_count: int, range_count: int) -> bool:
        return self._key_count + key_count <= _MAX_KEYS and len(self._ranges) + range_count <= MAX_RANGES

    def _merge(self, previous: UsableObject, secret: HashSecret) -> bool:
        """Put the ranges of *previous* before the added ones if it is small enough, and return whether it is."""
        added_keys = self._key_count + _KEYS_PER_RANGE * len(self._ranges)
        limit = max(_MERGE_RATIO * added_keys, _ALWAYS_MERGED_KEYS)
        is_small = previous.key_count + _KEYS_PER_RANGE * previous.range_count <= limit
        if not (is_small and self._has_room(previous.key_count, previous.range_count)):
            return False
        if previous.key_id != secret.key_id:
            return False
        try:
            header = previous.source.read_header(self._bucket)
            assert header is not None
            hashes = previous.source.read_hashes(self._bucket, header)
        except NotFound:  # another writer has merged it
            return False
        except CorruptFile as error:
            self._corrupt.append(previous.source)
            self.problems.append(f"{error}; repeat the command to index its segments again")
            return False
        name = previous.source.name
        rows = self._log.segments.rows(max(name.first, self._log.log_start), name.last + 1)
        live = {segment_tag(row.remote): row.remote for row in rows if row.remote.base >= self._erased_to}
        self._segments |= live
        kept = [number for number, item in enumerate(header.ranges) if item.tag in live]
        self._ranges[:0] = [header.ranges[number] for number in kept]
        self._hashes[:0] = [hashes[number] for number in kept]
        self._key_count += sum(len(hashes[number]) for number in kept) // HASH_BYTES
        return True

    def _withdraw_if_erased(self, written: IndexObject, oldest: RemoteSegment) -> None:
        """Delete a new object, and raise NotFound, if its oldest segment is gone.

        An erasure deletes the segments before it lists the index, so either it finds the object or this check fails.
        """
        store = self._bucket.store
        try:
            store.head(oldest.log_key)
        except NotFound:
            outcomes = store.delete([written.key])
            if (versioned := as_versioned_store(store)) is not None and versioned.keeps_versions():
                versions = [
                    (item.key, item.version_id) for same in versioned.list_versions(written.key) for item in same
                ]
                outcomes += versioned.delete_versions(versions)
            if refusals := [outcome.refused for outcome in outcomes if outcome.refused]:
                raise TierdError(f"cannot delete {written.key}, whose segments were deleted: {refusals[0]}") from None
            raise
