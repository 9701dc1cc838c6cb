"""Copies the records after the cut to displaced topics (remote/PROTOCOLS.md, "Displaced records"). Blocking.

They keep their partitions and offsets. The ids of these topics follow from the cut, so an attempt that plans the same
cut again replaces the copies of an earlier one.
"""

import logging
from collections.abc import Iterator
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import subtract, uncovered
from tierd.remote.errors import NotFound
from tierd.remote.metadata.displaced_topics import cut_id, displaced_name
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import Gap, Head, update_head
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.metadata.notices import Displacement
from tierd.remote.store_factory import Bucket
from tierd.storage.format.file_names import log_file
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.tools.restore.in_place.planner import KeptTail, PlannedCut, Tail
from tierd.tools.restore.in_place.slice_uploader import SliceUploader
from tierd.watch.leader.displaced_records import write_displaced_topic_file

log = logging.getLogger(__name__)

MAX_PARALLEL_PARTITIONS = 8
"""Each has one segment on the disk at a time."""
_ABSENT = "they were not archived when the logs were cut"


def keep_displaced(uploader: SliceUploader, source: Bucket, planned: PlannedCut) -> dict[PartitionId, KeptTail]:
    """*source* is the bucket with its write-ahead log. Raises TierdError and OSError."""
    time_ms = planned.cut.time.time_ms
    topics: dict[Uuid, Displacement] = {}
    for tail in sorted(planned.tails, key=lambda tail: -tail.part.partition):  # the first decides the partition count
        if tail.part.topic_id not in topics:
            topic_id = cut_id(tail.part.topic_id, time_ms)
            kept = topics[tail.part.topic_id] = Displacement(
                topic=displaced_name(tail.topic, topic_id), topic_id=topic_id
            )
            write_displaced_topic_file(uploader.bucket, tail.topic, tail.part, kept, time_ms)

    def keep(tail: Tail) -> tuple[PartitionId, KeptTail]:
        return tail.part, _keep_tail(uploader, source, tail, topics[tail.part.topic_id])

    with uploader.bucket.transfers.group(max_running=MAX_PARALLEL_PARTITIONS) as group:
        return dict(group.imap(keep, planned.tails))


def _keep_tail(uploader: SliceUploader, source: Bucket, tail: Tail, kept: Displacement) -> KeptTail:
    part = PartitionId(kept.topic_id, tail.part.partition)
    upload = partial(uploader.upload, topic=kept.topic, part=part)
    entries: list[HeadEntry] = []
    copied: list[Uuid] = []
    archived = tail.archived
    has_losses = archived is not None and bool(archived.missing)
    for at, prefix in enumerate(() if archived is None else archived.prefixes):
        if archived is None or prefix.stop <= tail.start:
            continue
        try:
            with uploader.download(source, archived.prefixes, at, archived.epochs) as slicer:
                entries.append(upload(slicer, max(prefix.base, tail.start), prefix.stop))
        except (NotFound, CorruptFile) as error:
            if prefix.base < tail.start or isinstance(error, NewerFormat):
                raise
            log.error("cannot copy a damaged segment after the cut; its objects stay where they are: %s", error)
            has_losses = True
        else:
            copied.append(prefix.segment.segment_id)
    for slicer in () if tail.local is None else _list_local_segments(tail.local):
        if (start := max(slicer.segment.base, tail.archived_end)) < slicer.segment.next_base:
            entries.append(upload(slicer, start, slicer.segment.next_base))

    holes = uncovered(((entry.base, entry.next_base) for entry in entries), tail.start, tail.stop)
    purged = [] if archived is None else [gap for gap in archived.purged if gap.start >= tail.start]
    absent = subtract(holes, [(gap.start, gap.stop) for gap in purged])
    gaps = [*purged, *(Gap(start=start, stop=stop, reason=_ABSENT) for start, stop in absent)]
    head = Head(
        topic=kept.topic,
        topic_id=kept.topic_id,
        partition=part.partition,
        epoch=uploader.fence.epoch,
        incarnation=uploader.fence.incarnation,
        updated_ms=uploader.resources.clock.now_ms(),
        log_start=tail.start,
        begun_at=tail.start,
        copied_to=tail.stop,
        gaps=tuple(sorted(gaps, key=lambda gap: gap.start)),
        compacted_below=None if archived is None else archived.evidence.compacted_below,
        entries=tuple(entries),
    )
    uploader.require_owned()
    store, keys = uploader.bucket.store, uploader.bucket.keys
    update_head(store, keys, lambda _: head, topic=kept.topic, topic_id=kept.topic_id, partition=part.partition)
    return KeptTail(kept.topic, tuple(copied), has_losses)


def _list_local_segments(view: PartitionView) -> Iterator[SegmentSlicer]:
    yield from (SegmentSlicer(view.directory, segment) for segment in view.closed)
    if view.active_bytes:
        active = SegmentView(
            base=view.active_base,
            next_base=view.log_end,
            size_bytes=view.active_bytes,
            largest_timestamp_ms=None,
            append_ms=(view.directory / log_file(view.active_base)).stat().st_mtime_ns // 1_000_000,
        )
        yield SegmentSlicer(view.directory, active)
