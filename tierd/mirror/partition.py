"""One partition that a mirror fetches, and what the source has reported about it."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from tierd.base.clock import Instant
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.retry import GRACE_MS
from tierd.broker.partitions.partition import Partition
from tierd.kafka_client.source_cluster import FetchedPartition, PartitionMetadata, SourcePartition, error_name
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import BatchHeader, parse_header
from tierd.tiering.interface.source_rules import DeleteHorizon, find_lowest_retention_ms, may_have_lost_tombstone

# --- Decides whether the offsets that compaction has removed from the source may have held a tombstone. No I/O.
# Offsets that are missing in a response, called *skips*, are normally harmless: a later record of the same key has
# replaced them. But compaction eventually removes tombstones too. If the mirror has stored a key's value and misses its
# tombstone, the deleted key keeps that value in the archive. That must never happen without a report.
#
# Kafka keeps a tombstone for at least `delete.retention.ms`. Let `start_ms` be a time at which the source had nothing
# that is still to be fetched. Every tombstone that is still to be fetched is younger, so none can be gone before
# `start_ms + delete.retention.ms`. Until then the *window* is open, and skips are allowed. For example, a mirror that
# was up to date at 10:00 may accept skips until 10:00 the next day if the setting is 24 hours. The window of a new log
# starts with its first fetch, because it has no older value that a tombstone could delete.
#
# While the window is closed, the log refuses a response with skips. resume_check.py then reads the topic's settings and
# renews the window. If it stays closed, the offsets are recorded as unverified (see continuity.py), and fetched anyway.
_SETTINGS_MAX_AGE_MS = 300_000
"""The window closes after this time at the latest, so that a lowered `delete.retention.ms` is noticed."""


@dataclass(slots=True)
class TombstoneWindow:
    """The state of one partition. Times are those of the wall clock."""

    created_ms: int = 0
    """When the local topic was created, which precedes its first fetch."""
    since_ms: int = 0
    """No tombstone that is still to be fetched, and is still checked, is older."""
    unverified_to: int = 0
    """The offsets that are still to be fetched below this one are in an unverified range."""
    _allowed_to: int = 0
    """Skips below this offset are allowed even while the window is closed. See `allow_skips_below`."""
    _retention_ms: int = 0
    _renewed_start_ms: int = 0
    _renew_at_ms: int = 0
    """The inputs of the last `renew`, and when they become too old."""
    _revealed_retention_ms: int | None = None
    """A fetched batch has shown that the setting may have been this low at some time since `start_ms`."""

    @property
    def start_ms(self) -> int:
        return max(self.created_ms, self.since_ms)

    def _is_open(self, now_ms: int) -> bool:
        return now_ms < self._renew_at_ms and not may_have_lost_tombstone(
            complete_ms=self._renewed_start_ms, now_ms=now_ms, lowest_retention_ms=self._retention_ms
        )

    def keeps_markers(self, offset: int, now_ms: int) -> bool:
        """Return whether the source cannot have removed a tombstone or a transaction marker from a response.

        Unlike `allows_skips`, this is not true merely because *offset* is in an unverified range.
        """
        is_no_longer_compacted = self.unverified_to <= offset < self._allowed_to
        return self._is_open(now_ms) or is_no_longer_compacted

    def allows_skips(self, offset: int, now_ms: int) -> bool:
        """Return whether a response for *offset* may lack offsets. If not, call `renew`."""
        return self._is_open(now_ms) or offset < self._allowed_to

    def check_batches(self, offset: int, now_ms: int, headers: Iterable[BatchHeader]) -> bool:
        """Like `allows_skips`, but first shorten the window if the response's *headers* reveal a lower setting."""
        horizons = [
            DeleteHorizon(header.max_timestamp_ms, header.base_timestamp_ms)
            for header in headers
            if header.delete_horizon and self.start_ms <= header.max_timestamp_ms <= now_ms
        ]
        if (lowest_ms := find_lowest_retention_ms([self._retention_ms], horizons, now_ms)) < self._retention_ms:
            self._retention_ms = self._revealed_retention_ms = lowest_ms
        return self.allows_skips(offset, now_ms)

    def advance(self, time_ms: int | None) -> None:
        """Note a time at which the source had nothing that is still to be fetched. `renew` applies it."""
        if time_ms is not None and time_ms > self.since_ms:
            self.since_ms = time_ms
            self._revealed_retention_ms = None

    def close(self, now_ms: int) -> None:
        """Close the window until the next `renew`."""
        self.renew(0, now_ms)

    def renew(self, delete_retention_ms: int, now_ms: int) -> None:
        """Set the end of the window from the lowest setting that the topic has had since `start_ms`."""
        is_clock_behind = self.start_ms > now_ms
        self._renew_at_ms = 0 if is_clock_behind else now_ms + _SETTINGS_MAX_AGE_MS  # the window's age is then unknown
        self._renewed_start_ms = self.start_ms
        self._retention_ms = delete_retention_ms
        if self._revealed_retention_ms is not None:
            self._retention_ms = min(delete_retention_ms, self._revealed_retention_ms)

    def allow_skips_below(self, stop: int, time_ms: int) -> None:
        """Stop checking the offsets below *stop*, which was the source's last stable offset at *time_ms*.

        Either they are recorded as unverified, or the log is empty and the topic is not compacted any more. The window
        for the later offsets starts at *time_ms*.
        """
        self._allowed_to = stop
        self.since_ms = time_ms
        self._revealed_retention_ms = None


