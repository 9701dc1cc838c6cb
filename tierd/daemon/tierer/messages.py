"""The RPC messages between the broker and the tierer, the child process that accesses the bucket.

Every message is idempotent. The broker first sends `configure`, then the open request of its mode. After that, messages
may come in any order.
"""

from dataclasses import dataclass, field

from tierd.base.ids import PartitionId, Uuid
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.topic_changes import RevisedConfig
from tierd.config.validation import Protection
from tierd.ipc.rpc import Notice, Procedure, with_progress
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.status_queries import DeletedTopic, RefusedDelete
from tierd.reader.inventory.open_notices import OpenNotices
from tierd.remote.format.failures import Failure
from tierd.remote.format.kafka_snapshots import KafkaTopicFile
from tierd.remote.format.key_erasures import KeyErasure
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
from tierd.tiering.erase.plan import ErasePlan, EraseResult, EraseTarget, Erasure, KeyEraseResult, LocalSegments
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
from tierd.tiering.rewrite.report import CompactResult
from tierd.tiering.rewrite.rewriter import RewriteResult
from tierd.tiering.sweep.orphans import SweepResult
from tierd.tiering.why import Explanation
from tierd.watch.model.excluded_topics import ExcludedTopic
from tierd.watch.model.replicas import EndOffsets, PinSpace


# --- process lifecycle (all modes) -----------------------------------------------------------------------------------
@Procedure
def configure(options: TiererOptions, /) -> None:
    """The broker's first request to a new tierer.

    Take the state directory's lock, open the catalog and register the handlers of the mode.
    """


@Procedure
def reconfigure(options: TiererOptions, /) -> None:
    """Apply those of *options* that can change at run time."""


@dataclass(frozen=True)
class Health:
    """The reply to `ping`. The defaults describe a healthy tierer, or one that is not configured yet."""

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


@Procedure
def ping() -> Health:
    """The broker's heartbeat request. The tierer replies regardless of other work."""


@Procedure
def stop() -> None:
    """Abandon uploads and close everything. The process exits when the broker then closes the socket."""


@Procedure
def get_usage(month: str | None, /, *, since_start: bool, by_topic: bool) -> tuple[UsageRow, ...]:
    """Return bucket request counts: of this process, or of *month* ("2026-12"; by default the current one).

    Without *by_topic*, the reply has one row for each operation, with an empty topic.
    """


# --- remote reads (all modes) ----------------------------------------------------------------------------------------
@dataclass(frozen=True)
class ReadSpan:
    """A byte range of a cache file. *fd_index* selects one of the descriptors that accompany the reply."""

    fd_index: int
    position: int
    length: int


@dataclass(frozen=True)
class ReadSlice:
    """A `LogSlice` in transit."""

    spans: tuple[ReadSpan, ...]
    aborted: tuple[AbortedTxn, ...]
    stop: int | None


@dataclass(frozen=True)
class ReadResult:
    read_id: int
    slices: tuple[ReadSlice, ...]
    """The requested one, and then those of a sequential consumer's next reads. See `LogSlice.following`."""


@Procedure
def read(part: PartitionId, offset: int, /, *, max_bytes: int, stop: int, committed: bool) -> ReadResult:
    """Read batches through the cache. If it is cancelled, its download still completes into the cache."""


@Notice
def release_read(read_id: int, /) -> None:
    """A notice that the broker has sent the data of a read to its client, so the cache may reclaim the space."""


@Procedure
def find_timestamp(part: PartitionId, timestamp_ms: int, /, *, start: int, stop: int) -> TimestampOffset | None: ...


@Procedure
def find_largest_timestamp(part: PartitionId, /, *, start: int, stop: int) -> TimestampOffset | None: ...


# --- uploads and admin commands (own mode and watch mode) ------------------------------------------------------------
@with_progress(tuple[RemoteStatus, ...])
def get_status() -> None:
    """Return the upload status of each partition.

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


@Procedure
def get_conditions() -> Conditions:
    """Return the information in `tierd status` that is not specific to a partition."""


@Procedure
def get_source_policies() -> dict[Uuid, SourcePolicy]:
    """Return the last known cleanup policies of Kafka's topics, by the id under which they are archived."""


@Procedure
def get_failures() -> tuple[Failure, ...]:
    """Return all current archiving failures."""


@Procedure
def get_bucket_time() -> int | None:
    """Return the bucket's time. The reply is None if it has no clock of its own or has not responded yet."""


@Procedure
def probe_conditional_writes() -> bool:
    """A query whether the object store enforces conditional writes."""


@Procedure
def check_topic_name(topic: str, /) -> str | None:
    """Return the reason why the object store would reject the keys of this topic. The reply may be None."""


