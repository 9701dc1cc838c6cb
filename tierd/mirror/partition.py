"""One partition that a mirror fetches, and what the source has reported about it."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from tierd.base.errors import TierdError
from tierd.base.instant import Instant
from tierd.broker.partitions.partition import Partition
from tierd.kafka_client.source_cluster import FetchedPartition, PartitionMetadata, SourcePartition, error_name
from tierd.mirror.doubtful_backlog import DoubtfulBacklog
from tierd.mirror.tombstone_window import TombstoneWindow
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import BatchHeader, parse_header
from tierd.wire.errors import ErrorCode


class NotFetchable(TierdError):
    """A partition cannot be fetched at the moment. The message says why."""


class AccessDenied(NotFetchable):
    """The Kafka user lacks a permission on the topic."""


def create_source_error(code: int) -> NotFetchable:
    if code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
        return AccessDenied("the source denies access; grant Read and Describe on the topic")
    return NotFetchable(f"the source responded with {error_name(code)}")


def may_be_routine(error: Exception) -> bool:
    """Return whether routine work on the source can cause *error*, which then gets a grace period."""
    return isinstance(error, NotFetchable) and not isinstance(error, AccessDenied)


@dataclass(slots=True, eq=False)
class MirroredPartition:
    """The source's offsets are the last that it has reported, or None before it has."""

    local: Partition
    key: SourcePartition
    metadata: PartitionMetadata
    tail: BatchHeader | None = None
    """The last fetched batch, with the source's leader epoch. It is out of date unless it ends at the log end."""
    first_offset: int | None = 0
    """Where a new log starts: the source's log start offset when archiving began, or after what was deleted from the
    topic's previous history. None until the source has reported it."""
    confirmed_epoch: int = 0
    """The leader epoch of the last check that let fetching continue, even if it recorded an unverified range."""
    confirmed_log_start: int | None = None
    """The source's log start offset at that check, or at the last fetch since."""
    tombstones: TombstoneWindow = field(default_factory=TombstoneWindow)
    doubtful: DoubtfulBacklog | None = None
    doubtful_skip: int | None = None
    """The offset in `doubtful` for which the log has refused a response since the last check."""
    log_start: int | None = None
    last_stable: int | None = None
    high_watermark: int | None = None
    empty_to: int = 0
    """Compaction has left no batch between the log end offset and this one. Fetching never skips to it."""
    complete_at: Instant | None = None
    """See `PartitionProgress.complete_through_ms`."""
    unlisted_ms: int | None = None
    """If it has appeared during this run, the wall clock time of the last listing without it."""
    empty_ms: int | None = None
    """See `PartitionProgress.empty_ms`."""
    _target: tuple[int, Instant] | None = None
    """An end offset that is not reached yet, and when the leader had it."""
    throttled_ms: int | None = None
    """The monotonic time of the last response that a quota throttled before the last session ended."""
    seen_ms: int | None = None
    """The monotonic time at which the source last answered for the partition, without the delays of its response."""
    appended_ms: int | None = None
    """The monotonic time of the last response that had records."""
    interrupted_ms: int | None = None
    """The monotonic time at which the last fetch session ended. None unless the leader had answered in it."""
    interruption_code: int = ErrorCode.NONE
    """The partition's error in the response that ended that session, if any."""
    stalls: int = 0
    """How often in a row the source has reported further offsets without returning records."""
    failures: int = 0
    """How many checks and sessions have failed since records were last appended."""
    reason: str | None = None
    """Why the partition is not being fetched."""
    is_stopped: bool = False
    has_unknown_end: bool = False
    """Whether its topic was deleted before its end was confirmed. Recording the gap makes the log look complete."""

    @property
    def current_tail(self) -> BatchHeader | None:
        """`tail`, unless it is out of date."""
        if self.tail is not None and self.tail.next_offset == self.local.log.log_end:
            return self.tail
        return None

    @property
    def position(self) -> int:
        return max(self.local.log.log_end, self.empty_to)

    @property
    def start(self) -> int:
        """The lowest offset that can be fetched."""
        return max(self.log_start or 0, 0 if self.local.log.log_end else self.first_offset or 0)

    @property
    def is_behind(self) -> bool:
        return self.last_stable is None or self.position < self.last_stable

    def unverified(self, start: int, stop: int | None, reason: UnverifiedReason) -> UnverifiedOffsets:
        return UnverifiedOffsets(self.local.name.topic, self.local.id, start, stop, reason)

    def check_skips(self, offset: int, headers: Sequence[BatchHeader], *, is_from_leader: bool) -> bool:
        """Return whether the batches for *offset* may be appended as far as `doubtful` is concerned."""
        if self.doubtful is None:
            return True
        trusted_epoch = self.doubtful.trusted_epoch
        if is_from_leader and trusted_epoch is not None and trusted_epoch == self.metadata.leader_epoch:
            return True
        self.doubtful_skip = self.doubtful.find_skip(offset, headers)
        return self.doubtful_skip is None

    def note_rewind(self) -> None:
        """Forget what was known about the end of the log, which has become shorter."""
        self.tail = None
        self.complete_at = None
        self._target = None
        self.tombstones = TombstoneWindow(self.tombstones.created_ms)

    def limit_completeness(self, instant: Instant | None) -> None:
        """Discard the progress after *instant*, which a replaced leader may have reported."""
        self._target = None
        if self.complete_at is not None:
            self.complete_at = None if instant is None else min(self.complete_at, instant)

    def note_offsets(self, fetched: FetchedPartition) -> None:
        """Offsets only rise, because a follower reports them late."""
        self.log_start = max(self.log_start or 0, fetched.log_start_offset or 0)
        self.last_stable = max(self.last_stable or 0, fetched.last_stable_offset or 0)
        self.high_watermark = max(self.high_watermark or 0, fetched.high_watermark or 0)

    def note_first_batches(self, records: memoryview, now_ms: int) -> None:
        """Decide whether a partition that was not listed is new, or was only hidden by an ACL.

        A transaction's marker shows when it was committed. Other records have only their producer's timestamp.
        """
        if self.unlisted_ms is None or parse_header(records).base_offset:
            return
        dated = (header for _, header in iter_batches(records) if header.control or not header.transactional)
        if (first := next(dated, None)) and self.unlisted_ms <= first.max_timestamp_ms <= now_ms + MAX_CLOCK_SKEW_MS:
            self.empty_ms = self.unlisted_ms

    def note_leader_end(self, end: int | None, requested_at: Instant) -> None:
        """Advance `complete_at` to *requested_at* once the log has the *end* that the leader has reported since then.

        The end that a follower reports proves nothing, because it may lag.
        """
        if end is not None and self.position >= end:
            self.complete_at, self._target = requested_at, None
            return
        self.note_position()
        if self._target is None and end is not None:
            self._target = end, requested_at

    def note_position(self) -> None:
        """Advance `complete_at` if the log has reached an end that the leader has reported earlier."""
        if self._target is not None and self.position >= self._target[0]:
            self.complete_at, self._target = self._target[1], None
