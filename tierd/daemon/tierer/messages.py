"""The RPC messages between the broker and the tierer, the child process that accesses the bucket.

Every message is idempotent. The broker first sends Configure, then the open request of its mode. After that, messages
may come in any order.
"""

from dataclasses import dataclass, field

from tierd.base.ids import PartitionId, Uuid
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.topic_changes import RevisedConfig
from tierd.config.validation import Protection
from tierd.ipc.rpc import Notification, Request, StreamingRequest
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.status_queries import DeletedTopic, RefusedDelete
from tierd.reader.inventory.open_notices import OpenNotices
from tierd.remote.format.failures import Failure
from tierd.remote.format.kafka_snapshots import KafkaTopicFile
from tierd.remote.format.node_reports import CoverageReport, NodeReport
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedRange
from tierd.remote.format.views import ArchivedTopic, Claim, RemotePartition, RemoteStatus, TopicOrigin
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.wrappers.metering import Latencies
from tierd.status.problems import OpenNotice, Outage, Problem
from tierd.status.recovery_point import RecoveryStatus
from tierd.status.retention import DeletedRecords
from tierd.storage.view import AbortedTxn, ComparedSegment, FollowedPartition, LogSeed, PartitionView, TimestampOffset
from tierd.tiering.context.bucket_usage import Pause, PauseResult, StoredRow, UsageRow
from tierd.tiering.erase.plan import ErasePlan, EraseResult, EraseTarget, Erasure, LocalSegments
from tierd.tiering.interface.command_results import CommandProgress, CommandResult, GapRow, KeyUsage, PinnedRange
from tierd.tiering.interface.options import (
    ContinuedLog,
    OpenReport,
    OpenRequest,
    ResumePoint,
    SourceState,
    TiererOptions,
)
from tierd.tiering.interface.repairs import Repair
from tierd.tiering.retention.preview import ChangedLog, ChangePreview, RetentionPreview
from tierd.tiering.sweep.orphans import SweepResult
from tierd.tiering.why import Explanation
from tierd.watch.model.excluded_topics import ExcludedTopic
from tierd.watch.model.replicas import EndOffsets, PinSpace


# --- process lifecycle (all modes) -----------------------------------------------------------------------------------
@dataclass(frozen=True)
class Configure(Request[None]):
    """The broker's first request to a new tierer.

    Take the state directory's lock, open the catalog and register the handlers of the mode.
    """

    options: TiererOptions


@dataclass(frozen=True)
class Reconfigure(Request[None]):
    """A request to apply those of *options* that can change at run time."""

    options: TiererOptions


@dataclass(frozen=True)
class Health:
    """The reply to Ping. The defaults describe a healthy tierer, or one that is not configured yet."""

    bucket_unresponsive_ms: int = 0
    """Time since the first failed bucket request, if none has succeeded since."""
    oldest_call_ms: int = 0
    """Age of the oldest bucket request in flight."""
    read_arrivals: int = 0
    """Grows while remote reads receive data from the bucket."""
    pause: Pause | None = None
    """Set while uploads are suspended by `tierd pause`."""
    blocking_conditions: tuple[str, ...] = ()
    """Watch mode: conditions, other than bucket errors, that prevent pinning or uploading."""
    pinned_bytes: int = 0
    """Watch mode: size of the segments that Kafka has deleted and that are not uploaded yet."""
    pin_space: tuple[PinSpace, ...] = ()
    """Watch mode: the forecast for each file system that has a log directory."""
    notices: tuple[OpenNotice, ...] = ()
    """Watch mode: the displaced records of the whole bucket that are not acknowledged."""
    recovery_problem: Problem | None = None
    """Mirror and watch mode: why the recovery point of the whole archive needs attention."""
    outage: Outage | None = None
    failures: tuple[str, ...] = ()
    """A summary of the archiving failures that `outage` does not explain, of bounded size."""
    failed_uploads: int = 0
    """Failed attempts to upload a segment, since this process started."""
    latencies: tuple[Latencies, ...] = ()
    """Of the S3 requests since this process started."""


@dataclass(frozen=True)
class Ping(Request[Health]):
    """The broker's heartbeat request. The tierer replies regardless of other work."""


@dataclass(frozen=True)
class Stop(Request[None]):
    """A request to abandon uploads and close everything. The process exits when the broker then closes the socket."""


