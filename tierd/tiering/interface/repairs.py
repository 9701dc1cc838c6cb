"""The results of the comparison at startup (`startup.comparison`): what to repair, and what to report.

`RULES` says when and by whom each kind is applied. `daemon/startup/recovery.py` explains the order.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple, Protocol

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.remote_segment import TopicState


class RepairKind(Enum):
    TAKE_SETTINGS = auto()
    """The registry has older settings than `state`, or had lost the topic."""
    REWRITE_TOPIC_FILE = auto()
    """The topic file is older than the one that this catalog wrote, or is missing."""
    DELETE_TOPIC = auto()
    """A local topic has a tombstone."""
    RETIRE_TOPIC = auto()
    """A mirror has ended the history of a local topic. It is removed from the disk, and stays in the bucket."""
    KEEP_RETIRED_RECORDS = auto()
    """The bucket has no intact copy of these offsets of such a topic. The log is first quarantined from `start` on."""
    KEEP_ORPHANED_RECORDS = auto()
    """A run without the bucket appended the offsets to a topic that had been deleted. They are quarantined first."""
    RESTORE_TOPIC = auto()
    """The topic `state` is not local."""
    RESTORE_PARTITIONS = auto()
    """The partitions from `start` to `stop` are not local."""
    ADVANCE_LOG = auto()
    """The log ends at `start`, and the bucket has the records up to `stop`."""
    DISCARD_LOG = auto()
    """From `start` on, the log has other records than the bucket. It is quarantined, and continues at `stop`."""
    SKIP_OFFSETS = auto()
    """The offsets were assigned, but their records are neither local nor in the bucket. They become a gap."""
    REFETCH_OFFSETS = auto()
    """Like SKIP_OFFSETS in a mirror, which records a gap only for what its source no longer has."""
    LOWER_LOG_START = auto()
    """The checkpoint has a log start offset that tierd did not write."""
    RAISE_LOG_START = auto()
    """The offsets were deleted, but the log still has them."""
    REPEAT_ERASURE = auto()
    """The offsets below `stop` were erased. The log has such records below `start`, and perhaps later ones after it."""
    REWRITE_HEAD = auto()
    """The head has offsets that tierd did not write."""
    REWRITE_OBJECT = auto()
    """The archive object or the newest claim, whose key is in `topic`, was missing or corrupt."""
    RESTORE_GROUPS = auto()
    """The newest group file is later than the records below `start` in a partition of `__consumer_offsets`. Without a
    partition, that topic is missing."""
    RESET_TRANSACTIONAL_OFFSETS = auto()
    """The groups whose transactions had records in a discarded log return to the offsets in the bucket."""
    RESTORE_ACCESS = auto()
    """The newest access file is later than the registry's ACLs and quotas."""
    CONTINUE_AFTER_LOSS = auto()
    """The log may have lost its last records, so clients may be ahead of it. Without a partition, any log may."""
    FENCE_PRODUCERS = auto()
    """A log is missing or outdated, so the transaction coordinator may disagree with the logs."""
    REPORT_LOST_DIRECTORY = auto()
    """The partition's directory was missing, and no witness knows where its log had ended."""
    REPORT_POWER_FAILURE = auto()
    """The host went down while the log may have had acknowledged records only in the page cache."""
    REPORT_ROLLBACK = auto()
    """The host has missed a run of its own, so no witness knows where the log had ended."""
    REPORT_REUSED_OFFSETS = auto()
    """A run without the bucket has assigned the offsets a second time."""
    REPORT_KEPT_TAIL = auto()
    """The offsets follow the cut, and a lost or offline log may have had parts of their transactions."""
    REPORT_HIDDEN_TOPIC = auto()
    """A run without the bucket has created this topic, although the bucket has offsets of another with its name."""
    REPORT_RECENT_STATE_LOST = auto()
    """An internal topic has lost records that its backup may not have."""
    REPORT_GROUPS_LOST = auto()
    """`__consumer_offsets` has lost records, and has no backup."""
    REPORT_GROUP_CHANGES_LOST = auto()
    """The restored group offsets lack changes that were in a missing or corrupt WAL object."""


