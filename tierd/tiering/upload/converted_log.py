"""Presents a segment that was converted from the write-ahead log to the uploader, as a log with one closed segment."""

from tierd.archive.wal.converted import ConvertedSegment
from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import TopicSettings
from tierd.storage.view import PartitionView
from tierd.tiering.upload.index_files import IndexedSegment, SegmentIndexes


def view_converted(converted: ConvertedSegment, *, leader_epoch: int, now_ms: int) -> PartitionView:
    entry = converted.entry
    segment = IndexedSegment(
        base=entry.base,
        next_base=entry.next_base,
        size_bytes=entry.size_bytes,
        largest_timestamp_ms=entry.largest_timestamp_ms,
        append_ms=entry.append_ms or now_ms,
        load_indexes=lambda: SegmentIndexes(converted.read_index_files(), entry.epochs),
    )
    return PartitionView(
        name=TopicPartition(converted.topic, converted.part.partition),
        id=converted.part,
        directory=converted.log_path.parent,
        settings=TopicSettings(),
        log_start=entry.base,
        local_start=entry.base,
        log_end=entry.next_base,
        last_stable=entry.next_base,
        recovery_point=entry.next_base,
        leader_epoch=leader_epoch,
        closed=(segment,),
        active_base=entry.next_base,
        active_bytes=0,
        active_append_ms=None,
    )
