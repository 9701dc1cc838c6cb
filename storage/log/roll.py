"""Decides when the active segment is rolled, and performs the roll (ENGINE.md, "Roll")."""

from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format.batch_header import NO_TIMESTAMP, BatchHeader
from tierd.storage.format.offset_index import MAX_RELATIVE
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.segment import Segment, remove_files
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.producer_snapshots import ProducerSnapshots
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.state.segment_inventory import add_to_inventory


def must_roll(active: Segment, header: BatchHeader, offset: int, settings: TopicSettings) -> bool:
    """Return whether the batch *header*, which will start at *offset*, needs a new segment."""
    builder = active.builder
    assert builder is not None
    if not active.size_bytes:
        return False
    if active.size_bytes + header.size_bytes > settings.roll_bytes:
        return True
    if builder.max_timestamp_ms < 0 <= header.max_timestamp_ms and active.hidden_ms != NO_TIMESTAMP:
        return True  # existing batches without timestamps keep their retention age, the file's modification time
    segment_ms, first_ms = settings.roll_ms, builder.first_timestamp_ms
    if (
        segment_ms is not None
        and first_ms is not None
        and first_ms >= 0
        and header.max_timestamp_ms - first_ms > segment_ms - settings.segment_jitter_ms
    ):
        return True
    return offset + header.last_offset_delta - active.base > MAX_RELATIVE or builder.full(settings.segment_index_bytes)


def new_segment(active: Segment, base: int, fds: FdCache, disk: Disk, settings: TopicSettings) -> Segment:
    """Create the files of the segment after *active*. DiskFull and OSError leave none of them behind."""
    segment = Segment(active.directory, base, fds)
    segment.append_ms = active.append_ms
    try:
        segment.create_files(disk, settings.segment_index_bytes, settings.roll_bytes if settings.preallocate else None)
    except DiskFull, OSError:
        remove_files(segment, disk)
        raise
    return segment


def roll_segments(
    segments: SegmentList,
    base: int,
    fds: FdCache,
    disk: Disk,
    indexes: IndexCache,
    snapshots: ProducerSnapshots,
    producers: ProducerStateManager,
    settings: TopicSettings,
) -> None:
    """Start a new segment at *base*. Its files and the producer snapshot are written first, so that the old segment
    stays intact and active after DiskFull or OSError."""
    active = segments.active
    segment = new_segment(active, base, fds, disk, settings)
    try:
        snapshots.write(base, producers)
        active.seal(disk)
    except DiskFull, OSError:
        remove_files(segment, disk)
        raise
    aborted = active.aborted
    active.close()
    if active.loaded is not None:
        indexes.keep(active, active.loaded)
    if aborted is not None and active.has_txn_index:
        indexes.keep_aborted(active, aborted)
    segments.append(segment)
    add_to_inventory(disk, active.directory, active, base)