@dataclass(frozen=True)
class GetUsage(Request[tuple[UsageRow, ...]]):
    """A request for bucket request counts: of this process, or of *month* ("2026-12"; by default the current one)."""

    month: str | None = None
    since_start: bool = False
    by_topic: bool = True
    """If False, the reply has one row for each operation, with an empty topic."""


# --- remote reads (all modes) ----------------------------------------------------------------------------------------
@dataclass(frozen=True)
class ReadSpan:
    """A byte range of a cache file. *fd_index* selects one of the descriptors that accompany the reply."""

    fd_index: int
    position: int
    length: int


@dataclass(frozen=True)
class FollowingRead:
    """The result of a sequential consumer's next read. See `LogSlice.following`."""

    spans: tuple[ReadSpan, ...]
    aborted: tuple[AbortedTxn, ...]
    stop: int | None


@dataclass(frozen=True)
class ReadResult:
    read_id: int
    spans: tuple[ReadSpan, ...]
    aborted: tuple[AbortedTxn, ...]
    stop: int | None
    following: tuple[FollowingRead, ...] = ()


@dataclass(frozen=True)
class Read(Request[ReadResult]):
    """A request to read batches through the cache. If it is cancelled, its download still completes into the cache."""

    part: PartitionId
    offset: int
    max_bytes: int
    stop: int
    committed: bool


@dataclass(frozen=True)
class ReleaseRead(Notification):
    """A notice that the broker has sent the data of a read to its client, so the cache may reclaim the space."""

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
class GetStatus(StreamingRequest[None, tuple[RemoteStatus, ...]]):
    """A request for the upload status of each partition.

    The rows arrive in small batches, because decoding thousands at once would stall the broker's clients.
    """


@dataclass(frozen=True)
class Conditions:
    notes: tuple[str, ...]
    """Messages about the bucket's configuration, the disks and the upload backlog."""
    refused: tuple[RefusedDelete, ...]
    deleted_topics: tuple[DeletedTopic, ...] = ()
    unverified: tuple[UnverifiedRange, ...] = ()
    """Those of the whole bucket that are not acknowledged."""
    deleted_records: tuple[DeletedRecords, ...] = ()


@dataclass(frozen=True)
class GetConditions(Request[Conditions]):
    """A request for the information in `tierd status` that is not specific to a partition."""


@dataclass(frozen=True)
class GetSourcePolicies(Request[dict[Uuid, SourcePolicy]]):
    """A request for the last known cleanup policies of Kafka's topics, by the id under which they are archived."""


@dataclass(frozen=True)
class GetFailures(Request[tuple[Failure, ...]]):
    """A request for all current archiving failures."""


@dataclass(frozen=True)
class GetBucketTime(Request[int | None]):
    """A request for the bucket's time. The reply is None if it has no clock of its own or has not responded yet."""


@dataclass(frozen=True)
class ProbeConditionalWrites(Request[bool]):
    """A query whether the object store enforces conditional writes."""


@dataclass(frozen=True)
class CheckTopicName(Request[str | None]):
    """A request for the reason why the object store would reject the keys of this topic. The reply may be None."""

    topic: str


@dataclass(frozen=True)
class Copy(StreamingRequest[CommandResult, CommandProgress]):
    """The request of `tierd copy`: upload all eligible segments now.

    For `--roll`, the broker first rolls and flushes its logs and sends their new state. In watch mode, the tierer
    uploads the stable part of the active segments instead.
    """

    wait: bool = True
    timeout_ms: int | None = None
    roll: bool = False


@dataclass(frozen=True)
class PlanCopy(Request[CommandResult]):
    """The request of `tierd copy --dry-run`. With *roll*, treat the active segments, as last reported, as closed."""

    roll: bool = False


@dataclass(frozen=True)
class ListKeys(Request[tuple[KeyUsage, ...]]):
    """The request of `tierd keys list`: return the encryption keys and how much data each one encrypts."""


@dataclass(frozen=True)
class RotateKeys(StreamingRequest[CommandResult, CommandProgress]):
    """The request of `tierd keys rotate`: re-encrypt the segments' data keys with the active key."""

    dry: bool = False


@dataclass(frozen=True)
class SweepBucket(StreamingRequest[SweepResult, CommandProgress]):
    """The request of `tierd sweep`: delete orphaned objects and, with *purge*, noncurrent object versions."""

    dry: bool
    purge: bool = False


