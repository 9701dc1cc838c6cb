"""The broker's interfaces to its child processes, its coordinators and the write-ahead log."""

from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_changes import RevisedConfig
from tierd.protocol.codes import ErrorCode
from tierd.protocol.primitives import RequestHeader
from tierd.remote.format.views import Claim, ClaimState, RemotePartition, RemoteStatus
from tierd.remote.format.wal.tables import Cut, CutResult, LoggedEnd, OfflineEnd, PartitionUpdate, WalSection
from tierd.remote.object_keys import WalPosition
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport
from tierd.storage.log.batch_validation import RecordChecks, ValidationResult
from tierd.storage.view import ComparedSegment, LogSeed, LogSlice, PartitionView, TimestampOffset


# --- The broker's interfaces to its child processes. `tierd.daemon` supplies the implementations.
# The tierer accesses the bucket. The workers compact logs and validate large batches.
class Worker(Protocol):
    """The worker process that compacts logs. Event loop thread only."""

    async def clean(self, job: CleanJob, on_group: Callable[[CleanedGroup], bool]) -> CleanReport:
        """Run *job*, calling *on_group* for each cleaned segment in offset order until it returns False.

        Raise CorruptFile, DiskFull, WorkerGone or another TierdError.
        """

    async def close(self) -> None: ...


class BatchValidator(Protocol):
    """Validates the records of large batches off the event loop, normally in a worker process."""

    async def validate(self, batch: memoryview, checks: RecordChecks) -> ValidationResult:
        """Check the records of *batch* against *checks*. Raise WorkerGone or another TierdError."""

    async def close(self) -> None: ...


class WalTier(Protocol):
    """The tierer's writer of the write-ahead log. Event loop thread only. Any call may raise TierdError."""

    async def open(self) -> dict[PartitionId, LoggedEnd]:
        """Return where the WAL has each partition up to. Call it before the first cut, and after `needs_open`."""

    async def write(self, cut: Cut, partitions: AsyncIterable[Sequence[PartitionUpdate]]) -> CutResult:
        """Write *cut* with *partitions*, each piece of which is sent as one message."""

    async def select_uploading(self, parts: tuple[PartitionId, ...]) -> tuple[PartitionId, ...]:
        """Return the partitions that have a segment whose upload nothing holds up."""


class RemoteTier(Protocol):
    """The broker's interface to the tierer, the child process that accesses the bucket.

    Event loop thread only. Any call may raise RemoteUnavailable or CorruptFile.
    """

    @property
    def claim(self) -> Claim: ...

    @property
    def last_download_ms(self) -> int:
        """The monotonic time at which remote reads last received data from the bucket, to within a few seconds."""

    def remote_partition(self, part: PartitionId) -> RemotePartition | None:
        """Return the remote state that the tierer last pushed, or None if it is unknown."""

    async def read(self, part: PartitionId, offset: int, *, max_bytes: int, stop: int, committed: bool) -> LogSlice:
        """Read whole remote batches below *stop*, starting with the first whose last offset is at least *offset*.

        The first batch is always returned; more follow, across segments, up to *max_bytes* in total. The result is
        empty if compaction has removed the whole range, and the caller then continues at *stop*. If the call is
        cancelled, the download continues into the cache. For a sequential consumer, `following` has the cached
        results of its next reads.
        """

    async def by_time(self, part: PartitionId, timestamp_ms: int, *, start: int, stop: int) -> TimestampOffset | None:
        """Return the first remote record in [start, stop) with a timestamp of at least *timestamp_ms*."""

    async def largest_timestamp(self, part: PartitionId, *, start: int, stop: int) -> TimestampOffset | None:
        """Return the first remote record that has the largest timestamp in [start, stop)."""

    async def seed(self, part: PartitionId) -> LogSeed:
        """Return the producer snapshot and the leader epochs at the remote end offset."""

    async def compare_segments(self, view: PartitionView) -> tuple[ComparedSegment, ...]:
        """Return what the bucket lacks of each local segment of a log that is about to be reset."""

    async def record_deletion(self, part: PartitionId, offset: int) -> None:
        """Durably record that a client has deleted the records below *offset*. This does not need the bucket."""

    async def publish_head(self, part: PartitionId) -> None:
        """Wait until the partition's head (its metadata object in the bucket) has the log start offset that the last
        `partition_changed` reported."""

    async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
        """Return whether a fresh LIST shows intact copies of all offsets in [start, stop)."""

    async def check_topic_name(self, topic: str) -> str | None:
        """Explain why the object store cannot hold a topic with this name, or return None if it can."""

    async def has_conditional_writes(self) -> bool:
        """Return whether the object store enforces If-Match and If-None-Match."""

    async def upload_now(self, ends: dict[PartitionId, int]) -> dict[PartitionId, str]:
        """Upload the closed segments that start below *ends*, and return why that is not possible for a partition."""

    async def hold_copies(self, part: PartitionId) -> RemotePartition | None:
        """Suspend uploads for compaction: wait until no upload of *part* is in progress, then return its remote state.

        The caller must first report `cleaning` through `partition_changed`. No upload starts until that is cleared.
        """

    def partition_changed(self, view: PartitionView) -> None:
        """Send a partition's full state: after it opens, rolls, flushes closed segments, evicts or changes settings.

        It is not called per append, so the tierer's log end and last stable offsets may lag until the next change or
        the next one-second tick.
        """

    def topic_changed(
        self, topic: str, topic_id: Uuid, partitions: int, settings: RevisedConfig, created_ms: int
    ) -> None:
        """Report a new topic or changed settings. The tierer writes them to the topic's object in the bucket."""

    def topic_deleted(self, topic: str, topic_id: Uuid, partitions: int, deleted_ms: int) -> None:
        """Report a topic deletion that is durable locally.

        The tierer writes a tombstone to the bucket, calls `tombstone_written`, and deletes the topic's objects later.
        """

    async def retire_topic(self, topic_id: Uuid) -> None:
        """Record in the bucket that a mirrored topic is complete and will not be continued. Idempotent."""

    def topic_removed(self, topic_id: Uuid) -> None:
        """Report that a retired topic is gone from the disk. Its objects stay in the bucket."""

    def connect_wal(
        self, log_again: Callable[[Iterable[PartitionId]], None], set_barrier: Callable[[], Awaitable[int]]
    ) -> WalTier:
        """The tierer may call the two functions, which are those of `WalCutter`, once the WAL is open."""

    async def status(self) -> dict[PartitionId, RemoteStatus]: ...


