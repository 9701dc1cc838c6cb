"""What the broker's files say at startup, beyond its partition views and topics. The tierer compares it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId


@dataclass(frozen=True, slots=True)
class LogBounds:
    """The offsets below *start* were deleted, and those below *end* were assigned."""

    start: int = 0
    end: int = 0

    def merge(self, other: LogBounds) -> LogBounds:
        return LogBounds(max(self.start, other.start), max(self.end, other.end))


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupBaseline:
    """The state of `__consumer_offsets` before the changes that have not been compared with the bucket."""

    epoch: int
    """The highest leader epoch in the data directories, or -1."""
    ends: Mapping[int, int] = field(default_factory=dict)
    """The log end offset of each partition."""
    epochs: Mapping[int, int] = field(default_factory=dict)
    """The leader epoch of each partition."""
    damaged: tuple[int, ...] = ()
    """The partitions that were missing or have lost records below their end."""
    is_claimed: bool = False
    """Whether the run that began with this state is known to have held its claim."""

    def merge_earlier(self, earlier: GroupBaseline) -> GroupBaseline:
        return GroupBaseline(
            epoch=min(self.epoch, earlier.epoch),
            ends={number: min(end, self.ends.get(number, end)) for number, end in earlier.ends.items()},
            epochs={**self.epochs, **earlier.epochs},
            damaged=tuple(sorted({*self.damaged, *earlier.damaged})),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessBaseline:
    """The state of the ACLs and quotas before the changes that have not been compared with the bucket."""

    epoch: int | None
    """The epoch of the registry's last run. None if the registry was new."""
    revision: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class HostState:
    recorded: Mapping[PartitionId, LogBounds] = field(default_factory=dict)
    """The bounds that the registry has recorded, where they are beyond those of the log."""
    closed_epoch: int | None = None
    """The epoch of the last run that recorded the final bounds of all logs."""
    exact_ends: tuple[PartitionId, ...] = ()
    """The missing or empty logs whose recorded end is final even after a crash."""
    is_clean: bool = False
    """Whether every data directory was shut down cleanly."""
    unidentified: tuple[str, ...] = ()
    """The names of the local topics without an id."""
    missing: tuple[PartitionId, ...] = ()
    """The partitions whose directory had disappeared."""
    stable_ends: Mapping[PartitionId, int] = field(default_factory=dict)
    """The last stable offset of each log that has a transactional producer."""
    unflushed: tuple[PartitionId, ...] = ()
    """After a power failure, the partitions that acknowledge records before they are flushed."""
    has_inherited_logs: bool = False
    """Whether the logs come from a lost host, a mirror, a restore, an old snapshot or an interrupted recovery."""
    has_unreported_loss: bool = False
    """Whether an earlier startup has found lost logs, but has not compared the others with the cut."""
    groups: GroupBaseline | None = None
    """None if the bucket has no backups of this broker's groups."""
    earlier_groups: Mapping[int, GroupBaseline] = field(default_factory=dict)
    """By epoch, the baselines of the earlier runs that have not stored a backup since."""
    awaits_group_reset: bool = False
    """Whether an interrupted startup has discarded transactions, but not reset their groups."""
    access: AccessBaseline | None = None
