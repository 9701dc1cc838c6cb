"""The options and startup messages of the tierer, the child process that accesses the bucket."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Protocol

from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.ids import PartitionId, Uuid
from tierd.config.bucket import Prices
from tierd.config.model import CleanerSettings, RemoteSettings
from tierd.config.source_cluster import LINKS, Mirror, Watch, is_archived_by_name, is_topic_selected
from tierd.config.topic_changes import RevisedConfig
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.claims import ClaimHolder
from tierd.remote.format.views import Claim, ClaimState, RemotePartition, TopicOrigin, Waiting, WaitReason
from tierd.storage.view import PartitionView
from tierd.tiering.interface.repairs import HostState, Repair, RepairKind


# --- The settings and the source's state that a mirror's broker process sends to the tierer.
@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorOptions:
    include: tuple[str, ...]
    exclude: tuple[str, ...]
    client: Mapping[str, str]
    """The properties for connecting to the source."""
    refresh_ms: int = 0

    def is_selected(self, topic: str) -> bool:
        return is_archived_by_name(topic, self.include, self.exclude)


def mirror_options(mirror: Mirror) -> MirrorOptions:
    from tierd.kafka_client.client_properties import load_source_properties

    client = load_source_properties(mirror)
    return MirrorOptions(include=mirror.include, exclude=mirror.exclude, client=client, refresh_ms=mirror.refresh_ms)


@dataclass(frozen=True, slots=True)
class SourceWait:
    partition: int
    waiting: Waiting


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceTopic:
    topic: str
    topic_id: Uuid
    """The id of the local topic, under which it is archived."""
    source_topic_id: Uuid | None
    samples: tuple[tuple[int, int, int], ...]
    """A partition, an offset, and a wall clock time at which the source's high watermark was at or below that offset.
    Partitions whose local log is not known to agree with the source are omitted."""
    partitions: int | None = None
    """How many the source has listed."""
    empty_times: tuple[tuple[int, int], ...] = ()
    """A new partition and a wall clock time before its first record: its recovery point until the first upload."""
    stop_reason: str | None = None
    waits: tuple[SourceWait, ...] = ()
    """The partitions that are not fetched up to the source's high watermark, each with the reason."""
    log_starts: tuple[tuple[int, int], ...] = ()
    """For a repartition topic, each partition with its log start offset in the source."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceState:
    """What the fetcher knows about the source cluster."""

    cluster_id: str | None = None
    """The accepted cluster, even while another one responds."""
    topics: tuple[SourceTopic, ...] = ()
    unreachable_since_ms: int | None = None
    unfetched_since_ms: int | None = None
    problems: tuple[str, ...] = ()

    def explain_wait(self, part: PartitionId) -> Waiting | None:
        """Return why the source has, or may have, records that the partition's local log lacks."""
        if self.cluster_id is None or self.unreachable_since_ms is not None:
            return Waiting(WaitReason.SOURCE, "the source cluster is unavailable")
        waits = next((topic.waits for topic in self.topics if topic.topic_id == part.topic_id), ())
        return next((wait.waiting for wait in waits if wait.partition == part.partition), None)


# --- The watch mode settings within `TiererOptions`, which the process that accesses the bucket receives at startup.
@dataclass(frozen=True, slots=True, kw_only=True)
class WatchOptions:
    log_dirs: tuple[Path, ...]
    """Kafka's log directories. They are never written to."""
    pin_dirs: tuple[Path, ...]
    """One for each log directory, on the same file system."""
    pin_by_links: bool
    pin_max_bytes: int | None
    include: tuple[str, ...]
    exclude: tuple[str, ...]
    rescan_ms: int
    client: Mapping[str, str]
    """The properties for connecting to the cluster."""
    deleted_topics_retention: bool = False

    def is_selected(self, topic: str) -> bool:
        """Return whether the topic's name passes the include and exclude patterns."""
        return is_archived_by_name(topic, self.include, self.exclude)

    def is_included(self, topic: str) -> bool:
        """Return whether an include pattern matches. `_schemas` can be selected without one."""
        return is_topic_selected(topic, self.include, ())