def is_fenced(tier: RemoteTier | None) -> bool:
    """Return whether another instance has claimed the bucket."""
    return tier is not None and tier.claim.state is ClaimState.LOST


# --- How other parts of the broker take part in the cuts of the write-ahead log. Event loop thread only.
@dataclass(frozen=True, slots=True, kw_only=True)
class CutDemands:
    sections: Sequence[WalSection] = ()
    encode_sections: Callable[[], Sequence[WalSection]] | None = None
    """Returns further sections. It runs in a thread, after the cut."""
    needs_claim_check: bool = False
    """See `Cut.needs_claim_check`."""
    required_ends: Mapping[PartitionId, int] = field(default_factory=dict)
    """The offsets below these are never left out as a backlog."""
    incomplete: Set[PartitionId] = frozenset()
    """See `Cut.incomplete`."""
    offline: Sequence[OfflineEnd] = ()
    """See `Cut.offline`."""
    catching_up: Set[PartitionId] = frozenset()
    """The partitions of a mirror that are far behind the source. Their new batches count as a backlog."""

    def merge(self, other: CutDemands) -> CutDemands:
        """Return the demands of both, without the sections."""
        ends = {part: max(end, self.required_ends.get(part, 0)) for part, end in other.required_ends.items()}
        return CutDemands(
            needs_claim_check=self.needs_claim_check or other.needs_claim_check,
            required_ends={**self.required_ends, **ends},
            incomplete=self.incomplete | other.incomplete,
            offline=(*self.offline, *other.offline),
            catching_up=self.catching_up | other.catching_up,
        )


class CutListener:
    """One cut is in progress at a time. After a failure, the next one follows without `on_confirmed`."""

    async def prepare_cut(self) -> None:
        """Delay the next cut. A TierdError or OSError makes it fail."""

    def on_cut(self, *, is_full: bool) -> CutDemands:
        """Return what this listener demands of a cut.

        It is called in the step of the event loop that reads the log ends. See `Cut.is_full`.
        """
        return CutDemands()

    def on_confirmed(self, logged_end: Callable[[PartitionId], int], position: WalPosition | None) -> None:
        """The last cut is in the bucket, below each partition's *logged_end*. Without a change, *position* is None."""


# --- Types and broker interfaces shared by the coordinators and by the API handlers that build on them.
NO_OFFSET: Final = {"committed_offset": -1, "committed_leader_epoch": -1, "metadata": ""}

Fields = dict[str, object]
"""The fields of a response, for `wire.control.make_response`."""
Handler = Callable[[RequestHeader, Any], Awaitable[Mapping[str, object]]]
"""Takes a decoded request of any API except Produce and Fetch, and returns the fields of its response."""


class ApiError(TierdError):
    """A request was rejected. *code* is returned to the client."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class TopicLayout(NamedTuple):
    """A topic's current id and partition count."""

    topic_id: Uuid
    partitions: int


LayoutLookup = Callable[[str], TopicLayout | None]


def group_by_topic[Topic: (str, Uuid)](pairs: Iterable[tuple[Topic, int]]) -> dict[Topic, list[int]]:
    """Group (topic, partition) pairs by topic, in sorted order."""
    topics: dict[Topic, list[int]] = {}
    for topic, partition in sorted(pairs):
        topics.setdefault(topic, []).append(partition)
    return topics


# --- Maps a group id or transactional id to its partition of the internal topic, as Kafka does.
def partition_of(key: str, partitions: int) -> int:
    """Return the absolute value of Java's String.hashCode of *key*, modulo *partitions*."""
    value = 0
    raw = key.encode("utf-16-be", "surrogatepass")
    for high, low in zip(raw[::2], raw[1::2], strict=True):
        value = (31 * value + (high << 8 | low)) & 0xFFFFFFFF
    signed = value - (1 << 32) if value & 0x80000000 else value
    # Integer.MIN_VALUE has no positive counterpart; Kafka uses 0 for it.
    return (0 if signed == -(1 << 31) else abs(signed)) % partitions