@dataclass(frozen=True)
class PlanErasure(Request[ErasePlan]):
    """The first request of `tierd erase`: choose the offsets to erase. *local* is empty in watch mode."""

    target: EraseTarget
    before_ms: int | None
    local: tuple[LocalSegments, ...]


@dataclass(frozen=True)
class RecordErasure(Request[None]):
    """A request to record the erased offsets in the partition heads."""

    erasure: Erasure


@dataclass(frozen=True)
class EraseObjects(StreamingRequest[EraseResult, CommandProgress]):
    """A request to delete the objects, cached data and pins of a recorded erasure."""

    erasure: Erasure


@dataclass(frozen=True)
class RepairTopicFile(Request[None]):
    """A request of `tierd verify --heal`: rewrite the topic's file if it is corrupt."""

    topic_id: Uuid


@dataclass(frozen=True)
class RecheckRange(Request[int]):
    """The request of `tierd verify --heal`: check the segments of offsets [start, stop) and re-upload corrupt ones.

    The reply is the number of segments that will be read.
    """

    part: PartitionId
    start: int
    stop: int


@dataclass(frozen=True)
class GetGaps(Request[tuple[GapRow, ...]]):
    """The request of `tierd gaps`: list the lost offset ranges."""


@dataclass(frozen=True)
class AcceptGap(Request[tuple[GapRow, ...]]):
    """A request to accept the loss of offsets in [start, stop), or all the partition's losses if both are None."""

    topic: str
    partition: int | None
    """None for all gaps of all topics that have had this name. The result may then be empty."""
    start: int | None
    stop: int | None
    who: str
    why: str
    dry: bool


@dataclass(frozen=True)
class Acknowledge(Request[OpenNotices]):
    """A request to acknowledge the open notices of a topic. The reply lists them."""

    topic: str
    who: str
    why: str
    dry: bool


@dataclass(frozen=True)
class VouchForPins(Request[tuple[PinnedRange, ...]]):
    """A request to upload the stranded pins of a topic, in watch mode. The reply lists them."""

    topic: str
    dry: bool


@dataclass(frozen=True)
class SetPause(Request[PauseResult]):
    """A request to suspend uploads (`tierd pause`), or to resume them if *pause* is None (`tierd resume`)."""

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
    """The request of `tierd retention`: return what expires in the next *within_ms*, for one topic or all."""

    within_ms: int
    topic: str | None


@dataclass(frozen=True)
class PreviewChange(Request[tuple[ChangePreview, ...]]):
    """The request of `tierd topics alter` and `delete`: return what the change removes from each of the *logs*."""

    logs: tuple[ChangedLog, ...]
    delete_all: bool


@dataclass(frozen=True)
class Explanations:
    """The reply to ExplainPartition: why segments have not been uploaded, evicted or deleted yet.

    A field is None if the partition has no such segment.
    """

    copy: Explanation | None
    """Why the next segment has not been uploaded."""
    local: Explanation | None
    """Why the oldest local segment has not been evicted."""
    remote: Explanation | None
    """Why the oldest remote segment has not been deleted."""


@dataclass(frozen=True)
class ExplainPartition(Request[Explanations]):
    """The request of `tierd why`: explain why the partition's segments have not been uploaded, evicted or deleted."""

    part: PartitionId


@dataclass(frozen=True)
class GetStored(Request[tuple[StoredRow, ...]]):
    """The request of `tierd cost`: return how much data each topic has in the bucket."""

    by_topic: bool = True
    """If False, the reply is one row with the sums and an empty topic."""


# --- own mode: broker to tierer --------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Open(Request[OpenReport]):
    """The open request of own mode: claim the bucket and start uploading.

    Fails with StartRefused if this daemon must not write there.
    """

    request: OpenRequest


@dataclass(frozen=True)
class PartitionChanged(Notification):
    view: PartitionView


@dataclass(frozen=True)
class TopicChanged(Notification):
    state: TopicState


@dataclass(frozen=True)
class Evict(StreamingRequest[CommandResult, CommandProgress]):
    """The request of `tierd evict`: delete the local segments that have an intact copy in the bucket."""

    dry: bool = False


@dataclass(frozen=True)
class GetProducerState(Request[LogSeed]):
    """A request for the producer snapshot and the leader epochs at the end of the remote log."""

    part: PartitionId


