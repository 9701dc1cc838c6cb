"""Builds catalog rows for remote segments from object listings, manifests and head entries. Blocking."""

import logging
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, pairwise, takewhile

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import uncovered
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState, layout_from_ranges
from tierd.remote.errors import NotFound
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.head_pages import HeadEntry, Page
from tierd.remote.format.heads import ALL_OFFSETS, Head
from tierd.remote.format.segment.manifest import IndexLayout, Manifest, SegmentExtras, from_metadata, parse_manifest
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName, SegmentObject
from tierd.remote.store import ByteRange, ObjectInfo, ObjectStore
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import SegmentView

log = logging.getLogger(__name__)


@dataclass(slots=True)
class ListedSegment:
    name: SegmentName
    objects: dict[ObjectKind, ObjectInfo] = field(default_factory=dict)

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.name.topic_id, self.name.partition)

    @property
    def committed(self) -> bool:
        """Whether the manifest, which is the commit point, and both data objects exist."""
        return len(self.objects) == len(ObjectKind)


def list_partition(
    bucket: Bucket, topic: str, part: PartitionId, start: int = 0, stop: int = ALL_OFFSETS, omitted: Iterable[Page] = ()
) -> list[ListedSegment]:
    """List the segments with base offsets in [start, stop), including incomplete ones, in offset order.

    The offsets of the *omitted* pages are not listed.
    """
    keys, name = bucket.keys, (topic, part.topic_id, part.partition)
    listed: list[ObjectInfo] = []
    for first, end in uncovered((page.span for page in omitted), start, stop):
        start_after = keys.at_base(*name, first) if first else None
        objects = bucket.store.list(keys.partition_folder(*name), start_after=start_after)
        listed += objects if end == ALL_OFFSETS else takewhile(partial(_is_before, keys.at_base(*name, end)), objects)
    return group_segments(keys, listed)


def group_segments(keys: Keys, listed: Iterable[ObjectInfo]) -> list[ListedSegment]:
    """Group the *listed* objects by segment, in offset order. Other objects are ignored."""
    found: dict[SegmentName, ListedSegment] = {}
    for info in listed:
        key = keys.parse(info.key)
        if isinstance(key, SegmentObject):
            found.setdefault(key.name, ListedSegment(key.name)).objects[key.kind] = info
    return [found[name] for name in sorted(found)]


def load_row(
    store: ObjectStore, keys: Keys, found: ListedSegment, head_entries: Mapping[Uuid, HeadEntry]
) -> CatalogSegment | None:
    """Build the row of a committed segment from its head entry, or else from its manifest with one GET.

    Return None if the objects are incomplete or inconsistent. Such a segment is a gap and is never served in part.
    """
    if not found.committed:
        return None
    log_info, indexes = found.objects[ObjectKind.LOG], found.objects[ObjectKind.INDEXES]
    entry = head_entries.get(found.name.segment_id)
    stem = keys.stem(found.name)
    if entry is not None and _log_bytes(entry) == log_info.size and sum(entry.index_sizes) == indexes.size:
        manifest_bytes = found.objects[ObjectKind.MANIFEST].size
        return _from_entry(found.name, stem, entry, log_info, indexes, manifest_bytes)
    return _from_manifest(store, found.name, stem, log_info, indexes)


def load_rows(
    bucket: Bucket, listed: Iterable[ListedSegment], head: Head | None, *, except_for: Collection[Uuid] = ()
) -> list[CatalogSegment]:
    """Return the candidates for `select_segments`: the committed *listed* segments, and the head's other entries."""
    entries = {} if head is None else {entry.segment_id: entry for entry in head.entries}
    wanted = (found for found in listed if found.name.segment_id not in except_for)
    rows = [row for found in wanted if (row := load_row(bucket.store, bucket.keys, found, entries)) is not None]
    if head is not None:
        rows += rows_from_head(bucket.keys, head, except_for={*except_for, *(row.remote.segment_id for row in rows)})
    return rows


def _is_before(key: str, info: ObjectInfo) -> bool:
    return info.key < key


def _log_bytes(entry: HeadEntry) -> int:
    return entry.size_bytes if entry.stored_bytes is None else entry.stored_bytes


