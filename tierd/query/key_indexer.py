"""Builds or extends the key index of a topic, one partition after another. Blocking."""

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import tee

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.model import Settings
from tierd.query.archive_reader import ArchiveReader
from tierd.query.index_report import IndexReport
from tierd.query.records.batch_decoder import BatchSplitter
from tierd.query.records.downloads import ReadAhead
from tierd.query.records.events import UNREADABLE, MissingRecords, explain
from tierd.query.records.plan import PartitionLog, ReadPlan, SegmentRead, plan_partition
from tierd.query.records.selection import Selection
from tierd.reader.inventory.bucket_inventory import open_inventory
from tierd.reader.key_hashes import HASH_BYTES, hash_keys, sort_distinct
from tierd.reader.key_index import (
    MAX_RANGES,
    ExcludedRanges,
    HashSecret,
    IndexedRange,
    IndexObject,
    encode_key_index,
    group_index_objects,
    join_ranges,
    select_current,
)
from tierd.reader.segments.replacements import is_replaced
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, KeyMissing, NotFound, ObjectArchived, RequestRefused
from tierd.remote.features.not_checked import VersionsUnreadable
from tierd.remote.features.versioning import as_versioned_store
from tierd.remote.format.head_pages import segment_tag
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.object_keys import IndexKey
from tierd.remote.store import ByteRange
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.compression import decompress_whole
from tierd.storage.format.record_columns import iter_large_batch
from tierd.storage.format.record_walk import RecordCursor

_WINDOW_BYTES = 16 * 1024 * 1024
"""One thread hashes the keys, so a larger window would only hold more memory."""

ProgressCallback = Callable[[int, int, int], None]
"""Takes a partition, and how many of its bytes are read and are to be read."""


@contextmanager
def open_for_indexing(settings: Settings, url: str) -> Iterator[tuple[Bucket, ArchiveReader]]:
    """Yield the writable bucket, and a reader that shares its connections."""
    with open_inventory(settings, url) as inventory:
        assert isinstance(inventory.bucket.store, ReadOnlyStore)
        yield replace(inventory.bucket, store=inventory.bucket.store.plain), ArchiveReader(inventory)


def index_topic(
    bucket: Bucket,
    archive: ArchiveReader,
    name: str,
    partitions: tuple[int, ...] | None = None,
    *,
    dry_run: bool = False,
    check: bool = False,
    on_progress: ProgressCallback = lambda *_: None,
    on_planned: Callable[[SegmentRead], object] = lambda _: None,
    on_missing: Callable[[Sequence[MissingRecords]], object] = lambda _: None,
) -> IndexReport:
    """Index what *archive* finds of a topic, and write to *bucket*. Raises UsageError and the store's errors.

    A dry run passes each read that it omits to *on_planned*. *on_missing* gets each partition's unreadable offsets.
    """
    topic, report = archive.topic(name), IndexReport()
    logs = [plan.log for plan in archive.read(name, Selection(partitions=partitions)).plans]
    folder = bucket.keys.index_prefix(topic.original_name, topic.topic_id)
    listed = group_index_objects(bucket.keys, bucket.store.list(folder))
    while logs:
        log = logs.pop(0)  # which frees its segments afterwards
        head = archive.inventory.heads.get(PartitionId(topic.topic_id, log.partition))
        index = PartitionIndex(bucket, topic, log, 0 if head is None else head.erased_end, listed[log.partition])
        index.load(check=check)
        if dry_run:
            for read in index.find_unindexed(index.plan()):
                on_planned(read)
                report.segments += 1
                report.source_bytes += read.size_bytes
        else:
            on_missing(_extend(archive.inventory.bucket, index, report, on_progress))
        index.add_totals(report)
    return report


def _extend(
    bucket: Bucket, index: PartitionIndex, report: IndexReport, on_progress: ProgressCallback
) -> list[MissingRecords]:
    """Report and return the offsets that cannot be read, but raise the errors of writing the index."""
    plan = index.plan()
    log, before_bytes, total_bytes = plan.log, report.source_bytes, plan.size_bytes
    missing: list[MissingRecords] = []

    def count_bytes(size_bytes: int) -> None:
        report.source_bytes += size_bytes
        on_progress(log.partition, report.source_bytes - before_bytes, total_bytes)

    def read_ranges(read: SegmentRead) -> Iterator[tuple[IndexedRange, bytes, HashSecret]]:
        segment, offset = read.row.remote, read.start
        try:
            secret = HashSecret.derive(bucket.ring, segment.key_id, segment.part.topic_id)
            for item, hashes in hash_ranges(read, downloads, secret.value):
                yield item, hashes, secret
                offset = item.stop
            report.segments += 1
        except UNREADABLE as error:
            if isinstance(error, NotFound) and is_replaced(bucket, segment):
                return  # the next run indexes its replacement
            _add_missing(missing, MissingRecords(log.topic, log.partition, offset, read.stop, *explain(error)))

    group, (reads, ahead) = bucket.transfers.group(Priority.BULK), tee(index.find_unindexed(plan))
    downloads = ReadAhead(bucket, group, ahead, count_bytes, _WINDOW_BYTES)
    try:
        index.delete_unused()
        for read in reads:
            for found in read_ranges(read):
                index.add(*found)
        index.flush()
    except NotFound as error:
        report.add_problem(f"{error}; it was deleted while it was being indexed, so repeat the command")
    finally:
        group.shutdown(wait=False, cancel_futures=True)
    for problem in (*missing, *index.problems):
        report.add_problem(problem)
    return missing


