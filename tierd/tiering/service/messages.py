"""The RPC messages between the broker and the tierer. Every message is idempotent.

The broker first sends Configure, then the open request of its mode. After that, messages may come in any order.
"""

from dataclasses import dataclass

from tierd.base.ids import PartitionId, Uuid
from tierd.ipc.rpc import Notification, Request, StreamingRequest
from tierd.remote.metadata.node_reports import NodeReport
from tierd.remote.object_keys import Series
from tierd.remote.status.failures import Failure
from tierd.remote.status.views import ArchivedTopic, Claim, RemotePartition, RemoteStatus
from tierd.storage.view import AbortedTxn, FollowedPartition, LogSeed, PartitionView, TimestampOffset
from tierd.tiering.admin.why import Explanation
from tierd.tiering.catalog.refused_deletes import RefusedDelete
from tierd.tiering.core.bucket_usage import StoredRow, UsageRow
from tierd.tiering.core.upload_pause import Pause, PauseResult
from tierd.tiering.gc.sweeper import SweepResult
from tierd.tiering.integrity.gap_manager import GapRow
from tierd.tiering.model.command_results import CommandProgress, CommandResult, KeyUsage
from tierd.tiering.model.options import OpenReport, OpenRequest, TiererOptions, TopicState
from tierd.tiering.retention.preview import RetentionPreview
from tierd.tiering.watch.replicas import EndOffsets


# --- process lifecycle (all modes) -----------------------------------------------------------------------------------
@dataclass(frozen=True)
class Configure(Request[None]):
    """Take the state directory's lock, open the catalog and register the handlers of the mode."""

    options: TiererOptions


@dataclass(frozen=True)
class Reconfigure(Request[None]):
    """Apply those of *options* that can change at run time."""

    options: TiererOptions


@dataclass(frozen=True)
class Health:
    """The reply to Ping. The defaults describe a healthy tierer, or one that is not configured yet."""

    bucket_unresponsive_ms: int = 0
    """Time since the first failed bucket request, if none has succeeded since."""
    oldest_call_ms: int = 0
    """Age of the oldest bucket request in flight."""
    paused: bool = False
    """Uploads are suspended by `tierd pause`."""
    blocking_conditions: tuple[str, ...] = ()
    """Watch mode: conditions, other than bucket errors, that prevent pinning or uploading."""
    pinned_bytes: int = 0
    """Watch mode: size of the segments that Kafka has deleted and that are not uploaded yet."""
    refusal: str | None = None
    """The bucket's error message, if it is reachable but rejects every request."""
    failures: tuple[str, ...] = ()
    """A summary of the archiving failures, of bounded size."""


@dataclass(frozen=True)
class Ping(Request[Health]):
    """The heartbeat. The tierer replies regardless of other work."""


@dataclass(frozen=True)
class Stop(Request[None]):
    """Abandon uploads and close everything. The process exits when the broker then closes the socket."""


@dataclass(frozen=True)
class GetUsage(Request[tuple[UsageRow, ...]]):
    """Return the bucket request counts of this process, or those of *month* ("2026-12"; by default the current one)."""

    month: str | None = None
    since_start: bool = False


# --- remote reads (all modes) ----------------------------------------------------------------------------------------
@dataclass(frozen=True)
class ReadSpan:
    """A byte range of a cache file. *fd_index* selects one of the descriptors that accompany the reply."""

    fd_index: int
    position: int
    length: int


@dataclass(frozen=True)
class ReadResult:
    read_id: int
    spans: tuple[ReadSpan, ...]
    aborted: tuple[AbortedTxn, ...]
    stop: int | None


@dataclass(frozen=True)
class Read(Request[ReadResult]):
    """Read batches through the cache. If the call is cancelled, its download still completes into the cache."""

    part: PartitionId
    offset: int
    max_bytes: int
    stop: int
    committed: bool


@dataclass(frozen=True)
class ReleaseRead(Notification):
    """The broker has sent the data of a read to its client, so the cache may reclaim the space."""

    read_id: int


@dataclass(frozen=True)
class FindTimestamp(Request[TimestampOffset | None]):
    part: PartitionId
    timestamp_ms: int
    start: int
    stop: int