def row_from_head(keys: Keys, name: SegmentName, entry: HeadEntry) -> CatalogSegment:
    """Build a catalog row from the segment's entry in the partition's head (its metadata object) alone.

    This is for an empty range, or a segment that has lost an object.
    """
    nothing = ObjectInfo(key="", size=0, etag="", modified_ms=0)
    return _from_entry(name, keys.stem(name), entry, nothing, replace(nothing, size=sum(entry.index_sizes)), 0)


def rows_from_head(keys: Keys, head: Head, *, except_for: Container[Uuid]) -> list[CatalogSegment]:
    """Return `row_from_head` for the head's other entries. They keep their offsets even without objects."""
    name = partial(SegmentName, head.topic, head.topic_id, head.partition)
    entries = (entry for entry in head.entries if entry.segment_id not in except_for)
    return [row_from_head(keys, name(entry.base, entry.segment_id), entry) for entry in entries]


def fetch_committed_row(store: ObjectStore, name: SegmentName, stem: str) -> CatalogSegment | None:
    """Build one segment's row without a listing. Return None if any of its objects is missing."""
    try:
        log_info, indexes = store.head(stem + ObjectKind.LOG), store.head(stem + ObjectKind.INDEXES)
        return _from_manifest(store, name, stem, log_info, indexes)
    except NotFound:
        return None


def _from_manifest(
    store: ObjectStore, name: SegmentName, stem: str, log_info: ObjectInfo, indexes: ObjectInfo
) -> CatalogSegment | None:
    key = stem + ObjectKind.MANIFEST

    def read() -> tuple[ObjectInfo, bytes, Manifest]:
        info, raw = store.get_with_info(key)
        manifest = parse_manifest(raw, key)
        if not _matches_objects(manifest, name, log_info, indexes):
            raise CorruptFile(key, 0, "the manifest does not match the segment's objects, which may be truncated")
        return info, raw, manifest

    try:
        info, raw, manifest = retry_if_corrupt(read)
    except NotFound:
        return None
    except CorruptFile as error:
        log.error("treating a segment as missing: %s", error)
        return None
    extras = from_metadata(info.metadata)
    entry = entry_of_manifest(manifest, extras)
    entry = replace(
        entry,
        log_crc=_first_known(entry.log_crc, log_info.crc32c),
        indexes_crc=_first_known(entry.indexes_crc, indexes.crc32c),
    )
    row = _from_entry(name, stem, entry, log_info, indexes, len(raw))
    return replace(row, owner_epoch=extras.epoch, remote=replace(row.remote, layout=manifest.layout))


def entry_of_manifest(manifest: Manifest, extras: SegmentExtras) -> HeadEntry:
    """Describe a segment as a head would, from its manifest and the manifest's user metadata."""
    return HeadEntry(
        base=manifest.base,
        next_base=manifest.next_base,
        segment_id=manifest.segment_id,
        size_bytes=manifest.size_bytes,
        index_sizes=tuple(part.length for part in manifest.layout.parts()),
        largest_timestamp_ms=manifest.largest_timestamp_ms,
        largest_timestamp_offset=extras.largest_timestamp_offset,
        # The upload time is later than the last append, so this fallback never expires data early.
        append_ms=manifest.written_ms if extras.append_ms is None else extras.append_ms,
        records=extras.records,
        log_crc=extras.log_crc,
        indexes_crc=extras.indexes_crc,
        epochs=manifest.epochs,
        stored_bytes=manifest.stored_bytes,
        key_id=None if manifest.encryption is None else manifest.encryption.key_id,
        smallest_timestamp_ms=extras.smallest_timestamp_ms,
    )


def to_segment_view(entry: HeadEntry) -> SegmentView:
    return SegmentView(
        base=entry.base,
        next_base=entry.next_base,
        size_bytes=entry.size_bytes,
        largest_timestamp_ms=entry.largest_timestamp_ms,
        append_ms=entry.append_ms or 0,
    )


