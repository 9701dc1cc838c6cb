"""The inputs of the comparison at startup.

A witness is one of the three places that know what existed: the data directories, the state directory and the bucket.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_precedence import TopicDefaults
from tierd.remote.metadata.claims import ClaimHolder, OwnerClaim
from tierd.tiering.model.host_state import AccessBaseline, GroupBaseline, LogBounds


@dataclass(frozen=True, slots=True)
class LocalLog:
    topic: str
    bounds: LogBounds
    reserved_end: int = 0
    """The end of a gap that the log's own recovery has found after its last record."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataWitness:
    logs: Mapping[PartitionId, LocalLog] = field(default_factory=dict)
    """A partition whose directory was missing has an empty log."""
    unidentified: Collection[str] = ()
    groups: GroupBaseline | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StateWitness:
    topics: Sequence[TopicState] = ()
    """The registry's, including those that it has just adopted from the data directories."""
    recorded: Mapping[PartitionId, LogBounds] = field(default_factory=dict)
    access: AccessBaseline | None = None
    epoch: int | None = None
    """The epoch of the registry's last run."""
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
    access: StoredAccessBackup | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StartKind:
    """How tierd was started."""

    defaults: TopicDefaults
    holder: ClaimHolder | None = None
    """None if no bucket is configured."""
    is_mirror: bool = False
    is_takeover: bool = False
