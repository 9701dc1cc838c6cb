"""Applies a cut record to the segments, heads and topic files of the bucket. Blocking, and idempotent.

In each partition, the part of a segment before the cut is uploaded first, then the head is replaced, and only then are
the later segments deleted.
"""

import logging
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial

from tierd.archive.catalog.catalog import IN_MEMORY, Catalog
from tierd.archive.catalog.overlap_resolution import find_unique_offsets
from tierd.archive.catalog.segment_loader import ListedSegment, list_segments, load_row, to_head_entry
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.segment_table import SegmentTable
from tierd.base.offset_ranges import intersect
from tierd.remote.metadata.claims import TopicStart
from tierd.remote.metadata.cut_record import CutRecord, EndedTopic, TruncatedLog
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import Head, update_head
from tierd.remote.metadata.topic_files import put_topic, read_topic
from tierd.remote.object_keys import ObjectKind
from tierd.remote.status.views import ArchivedPartition
from tierd.remote.store_factory import Bucket
from tierd.tiering.download.segment_prefix import whole_segment
from tierd.tools.restore.in_place.displaced_writer import MAX_PARALLEL_PARTITIONS
from tierd.tools.restore.in_place.planner import LOOK_BACK_MS
from tierd.tools.restore.in_place.recent_segments import scan_recent
from tierd.tools.restore.in_place.slice_uploader import SliceUploader

log = logging.getLogger(__name__)


def truncate_logs(uploader: SliceUploader, record: CutRecord) -> None:
    """Raises TierdError and OSError."""
    bucket = uploader.bucket
    for retired_ms, changed in ((record.time_ms, record.ended_topics), (None, record.topics)):
        with bucket.transfers.group() as group:
            list(group.imap(partial(_set_retired, uploader, retired_ms), changed))
    if not record.truncated:
        return
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        ends = {item.part: item.end for item in record.truncated}
        since_ms = record.time_ms - LOOK_BACK_MS
        contents = scan_recent(BucketInventory(bucket, catalog), since_ms, ends)
        views = {view.remote.id: view for topic in contents.live.values() for view in topic.partitions}
        tables = contents.load_tables(contents.live.values())
    found = [(item, views[item.part], tables[item.part]) for item in record.truncated if item.part in views]
    with bucket.transfers.group(max_running=MAX_PARALLEL_PARTITIONS) as group:
        list(group.imap(lambda arguments: _truncate(uploader, *arguments), found))


def _set_retired(uploader: SliceUploader, retired_ms: int | None, topic: EndedTopic | TopicStart) -> None:
    """Retire the *topic*, or with None, revive one that the mirror has retired after the cut."""
    store, keys = uploader.bucket.store, uploader.bucket.keys
    file = read_topic(store, keys, topic.topic, topic.topic_id)
    if file is not None and (file.retired_ms is None) != (retired_ms is None):
        uploader.require_owned()
        put_topic(store, keys, replace(file, retired_ms=retired_ms))


def _truncate(uploader: SliceUploader, item: TruncatedLog, view: ArchivedPartition, table: SegmentTable) -> None:
    bucket, end, rows = uploader.bucket, item.end, list(table.rows)
    listed_from = table.unlisted[-1][1] if table.unlisted else 0
    entries = [to_head_entry(row) for row in rows if row.remote.next_base <= end]
    prefixes = [whole_segment(row.remote) for row in rows]
    for at, prefix in enumerate(prefixes):
        if max(prefix.base, view.log_start) < end < prefix.stop:
            with uploader.download(bucket, prefixes, at, view.epochs) as slicer:
                entries.append(uploader.upload(slicer, prefix.base, end, item.topic, item.part))
    first_head = Head(
        topic=item.topic,
        topic_id=item.topic_id,
        partition=item.partition,
        epoch=0,
        incarnation=uploader.fence.incarnation,
        updated_ms=0,
        log_start=min(view.log_start if rows else 0, end),
    )
    now_ms = uploader.resources.clock.now_ms()
    uploader.require_owned()
    update_head(
        bucket.store,
        bucket.keys,
        lambda head: replace(_end_head(head or first_head, entries, end), updated_ms=now_ms),
        topic=item.topic,
        topic_id=item.topic_id,
        partition=item.partition,
        on_rotten=lambda raw, why: log.error("replacing a corrupt head: %s", why),
        omits=lambda page: page.stop <= listed_from,
    )
    _delete_kept_segments(bucket, item, listed_from)


def _end_head(head: Head, live: list[HeadEntry], end: int) -> Head:
    """Return *head* without its offsets from *end* on. *live* are the listed segments that remain."""
    live_from = live[0].base if live else end
    entries = (*(entry for entry in head.entries if entry.next_base <= live_from), *live)
    copied_to = max([min(head.copied_to or 0, end), *(entry.next_base for entry in live)])
    return replace(
        head,
        entries=entries,
        copied_to=copied_to or None,
        lineage=tuple(entry for entry in head.lineage if entry.start < end),
        gaps=tuple(replace(gap, stop=min(gap.stop, end)) for gap in head.gaps if gap.start < end),
        lost=tuple(intersect(head.lost, 0, end)),
        purged_to=min(head.purged_to, end),
        filling=None,
        ended_at=None,
        ended_ms=None,
    )


def _delete_kept_segments(bucket: Bucket, item: TruncatedLog, from_base: int) -> None:
    """Manifests go first, so that no committed segment is left incomplete. A refused delete only leaves a duplicate."""
    keys, name = bucket.keys, (item.topic, item.topic_id, item.partition)
    listed = list_segments(bucket.store, keys, keys.partition_folder(*name), start_after=keys.at_base(*name, from_base))
    kept_ids = set(item.kept_segments)
    kept = [found for found in listed if found.name.segment_id in kept_ids]
    later = [found for found in listed if found.name.base >= item.end and found.name.segment_id not in kept_ids]
    objects = [entry for found in (*_select_duplicates(bucket, later, kept), *kept) for entry in found.objects.items()]
    manifests = [info.key for kind, info in objects if kind is ObjectKind.MANIFEST]
    others = [info.key for kind, info in objects if kind is not ObjectKind.MANIFEST]
    for batch in filter(None, (manifests, others)):
        if refused := [outcome for outcome in bucket.store.delete(batch) if outcome.refused is not None]:
            log.warning(
                "the bucket refused to delete %s, which is after the cut: %s", refused[0].key, refused[0].refused
            )
            return


def _select_duplicates(
    bucket: Bucket, superseded: Sequence[ListedSegment], kept: Sequence[ListedSegment]
) -> Iterator[ListedSegment]:
    """Yield the *superseded* segments that have only records of the *kept* ones. Alone, they would look unique."""
    load = partial(load_row, bucket.store, bucket.keys, head_entries={})
    originals = list(filter(None, map(load, kept))) if superseded else []
    for found in superseded:
        if (row := load(found)) is not None and not find_unique_offsets(row, originals, 0, follows_elections=False):
            yield found
