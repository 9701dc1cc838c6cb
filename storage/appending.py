"""The file work of a log's append path, and beginning anew above the bucket's end."""

from dataclasses import dataclass

from tierd.base.errors import DiskFull
from tierd.config.topic import TopicSettings
from tierd.storage.batch import BatchHeader, clear_log_append_bit, set_log_append_time
from tierd.storage.errors import StorageFailed
from tierd.storage.header import LOG_APPEND_TIME
from tierd.storage.segment import Segment


@dataclass(slots=True)
class Appended:
    """Where a batch lies: offsets [first_offset, next_offset)."""

    first_offset: int
    next_offset: int
    log_append_time_ms: int | None
    """The broker's time where the topic uses it, and of a duplicate the stored batch's largest timestamp."""
    duplicate: bool = False


def stamp(batch: memoryview, header: BatchHeader, settings: TopicSettings, now_ms: int) -> int | None:
    """Put the broker's time in where the topic wants it, and take back a bit that is the broker's to set."""
    if settings.message_timestamp_type == "LogAppendTime":
        set_log_append_time(batch, 0, now_ms)
        header.max_timestamp_ms = now_ms
        return now_ms
    if header.attributes & LOG_APPEND_TIME:
        clear_log_append_bit(batch, 0)
    return None


def write_whole(active: Segment, batch: memoryview) -> None:
    """Write at the segment's end, or leave it as it was.

    Raises DiskFull, and StorageFailed when it is unknown what lies on the disk now.
    """
    writer = active.handle.writer()
    try:
        writer.pwrite(batch, active.size_bytes)
    except (DiskFull, OSError) as error:
        try:
            writer.truncate(active.size_bytes)
        except (DiskFull, OSError) as second:
            raise StorageFailed(f"{active.where}: a half-written batch could not be cut off: {second}") from error
        if isinstance(error, DiskFull):
            raise
        raise StorageFailed(f"{active.where}: a write failed: {error}") from error
