"""Reads what the catalog and the heads record about listed objects, and nothing about other offsets. Blocking.

The catalog must be read after the listing, because an upload creates its row before it sends any data. The functions
raise NotLoaded.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.archive.catalog.segment_scans import iter_ids, iter_stems
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import merge_spans, subtract
from tierd.remote.metadata.head_pages import Page
from tierd.remote.metadata.heads import Head, load_head_as, read_page
from tierd.remote.object_keys import HeadKey, IndexKey, ObjectKind, PageKey, SegmentName, SegmentObject
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.expired_offsets import list_restorable
from tierd.tiering.sweep.listing_windows import ListedFolder, span_bases
from tierd.tiering.sweep.orphans import KnownPartition

Views = Mapping[PartitionId, PartitionView]

_SUFFIXES = tuple(kind.value for kind in ObjectKind)


@dataclass(slots=True)
class _ListedNames:
    """The segments and head pages of one partition that a listing has shown."""

    topic: str
    segments: set[SegmentName] = field(default_factory=set)
    pages: list[PageKey] = field(default_factory=list)


def without_known_segments(context: TiererContext, folder: ListedFolder) -> Sequence[ObjectInfo]:
    """Drop the objects that have a catalog row, which are nearly all, without parsing their keys."""
    if folder.part is None:
        return folder.objects
    unknown = {info.key: info for info in folder.objects}
    for stem in iter_stems(context.catalog, folder.part, folder.bases):
        for suffix in _SUFFIXES:
            unknown.pop(stem + suffix, None)
    return list(unknown.values())


def describe_partitions(
    context: TiererContext, listed: Iterable[str], views: Views, *, read_heads: bool
) -> dict[PartitionId, KnownPartition]:
    """Describe the partitions as far as the *listed* keys need it. *read_heads* fills in `in_head`."""
    names: dict[PartitionId, _ListedNames] = {}
    for key in map(context.bucket.keys.parse, listed):
        if isinstance(key, SegmentObject):
            part = PartitionId(key.name.topic_id, key.name.partition)
            names.setdefault(part, _ListedNames(key.name.topic)).segments.add(key.name)
        elif isinstance(key, HeadKey | PageKey | IndexKey):
            found = names.setdefault(PartitionId(key.topic_id, key.partition), _ListedNames(key.topic))
            if isinstance(key, PageKey):
                found.pages.append(key)
    return {part: _describe(context, part, names[part], views.get(part), read_heads=read_heads) for part in names}


def describe_from_head(bucket: Bucket, name: IndexKey) -> KnownPartition:
    """Any instance may sweep a key index, because a topic that Kafka has deleted has no leader."""
    key = bucket.keys.head(name.topic, name.topic_id, name.partition)
    head, _ = load_head_as(bucket.store, key, lambda stored: stored, on_rotten=lambda raw, why: None)
    return KnownPartition() if head is None else KnownPartition(log_start=head.log_start, erased_to=head.erased_end)


def _describe(
    context: TiererContext, part: PartitionId, listed: _ListedNames, view: PartitionView | None, *, read_heads: bool
) -> KnownPartition:
    catalog = context.catalog
    row, topic = catalog.partition(part), catalog.topic(part.topic_id)
    log_start = 0 if row is None else row.log_start or 0
    known = KnownPartition(
        accepted=catalog.gaps.spans(part),
        log_start=log_start if view is None else max(log_start, view.log_start),
        erased_to=catalog.erased.of(part),
        local=None if view is None else (view.local_start, view.log_end),
        in_catalog=row is not None,
        retention_ms=None if view is None else view.settings.retention_ms,
        live=view is not None or (topic is not None and topic[0].deleted_ms is None),
        deleted=topic is not None and topic[0].deleted_ms is not None and not topic[1],
    )
    if listed.segments:
        ids = {name.segment_id for name in listed.segments}
        bases = span_bases(*(pick(listed.segments, key=lambda name: name.base) for pick in (min, max)))
        rows = {
            segment_id: is_committed for segment_id, is_committed in iter_ids(catalog, part, bases) if segment_id in ids
        }
        known = replace(
            known,
            rows=frozenset(rows),
            committed=frozenset(filter(rows.get, rows)),
            ranges=subtract(catalog.list_spans(part), merge_spans(context.losses.ranges(part))),
            restorable=() if view is None else list_restorable(catalog, view),
        )
    unknown = [name for name in listed.segments if name.segment_id not in known.rows]
    if read_heads and (unknown or listed.pages):
        known = replace(known, in_head=_read_ids_in_head(context.bucket, part, listed.topic, unknown, listed.pages))
    return known


def _read_ids_in_head(
    bucket: Bucket, part: PartitionId, topic: str, segments: Collection[SegmentName], pages: Collection[PageKey]
) -> frozenset[Uuid] | None:
    """Return the ids that the head lists, but of its pages' entries only those of *segments*. None if it is corrupt.

    A page is read if it may list one of the *segments*. It is also read if it has replaced one of the listed *pages*,
    which must stay unless their successors are readable.
    """
    segment_ids = {name.segment_id for name in segments}

    def collect(head: Head) -> frozenset[Uuid]:
        ids = {page.page_id for page in head.pages} | {entry.segment_id for entry in head.entries}
        replaced = [(key.first, key.last + 1) for key in pages if key.page_id not in ids]
        wanted = merge_spans([*replaced, *((name.base, name.base + 1) for name in segments)])

        def is_wanted(page: Page) -> bool:
            return any(start < page.stop and page.start < stop for start, stop in wanted)

        for page in filter(is_wanted, head.pages):
            ids |= segment_ids & {entry.segment_id for entry in read_page(bucket.store, bucket.keys, head, page)}
        return frozenset(ids)

    try:
        ids, _ = load_head_as(bucket.store, bucket.keys.head(topic, part.topic_id, part.partition), collect)
    except CorruptFile:
        return None
    return ids or frozenset()
