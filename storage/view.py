"""The value types that storage exposes to other packages: segment and partition views, and read results."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.topic_settings import TopicSettings


def age_anchor_ms(largest_timestamp_ms: int | None, append_ms: int) -> int:
    """Return the time from which a segment's age counts. The append time caps timestamps in the future."""
    return append_ms if largest_timestamp_ms is None else min(largest_timestamp_ms, append_ms)


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentView:
    """A closed segment, local or remote, with offsets [base, next_base)."""

    base: int
    next_base: int
    size_bytes: int
    largest_timestamp_ms: int | None
    """Largest record timestamp; None when the segment holds no batch or none has a timestamp."""
    append_ms: int
    """The wall clock time of the last append; for a local segment, the mtime of the `.log`."""
    first_append_ms: int | None = field(default=None, compare=False)
    """The time of the first append, if the segment was active during this run."""

    @property
    def age_anchor_ms(self) -> int:
        return age_anchor_ms(self.largest_timestamp_ms, self.append_ms)


class AcceptedGap(NamedTuple):
    """Lost offsets [start, stop) that an operator has accepted. The fields are stored in this order."""

    start: int
    stop: int
    who: str
    why: str
    accepted_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionView:
    """The partition state for planning uploads and retention. It is complete, so resending it is idempotent."""

    name: TopicPartition
    id: PartitionId
    directory: Path
    settings: TopicSettings
    log_start: int
    local_start: int
    log_end: int
    last_stable: int
    recovery_point: int
    leader_epoch: int
    closed: tuple[SegmentView, ...]
    active_base: int
    active_bytes: int
    active_append_ms: int | None
    """The wall clock time of the first append to the active segment; None while it is empty."""
    pinned_by: str | None = None
    """A description of the open transaction that holds back the last stable offset, or None."""
    cleaned_to: int | None = None
    """The offset below which the log has been compacted; None before the first compaction."""
    erased_keys_to: int = 0
    """`tierd erase --key` may have removed records below this offset."""
    cleaning: bool = False
    """Whether compaction may replace closed segments. No upload may start while this is set."""
    lost: tuple[tuple[int, int], ...] = ()
    """Offsets [start, stop) that the log is known to have lost and that the bucket did not have either."""
    unresolved: tuple[tuple[int, int], ...] = ()
    """Offsets that the log has lost, and that the bucket or a mirror's source may still supply."""
    undecided: tuple[tuple[int, int], ...] = ()
    """See `RecordedGaps.undecided`."""
    accepted: tuple[AcceptedGap, ...] = ()
    """See `Log.accepted_gaps`."""
    txn_index_crcs: tuple[tuple[int, int], ...] = ()
    """The base offset and the CRC-32 that the `.txnindex` had when it was flushed, for the segments that have one."""
    reserved_end: int = 0
    """If above `log_end`, the log has lost its end, and the next append gets this offset."""
    confirmed_stable: int | None = None
    """With `tierd.acks.durability=bucket`, the last stable offset that consumers see."""
    uncut_start: int | None = None
    """See `Log.uncut_start`."""
    is_external: bool = False
    """Whether a Kafka broker writes the log. Uploads can then start and end inside its segments."""
    unarchived_since_ms: int | None = None
    """In watch mode, when the oldest record that is not in the bucket was appended; None if there is none."""
    is_start_known: bool = True
    """If not, the checkpoint of `log_start` is lost, and the bucket has yet to supply it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowedPartition:
    """The complete readable state of a local replica that a Kafka broker writes. Its closed segments have Kafka's file
    names and may be in any or several of `directories`."""

    name: TopicPartition
    id: PartitionId
    topic_partitions: int
    """The partition count of the topic."""
    directories: tuple[Path, ...]
    """Kafka's partition directory, then tierd's directories of hard links (pins), which keep segments that Kafka
    deletes."""
    start: int
    """The base offset of the first segment from which the local log is contiguous."""
    active_base: int
    """The base offset of the segment that is still growing. An increase means that Kafka has rolled."""
    high_watermark: int
    """As reported by the leader. It advances only while this replica is in sync, because otherwise its files may
    contain records that the leader has truncated."""
    last_stable: int
    leader_epoch: int
    directory_identity: str | None = None
    """Set if tierd assigned the topic id. Kafka's directory is then recognized by this, not by `partition.metadata`."""
    log_start: int = 0
    """Kafka had deleted the records below this offset when tierd first saw the partition."""
    may_be_compacted: bool = False


class FileSpan(NamedTuple):
    """Bytes [position, position + length) of an open file. It is a tuple because every fetch creates one."""

    fd: int
    position: int
    length: int


@dataclass(frozen=True, slots=True)
class AbortedTxn:
    producer_id: int
    first_offset: int


@dataclass(frozen=True, slots=True)
class TimestampOffset:
    offset: int
    timestamp_ms: int
    leader_epoch: int | None


@dataclass(frozen=True, slots=True)
class LogSeed:
    """The producer snapshot and leader epoch checkpoint with which a log resumes at the remote end offset."""

    snapshot: bytes
    leader_epochs: bytes
    needs_thaw: bool = False
    """Whether `snapshot` is empty only because the stored one is in an archive storage class."""
    recent_headers: tuple[bytes, ...] = ()
    """The headers of each producer's last batches, oldest first, if they were read."""


@dataclass(frozen=True, slots=True)
class ComparedSegment:
    """What the bucket lacks of the local segment at `base`, which had `size_bytes` at the comparison."""

    base: int
    size_bytes: int
    lacking_bytes: tuple[int, int] | None = None
    """The file positions [start, stop) that contain all such batches. None if the bucket lacks nothing."""
    lacking_offset: int = 0
    """The offset of the first one."""


@dataclass(slots=True)
class LogSlice:
    """Complete batches in one or more files, ready to send. Call `release` exactly once after sending."""

    spans: tuple[FileSpan, ...]
    length: int
    aborted: tuple[AbortedTxn, ...]
    """Aborted transactions for read_committed; empty otherwise."""
    stop: int | None = None
    """The offset after the last batch. Remote reads set it; local reads need not."""
    on_release: Callable[[], None] | None = field(default=None, repr=False)
    following: tuple[LogSlice, ...] = ()
    """A remote read may add the responses to the next fetches. They are valid until this slice is released."""

    def release(self) -> None:
        if self.on_release is not None:
            done, self.on_release = self.on_release, None
            done()


EMPTY_SLICE = LogSlice((), 0, ())
