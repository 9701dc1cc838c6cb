"""Checks for `tierd relocate` that a bucket holds a complete copy of the archive. Blocking and read-only.

The reference is the catalog, the local database of remote segments. Objects are compared by key and size. ETags and
modification times may differ.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import covers, intersect, merge_spans, uncovered
from tierd.reader.catalog.catalog import HELD_EPOCH, Catalog
from tierd.reader.catalog.lost_segments import LostSegments, find_faults
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import rows_from_head
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.segment_scans import reserve_for_segments
from tierd.reader.listing.folders import list_pages
from tierd.remote.format import claims
from tierd.remote.format.claims import check_archive, read_archive
from tierd.remote.format.heads import Head, read_head
from tierd.remote.format.topic_files import read_topic
from tierd.remote.object_keys import SegmentName
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.kafka_series import find_missing_snapshots


@dataclass(frozen=True, slots=True)
class CopyReport:
    partitions: int
    segments: int
    bytes: int
    problems: tuple[str, ...]
    """What is missing or outdated in the copy; empty if it is complete."""


def check_copy(bucket: Bucket, archive_id: Uuid, catalogs: Sequence[Catalog], *, is_owner: bool) -> CopyReport:
    """Compare *bucket* with *catalogs*. The counts are those of the first catalog.

    *is_owner*: the catalog is that of the archive's only writer. Otherwise other writers may have changed the archive.
    Raises WrongBucket if the bucket holds another archive or none, and the errors of the store.
    """
    check_archive(read_archive(bucket.store, bucket.keys), archive_id, bucket.url)
    problems = list(_claim_problems(bucket, catalogs[0])) if is_owner else []
    with bucket.transfers.group() as group:
        for catalog in catalogs:
            check = partial(_check_partition, bucket, catalog, LostSegments(catalog), is_owner=is_owner)
            problems += [problem for batch in group.imap(check, catalog.partitions()) for problem in batch]
            problems += (f"{key} is missing" for key in find_missing_snapshots(bucket, catalog))
            topics = [topic for topic in catalog.topics() if not catalog.is_topic_dirty(topic.topic_id)]
            problems += filter(None, group.imap(partial(_topic_problem, bucket, is_owner=is_owner), topics))
    partitions = catalogs[0].partitions()
    blocks = [block for partition in partitions for block in catalogs[0].list_blocks(partition.part)]
    segments, size_bytes = sum(block.live for block in blocks), sum(block.live_bytes for block in blocks)
    return CopyReport(len(partitions), segments, size_bytes, tuple(dict.fromkeys(problems)))


def _claim_problems(bucket: Bucket, catalog: Catalog) -> Iterator[str]:
    epoch = catalog.get(HELD_EPOCH)
    if epoch is None:
        return
    ours = claims.read_claim(bucket.store, bucket.keys, int(epoch))
    newest = claims.read_newest_claim(bucket.store, bucket.keys)
    if ours is None:
        yield f"{bucket.keys.owner(int(epoch))} is missing: the copy is older than the last start of this tierd"
    elif newest is not None and claims.is_foreign(newest, ours.holder):
        yield f"another tierd has claimed the copy: {newest.describe()}"


def _check_partition(
    bucket: Bucket, catalog: Catalog, losses: LostSegments, partition: CatalogPartition, *, is_owner: bool
) -> list[str]:
    with reserve_for_segments(bucket, catalog, partition.part):
        return _partition_problems(bucket, catalog, losses, partition, is_owner=is_owner)


def _list_committed(bucket: Bucket, catalog: Catalog, part: PartitionId, head: Head | None) -> list[CatalogSegment]:
    """Return the catalog's segments, and those of the copy's *head* in place of the unloaded pages."""
    unloaded = [page.span for page in catalog.pages.snapshot(part).pages]
    rows = [row for span in uncovered(unloaded, 0, MAX_OFFSET) for row in catalog.segments_between(part, *span)]
    if head is not None and unloaded:
        entries = tuple(entry for entry in head.entries if intersect(unloaded, entry.base, entry.next_base))
        rows += rows_from_head(bucket.keys, replace(head, entries=entries), except_for=())
    return sorted((row for row in rows if row.state is CopyState.COPY_FINISHED), key=lambda row: row.remote.base)


def _partition_problems(
    bucket: Bucket, catalog: Catalog, losses: LostSegments, partition: CatalogPartition, *, is_owner: bool
) -> list[str]:
    part, name = partition.part, f"{partition.topic}-{partition.part.partition}"
    try:
        stored = read_head(bucket.store, bucket.keys, partition.topic, part.topic_id, part.partition)
    except CorruptFile as error:
        return [f"{name}: the partition head is unreadable: {error}"]
    head = None if stored is None else stored.head
    problems = []
    if is_owner and not partition.head_dirty and _is_outdated(head, partition):
        problems.append(f"{name}: the partition head is {'missing' if head is None else 'outdated'}")
    log_start = 0 if is_owner or head is None else head.log_start
    lost = {loss.segment_id for loss in losses.of(part)}  # already missing in the original
    rows = [
        _in_bucket(bucket, row)
        for row in _list_committed(bucket, catalog, part, head)
        if row.released_ms is None and row.remote.next_base > log_start and row.remote.segment_id not in lost
    ]
    listed = merge_spans((entry.base, entry.next_base) for entry in (head.entries if head else ()))
    for page in catalog.pages.snapshot(part).pages:
        if page.stop > log_start and not covers(listed, max(page.start, log_start), page.stop):
            problems.append(f"{name}: the partition head lacks offsets {page.start} to {page.stop - 1}")
    if not is_owner and head is None and rows:
        problems.append(f"{name}: the partition head is missing")
    faults = find_faults(rows, list_pages(bucket, rows))
    for remote in (row.remote for row in rows if row.remote.segment_id in faults):
        problems.append(f"{name}: offsets {remote.base} to {remote.next_base - 1}: {faults[remote.segment_id]}")
    return problems


def _in_bucket(bucket: Bucket, row: CatalogSegment) -> CatalogSegment:
    """Return *row* with the keys that its objects have under the prefix of *bucket*."""
    remote, part = row.remote, row.remote.part
    name = SegmentName(
        topic=remote.topic,
        topic_id=part.topic_id,
        partition=part.partition,
        base=remote.base,
        segment_id=remote.segment_id,
    )
    return replace(row, remote=replace(remote, stem=bucket.keys.stem(name)))


def _is_outdated(head: Head | None, partition: CatalogPartition) -> bool:
    if partition.copied_to is None:
        return False
    return head is None or (head.copied_to or 0) < partition.copied_to or head.log_start < (partition.log_start or 0)


def _topic_problem(bucket: Bucket, topic: TopicState, *, is_owner: bool) -> str | None:
    try:
        file = read_topic(bucket.store, bucket.keys, topic.topic, topic.topic_id)
    except CorruptFile as error:
        return f"{topic.topic}: the topic file is unreadable: {error}"
    if file is None:  # the sweep removes the file of a deleted topic eventually
        return None if topic.deleted_ms is not None else f"{topic.topic}: the topic file is missing"
    expected = topic.partitions, topic.config, topic.deleted_ms is None
    if is_owner and (file.partitions, dict(file.config), file.deleted_ms is None) != expected:
        return f"{topic.topic}: the topic file is outdated"
    return None