@dataclass(frozen=True)
class CompareSegments(Request[tuple[ComparedSegment, ...]]):
    """A request for what the bucket lacks of each local segment of a log that is about to be reset."""

    view: PartitionView


@dataclass(frozen=True)
class RecordDeletion(Request[None]):
    """A request to record in the catalog that a client has deleted the records below *offset*."""

    part: PartitionId
    offset: int


@dataclass(frozen=True)
class PublishHead(Request[None]):
    """A request to write the partition's head (its metadata object). The reply comes once it matches the catalog."""

    part: PartitionId


@dataclass(frozen=True)
class UploadNow(Request[dict[PartitionId, str]]):
    """A request to upload the closed segments that start below *ends*. The reply says why any are not uploaded."""

    ends: dict[PartitionId, int]


@dataclass(frozen=True)
class HoldUploads(Request[None]):
    """A request that returns once the partition has no running upload and the outcome of earlier ones is known."""

    part: PartitionId


@dataclass(frozen=True)
class VerifyRange(Request[bool]):
    """A request to check whether a LIST shows complete segments for all offsets in [start, stop)."""

    part: PartitionId
    start: int
    stop: int


@dataclass(frozen=True)
class WriteBackup(Request[None]):
    """A request to write the next file in a series of group offset or ACL backups."""

    series: Series
    raw: bytes


@dataclass(frozen=True)
class WriteCoverage(Request[None]):
    report: CoverageReport


@dataclass(frozen=True)
class FlushMetadata(Request[None]):
    """A request to write the pending topic files and heads now."""


@dataclass(frozen=True)
class BindSourceCluster(Request[bool]):
    """A mirror's request to record its source cluster in the bucket. It fails if the bucket has another one.

    The reply tells whether this process found the bucket without one.
    """

    cluster_id: str


@dataclass(frozen=True)
class ReadBackup(Request[bytes | None]):
    """A request for the newest file in a series of group offset or ACL backups, if there is one."""

    series: Series


@dataclass(frozen=True)
class ReadKafkaSnapshot(Request[bytes | None]):
    """A request for the newest readable file of the group offsets or topic settings that were archived from Kafka."""

    series: KafkaSeries


@dataclass(frozen=True)
class ReadProtection(Request[Protection]):
    """A request for what the bucket records of the logins and ACLs of its source. See `read_protection`."""

    includes_owner: bool
    must_decide: bool = False


@dataclass(frozen=True)
class ChooseResumePoint(Request[ResumePoint]):
    """A request for the offsets at which Kafka's groups skip no input whose output is missing from *logs*."""

    logs: tuple[ContinuedLog, ...]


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
class RollSegments(Request[None]):
    parts: tuple[PartitionId, ...]


@dataclass(frozen=True)
class RemoteChanged(Notification):
    remote: RemotePartition


@dataclass(frozen=True)
class ClaimChanged(Notification):
    claim: Claim


@dataclass(frozen=True)
class TopicIsNewer(Notification):
    """A notice to the broker that the bucket has a newer configuration of this topic than the registry."""

    topic_id: Uuid
    settings: RevisedConfig
    origin: TopicOrigin | None = None


@dataclass(frozen=True)
class RepairsApplied(Notification):
    """A notice to the broker of what was repaired when a pending claim succeeded."""

    repairs: tuple[Repair, ...]


@dataclass(frozen=True)
class TombstoneWritten(Notification):
    topic_id: Uuid


# --- mirror mode, in addition to own mode's --------------------------------------------------------------------------
@dataclass(frozen=True)
class ReportSource(Request[None]):
    """The fetcher's progress. With *writes_report*, the reply follows an attempt to write the node report."""

    state: SourceState
    writes_report: bool = False


@dataclass(frozen=True)
class BeginCopy(Request[None]):
    """A request to prepare the cut of a recovery, before `tierd copy --wait --roll` fetches from the source."""

    timeout_ms: int | None


@dataclass(frozen=True)
class ArchiveSourceMetadata(Request[CommandResult]):
    """A request to archive the source's groups and settings now, and add any problem to the *result* of a copy."""

    result: CommandResult
    timeout_ms: int | None
    required: bool


@dataclass(frozen=True)
class RecordUnverified(Request[None]):
    """A request to record unverified ranges. The reply follows once they are in the catalog."""

    ranges: tuple[UnverifiedOffsets, ...]


