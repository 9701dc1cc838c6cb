"""The results of the comparison at startup (`startup.comparison`): what to repair, and what to report."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.ids import PartitionId, Uuid


class RepairKind(Enum):
    TAKE_SETTINGS = auto()
    """The registry has older settings than `state`, or had lost the topic."""
    REWRITE_TOPIC_FILE = auto()
    """The topic file is older than the one that this catalog wrote, or is missing."""
    DELETE_TOPIC = auto()
    """A local topic has a tombstone."""
    RETIRE_TOPIC = auto()
    """A mirror has ended the history of a local topic. It is removed from the disk, and stays in the bucket."""
    KEEP_ORPHANED_RECORDS = auto()
    """A run without the bucket appended the offsets to a topic that had been deleted. They are quarantined first."""
    RESTORE_TOPIC = auto()
    """The topic `state` is not local."""
    RESTORE_PARTITIONS = auto()
    """The topic has `stop` partitions, and only `start` locally."""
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
    REPORT_REUSED_OFFSETS = auto()
    """A run without the bucket has assigned the offsets a second time."""
    REPORT_KEPT_TAIL = auto()
    """Only this host has the offsets. The bucket replaces other logs or group offsets, which may have had parts of
    their transactions."""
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