@with_progress(CommandProgress)
def copy(*, wait: bool, timeout_ms: int | None, roll: bool) -> CommandResult:
    """For `tierd copy`: upload all eligible segments now.

    For `--roll`, the broker first rolls and flushes its logs and sends their new state. In watch mode, the tierer
    uploads the stable part of the active segments instead.
    """


@Procedure
def plan_copy(*, roll: bool) -> CommandResult:
    """The request of `tierd copy --dry-run`. With *roll*, treat the active segments, as last reported, as closed."""


@Procedure
def upload_before_stop(*, timeout_ms: int) -> str | None:
    """In watch mode, upload all stable records and the group offsets. Return why that has failed, or None."""


@Procedure
def list_keys() -> tuple[KeyUsage, ...]:
    """For `tierd keys list`: return the encryption keys and how much data each one encrypts."""


@with_progress(CommandProgress)
def rotate_keys(*, dry: bool) -> CommandResult:
    """For `tierd keys rotate`: re-encrypt the segments' data keys with the active key."""


@with_progress(CommandProgress)
def compact(topic: str | None, /, *, dry: bool) -> CompactResult:
    """For `tierd compact`: compact and merge the archived segments of one topic, or of all."""


@Procedure
def explain_rewrites(part: PartitionId, /) -> RewriteResult | None:
    """For `tierd why`: return which of the partition's segments are not compacted or merged."""


@with_progress(CommandProgress)
def sweep_bucket(*, dry: bool, purge: bool) -> SweepResult:
    """For `tierd sweep`: delete orphaned objects and, with *purge*, noncurrent object versions."""


@Procedure
def plan_erasure(target: EraseTarget, before_ms: int | None, local: tuple[LocalSegments, ...], /) -> ErasePlan:
    """The first request of `tierd erase`: choose the offsets to erase. *local* is empty in watch mode."""


@Procedure
def record_erasure(erasure: Erasure, /) -> None:
    """Record the erased offsets in the partition heads."""


@with_progress(CommandProgress)
def erase_objects(erasure: Erasure, /) -> EraseResult:
    """Delete the objects, cached data and pins of a recorded erasure."""


@Procedure
def read_key_erasures() -> tuple[KeyErasure, ...]:
    """Return the bucket's records of `tierd erase --key`."""


@Procedure
def record_key_erasure(erasure: KeyErasure, /) -> None:
    """Store the record in the bucket."""


@with_progress(CommandProgress)
def erase_keys(erasure: KeyErasure, plain_keys: tuple[bytes, ...], /) -> KeyEraseResult:
    """Remove the records of a recorded erasure from the bucket. The local logs must have none of them."""


@with_progress(int)
def erase_keys_in_cluster(
    target: EraseTarget, plan: ErasePlan, keys: tuple[bytes, ...], /, *, dry: bool
) -> KeyEraseResult:
    """In watch mode, record an erasure of keys, and wait for the partitions' leaders.

    The progress is the number of partitions without a result.
    """


@Procedure
def repair_topic_file(topic_id: Uuid, /) -> None:
    """A request of `tierd verify --heal`: rewrite the topic's file if it is corrupt."""


@Procedure
def recheck_range(part: PartitionId, start: int, stop: int, /) -> int:
    """For `tierd verify --heal`: check the segments of offsets [start, stop) and re-upload corrupt ones.

    The reply is the number of segments that will be read.
    """


@Procedure
def get_gaps() -> tuple[GapRow, ...]:
    """For `tierd gaps`: list the lost offset ranges."""


@Procedure
def accept_gap(
    topic: str, partition: int | None, start: int | None, stop: int | None, /, *, who: str, why: str, dry: bool
) -> tuple[GapRow, ...]:
    """Accept the loss of offsets in [start, stop), or all the partition's losses if both are None.

    *partition* is None for all gaps of all topics that have had this name. The result may then be empty.
    """


@Procedure
def acknowledge(topic: str, /, *, who: str, why: str, dry: bool) -> OpenNotices:
    """Acknowledge the open notices of a topic. The reply lists them."""


@Procedure
def vouch_for_pins(topic: str, /, *, dry: bool) -> tuple[PinnedRange, ...]:
    """Upload the stranded pins of a topic, in watch mode. The reply lists them."""


@Procedure
def set_pause(pause: Pause | None, /, *, dry: bool) -> PauseResult:
    """Suspend uploads (`tierd pause`), or to resume them if *pause* is None (`tierd resume`)."""


@dataclass(frozen=True)
class RetentionPreviews:
    blocking_reason: str | None
    """The reason why evictions and deletes are suspended, if they are."""
    previews: tuple[RetentionPreview, ...]
    """Only the partitions in which a segment expires or is held back."""


