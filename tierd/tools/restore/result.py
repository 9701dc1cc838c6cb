"""What a restore is going to write or has written, and whether that is complete."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.base.exit_codes import Exit, exit_code_for
from tierd.base.ids import TopicPartition
from tierd.tools.restore.archived_metadata import ArchivedMetadata
from tierd.tools.restore.dropped_transactions import DroppedTransaction
from tierd.tools.restore.group_offsets import RestoredOffsets
from tierd.tools.restore.journal import RestoreJournal
from tierd.tools.restore.lost_ranges import LostRange
from tierd.tools.restore.other_groups import OtherGroups
from tierd.tools.restore.partition_directory import RestoredPartition
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan
from tierd.tools.restore.restored_access import RestoredAccess
from tierd.tools.restore.topic_settings import SettingsPlan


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
