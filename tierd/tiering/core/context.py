"""The dependencies that the upload, retention and cleanup components share."""

from collections.abc import Callable
from dataclasses import InitVar, dataclass, field, replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.interrupted_uploads import resolve_interrupted_upload, server_time_ms
from tierd.archive.catalog.lost_segments import LostSegments
from tierd.archive.catalog.refused_deletes import RefusedDeletes
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.status_queries import read_uploaded_partition
from tierd.base.clock import Clock
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.state_files import PAUSED
from tierd.remote.status.failures import Failure, Operation
from tierd.remote.status.views import Claim, ClaimState, CorruptSegment, RemotePartition
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.delete_retention_history import DeleteRetentionHistory
from tierd.tiering.core.failure_tracker import FailureTracker
from tierd.tiering.core.outage_detector import OutageDetector
from tierd.tiering.core.owned_pages import OwnedPages
from tierd.tiering.core.ownership import ClaimStatus, Ownership
from tierd.tiering.core.partition_views import PartitionViews
from tierd.tiering.core.pending_purges import PendingPurges
from tierd.tiering.core.source_policies import SourcePolicies
from tierd.tiering.core.unverified_recorder import UnverifiedRecorder
from tierd.tiering.core.upload_pause import Pause, read_pause
from tierd.tiering.model.local_tier import LocalTier
from tierd.tiering.model.options import TiererOptions


@dataclass(slots=True)
class TiererContext:
    """The options, catalog, bucket and other state that the tierer's components share.

    Passed to every component. Only the event loop thread modifies it.
    """

    options: TiererOptions
    clock: Clock
    bucket: Bucket
    catalog: Catalog
    local: LocalTier
    clock_guard: ClockGuard
    losses: LostSegments
    create_ownership: InitVar[Callable[[TiererContext], Ownership]]
    drop_cached: Callable[[Uuid], None] = lambda _: None
    """Removes a segment from the read caches."""
    failures: FailureTracker = field(default_factory=FailureTracker)
    outages: OutageDetector = field(init=False)
    """The tierer process replaces it with the one that observes its store."""
    policies: SourcePolicies = field(init=False)
    delete_retention: DeleteRetentionHistory = field(init=False)
    views: PartitionViews = field(init=False)
    purges: PendingPurges = field(init=False)
    claim_status: ClaimStatus = field(init=False)
    ownership: Ownership = field(init=False)
    pages: OwnedPages = field(init=False)
    refusals: RefusedDeletes = field(init=False)
    unverified: UnverifiedRecorder = field(init=False)
    paused: Pause | None = field(init=False)
    """Set by `tierd pause` and cleared by `tierd resume`. Nothing is uploaded while it is set."""
    stopping: bool = False
    node: int | None = None
    """In watch mode, the id of the watched Kafka broker."""
    compacted_in_source: set[Uuid] = field(default_factory=set)
    """In mirror mode, the topics that the source compacts."""
    corrupt_heads: dict[PartitionId, str] = field(default_factory=dict)
    """The parse error of each partition whose head is corrupt."""
    corrupt_segments: dict[PartitionId, CorruptSegment] = field(default_factory=dict)
    """The local segment of each partition whose last upload failed because it is corrupt."""
    probe_warnings: tuple[str, ...] = ()
    """Warnings about features that the bucket's server lacks."""
    probe_error: TierdError | None = None
    """Why the capability probe is incomplete."""
    config_warnings: tuple[str, ...] = ()
    """Warnings about harmful bucket configuration, such as lifecycle rules."""

    def __post_init__(self, create_ownership: Callable[[TiererContext], Ownership]) -> None:
        self.outages = OutageDetector(self.bucket.url, self.clock)
        self.policies = SourcePolicies(self.clock, lambda: self.options)
        self.delete_retention = DeleteRetentionHistory(self.bucket)
        self.views = PartitionViews(self.catalog, self.policies)
        self.purges = PendingPurges(self.catalog, self.views, is_mirror=self.options.mirror is not None)
        self.claim_status = ClaimStatus(self.failures, lambda claim: self.local.claim_changed(claim))
        self.ownership = create_ownership(self)
        self.pages = OwnedPages(self)
        self.refusals = RefusedDeletes(self.catalog)
        self.failures.add_source(self.refusals.failures)
        self.unverified = UnverifiedRecorder(self.bucket, self.catalog, self.clock)
        self.paused = read_pause(self.options.state_dir / PAUSED)

    async def blocking[Result](self, work: Callable[[], Result], priority: Priority = Priority.METADATA) -> Result:
        """Run *work*, which accesses the bucket, on the transfer scheduler."""
        return await self.bucket.transfers.run(work, priority)

    @property
    def owns_logs(self) -> bool:
        """Whether tierd writes the local logs, as in own and mirror mode. In watch mode, a Kafka broker does."""
        return self.node is None

    @property
    def claim(self) -> Claim:
        return self.claim_status.claim

    @property
    def held(self) -> bool:
        """Whether the claim (the right to write to the bucket) was held when last checked.

        `ownership.verify` checks again.
        """
        return self.claim_status.claim.state is ClaimState.HELD

    def now_ms(self) -> int:
        return server_time_ms(self.bucket.store, self.clock)

    def resolve_upload(self, row: CatalogSegment) -> CopyState:
        """Resolve a COPY_STARTED row whose upload has ended. Blocking. Raises RemoteUnavailable and ClaimLost."""
        settle_ms, confirm = self.options.settle_ms, self.ownership.confirm_commit
        return resolve_interrupted_upload(self.bucket, self.catalog, self.clock, row, settle_ms, confirm)

    def partition_failed(self, operation: Operation, error: BaseException, part: PartitionId) -> None:
        """Record in the failure tracker that an attempt at *operation* failed for the partition."""
        view, row = self.views.get(part), self.catalog.partition(part)
        topic = view.name.topic if view is not None else row.topic if row is not None else str(part.topic_id)
        self.failures.failed(operation, error, part, topic=topic, partition=part.partition)

    def list_unexplained_failures(self) -> list[Failure]:
        """Return the current failures, except those that are effects of an outage."""
        has_outage = self.outages.current() is not None
        return [failure for failure in self.failures.current() if not (has_outage and failure.awaits_bucket)]

    def notify_broker(self, part: PartitionId) -> None:
        """Send the partition's current remote state to the broker."""
        self.local.remote_changed(self.remote(part))

    def remote(self, part: PartitionId) -> RemotePartition:
        remote = read_uploaded_partition(self.catalog, self.losses, part)
        return replace(
            remote, rotten_head=self.corrupt_heads.get(part), corrupt_segment=self.corrupt_segments.get(part)
        )