@Procedure
def preview_retention(within_ms: int, topic: str | None, /) -> RetentionPreviews:
    """For `tierd retention`: return what expires in the next *within_ms*, for one topic or all."""


@Procedure
def preview_change(logs: tuple[ChangedLog, ...], /, *, delete_all: bool) -> tuple[ChangePreview, ...]:
    """For `tierd topics alter` and `delete`: return what the change removes from each of the *logs*."""


Explanations = tuple[Explanation | None, Explanation | None, Explanation | None]
"""Why the next segment has not been uploaded, the oldest local one evicted, and the oldest remote one deleted.

An element is None if the partition has no such segment.
"""


@Procedure
def explain_partition(part: PartitionId, /) -> Explanations:
    """For `tierd why`: explain why the partition's segments have not been uploaded, evicted or deleted."""


@Procedure
def get_stored(*, by_topic: bool) -> tuple[StoredRow, ...]:
    """For `tierd cost`: return how much data each topic has in the bucket.

    Without *by_topic*, the reply is one row with the sums and an empty topic.
    """


# --- own mode: broker to tierer --------------------------------------------------------------------------------------
@Procedure
def open_bucket(request: OpenRequest, /) -> OpenReport:
    """The open request of own mode: claim the bucket and start uploading.

    Fails with StartRefused if this daemon must not write there.
    """


@Notice
def partition_changed(view: PartitionView, /) -> None: ...


@Notice
def topic_changed(state: TopicState, /) -> None: ...


@with_progress(CommandProgress)
def evict(*, dry: bool) -> CommandResult:
    """For `tierd evict`: delete the local segments that have an intact copy in the bucket."""


@Procedure
def get_producer_state(part: PartitionId, /) -> LogSeed:
    """Return the producer snapshot and the leader epochs at the end of the remote log."""


@Procedure
def compare_segments(view: PartitionView, /) -> tuple[ComparedSegment, ...]:
    """Return what the bucket lacks of each local segment of a log that is about to be reset."""


@Procedure
def record_deletion(part: PartitionId, offset: int, /) -> None:
    """Record in the catalog that a client has deleted the records below *offset*."""


@Procedure
def publish_head(part: PartitionId, /) -> None:
    """Write the partition's head (its metadata object). The reply comes once it matches the catalog."""


@Procedure
def upload_now(ends: dict[PartitionId, int], /) -> dict[PartitionId, str]:
    """Upload the closed segments that start below *ends*. The reply says why any are not uploaded."""


@Procedure
def hold_uploads(part: PartitionId, /) -> None:
    """A request that returns once the partition has no running upload and the outcome of earlier ones is known."""


@Procedure
def verify_range(part: PartitionId, start: int, stop: int, /) -> bool:
    """Check whether a LIST shows complete segments for all offsets in [start, stop)."""


@Procedure
def write_backup(series: Series, raw: bytes, /) -> None:
    """Write the next file in a series of group offset or ACL backups."""


@Procedure
def write_coverage(report: CoverageReport, /) -> None: ...


@Procedure
def flush_metadata() -> None:
    """Write the pending topic files and heads now."""


@Procedure
def bind_source_cluster(cluster_id: str, /) -> bool:
    """A mirror's request to record its source cluster in the bucket. It fails if the bucket has another one.

    The reply tells whether this process found the bucket without one.
    """


@Procedure
def read_backup(series: Series, /) -> bytes | None:
    """Return the newest file in a series of group offset or ACL backups, if there is one."""


@Procedure
def read_kafka_snapshot(series: KafkaSeries, /) -> bytes | None:
    """Return the newest readable file of the group offsets or topic settings that were archived from Kafka."""


@Procedure
def read_protection(*, includes_owner: bool, must_decide: bool) -> Protection:
    """Return what the bucket records of the logins and ACLs of its source. See `kafka_series.read_protection`."""


@Procedure
def choose_resume_point(logs: tuple[ContinuedLog, ...], /) -> ResumePoint:
    """Return the offsets at which Kafka's groups skip no input whose output is missing from *logs*."""


# --- own mode: tierer to broker (see `LocalTier`) --------------------------------------------------------------------
@Procedure
def evict_local(part: PartitionId, local_start: int, /) -> int: ...


@Procedure
def move_log_start(part: PartitionId, log_start: int, /) -> int: ...


@Procedure
def roll_segments(parts: tuple[PartitionId, ...], /) -> None: ...


@Notice
def remote_changed(remote: RemotePartition, /) -> None: ...


@Notice
def claim_changed(claim: Claim, /) -> None: ...


@Notice
def topic_is_newer(topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None, /) -> None:
    """A notice to the broker that the bucket has a newer configuration of this topic than the registry."""


@Notice
def repairs_applied(repairs: tuple[Repair, ...], /) -> None:
    """A notice to the broker of what was repaired when a pending claim succeeded."""