@dataclass(frozen=True, slots=True)
class Repair:
    """One repair or report. Unless its kind says otherwise, it concerns the offsets [start, stop)."""

    kind: RepairKind
    topic: str | None = None
    topic_id: Uuid | None = None
    partition: int | None = None
    start: int = 0
    stop: int = 0
    state: TopicState | None = None

    @property
    def part(self) -> PartitionId:
        assert self.topic_id is not None
        assert self.partition is not None
        return PartitionId(self.topic_id, self.partition)


def select_repairs(repairs: Iterable[Repair], kind: RepairKind) -> list[Repair]:
    return [repair for repair in repairs if repair.kind is kind]


def list_added_logs(repairs: Iterable[Repair]) -> dict[PartitionId, str]:
    """Return the partitions that *repairs* create, each with the name of its topic."""
    added = {}
    for repair in repairs:
        if repair.kind is RepairKind.RESTORE_TOPIC and repair.state is not None:
            numbers = range(repair.state.partitions)
        elif repair.kind is RepairKind.RESTORE_PARTITIONS:
            numbers = range(repair.start, repair.stop)
        else:
            continue
        assert repair.topic is not None
        assert repair.topic_id is not None
        added.update({PartitionId(repair.topic_id, number): repair.topic for number in numbers})
    return added


class Phase(Enum):
    COMPARISON = auto()
    TOPICS = auto()
    LOGS = auto()
    GROUPS = auto()
    TRANSACTIONS = auto()
    REPORTS = auto()


class Deadline(Enum):
    """Until when a repair is possible. If a pending claim finds it later, the daemon repeats its startup."""

    BEFORE_CLIENTS = auto()
    BEFORE_APPENDS = auto()
    """As long as its partition has rejected all appends."""
    NONE = auto()
    """It changes only settings or the bucket's objects, so it can run while the daemon serves."""


class RepairHandlers(Protocol):
    """Each is called once per startup, even without repairs, because it may have to finish an interrupted one."""

    async def delete_topics(self, repairs: Sequence[Repair]) -> None: ...
    async def restore_registry(self, repairs: Sequence[Repair]) -> None: ...
    async def create_topics(self, repairs: Sequence[Repair]) -> None: ...
    async def begin_logs(self, repairs: Sequence[Repair]) -> None: ...
    async def report_lost_directories(self, repairs: Sequence[Repair]) -> None: ...
    async def restore_groups(self, repairs: Sequence[Repair]) -> None: ...
    async def end_transactions(self, repairs: Sequence[Repair]) -> None: ...
    async def report_kept_tails(self, repairs: Sequence[Repair]) -> None: ...


_Handler = Callable[[Sequence[Repair]], Awaitable[None]]


class RepairRule(NamedTuple):
    phase: Phase
    handler: Callable[[RepairHandlers], _Handler] | None = None
    """None if the code that finds the repair applies it, or if it is only reported (`repair_reports.py`)."""
    deadline: Deadline = Deadline.BEFORE_CLIENTS


