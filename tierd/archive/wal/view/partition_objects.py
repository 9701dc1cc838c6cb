"""The head and the segment objects that a partition would have if its converted segments were uploaded."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from tierd.archive.catalog.overlap_resolution import limit_to_own_run, list_run_starts
from tierd.archive.catalog.segment_loader import to_head_entry
from tierd.archive.wal.converted import ConvertedPartition, ConvertedSegment
from tierd.archive.wal.plan import WalPlan
from tierd.base.errors import CorruptFile
from tierd.base.ids import ID_BYTES, Uuid
from tierd.base.offset_ranges import intersect, merge_spans
from tierd.remote.errors import HistoryUnavailable
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import HEAD, Head, load_head_as, read_page, with_erased_to, with_fitted_expiry
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.segment.chunk_index import plain_chunks
from tierd.remote.segment.manifest import Manifest, encode_manifest
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.overlay import LocalObject


def list_segment_objects(keys: Keys, segment: ConvertedSegment, stored_ms: int) -> Iterator[LocalObject]:
    entry, part = segment.entry, segment.part
    if not entry.size_bytes:
        return
    stem = keys.stem(SegmentName(segment.topic, part.topic_id, part.partition, entry.base, entry.segment_id))
    manifest = Manifest(
        topic=segment.topic,
        topic_id=part.topic_id,
        partition=part.partition,
        segment_id=entry.segment_id,
        base=entry.base,
        next_base=entry.next_base,
        largest_timestamp_ms=entry.largest_timestamp_ms,
        node_id=0,
        written_ms=entry.append_ms or 0,
        epochs=entry.epochs,
        chunks=plain_chunks(entry.size_bytes),
        layout=segment.layout,
        transactions_empty=segment.layout.transaction is None,
    )
    info = partial(ObjectInfo, etag=str(entry.segment_id), modified_ms=stored_ms)
    yield LocalObject(info(key=stem + ObjectKind.LOG, size=entry.size_bytes), segment.log_path)
    yield LocalObject(info(key=stem + ObjectKind.INDEXES, size=segment.layout.size_bytes), segment.indexes_path)
    yield LocalObject.of_bytes(stem + ObjectKind.MANIFEST, encode_manifest(manifest), stored_ms)


def build_head_object(
    bucket: Bucket, wal: WalPlan, partition: ConvertedPartition, etag: str, *, has_head: bool
) -> LocalObject:
    """A stored head is read again each time, so that a reader can tell expired segments from lost ones.

    It is listed with *etag*. If that is empty, no scan relies on an earlier one.
    """
    plan = partition.plan
    key = bucket.keys.head(plan.topic, plan.part.topic_id, plan.part.partition)
    extend = partial(_extend_head, bucket, wal, partition)
    may_exist = has_head or plan.stored.end > 0

    def encode() -> bytes:
        try:
            head = load_head_as(bucket.store, key, extend)[0] if may_exist else None
        except CorruptFile, HistoryUnavailable:  # the reader repairs or reports it, and lists the converted segments
            return bucket.store.get(key)
        return HEAD.encode(head or extend(_create_head(wal, partition)))

    return LocalObject(ObjectInfo(key=key, size=0, etag=etag, modified_ms=wal.cut_ms or 0), encode)


def derive_etag(wal: WalPlan, partition: ConvertedPartition, stored_etag: str | None) -> str:
    """Return a value that changes with each input of the partition's head. *stored_etag* is None without a head."""
    plan = partition.plan
    uploaded = tuple(row.remote.segment_id for row in plan.stored.segments)
    converted = tuple(segment.entry.segment_id for segment in partition.segments)
    runs, epoch = list_run_starts(wal.claims, plan.part), wal.tail.state_position.epoch
    inputs = stored_etag, plan.log_start, plan.stored.end, plan.end, uploaded, converted, runs, epoch
    return "" if stored_etag == "" or plan.stored.holes else f"view-{hash(inputs)}"


def _create_head(wal: WalPlan, partition: ConvertedPartition) -> Head:
    plan = partition.plan
    return Head(
        topic=plan.topic,
        topic_id=plan.part.topic_id,
        partition=plan.part.partition,
        epoch=wal.tail.state_position.epoch,
        incarnation=Uuid(bytes(ID_BYTES)),
        updated_ms=wal.cut_ms or 0,
    )


def _extend_head(bucket: Bucket, wal: WalPlan, partition: ConvertedPartition, head: Head) -> Head:
    """Return the stored object *head* with the converted segments in place of any later uploads."""
    plan = partition.plan
    head = limit_to_own_run(head, list_run_starts(wal.claims, plan.part))
    converted = [segment.entry for segment in partition.segments]
    listed_to = min(plan.stored.end, head.end_offset)
    unchanged_to = min([listed_to, *(entry.base for entry in converted)])
    pages = tuple(page for page in head.pages if page.stop <= unchanged_to)
    paged = [entry for page in head.pages[len(pages) :] for entry in read_page(bucket.store, bucket.keys, head, page)]
    listed = (entry for entry in (*paged, *head.entries) if entry.next_base <= listed_to)
    uploaded = (to_head_entry(row) for row in plan.stored.segments if row.remote.next_base > listed_to)
    extended = replace(
        head,
        epoch=max(head.epoch, wal.tail.state_position.epoch),
        log_start=min(max(head.log_start, plan.log_start), plan.end),
        copied_to=plan.end,
        pages=pages,
        entries=_add_where_free(_add_where_free(converted, uploaded), listed),
    )
    return with_fitted_expiry(with_erased_to(extended, head.erased_to))


def _add_where_free(entries: Sequence[HeadEntry], others: Iterable[HeadEntry]) -> tuple[HeadEntry, ...]:
    taken = merge_spans((entry.base, entry.next_base) for entry in entries)
    free = (entry for entry in others if not intersect(taken, entry.base, entry.next_base))
    return tuple(sorted((*entries, *free), key=lambda entry: entry.base))
