"""The inputs of the comparison at startup.

A witness is one of the three places that know what existed: the data directories, the state directory and the bucket.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_precedence import TopicDefaults
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.claims import ClaimHolder, OwnerClaim
from tierd.storage.view import PartitionView
from tierd.tiering.interface.repairs import AccessBaseline, HostState, LogBounds

NEVER = 2**63 - 1
"""The first append to an offline partition. It supersedes nothing, so all its records stay valid when it returns."""


@dataclass(frozen=True, slots=True)
class LocalLog:
    topic: str
    bounds: LogBounds
    reserved_end: int = 0
    """The end of a gap that the log's own recovery has found after its last record."""
    stable_end: int | None = None
    """The last stable offset, or None if the log has no transactional producer."""
    leader_epoch: int | None = None
    """That of the last run in which it has begun, or -1. None if the comparison is about to create it."""
    waits_for_bucket: bool = False

    @property
    def has_open_transaction(self) -> bool:
        return self.stable_end is not None and self.stable_end < self.bounds.end


@dataclass(frozen=True, slots=True, kw_only=True)
class DataWitness:
    """What the data directories show at startup."""

    logs: Mapping[PartitionId, LocalLog] = field(default_factory=dict)
    """A partition whose directory was missing has an empty log."""
    host: HostState = field(default_factory=HostState)
    epoch: int = -1
    """The highest leader epoch in the logs."""
    has_offline_logs: bool = False


def describe_data(
    views: Iterable[PartitionView], host: HostState, epoch: int, *, has_offline_logs: bool = False
) -> DataWitness:
    logs = {}
    for view in views:
        logs[view.id] = LocalLog(
            view.name.topic,
            LogBounds(view.log_start, view.log_end),
            reserved_end=view.reserved_end,
            stable_end=host.stable_ends.get(view.id),
            leader_epoch=view.leader_epoch,
            waits_for_bucket=view.settings.waits_for_bucket,
        )
    return DataWitness(logs=logs, host=host, epoch=epoch, has_offline_logs=has_offline_logs)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateWitness:
    topics: Sequence[TopicState] = ()
    """The registry's, including those that it has just adopted from the data directories."""
    recorded: Mapping[PartitionId, LogBounds] = field(default_factory=dict)
    access: AccessBaseline | None = None
    epoch: int | None = None
    """The epoch of the registry's last run."""
    closed_epoch: int | None = None
    """The epoch of the last run that recorded the final bounds of all logs."""
    claimed_epoch: int = -1
    """The epoch of the catalog's last run whose claim has reached the bucket."""
    cached_topics: Mapping[Uuid, TopicState] = field(default_factory=dict)
    """The catalog's."""
    unpublished: Collection[Uuid] = ()
    """The topics whose file the catalog has yet to write."""
    archived: Mapping[PartitionId, LogBounds] = field(default_factory=dict)
    """The catalog's log start offsets and remote end offsets. If the bucket was read, they include its own."""
    erased: Mapping[PartitionId, int] = field(default_factory=dict)
    """The offsets below which `tierd erase` has erased, from the same sources."""
    unclaimed: Mapping[PartitionId, int] = field(default_factory=dict)
    """The first appends of the runs that never held their claim."""


@dataclass(frozen=True, slots=True)
class StoredTopic:
    """A topic file."""

    state: TopicState
    epoch: int


@dataclass(frozen=True, slots=True)
class StoredGroupBackup:
    """The newest group file, or the later offsets in the write-ahead log."""

    epoch: int
    log_ends: Mapping[PartitionId, int]
    """Empty if an earlier release wrote it."""
    has_offsets: bool = True
    log_starts: Mapping[PartitionId, int] = field(default_factory=dict)
    revision: int | None = None


@dataclass(frozen=True, slots=True)
class StoredAccessBackup:
    """The newest access file."""

    epoch: int
    revision: int


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketWitness:
    topics: Sequence[TopicState] = ()
    """All that have a topic file or a partition, except those that a mirror has retired."""
    retired: Collection[Uuid] = ()
    """The histories that a mirror has ended, and that must not be local. See `find_retired`."""
    files: Mapping[Uuid, StoredTopic] = field(default_factory=dict)
    claims: Sequence[OwnerClaim] = ()
    """Those of earlier runs, oldest first."""
    diverged: Mapping[PartitionId, int] = field(default_factory=dict)
    """The first offset at which each diverged log has other records than the bucket."""
    assigned: Mapping[PartitionId, int] = field(default_factory=dict)
    """The log end offsets according to the write-ahead log."""
    groups: StoredGroupBackup | None = None
    group_file: StoredGroupBackup | None = None
    """The newest group file, even if the write-ahead log has later offsets. Only a file has `log_starts`."""
    access: StoredAccessBackup | None = None

    def is_replaced(self, part: PartitionId, leader_epoch: int | None) -> bool:
        """Return whether the run that backed up the groups had another copy of this internal log.

        The end offsets do not show that, because a log that replaces a lost one starts at offset 0.
        """
        if self.groups is None or leader_epoch is None or not 0 <= leader_epoch < self.groups.epoch:
            return False
        runs = (claim for claim in self.claims if claim.epoch == self.groups.epoch)
        return any(run.first_append(part) not in (None, NEVER) for run in runs)


@dataclass(frozen=True, slots=True, kw_only=True)
class StartKind:
    """How tierd was started."""

    defaults: TopicDefaults
    holder: ClaimHolder | None = None
    """None if no bucket is configured."""
    is_mirror: bool = False
    is_takeover: bool = False
    is_resumed: bool = False
    """Whether only the tierer restarts, in a run that holds its claim."""