RULES: Mapping[RepairKind, RepairRule] = {
    RepairKind.LOWER_LOG_START: RepairRule(Phase.COMPARISON),
    RepairKind.TAKE_SETTINGS: RepairRule(Phase.COMPARISON, deadline=Deadline.NONE),
    RepairKind.REWRITE_TOPIC_FILE: RepairRule(Phase.COMPARISON, deadline=Deadline.NONE),
    RepairKind.REWRITE_HEAD: RepairRule(Phase.COMPARISON, deadline=Deadline.NONE),
    RepairKind.REWRITE_OBJECT: RepairRule(Phase.COMPARISON, deadline=Deadline.NONE),
    RepairKind.REPORT_POWER_FAILURE: RepairRule(Phase.COMPARISON),
    RepairKind.REPORT_ROLLBACK: RepairRule(Phase.COMPARISON),
    RepairKind.REPORT_REUSED_OFFSETS: RepairRule(Phase.COMPARISON),
    RepairKind.REPORT_HIDDEN_TOPIC: RepairRule(Phase.COMPARISON),
    RepairKind.REPORT_RECENT_STATE_LOST: RepairRule(Phase.COMPARISON),
    RepairKind.REPORT_GROUPS_LOST: RepairRule(Phase.COMPARISON),
    RepairKind.REPORT_GROUP_CHANGES_LOST: RepairRule(Phase.COMPARISON),
    RepairKind.DELETE_TOPIC: RepairRule(Phase.TOPICS, lambda host: host.delete_topics),
    RepairKind.KEEP_ORPHANED_RECORDS: RepairRule(Phase.TOPICS, lambda host: host.delete_topics),
    RepairKind.RESTORE_ACCESS: RepairRule(Phase.TOPICS, lambda host: host.restore_registry),
    RepairKind.KEEP_RETIRED_RECORDS: RepairRule(Phase.TOPICS, lambda host: host.create_topics),
    RepairKind.RETIRE_TOPIC: RepairRule(Phase.TOPICS, lambda host: host.create_topics),
    RepairKind.RESTORE_TOPIC: RepairRule(Phase.TOPICS, lambda host: host.create_topics),
    RepairKind.RESTORE_PARTITIONS: RepairRule(Phase.TOPICS, lambda host: host.create_topics),
    RepairKind.ADVANCE_LOG: RepairRule(Phase.LOGS, lambda host: host.begin_logs, Deadline.BEFORE_APPENDS),
    RepairKind.RAISE_LOG_START: RepairRule(Phase.LOGS, lambda host: host.begin_logs, Deadline.BEFORE_APPENDS),
    RepairKind.DISCARD_LOG: RepairRule(Phase.LOGS, lambda host: host.begin_logs),
    RepairKind.SKIP_OFFSETS: RepairRule(Phase.LOGS, lambda host: host.begin_logs),
    RepairKind.REFETCH_OFFSETS: RepairRule(Phase.LOGS, lambda host: host.begin_logs),
    RepairKind.REPEAT_ERASURE: RepairRule(Phase.LOGS, lambda host: host.begin_logs),
    RepairKind.CONTINUE_AFTER_LOSS: RepairRule(Phase.LOGS, lambda host: host.begin_logs),
    RepairKind.REPORT_LOST_DIRECTORY: RepairRule(Phase.LOGS, lambda host: host.report_lost_directories),
    RepairKind.RESTORE_GROUPS: RepairRule(Phase.GROUPS, lambda host: host.restore_groups),
    RepairKind.RESET_TRANSACTIONAL_OFFSETS: RepairRule(Phase.GROUPS, lambda host: host.restore_groups),
    RepairKind.FENCE_PRODUCERS: RepairRule(Phase.TRANSACTIONS, lambda host: host.end_transactions),
    RepairKind.REPORT_KEPT_TAIL: RepairRule(Phase.REPORTS, lambda host: host.report_kept_tails),
}
"""In the order in which the handlers run."""


async def apply_repairs(phase: Phase, repairs: Sequence[Repair], host: RepairHandlers) -> None:
    """Call each handler of *phase* with the repairs of its kinds."""
    kinds_by_handler: dict[_Handler, set[RepairKind]] = {}
    for kind, rule in RULES.items():
        if rule.phase is phase and rule.handler is not None:
            kinds_by_handler.setdefault(rule.handler(host), set()).add(kind)
    for handler, kinds in kinds_by_handler.items():
        await handler([repair for repair in repairs if repair.kind in kinds])


# --- What the broker's files say at startup, beyond its partition views and topics. The tierer compares it.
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