@dataclass(frozen=True)
class FindLargestTimestamp(Request[TimestampOffset | None]):
    part: PartitionId
    start: int
    stop: int


# --- uploads and admin commands (own mode and watch mode) ------------------------------------------------------------
@dataclass(frozen=True)
class GetStatus(Request[tuple[RemoteStatus, ...]]):
    """Return the upload status of each partition."""


@dataclass(frozen=True)
class Conditions:
    notes: tuple[str, ...]
    """Messages about the bucket's configuration, the disks and the upload backlog."""
    refused: tuple[RefusedDelete, ...]


@dataclass(frozen=True)
class GetConditions(Request[Conditions]):
    """`tierd status`: return the information that is not specific to a partition."""


@dataclass(frozen=True)
class GetFailures(Request[tuple[Failure, ...]]):
    """Return all current archiving failures."""


@dataclass(frozen=True)
class CheckTopicName(Request[str | None]):
    """Return the reason why the object store would reject the keys of this topic, or None."""

    topic: str


@dataclass(frozen=True)
class Copy(StreamingRequest[CommandResult, CommandProgress]):
    """`tierd copy`. For `--roll`, the broker first rolls and flushes its logs and sends their new state."""

    wait: bool = True
    timeout_ms: int | None = None


@dataclass(frozen=True)
class PlanCopy(Request[CommandResult]):
    """`tierd copy --dry-run`. With *roll*, treat the active segments, as last reported, as closed."""

    roll: bool = False


@dataclass(frozen=True)
class ListKeys(Request[tuple[KeyUsage, ...]]):
    """`tierd keys list`."""


@dataclass(frozen=True)
class RotateKeys(StreamingRequest[CommandResult, CommandProgress]):
    """`tierd keys rotate`."""

    dry: bool = False


@dataclass(frozen=True)
class SweepBucket(Request[SweepResult]):
    """`tierd sweep`. With *purge*, also delete noncurrent object versions."""

    dry: bool
    purge: bool = False


@dataclass(frozen=True)
class RecheckRange(Request[int]):
    """`tierd verify --heal`: check the segments of offsets [start, stop), and upload the corrupt ones again.

    The reply is the number of segments that will be read.
    """

    part: PartitionId
    start: int
    stop: int


@dataclass(frozen=True)
class GetGaps(Request[tuple[GapRow, ...]]):
    """`tierd gaps`."""


@dataclass(frozen=True)
class AcceptGap(Request[tuple[GapRow, ...]]):
    """Accept the loss of offsets in [start, stop), or all losses of the partition if both bounds are None."""

    topic: str
    partition: int
    start: int | None
    stop: int | None
    who: str
    why: str
    dry: bool


@dataclass(frozen=True)
class SetPause(Request[PauseResult]):
    """`tierd pause`, or `tierd resume` if *pause* is None."""

    pause: Pause | None
    dry: bool


@dataclass(frozen=True)
class RetentionPreviews:
    blocking_reason: str | None
    """The reason why evictions and deletes are suspended, if they are."""
    previews: tuple[RetentionPreview, ...]
    """Only the partitions in which a segment expires or is held back."""


@dataclass(frozen=True)
class PreviewRetention(Request[RetentionPreviews]):
    """`tierd retention --dry-run`: return what expires in the next *within_ms*, for one topic or all."""

    within_ms: int
    topic: str | None


@dataclass(frozen=True)
class Explanations:
    """A field is None if the partition has no such segment."""

    copy: Explanation | None
    """Why the next segment has not been uploaded."""
    local: Explanation | None
    """Why the oldest local segment has not been evicted."""
    remote: Explanation | None
    """Why the oldest remote segment has not been deleted."""


@dataclass(frozen=True)
class ExplainPartition(Request[Explanations]):
    """`tierd why`."""

    part: PartitionId


@dataclass(frozen=True)
class GetStored(Request[tuple[StoredRow, ...]]):
    """`tierd cost`: return how much data each topic has in the bucket."""


# --- own mode: broker to tierer --------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Open(Request[OpenReport]):
    """Claim the bucket and start uploading. Fails with StartRefused if this daemon must not write there."""

    request: OpenRequest


@dataclass(frozen=True)
class PartitionChanged(Notification):
    view: PartitionView