@Notice
def tombstone_written(topic_id: Uuid, /) -> None: ...


# --- mirror mode, in addition to own mode's --------------------------------------------------------------------------
@Procedure
def report_source(state: SourceState, /, *, writes_report: bool) -> None:
    """The fetcher's progress. With *writes_report*, the reply follows an attempt to write the node report."""


@Procedure
def begin_copy(timeout_ms: int | None, /) -> None:
    """Prepare the cut of a recovery, before `tierd copy --wait --roll` fetches from the source."""


@Procedure
def archive_source_metadata(result: CommandResult, timeout_ms: int | None, /, *, required: bool) -> CommandResult:
    """Archive the source's groups and settings now, and add any problem to the *result* of a copy."""


@Procedure
def record_unverified(ranges: tuple[UnverifiedOffsets, ...], /) -> None:
    """Record unverified ranges. The reply follows once they are in the catalog."""


@Procedure
def store_findings() -> bool:
    """Write to the bucket what the startup has found. The reply is whether no range is pending."""


@Procedure
def get_unverified() -> tuple[UnverifiedRange, ...]:
    """Return all unverified ranges, including the acknowledged ones."""


@Procedure
def get_recovery_point(part: PartitionId, /) -> int | None: ...


@Procedure
def get_delete_retention(topic_id: Uuid, since_ms: int, /) -> int | None:
    """Return the lowest archived `delete.retention.ms` of a topic since a time."""


@Procedure
def get_upload_totals() -> tuple[int, int]:
    """Return the number and the stored size of the segments that this tierer has uploaded."""


@Procedure
def get_source_topic_id(topic_id: Uuid, /) -> Uuid | None:
    """Return the source's id of a mirrored topic in the topics snapshot. It is NO_ID if the source had none."""


@Procedure
def retire_topic(topic_id: Uuid, /) -> None:
    """Record that a completely uploaded topic stays in the bucket without a local topic."""


@Notice
def topic_removed(topic_id: Uuid, /) -> None:
    """A notice that the local logs of a retired topic are gone."""


# --- bucket polling (archive mode and watch mode) --------------------------------------------------------------------
@Procedure
def open_archive() -> tuple[ArchivedTopic, ...]:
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


@Procedure
def poll_topics() -> TopicChanges:
    """A long poll for the changes to the bucket's topics since the previous reply."""


@dataclass(frozen=True)
class Fleet:
    nodes: tuple[NodeReport, ...]
    owners: dict[str, int]
    """For each partition name, the id of the Kafka broker from which it was last archived, according to its head."""
    unreadable: dict[int, str] = field(default_factory=dict)
    """The error for each node whose report cannot be parsed."""


@Procedure
def get_fleet() -> Fleet:
    """Return the reports that watch mode instances have written to the bucket, for `tierd status`."""


@Procedure
def get_recovery_status(max_age_ms: int, wait_ms: int, /) -> RecoveryStatus:
    """Return the recovery point of the whole archive. A mirror also handles it.

    The bucket is read again if the last read is *max_age_ms* old. Once a read has taken *wait_ms*, the previous result
    is returned.
    """


@Procedure
def get_kafka_topic(topic_id: Uuid | None, /) -> KafkaTopicFile | None:
    """Return the newest snapshot of Kafka's topic settings, reduced to one topic unless that is None."""


# --- watch mode: only the tierer scans Kafka's log directories and queries the cluster -------------------------------
@Procedure
def open_watch() -> None:
    """The open request of watch mode: start pinning and uploading Kafka's segments.

    Topics and replicas then arrive through poll_topics and poll_replicas.
    """


@Procedure
def get_own_report() -> Fleet:
    """Return this instance's current node report and partitions. It does not access the bucket."""


@Procedure
def get_excluded_topics() -> tuple[ExcludedTopic, ...]:
    """Return the cluster's topics that are not archived by design or by configuration."""


@dataclass(frozen=True)
class ReplicaChanges:
    changed: tuple[FollowedPartition, ...]
    removed: tuple[PartitionId, ...]
    complete: bool = True
    """False if more changes are queued. A new tierer reports every replica, which may take several replies."""


@Procedure
def poll_replicas() -> ReplicaChanges:
    """A long poll for the changes to the Kafka broker's local replicas since the previous reply."""


@Notice
def set_tailed_partitions(parts: tuple[PartitionId, ...], /) -> None:
    """A message that lists all partitions at whose end consumers are waiting.

    When their end offsets change, the tierer sends end_offsets_changed within about 100 ms.
    """


@Notice
def end_offsets_changed(ends: dict[PartitionId, EndOffsets], /) -> None:
    """A compact update for replicas of which only the end offsets have changed."""
