"""The options and startup messages of the tierer, the child process that accesses the bucket."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.ids import PartitionId, Uuid
from tierd.config.model import RemoteSettings
from tierd.config.prices import Prices
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import DAY_MS
from tierd.remote.metadata.claims import ClaimHolder
from tierd.remote.status.views import Claim, RemotePartition
from tierd.storage.view import PartitionView
from tierd.tiering.model.host_state import HostState
from tierd.tiering.model.mirror_options import MirrorOptions
from tierd.tiering.model.repairs import Repair, RepairKind
from tierd.tiering.model.watch_options import WatchOptions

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