@dataclass(frozen=True)
class TopicChanged(Notification):
    state: TopicState


@dataclass(frozen=True)
class Evict(StreamingRequest[CommandResult, CommandProgress]):
    """`tierd evict`."""

    dry: bool = False


@dataclass(frozen=True)
class GetProducerState(Request[LogSeed]):
    """Return the producer snapshot and the leader epochs at the end of the remote log."""

    part: PartitionId


@dataclass(frozen=True)
class PublishHead(Request[None]):
    """Reply once the partition's head in the bucket matches the catalog."""

    part: PartitionId


@dataclass(frozen=True)
class HoldUploads(Request[None]):
    """Reply once no upload of the partition is running and the outcome of all earlier ones is known."""

    part: PartitionId


@dataclass(frozen=True)
class VerifyRange(Request[bool]):
    """Return whether a LIST shows complete segments for all offsets in [start, stop)."""

    part: PartitionId
    start: int
    stop: int


@dataclass(frozen=True)
class WriteBackup(Request[None]):
    """Write the next file in a series of group offset or ACL backups."""

    series: Series
    raw: bytes


@dataclass(frozen=True)
class ReadBackup(Request[bytes | None]):
    """Return the newest file in a series of backups, if there is one."""

    series: Series


# --- own mode: tierer to broker (see `LocalTier`) --------------------------------------------------------------------
@dataclass(frozen=True)
class EvictLocal(Request[int]):
    part: PartitionId
    local_start: int


@dataclass(frozen=True)
class MoveLogStart(Request[int]):
    part: PartitionId
    log_start: int


@dataclass(frozen=True)
class RemoteChanged(Notification):
    remote: RemotePartition


@dataclass(frozen=True)
class ClaimChanged(Notification):
    claim: Claim


@dataclass(frozen=True)
class TopicIsNewer(Notification):
    """The bucket has a newer configuration of this topic than the registry."""

    topic_id: Uuid
    config: dict[str, str]


@dataclass(frozen=True)
class TombstoneWritten(Notification):
    topic_id: Uuid


# --- bucket polling (archive mode and watch mode) --------------------------------------------------------------------
@dataclass(frozen=True)
class OpenArchive(Request[tuple[ArchivedTopic, ...]]):
    """Archive mode: scan the bucket, start polling it, and return all topics."""


@dataclass(frozen=True)
class TopicChanges:
    changed: tuple[ArchivedTopic, ...]
    removed: tuple[Uuid, ...]
    stale_reason: str | None
    """The reason why the topics may be out of date."""


@dataclass(frozen=True)
class PollTopics(Request[TopicChanges]):
    """A long poll for the changes to the bucket's topics since the previous reply."""


@dataclass(frozen=True)
class Fleet:
    nodes: tuple[NodeReport, ...]
    owners: dict[str, int]
    """For each partition name, the id of the Kafka broker from which it was last archived, according to its head."""


@dataclass(frozen=True)
class GetFleet(Request[Fleet]):
    """`tierd status`: return the reports that watch mode instances have written to the bucket."""


# --- watch mode: only the tierer scans Kafka's log directories and queries the cluster -------------------------------
@dataclass(frozen=True)
class OpenWatch(Request[None]):
    """Start pinning and uploading. Topics and replicas then arrive through PollTopics and PollReplicas."""


@dataclass(frozen=True)
class ReplicaChanges:
    changed: tuple[FollowedPartition, ...]
    removed: tuple[PartitionId, ...]
    complete: bool = True
    """False if more changes are queued. A new tierer reports every replica, which may take several replies."""


@dataclass(frozen=True)
class PollReplicas(Request[ReplicaChanges]):
    """A long poll for the changes to the Kafka broker's local replicas since the previous reply."""


@dataclass(frozen=True)
class SetTailedPartitions(Notification):
    """Consumers wait at the end of exactly these partitions. The tierer sends EndOffsetsChanged within about 100 ms."""

    parts: tuple[PartitionId, ...]


@dataclass(frozen=True)
class EndOffsetsChanged(Notification):
    """A compact update for replicas of which only the end offsets have changed."""

    ends: dict[PartitionId, EndOffsets]