def _matches_objects(manifest: Manifest, name: SegmentName, log_info: ObjectInfo, indexes: ObjectInfo) -> bool:
    same_segment = (manifest.segment_id, manifest.base) == (name.segment_id, name.base)
    log_bytes = manifest.size_bytes if manifest.stored_bytes is None else manifest.stored_bytes
    return same_segment and (log_bytes, manifest.layout.size_bytes) == (log_info.size, indexes.size)


def _first_known(*values: int | None) -> int | None:
    return next((value for value in values if value is not None), None)


def _layout_from_sizes(sizes: Iterable[int]) -> IndexLayout:
    """Build the layout of `.indexes` from the sizes of its files, which are stored back to back."""
    boundaries = accumulate(sizes, initial=0)
    return layout_from_ranges([ByteRange(start, stop) for start, stop in pairwise(boundaries)])


def _from_entry(
    name: SegmentName, stem: str, entry: HeadEntry, log_info: ObjectInfo, indexes: ObjectInfo, manifest_bytes: int
) -> CatalogSegment:
    return CatalogSegment(
        remote=RemoteSegment(
            part=PartitionId(name.topic_id, name.partition),
            topic=name.topic,
            base=entry.base,
            next_base=entry.next_base,
            segment_id=entry.segment_id,
            stem=stem,
            size_bytes=entry.size_bytes,
            indexes_bytes=indexes.size,
            log_etag=log_info.etag or None,
            indexes_etag=indexes.etag or None,
            log_crc=entry.log_crc,
            indexes_crc=entry.indexes_crc,
            layout=_layout_from_sizes(entry.index_sizes),
            largest_timestamp_ms=entry.largest_timestamp_ms,
            largest_timestamp_offset=entry.largest_timestamp_offset,
            append_ms=_first_known(entry.append_ms, log_info.modified_ms) or 0,
            epochs=entry.epochs,
            stored_bytes=entry.stored_bytes,
            key_id=entry.key_id,
            smallest_timestamp_ms=entry.smallest_timestamp_ms,
        ),
        state=CopyState.COPY_FINISHED,
        manifest_bytes=manifest_bytes,
        records=entry.records,
    )


def to_head_entry(segment: CatalogSegment) -> HeadEntry:
    remote = segment.remote
    sizes = tuple(part.length for part in remote.layout.parts()) if remote.size_bytes else ()
    return HeadEntry(
        base=remote.base,
        next_base=remote.next_base,
        segment_id=remote.segment_id,
        size_bytes=remote.size_bytes,
        index_sizes=sizes,
        largest_timestamp_ms=remote.largest_timestamp_ms,
        largest_timestamp_offset=remote.largest_timestamp_offset,
        append_ms=remote.append_ms,
        records=segment.records,
        log_crc=remote.log_crc,
        indexes_crc=remote.indexes_crc,
        epochs=remote.epochs,
        stored_bytes=remote.stored_bytes,
        key_id=remote.key_id,
        smallest_timestamp_ms=remote.smallest_timestamp_ms,
    )


# --- Determines whether an interrupted upload was committed. Blocking.
def resolve_interrupted_upload(
    bucket: Bucket,
    catalog: Catalog,
    clock: Clock,
    row: CatalogSegment,
    settle_ms: int,
    confirm: Callable[[], None] = lambda: None,
) -> CopyState:
    """Resolve a COPY_STARTED row whose upload is no longer running. It is committed if a matching manifest exists.

    Otherwise its objects are deleted after *settle_ms*, when no request can take effect. *confirm* is called once the
    manifest is found, and raises if the segment must not count as copied. Raises RemoteUnavailable.
    """
    found = fetch_committed_row(bucket.store, row.remote.name, row.remote.stem)
    if found is not None:
        confirm()
        catalog.mark_copy_finished(found)
        return CopyState.COPY_FINISHED
    catalog.mark_delete_started(row, due_ms=server_time_ms(bucket.store, clock) + settle_ms)
    return CopyState.DELETE_STARTED


def server_time_ms(store: ObjectStore, clock: Clock) -> int:
    """Return the bucket server's time, by which object ages are measured, or the local time until it has responded."""
    server_ms = store.now_ms()
    return clock.now_ms() if server_ms is None else server_ms