def _add_missing(missing: list[MissingRecords], new: MissingRecords) -> None:
    is_continued = bool(missing) and (missing[-1].stop, missing[-1].detail) == (new.start, new.detail)
    missing.append(replace(new, start=missing.pop().start) if is_continued else new)


# --- Adds ranges to the key index of one partition, and keeps the number of its objects small. Blocking.
_MAX_KEYS = 12_000_000
"""Per object. It then has 36 MB. More would make lookups cheaper, but each key takes 10 bytes of memory to write."""
_CHECKPOINT_RANGES = 2048
"""An interrupted run loses at most this many ranges, or 1 GiB."""
_MERGE_RATIO = 8
_ALWAYS_MERGED_KEYS = 20_000
"""An object is merged if it has no more keys than this, or up to the ratio times those that it is merged with."""
_KEYS_PER_RANGE = 100
"""In that comparison, a range counts as this many keys, because a merge lists its segment."""


@dataclass(frozen=True, slots=True)
class UsableObject:
    """Describes an object whose header is intact, and whose hashes can be computed."""

    key_id: str | None
    key_count: int
    range_count: int


class PartitionIndex:
    """One partition's index during one run. Methods raise the store's errors."""

    def __init__(
        self, bucket: Bucket, topic: ArchivedTopic, log: PartitionLog, erased_to: int, listed: Sequence[IndexObject]
    ) -> None:
        self._bucket, self._topic, self._log, self._erased_to = bucket, topic, log, erased_to
        self._listed, self._corrupt = list(listed), list[IndexObject]()
        self._generation = max((item.name.generation for item in listed), default=0)
        self._usable: dict[str, UsableObject] = {}
        self._log_keys: dict[int, str] = {}
        """By tag, the `.log` object of each segment that this run has found to be readable."""
        self._ranges: list[IndexedRange] = []
        self._hashes: list[bytes] = []
        self._key_count = self._added_ranges = 0
        self._secret: HashSecret | None = None
        self.problems: list[str] = []
        self._indexed = defaultdict[str | None, dict[int, IndexedRange]](dict)
        """The indexed beginning of each segment, by encryption key and tag."""

    def add_totals(self, report: IndexReport) -> None:
        """Count the current objects, and the ranges and keys of the usable ones."""
        for source in self._current:
            report.objects += 1
            report.index_bytes += source.size_bytes
            if (item := self._usable.get(source.key)) is not None:
                report.ranges += item.range_count
                report.keys += item.key_count

    def load(self, *, check: bool) -> None:
        """Read the header of each object, and with *check* all of it. Call it first."""

        def read(source: IndexObject) -> list[IndexedRange]:
            try:
                if (header := source.read_header(self._bucket)) is None:
                    return []
                if check:
                    source.read_hashes(self._bucket, header)
            except CorruptFile, ObjectArchived:
                self._corrupt.append(source)
                return []
            except KeyMissing, NotFound:
                return []
            self._usable[source.key] = UsableObject(header.key_id, header.key_count, len(header.ranges))
            return join_ranges(header.ranges)

        current, by_key = self._current, defaultdict[str | None, list[IndexedRange]](list)
        with self._bucket.transfers.group() as group:
            for source, ranges in zip(current, group.imap(read, current, 2 if check else 8), strict=True):
                if ranges:
                    by_key[self._usable[source.key].key_id] += ranges
        for key_id, ranges in by_key.items():
            self._indexed[key_id] = {item.tag: item for item in join_ranges(ranges) if not item.position}

    def plan(self) -> ReadPlan:
        """Plan a read that omits the segments that are indexed under the encryption key of the newest one.

        They are not listed, so that a run costs little more in a long partition.
        """
        key_ids = {None, *(row.remote.key_id for row in self._log.segments.tail.rows[-1:])}
        complete = (item for key_id in key_ids for item in self._indexed[key_id].values() if not item.end)
        return plan_partition(replace(self._log, excluded=ExcludedRanges(complete)), Selection(read_committed=False))

    def find_unindexed(self, plan: ReadPlan) -> Iterator[SegmentRead]:
        """Yield what the objects lack. A segment counts as indexed only under its current encryption key."""
        for read in plan.reads:
            segment, tag = read.row.remote, segment_tag(read.row.remote)
            done = self._indexed[segment.key_id].get(tag)
            if segment.base >= self._erased_to and (done is None or done.end):
                self._log_keys[tag] = segment.log_key
                start, position = (segment.base, 0) if done is None else (done.stop, done.end)
                yield SegmentRead(
                    read.row, start, segment.next_base, byte_range=ByteRange(position, segment.size_bytes)
                )

    def add(self, item: IndexedRange, hashes: bytes, secret: HashSecret) -> None:
        """Add the next range of what `find_unindexed` has yielded."""
        key_count = len(hashes) // HASH_BYTES
        is_full = self._added_ranges >= _CHECKPOINT_RANGES or not self._fits(key_count, 1)
        if is_full or secret != self._secret or self._skips_indexed_offsets(item):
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
        """Write the added ranges, together with those of small objects before and around them.

        The new object supersedes all that it spans, so objects that overlap are merged together or not at all.
        """
        if self._secret is None or not self._ranges:
            return
        start, secret = self._ranges[0].start, self._secret
        for group in reversed(_group_overlapping(self._current)):
            if group[0].name.first <= start and not self._merge(group, secret):
                break
        ranges, oldest = self._ranges, min(self._ranges, key=lambda item: item.start)
        parts = encode_key_index(ranges, self._hashes, secret.key_id, secret.check)
        key_count, self._ranges, self._hashes, self._key_count, self._added_ranges = self._key_count, [], [], 0, 0
        data, header_bytes = b"".join(parts), len(parts[0])  # after the hashes are freed
        del parts
        self._generation += 1
        place = self._topic.original_name, self._topic.topic_id, self._log.partition
        last = max(item.stop for item in ranges) - 1
        name = IndexKey(*place, oldest.start, last, self._generation, header_bytes, Uuid(os.urandom(16)))
        written = IndexObject(name, self._bucket.keys.index_object(name), len(data))
        self._bucket.store.put(written.key, data, crc32c=crc32c(data))
        self._withdraw_if_erased(written, self._log_keys[oldest.tag])
        self._listed.append(written)
        self._usable[written.key] = UsableObject(secret.key_id, key_count, len(ranges))
        self.delete_unused()

    def delete_unused(self) -> None:
        """Delete the expired, superseded and corrupt objects. Readers ignore them, so the bucket may refuse."""
        kept = {item.key for item in self._current} - {item.key for item in self._corrupt}
        if unused := [item.key for item in self._listed if item.key not in kept]:
            with suppress(AccessRefused, RequestRefused):
                self._bucket.store.delete(unused)
            self._listed = [item for item in self._listed if item.key in kept]

    @property
    def _current(self) -> list[IndexObject]:
        return select_current(self._listed, self._log.log_start)

    def _fits(self, key_count: int, range_count: int) -> bool:
        return self._key_count + key_count <= _MAX_KEYS and len(self._ranges) + range_count <= MAX_RANGES

    def _skips_indexed_offsets(self, item: IndexedRange) -> bool:
        """Return whether an object has offsets between the added ranges and *item*, which a new one must not span."""
        stop = self._ranges[-1].stop if self._ranges else item.start
        return stop < item.start and any(stop <= old.name.last and old.name.first < item.start for old in self._listed)

    def _merge(self, group: Sequence[IndexObject], secret: HashSecret) -> bool:
        """Put the ranges of *group* before the added ones. Return False if it is unusable or too large."""
        objects = [self._usable[item.key] for item in group if item.key in self._usable]
        if [item.key_id for item in objects] != [secret.key_id] * len(group):
            return False
        *others, largest = sorted(item.key_count + _KEYS_PER_RANGE * item.range_count for item in objects)
        other_keys = sum(others) + self._key_count + _KEYS_PER_RANGE * len(self._ranges)
        fits = self._fits(sum(item.key_count for item in objects), sum(item.range_count for item in objects))
        if largest > max(_MERGE_RATIO * other_keys, _ALWAYS_MERGED_KEYS) or not fits:
            return False
        merged: dict[IndexedRange, bytes] = {}
        for source in group:
            try:
                merged |= self._read_live_ranges(source)
            except NotFound:  # another writer has merged it
                return False
            except CorruptFile as error:
                self._corrupt.append(source)
                self.problems.append(f"{error}; repeat the command to index its segments again")
                return False
        self._ranges[:0], self._hashes[:0] = merged, merged.values()
        self._key_count += sum(map(len, merged.values())) // HASH_BYTES
        return True

    def _read_live_ranges(self, source: IndexObject) -> dict[IndexedRange, bytes]:
        """Return the hashes of each range whose segment is not expired, erased or replaced."""
        header = source.read_header(self._bucket)
        assert header is not None
        if not all(item.tag in self._log_keys for item in header.ranges):
            for row in self._log.segments.rows(max(source.name.first, self._log.log_start), source.name.last + 1):
                if row.remote.base >= self._erased_to:
                    self._log_keys[segment_tag(row.remote)] = row.remote.log_key
        found = zip(header.ranges, source.read_hashes(self._bucket, header), strict=True)
        return {item: hashes for item, hashes in found if item.tag in self._log_keys}

    def _withdraw_if_erased(self, written: IndexObject, oldest_log_key: str) -> None:
        """Delete a new object, and raise NotFound, if its oldest segment is gone.

        An erasure deletes the segments before it lists the index, so either it finds the object or this check fails.
        """
        store = self._bucket.store
        try:
            store.head(oldest_log_key)
        except NotFound:
            outcomes = store.delete([written.key])
            if (versioned := as_versioned_store(store)) is not None and versioned.keeps_versions():
                with suppress(VersionsUnreadable):  # the erasure reports that old versions remain
                    listed = versioned.list_versions(written.key)
                    versions = [(item.key, item.version_id) for same in listed for item in same]
                    outcomes += versioned.delete_versions(versions)
            if refusals := [outcome.refused for outcome in outcomes if outcome.refused]:
                raise TierdError(f"cannot delete {written.key}, whose segments were deleted: {refusals[0]}") from None
            raise


