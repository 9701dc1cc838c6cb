"""Writes a batch to the active segment, and decides when that segment is rolled (ENGINE.md, "Append")."""

from dataclasses import dataclass

from tierd.base.errors import DiskFull
from tierd.base.files import Disk
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch import clear_log_append_bit, set_log_append_time
from tierd.storage.format.batch_header import LOG_APPEND_TIME, NO_TIMESTAMP, BatchHeader
from tierd.storage.format.indexes import MAX_RELATIVE
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.segment.segment import Segment, remove_files


# --- Decides when the active segment is rolled, and creates the next one (ENGINE.md, "Roll").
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


# --- The steps of `Log.append` that set a batch's timestamp and write it to the active segment.
@dataclass(slots=True)
class AppendResult:
    """The offsets [first_offset, next_offset) assigned to a batch."""

    first_offset: int
    next_offset: int
    log_append_time_ms: int | None
    """The broker's time if the topic uses LogAppendTime; for a duplicate, the stored batch's max timestamp."""
    duplicate: bool = False


def apply_timestamp_type(batch: memoryview, header: BatchHeader, settings: TopicSettings, now_ms: int) -> int | None:
    """Apply the topic's timestamp type to a batch.

    For LogAppendTime, set and return the broker's time. Otherwise clear that flag if the producer set it.
    """
    if settings.message_timestamp_type == "LogAppendTime":
        set_log_append_time(batch, 0, now_ms)
        header.max_timestamp_ms = now_ms
        return now_ms
    if header.attributes & LOG_APPEND_TIME:
        clear_log_append_bit(batch, 0)
    return None


def write_batch(active: Segment, batch: memoryview) -> None:
    """Append *batch* to the segment file, and truncate a partial write. Raises DiskFull, or StorageFailed if the state
    of the file is unknown."""
    writer = active.handle.writer()
    try:
        writer.pwrite(batch, active.size_bytes)
    except (DiskFull, OSError) as error:
        try:
            writer.truncate(active.size_bytes)
        except (DiskFull, OSError) as second:
            raise StorageFailed(f"cannot truncate a partially written batch in {active.where}: {second}") from error
        if isinstance(error, DiskFull):
            raise
        raise StorageFailed(f"cannot write to {active.where}: {error}") from error