def watch_options(watch: Watch) -> WatchOptions:
    """Build the options from startup settings, in which all directories are resolved."""
    from tierd.kafka_client.client_properties import load_source_properties

    return WatchOptions(
        log_dirs=watch.log_dirs,
        pin_dirs=watch.pin_dirs,
        pin_by_links=watch.pin == LINKS,
        pin_max_bytes=watch.pin_max_bytes,
        include=watch.include,
        exclude=watch.exclude,
        deleted_topics_retention=watch.deleted_topics_retention,
        rescan_ms=watch.rescan_ms,
        client=load_source_properties(watch),
    )


# --- The options of the process, and its startup messages.
ERASURE_CHECK_INTERVAL_MS = 10_000
"""In watch mode, no node begins a request of an upload with an older listing of the key erasures."""
OWNER_CHECK_INTERVAL_MS = 10_000
TOPIC_CHECK_INTERVAL_MS = 30_000
"""How often a writer checks that the objects of its topics exist."""
MAX_PROBED_TOPICS = 12
"""With more idle topics, that check lists their folders, because one LIST costs less than a HEAD for each."""

COMMIT_WITHIN_MS = 1_000
"""A write may rely on a successful ownership check that started this recently, which saves a LIST request."""
_REPORT_INTERVAL_MS = 60_000