def _group_overlapping(objects: Sequence[IndexObject]) -> list[list[IndexObject]]:
    """Return the objects in offset order, in groups that share no offset."""
    groups: list[list[IndexObject]] = []
    last = -1
    for item in sorted(objects, key=lambda item: item.name.first):
        if item.name.first > last:
            groups.append([])
        groups[-1].append(item)
        last = max(last, item.name.last)
    return groups


# --- Splits a segment into ranges of whole batches, and hashes the keys of each. Blocking.
_RANGE_BYTES = 512 * 1024
_RANGE_RECORDS = 32_768
"""The hashes of a range with more keys would be less precise."""
_MAX_PLAIN_BYTES = 8 * 1024 * 1024
"""A batch that is larger after decompression is decoded in parts."""


def hash_ranges(read: SegmentRead, downloads: ReadAhead, secret: bytes) -> Iterator[tuple[IndexedRange, bytes]]:
    """Yield each range from the start of *read* to the end of its segment, with its ascending distinct hashes.

    Aborted records are included. Raises CorruptFile, KeyMissing and the store's errors.
    """
    segment, tag = read.row.remote, segment_tag(read.row.remote)
    start, position = read.start, read.byte_range.start if read.byte_range else 0
    downloads.advance_to(read).wait_until_open()
    batches = BatchSplitter(segment, downloads.ranges(), position, start)
    hashes, batch_offsets = bytearray(), 0

    def finish(stop: int, end: int) -> tuple[IndexedRange, bytes]:
        has_holes = batch_offsets < stop - start
        if has_holes and read.row.has_all_records:
            raise batches.corruption(f"some of the offsets {start} to {stop - 1} are in no batch")
        return IndexedRange(tag, start, stop, position, end, has_holes), sort_distinct(bytes(hashes))

    for data, at, header in batches:
        if batches.position - position >= _RANGE_BYTES or len(hashes) >= _RANGE_RECORDS * HASH_BYTES:
            yield finish(header.base_offset, batches.position)
            start, position, hashes, batch_offsets = header.base_offset, batches.position, bytearray(), 0
        batch_offsets += header.next_offset - header.base_offset
        try:
            if header.count and not header.control:
                hashes += _hash_batch(memoryview(data)[at : at + header.size_bytes], header, secret)
        except CorruptFile as error:
            raise batches.corruption(error.reason) from error
    yield finish(segment.next_base, 0)


def _hash_batch(batch: memoryview, header: BatchHeader, secret: bytes) -> bytes:
    plain = None if header.is_legacy else decompress_whole(header.codec, batch[HEADER_BYTES:], _MAX_PLAIN_BYTES)
    if plain is not None and (keys := RecordCursor(plain).list_keys(header.count)) is not None:
        return hash_keys(keys, secret)
    parts = iter_large_batch(batch, header, _MAX_PLAIN_BYTES)
    return b"".join(hash_keys(list(set(part.keys)), secret) for part in parts)
