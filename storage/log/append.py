"""The steps of `Log.append` that set a batch's timestamp and write it to the active segment."""

from dataclasses import dataclass

from tierd.base.errors import DiskFull
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch import clear_log_append_bit, set_log_append_time
from tierd.storage.format.batch_header import LOG_APPEND_TIME, BatchHeader
from tierd.storage.segment.segment import Segment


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