@dataclass(frozen=True)
class StoreFindings(Request[bool]):
    """A request to write to the bucket what the startup has found. The reply is whether no range is pending."""


@dataclass(frozen=True)
class GetUnverified(Request[tuple[UnverifiedRange, ...]]):
    """A request for all unverified ranges, including the acknowledged ones."""


@dataclass(frozen=True)
class GetRecoveryPoint(Request[int | None]):
    part: PartitionId


@dataclass(frozen=True)
class GetDeleteRetention(Request[int | None]):
    """A request for the lowest archived `delete.retention.ms` of a topic since a time."""

    topic_id: Uuid
    since_ms: int


@dataclass(frozen=True)
class GetUploadTotals(Request[tuple[int, int]]):
    """A request for the number and the stored size of the segments that this tierer has uploaded."""


@dataclass(frozen=True)
class GetSourceTopicId(Request[Uuid | None]):
    """A request for the source's id of a mirrored topic in the topics snapshot. It is NO_ID if the source had none."""

    topic_id: Uuid


@dataclass(frozen=True)
class RetireTopic(Request[None]):
    """A request to record that a completely uploaded topic stays in the bucket without a local topic."""

    topic_id: Uuid


@dataclass(frozen=True)
class TopicRemoved(Notification):
    """A notice that the local logs of a retired topic are gone."""

    topic_id: Uuid


# --- bucket polling (archive mode and watch mode) --------------------------------------------------------------------
@dataclass(frozen=True)
class OpenArchive(Request[tuple[ArchivedTopic, ...]]):
    """The open request of archive mode: scan the bucket, start polling it, and return all topics."""


@dataclass(frozen=True)
class TopicChanges:
    changed: tuple[ArchivedTopic, ...]
    removed: tuple[Uuid, ...]
    stale_reason: str | None
    """The reason why the topics may be out of date."""
    complete: bool = False
    """Whether the bucket has been scanned, and the replies so far have had all of its topics."""
    awaits_bucket: bool = False
    """Whether the bucket's unavailability is the cause of `stale_reason`."""


@dataclass(frozen=True)
class PollTopics(Request[TopicChanges]):
    """A long poll for the changes to the bucket's topics since the previous reply."""


@dataclass(frozen=True)
class Fleet:
    nodes: tuple[NodeReport, ...]
    owners: dict[str, int]
    """For each partition name, the id of the Kafka broker from which it was last archived, according to its head."""
    unreadable: dict[int, str] = field(default_factory=dict)
    """The error for each node whose report cannot be parsed."""


@dataclass(frozen=True)
class GetFleet(Request[Fleet]):
    """A request for the reports that watch mode instances have written to the bucket, for `tierd status`."""


@dataclass(frozen=True)
class GetRecoveryStatus(Request[RecoveryStatus]):
    """A request for the recovery point of the whole archive. A mirror also handles it."""

    max_age_ms: int
    """The bucket is read again if the last read is this old."""
    wait_ms: int
    """Once a read has taken this long, the previous result is returned."""


@dataclass(frozen=True)
class GetKafkaTopic(Request[KafkaTopicFile | None]):
    """A request for the newest snapshot of Kafka's topic settings, reduced to one topic unless that is None."""

    topic_id: Uuid | None


# --- watch mode: only the tierer scans Kafka's log directories and queries the cluster -------------------------------
@dataclass(frozen=True)
class OpenWatch(Request[None]):
    """The open request of watch mode: start pinning and uploading Kafka's segments.

    Topics and replicas then arrive through PollTopics and PollReplicas.
    """


@dataclass(frozen=True)
class GetOwnReport(Request[Fleet]):
    """A request for this instance's current node report and partitions. It does not access the bucket."""


@dataclass(frozen=True)
class GetExcludedTopics(Request[tuple[ExcludedTopic, ...]]):
    """A request for the cluster's topics that are not archived by design or by configuration."""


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
    """A message that lists all partitions at whose end consumers are waiting.

    When their end offsets change, the tierer sends EndOffsetsChanged within about 100 ms.
    """

    parts: tuple[PartitionId, ...]


@dataclass(frozen=True)
class EndOffsetsChanged(Notification):
    """A compact update for replicas of which only the end offsets have changed."""

    ends: dict[PartitionId, EndOffsets]
