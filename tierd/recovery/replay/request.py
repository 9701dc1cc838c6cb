"""What a run of `tierd replay` is asked to do, and its result for each topic."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.query.records.events import MissingRecords
from tierd.query.records.not_covered import NotCovered
from tierd.query.records.selection import Selection
from tierd.recovery.replay.group_offsets import GroupOutcome, GroupResult
from tierd.recovery.replay.progress import has_checkpoints, parse_selected
from tierd.recovery.replay.target_cluster import TargetCluster, read_progress
from tierd.recovery.replay.target_settings import SettingsScope, TargetTopic
from tierd.recovery.restore.topic_settings import SkippedSetting
from tierd.remote.format.notices import UnverifiedRange
from tierd.tiering.snapshots.restore_policy import AccessPlan


def is_filtered(selection: Selection) -> bool:
    """Return whether *selection* leaves out records other than those after a time, so that no cut applies to it."""
    return replace(selection, until_ms=None) != Selection()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayRequest:
    """The options that apply to all topics."""

    selection: Selection
    has_relative_time: bool
    progress_topic: str
    append: bool
    restart: bool
    at_least_once: bool
    skip_missing: bool
    dry_run: bool
    records_per_s: float | None
    bytes_per_s: int | None
    groups: tuple[str, ...] | None
    """The groups whose offsets to translate. Empty for all."""
    overwrite_offsets: bool
    replicas: int | None
    """The replication factor of new topics. None for the archived one."""
    acls: bool
    live_only: bool


@dataclass(slots=True)
class ReplayResult:
    """What a run has done with one topic. It begins with only the names of the source and the target."""

    topic: str
    target: str
    error: TierdError | None = None
    """Why the topic was refused, or has failed."""
    transactional_id: str | None = None
    created: TargetTopic | None = None
    is_restarted: bool = False
    not_applied: Sequence[SkippedSetting] = ()
    postponed: Sequence[SettingsScope] = ()
    """The values of `--apply-settings` that would change the target."""
    replicas: int | None = None
    archived_replicas: int | None = None
    earlier_records: int = 0
    records: int = 0
    size_bytes: int = 0
    undecodable: int = 0
    """The keys and values that the filters of this run needed and could not decode."""
    unevaluated: int = 0
    earlier_unevaluated: int = 0
    altered: Counter[str] = field(default_factory=Counter)
    missing: list[MissingRecords] = field(default_factory=list)
    """Like `altered`, this includes earlier runs."""
    skipped_earlier: Sequence[MissingRecords] = ()
    """The part of `missing` that earlier runs have left out permanently."""
    purge_losses: Sequence[MissingRecords] = ()
    """The part of `missing` that was purged although a group needs it. It stops no partition."""
    groups: list[GroupResult] = field(default_factory=list)
    not_covered: Sequence[NotCovered] = ()
    has_failed_read: bool = False
    """Whether a note in `not_covered` says that the records are not the selected ones."""
    unverified: Sequence[UnverifiedRange] = ()
    final_marker: int | None = None
    """The offset of the transaction marker with which the target of a schema log ends."""

    @property
    def unaccepted(self) -> list[MissingRecords]:
        """The part of `missing` that makes the replay incomplete."""
        return [item for item in self.missing if not item.is_accepted]

    @property
    def is_complete(self) -> bool:
        return self.is_usable(skip_missing=False)

    def is_usable(self, *, skip_missing: bool) -> bool:
        """Whether the target has its group offsets and all records, or with *skip_missing* all readable ones."""
        lacks_records = bool(self.unaccepted) and not skip_missing
        failures = (GroupOutcome.ACTIVE, GroupOutcome.INCOMPLETE, GroupOutcome.FAILED)
        lacks_offsets = any(group.outcome in failures for group in self.groups)
        is_wrong = self.has_failed_read or self.earlier_unevaluated or self.undecodable
        return not (self.error or lacks_records or lacks_offsets or is_wrong)

    @contextmanager
    def catch(self) -> Iterator[None]:
        """Make an error this topic's own, so that the others continue. An outage of the bucket concerns them all."""
        try:
            yield
        except RemoteUnavailable:
            raise
        except TierdError as error:
            self.error = error.with_traceback(None)  # its frames would keep blocks of records


@dataclass(slots=True)
class AccessResult:
    """What `--acls` has added to the target, or would in a dry run."""

    plan: AccessPlan = field(default_factory=AccessPlan)
    acls: int = 0
    quotas: int = 0
    errors: list[str] = field(default_factory=list)


# --- Keeps the selection of topics that the earlier runs of a replay have made. Blocking.
# Each run has its own cut, and a later one may follow the deletion of a topic that an earlier run has begun. So a run
# stores a *selection record* for each target, and later runs keep that topic for as long as its target exists.
#
# If a newer topic has the name at a later cut, that one is selected instead. It is refused while the target has the
# older one's records.
#
# Checkpoints without a selection record show that the earlier runs have replayed the deleted topics too.
def is_begun_without_selection(cluster: TargetCluster, progress_topic: str, targets: Collection[str]) -> bool:
    """Return whether earlier runs have created all *targets* and sent records, without `--live-only`.

    Raises TargetError.
    """
    described = cluster.describe_topics([progress_topic, *targets])
    existing = {name: topic for name, topic in described.items() if isinstance(topic, TargetTopic)}
    if not existing.keys() >= {progress_topic, *targets}:
        return False
    records = read_progress(cluster, existing[progress_topic], targets)
    if any(parse_selected(rows, name, existing[name].topic_id) for name, rows in records.items()):
        return False
    return any(has_checkpoints(rows, name, existing[name].topic_id) for name, rows in records.items())


def read_selected_ids(cluster: TargetCluster, progress_topic: str, targets: Collection[str]) -> set[str]:
    """Return the ids of the archived topics that earlier runs have selected for *targets*. Raises TargetError."""
    described = cluster.describe_topics([progress_topic, *targets])
    existing = {name: topic for name, topic in described.items() if isinstance(topic, TargetTopic)}
    if progress_topic not in existing:
        return set()
    records = read_progress(cluster, existing[progress_topic], existing.keys() & set(targets))
    found = (parse_selected(rows, name, existing[name].topic_id) for name, rows in records.items())
    return {topic_id for topic_id in found if topic_id is not None}
