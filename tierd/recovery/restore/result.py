"""What a restore is going to write or has written, and whether that is complete."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from tierd.base.errors import Exit, StartRefused, TierdError, exit_code_for
from tierd.base.ids import TopicPartition
from tierd.query.records.not_covered import NotCovered
from tierd.recovery.restore.archived_metadata import ArchivedGroups, ArchivedMetadata
from tierd.recovery.restore.coordinator_logs import RestoredOffsets
from tierd.recovery.restore.journal import RestoreJournal, RestoreRequest
from tierd.recovery.restore.kafka_target import read_formatted
from tierd.recovery.restore.lost_ranges import DroppedTransaction, LostRange
from tierd.recovery.restore.partition_directory import RestoredPartition
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan
from tierd.recovery.restore.restorer import RestoreProgress
from tierd.recovery.restore.topic_settings import SettingsPlan
from tierd.remote.format.group_offsets import GroupOffsets
from tierd.remote.format.notices import UnverifiedRange
from tierd.tiering.snapshots.restore_policy import (
    AccessPlan,
    AccessTarget,
    ArchivedAccess,
    advise_on_renamed,
    plan_access,
)


# --- The share groups that a restore recovers, and those that its target cannot load.
@dataclass(frozen=True, slots=True, kw_only=True)
class OtherGroups:
    archived: ArchivedGroups
    shares: RestoredOffsets | None
    """The start offsets in the restored topics."""
    consumer_groups: frozenset[str]
    """Kafka cannot load a share group that has the name of one of these."""
    is_for_kafka: bool
    supports_shares: bool

    @property
    def restored(self) -> list[GroupOffsets]:
        if self.shares is None or not self.supports_shares:
            return []
        return [group for group in self.shares.groups if group.group not in self.consumer_groups]

    @property
    def not_restored(self) -> list[str]:
        archived = set() if self.shares is None else {group.group for group in self.shares.groups}
        return sorted(archived - {group.group for group in self.restored})


# --- Chooses the archived ACLs and quotas that a restore applies.
@dataclass(frozen=True, slots=True)
class RestoredAccess:
    archived: ArchivedAccess
    plan: AccessPlan | None
    """None without --acls."""


def choose_access(archived: ArchivedAccess, plan: RestorePlan, request: RestoreRequest, to: Path) -> RestoredAccess:
    """Raise StartRefused if --acls could grant more than the source did."""
    if not request.acls:
        return RestoredAccess(archived, None)
    renamed = [item.topic.name for item in plan.topics if item.topic.name != item.topic.original_name]
    users = read_formatted(to).users
    access = plan_access(archived, AccessTarget(renamed_topics=renamed, users=users))
    if not access.refusals:
        return RestoredAccess(archived, access)
    remedy = "omit it"
    passes_without_renamed = not plan_access(archived, AccessTarget(users=users)).refusals
    if passes_without_renamed and len(renamed) < len(plan.topics):
        remedy = f"omit it, or {advise_on_renamed(renamed, offers_live_only=request.consistent)}"
    raise StartRefused(f"--acls is refused: {'; '.join(access.refusals)}; {remedy}")


# --- The result of a whole restore.
@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreResult:
    plan: RestorePlan
    job: RestoreJournal
    metadata: ArchivedMetadata
    settings: SettingsPlan
    groups: RestoredOffsets | None
    other_groups: OtherGroups
    access: RestoredAccess
    dropped: Mapping[TopicPartition, Sequence[DroppedTransaction]]
    lost: Mapping[TopicPartition, Sequence[LostRange]]
    """Until the target is written, this and `dropped` are predictions, which only a dry run makes."""
    restored: Sequence[RestoredPartition] | None
    """None until the target is written, and so in a dry run."""
    predicted_failures: Sequence[str] = ()
    """In a dry run, why the restore would not exit with 0."""
    predicted_error: TierdError | None = None
    """In a dry run, the error at which the restore would stop."""

    @property
    def exit_code(self) -> Exit:
        """That of a dry run is the one that the restore would have."""
        if self.predicted_error is not None:
            return exit_code_for(self.predicted_error)
        if self.is_cut_in_doubt or (self.job.consistent is not None and self.job.consistent.has_avoided_loss):
            return Exit.FAILED
        return Exit.FAILED if self.is_incomplete or self.inexact_groups or self.predicted_failures else Exit.DONE

    @property
    def is_cut_in_doubt(self) -> bool:
        return self.job.consistent is not None and self.job.consistent.is_in_doubt

    @property
    def inexact_groups(self) -> list[str]:
        return [] if self.job.consistent is None else self.job.consistent.list_inexact()

    @property
    def is_incomplete(self) -> bool:
        unreadable = self.metadata.are_offsets_unreadable or self.metadata.are_settings_unreadable
        unreadable |= self._has_wal_failure
        has_gaps = any(partition.has_unaccepted_loss for partition in self.restored or ())
        has_vanished = bool(self.vanished) or self._has_loss_outside_logs
        return unreadable or has_gaps or has_vanished or bool(self.plan.unreadable or self.plan.broken_manifests)

    @property
    def _has_wal_failure(self) -> bool:
        return self.job.wal is not None and bool(self.job.wal.failures)

    @property
    def vanished(self) -> list[PartitionRestorePlan]:
        """The partitions without any object, unless a consistent cut precedes the end of their lost offsets."""
        vanished = (item for item in self.plan.partitions if item.has_vanished)
        return [item for item in vanished if not (self.job.asked.consistent and item.is_cut)]

    @property
    def _has_loss_outside_logs(self) -> bool:
        return self.job.consistent is not None and self.job.consistent.has_loss_outside_logs

    @property
    def is_repeatable(self) -> bool:
        """Whether segments are missing that the same command could add. It cannot revise topic settings, or end offsets
        that were chosen without those segments."""
        plan, metadata = self.plan, self.metadata
        if self.job.asked.as_of_ms is not None:  # an object that is put back is a later version
            return False
        if not self.is_incomplete or plan.unreadable or metadata.are_settings_unreadable or self._has_loss_outside_logs:
            return False
        if plan.without_topic_file and any(partition.has_vanished for partition in plan.partitions):
            return False
        if self._has_wal_failure and self.job.asked.cuts:
            return False
        has_gaps = self.job.asked.cuts and any(partition.missing for partition in plan.partitions)
        has_lost_end = plan.broken_manifests or any(
            partition.lost_end or partition.has_vanished for partition in plan.partitions
        )
        return not (self.job.ends and (has_gaps or has_lost_end))


# --- The interface through which a restore reports to the operator while it runs.
class RestoreListener(Protocol):
    def warn(self, line: str) -> None: ...

    def report_not_covered(self, notes: Sequence[NotCovered]) -> None: ...

    def report_unverified(self, ranges: Sequence[UnverifiedRange]) -> None: ...

    def show_progress(self) -> AbstractContextManager[Callable[[RestoreProgress], None]]:
        """Show the progress of one phase, which any thread may pass to the yielded function."""
        ...