# --- Decides whether a truncation may have discarded the records for which compaction has removed others. No I/O.
# Compaction removes a record only in favor of a later one with the same key, so a mirror normally accepts offsets
# without a record, called *skips*. But each replica compacts on its own, and an unclean election can discard the later
# record:
#
#     offset                  0 1 2 3
#     replica A, the leader   a - w x     has compacted the x at offset 1
#     replica B               a x w       is out of sync, and wins an unclean election
#     replica A, afterwards   a - w z     was truncated to offset 3, and follows B
#
# The x at offset 1 is now the last value of its key, and only B has it. A mirror that fetches these offsets from A
# never gets it. Nothing in A's log shows that, because a clean election and a later x would leave the same batches. The
# skip need not be next to the truncation either. All that is known is that a truncation is followed by a new leader
# epoch.
#
# So the offsets that are still to be fetched below the start of the current leader epoch are *doubtful* after an
# election that the mirror has not kept up with (`has_missed_election`), and while the leader's log ends with a skip, as
# a truncation can leave it. That alone is not reported, because the replica that serves them may have all their
# records. But the log refuses a response with a skip among them, until resume_check.py has recorded them as unverified.
#
# What the source had before the first fetch is taken as it is, unless it ends with a skip. An old compacted topic has
# skips before most of its elections.
class DoubtfulBacklog(NamedTuple):
    """The offsets [start, stop). The fields are saved in this order."""

    start: int
    stop: int
    trusted_epoch: int | None
    """The leader epoch that the election began, if there was only one. Only followers are truncated, so the leader of
    that epoch is in no doubt."""

    def find_skip(self, offset: int, headers: Iterable[BatchHeader]) -> int | None:
        """Return the first of these offsets that may lack a record in the batches that were fetched at *offset*."""
        for header in headers:
            is_complete = header.count == header.next_offset - header.base_offset
            first, stop = max(offset, self.start), header.base_offset if is_complete else header.next_offset
            if first < min(stop, self.stop):
                return first
            offset = header.next_offset
        return None


def has_missed_election(*, elections: int, complete_ms: int | None, now_ms: int) -> bool:
    """Return whether the mirror was down or behind during the *elections* since its last check.

    *complete_ms* is the last time of this run at which nothing was left to fetch. A mirror that keeps up has each
    record long before Kafka's cleaner, which needs a closed segment.
    """
    is_behind = complete_ms is None or now_ms - complete_ms >= GRACE_MS
    return elections > 1 or (elections == 1 and is_behind)


# --- The partition's state, and the errors of its source.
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


# --- The fetcher's interface to the archive, which the tierer implements.
class MirrorArchive(Protocol):
    """The methods raise TierdError."""

    async def check_cluster(self, cluster_id: str) -> bool:
        """Refuse a cluster other than the archive's. Return whether no earlier run has seen the source."""

    async def record_unverified(self, ranges: Sequence[UnverifiedOffsets]) -> None:
        """Make the ranges durable. It does not wait for the bucket."""

    async def find_recovery_point(self, part: PartitionId) -> int | None:
        """Return a time at which the source had nothing that the bucket lacks, if one is known."""

    async def find_source_id(self, topic_id: Uuid) -> Uuid | None:
        """Return the source's id of a history, if that is archived. It is NO_ID if the source had none."""

    async def find_delete_retention_ms(self, topic_id: Uuid, since_ms: int) -> int | None:
        """Return the lowest archived `delete.retention.ms` that may have applied since *since_ms*, if one is known."""