def choose_report_intervals_ms(head_interval_ms: int, max_age_ms: int | None) -> tuple[int, int]:
    """Return the time between node reports if their content changes, and if it does not.

    Their recovery points should not lag much further than the archive, so a short archive age also applies.
    """
    age_ms = max_age_ms or _REPORT_INTERVAL_MS
    busy_ms, idle_ms = min(head_interval_ms, age_ms // 2), max(head_interval_ms, age_ms)
    return min(busy_ms, _REPORT_INTERVAL_MS), min(idle_ms, _REPORT_INTERVAL_MS)


@dataclass(frozen=True, slots=True, kw_only=True)
class TiererOptions:
    """The configuration of the tierer process.

    Sent over the socket pair before the first request, so that secrets never appear in argv or the environment.
    """

    remote: RemoteSettings
    """The `[remote]` section. Its URL is always set."""
    state_dir: Path
    node_id: int = 1
    lock_wait_ms: int = 30_000
    """How long to wait for a previous tierer process to release its lock."""
    startup_timeout_ms: int = 10_000
    """If the bucket does not respond for this long, startup continues with a pending claim."""
    fence_wait_ms: int = COMMIT_WITHIN_MS * 3 // 2
    """How long a takeover waits between fencing the previous owner and listing the bucket again."""
    owner_interval_ms: int = OWNER_CHECK_INTERVAL_MS
    """How often ownership is verified while the tierer is otherwise idle."""
    retention_interval_ms: int = 60_000
    delete_interval_ms: int = 60_000
    retry_ms: int = 1_000
    """The initial backoff after a failed upload. It doubles up to `remote.retry_max_ms`."""
    age_guard_ms: int = 86_400_000
    """The minimum age at which orphaned or superseded objects are deleted."""
    sweep_poll_ms: int = 3_600_000
    """How often the sweep and the full check list their next share of the bucket."""
    verify_poll_ms: int = 60_000
    bucket_config_poll_ms: int = DAY_MS
    disk_reserve_bytes: int = 0
    disk_evict_bytes: int | None = None
    """Below this much free space, uploaded segments are evicted without waiting for local retention."""
    disk_drop_bytes: int | None = None
    """Below this much free space, even segments that were never uploaded are deleted and recorded as gaps."""
    cache_headroom_bytes: int = 0
    """The read cache shrinks to leave this much space free."""
    disk_space_poll_ms: int = 5_000
    topics: TopicDefaults = field(default_factory=lambda: TopicDefaults(tiering=True))
    """The configured topic settings. In own and mirror mode, the broker sends the effective ones with a partition."""
    cleaner: CleanerSettings = field(default_factory=CleanerSettings)
    watch: WatchOptions | None = None
    mirror: MirrorOptions | None = None
    prices: Prices = field(default_factory=Prices)
    clock_limit_ms: int = CLOCK_LIMIT_MS
    """Deletions by time are suspended while the local clock and the bucket's clock differ by more than this."""
    as_of_ms: int | None = None
    """In archive mode, the time as of which the bucket is read."""

    @property
    def has_source(self) -> bool:
        """Whether the topics are those of a Kafka cluster."""
        return self.watch is not None or self.mirror is not None

    @property
    def client_properties(self) -> Mapping[str, str]:
        """The properties for connecting to that cluster."""
        source = self.watch or self.mirror
        return {} if source is None else source.client

    def with_client_properties(self, properties: Mapping[str, str]) -> TiererOptions:
        watch = self.watch and replace(self.watch, client=properties)
        mirror = self.mirror and replace(self.mirror, client=properties)
        return replace(self, watch=watch, mirror=mirror)

    @property
    def settle_ms(self) -> int:
        """The longest time after which a request can still take effect, assuming that every retry timed out."""
        return 10 * self.remote.request_timeout_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class RunIdentity:
    """Identifies this run in its claim (remote/PROTOCOLS.md, "Claims and fencing")."""

    holder: ClaimHolder
    host: str
    incarnation: Uuid
    """Random for each start of the daemon. A restart of the tierer process alone keeps it."""


class Role(Enum):
    """Where the records of a run come from. `owner_check.check_mode` decides which buckets each role may claim."""

    BROKER = "broker"
    """Own mode: clients produce them."""
    MIRROR = "mirror"
    """Mirror mode: they are fetched from a Kafka cluster."""
    PROMOTION = "promotion"
    """Own mode, in the run that continues a mirror's archive (`--promote`)."""
    IMPORT = "import"
    """`tierd import`, which never appends. Its claim has no first appends, so it supersedes no older records."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenRequest:
    """The broker's request to claim the bucket, with the local state that the bucket is compared with."""

    views: tuple[PartitionView, ...]
    topics: tuple[TopicState, ...]
    local_epoch: int
    """The largest leader epoch in any local checkpoint, or -1."""
    identity: RunIdentity
    claimed: Claim | None
    """This run's claim if only the tierer process is restarting; None when the daemon starts."""
    role: Role = Role.BROKER
    may_take_over: bool = False
    """Whether `--take-over` allows the run to replace another owner. The bucket then wins over the local logs."""
    lost_host: bool = False
    """Whether this is a recovery from the bucket alone, without local data."""
    registry_epoch: int | None = None
    """The epoch of the last run that the registry recorded. None if the registry is new, possibly after a loss."""
    archive_id: Uuid | None = None
    """The archive id in the registry, which is needed if the catalog was lost."""
    offline: tuple[PartitionId, ...] = ()
    """Partitions in offline data directories. This run appends nothing to them."""
    host: HostState = field(default_factory=HostState)

    @property
    def continues_from_bucket(self) -> bool:
        """Whether this is a takeover or a recovery. Neither can begin without reading the bucket."""
        return self.may_take_over or self.lost_host


@dataclass(frozen=True, slots=True)
class LastCut:
    """The newest state of the write-ahead log."""

    time_ms: int
    logged_ends: dict[PartitionId, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenReport:
    """The tierer's startup report to the broker: the state of the claim, and the bucket's partitions and topics."""

    claim: Claim
    remotes: dict[PartitionId, RemotePartition]
    topics: tuple[TopicState, ...]
    """The bucket's topics, including deleted ones. Empty while the claim is pending."""
    waiting: tuple[PartitionId, ...] = ()
    """Partitions that must reject appends until the claim is held, because the bucket may be ahead of the disk."""
    repairs: tuple[Repair, ...] = ()
    """The tierer has applied those that concern topic settings, tombstones and the bucket's objects."""
    archive_id: Uuid | None = None
    """None until the bucket has responded."""
    claimed_ms: int | None = None
    """The time of the latest earlier claim, by its holder's clock. None if there is none or it is unknown."""
    was_mirrored: bool = False
    """Whether a mirror has ever claimed the bucket."""
    has_cut: bool = False
    """Whether the last run wrote a write-ahead log, so that the bucket has all partitions as of one instant."""
    had_offline_logs: bool = False
    """Whether the last cut has left out an offline partition."""
    backlogged: tuple[PartitionId, ...] = ()
    """The partitions whose backlog the last cut has left out."""
    last_cut: LastCut | None = None
    """Set only if there are repairs, the last run wrote that cut, and no later one is missing."""
    wal_end_ms: int | None = None
    """The time of the last readable WAL object. None if there is none, or if a later run wrote no WAL."""
    last_appends_ms: Mapping[PartitionId, int] = field(default_factory=dict)
    """The time of the last append in each partition's segments. Set only in a recovery from the bucket alone."""

    @property
    def diverged(self) -> set[PartitionId]:
        """The partitions whose local log must be reset to the remote end offset."""
        return {repair.part for repair in self.repairs if repair.kind is RepairKind.DISCARD_LOG}


# --- The state of the claim that the broker and the tierer assume until the tierer has opened the bucket.
# It is pending, so that nothing is uploaded, evicted or deleted before then. `tiering/fencing/ownership.py` has the
# rule.
UNCLAIMED = Claim(state=ClaimState.PENDING, epoch=0, detail="not opened yet")


# --- The interface through which upload and retention change the local log, which the broker process owns.
class LocalTier(Protocol):
    """The calls through which the tierer changes the broker's local logs and reports its state to the broker.

    Each call is idempotent and returns only when its effect is durable.
    """

    async def evict(self, part: PartitionId, local_start: int) -> int:
        """Persist a higher local start offset and delete the closed segments below it. Return the resulting offset."""

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        """Persist a higher log start offset and delete the local segments below it. Return the resulting offset.

        The offset is unchanged if the tierer's view of the local-only segments is stale. The view is then sent again.
        """

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None:
        """Close and flush the active segments that have records."""

    def remote_changed(self, remote: RemotePartition) -> None:
        """Report that a segment was committed to the bucket or deleted from it."""

    def claim_changed(self, claim: Claim) -> None:
        """Report a new claim state. Once it is lost, the broker rejects Produce requests and keeps its local files."""

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None:
        """Apply *settings*, which are newer than those of a registry restored from a backup.

        *origin* is given if the registry had lost the topic, and the broker has adopted it from its directories.
        """

    def tombstone_written(self, topic_id: Uuid) -> None:
        """Report that the topic's deletion is recorded in the bucket, so the registry may forget its id.

        A tombstone is final: if a registry restored from a backup still has the topic, it is deleted now.
        """


class ExternalLocalTier:
    """A LocalTier for logs that Kafka owns, in watch mode and during an import. It never changes them."""

    async def evict(self, part: PartitionId, local_start: int) -> int:
        return 0

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        """Return *log_start* without changing Kafka's log.

        The archive has its own log start offset, which only the catalog and the head record.
        """
        return log_start

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None: ...

    def remote_changed(self, remote: RemotePartition) -> None: ...

    def claim_changed(self, claim: Claim) -> None: ...

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None: ...

    def tombstone_written(self, topic_id: Uuid) -> None: ...


# --- What the broker and the tierer exchange when tierd continues the logs of a Kafka cluster in own mode.
@dataclass(frozen=True, slots=True, kw_only=True)
class ContinuedLog:
    """A log that has come from Kafka, before tierd appends anything to it."""

    part: PartitionId
    start: int
    end: int
    intact_end: int
    """Where the first transaction without a marker begins, or the log differs from Kafka's, or else `end`."""
    gaps: tuple[tuple[int, int], ...] = ()
    """The ranges [start, stop) that Kafka had, but the log lacks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """Where Kafka's groups continue."""

    offsets: bytes | None
    """An encoded `GroupFile`. None if the bucket has no readable one, or if a promotion has replaced it."""
    notes: tuple[str, ...] = ()
    """What the operator must know about these offsets."""
    is_cut: bool = False
    """Whether the logs end at a cut, to which the offsets belong."""
