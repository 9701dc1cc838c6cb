"""Decides whether a startup is a recovery, and what that means for producers and groups. No I/O.

`daemon/startup/recovery.py` explains the rules and their terms. This is the last step of the comparison, and takes the
repairs of the earlier steps as its evidence. A restart, a crash, an offline disk and a lost state directory leave none.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from tierd.base.ids import PartitionId
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.config.topic_precedence import is_internal
from tierd.remote.metadata.claims import OwnerClaim
from tierd.tiering.model.repairs import Repair, RepairKind, list_added_logs
from tierd.tiering.startup.witnesses import BucketWitness, DataWitness, StartKind, StateWitness

_KNOWN_LOSSES = (
    RepairKind.SKIP_OFFSETS,
    RepairKind.DISCARD_LOG,
    RepairKind.REPORT_RECENT_STATE_LOST,
    RepairKind.REPORT_GROUPS_LOST,
)


@dataclass(frozen=True)
class RecoveryPolicy:
    """The rules that decide whether a startup is a recovery, and what that means for producers and groups.

    It does not apply to a mirror, which fetches lost records again and has no producers.
    """

    data: DataWitness
    state: StateWitness
    bucket: BucketWitness | None
    start: StartKind
    repairs: Sequence[Repair]

    def list_repairs(self) -> Iterator[Repair]:
        if self._outdated_logs or self._may_any_log_be_outdated:
            yield Repair(RepairKind.FENCE_PRODUCERS)
        if self._may_any_log_be_outdated:
            yield Repair(RepairKind.CONTINUE_AFTER_LOSS)
        for part in sorted(self._lost_logs):
            yield self._build(RepairKind.CONTINUE_AFTER_LOSS, part)
        for part in sorted(filter(self._has_unknown_end, self._missing_logs)):
            yield self._build(RepairKind.REPORT_LOST_DIRECTORY, part)
        for part in sorted(self._unflushed_logs):
            yield self._build(RepairKind.REPORT_POWER_FAILURE, part)
        for part in sorted(self._list_rolled_back_logs()):
            yield self._build(RepairKind.REPORT_ROLLBACK, part)
        yield from self._find_tails()

    def _build(self, kind: RepairKind, part: PartitionId, start: int = 0, stop: int = 0) -> Repair:
        return Repair(kind, self._topics[part], part.topic_id, part.partition, start, stop)

    def _select_logs(self, *kinds: RepairKind) -> set[PartitionId]:
        return {repair.part for repair in self.repairs if repair.kind in kinds and repair.partition is not None}

    @cached_property
    def _added_logs(self) -> dict[PartitionId, str]:
        return list_added_logs(self.repairs)

    @cached_property
    def _topics(self) -> dict[PartitionId, str]:
        names = {topic.topic_id: topic.topic for topic in self.state.topics}
        missing = {part: names[part.topic_id] for part in self.data.missing if part.topic_id in names}
        return missing | self._added_logs | {part: local.topic for part, local in self.data.logs.items()}

    # --- which logs are outdated --------------------------------------------------------------------------------------
    @cached_property
    def _missing_logs(self) -> set[PartitionId]:
        """The logs whose directory has disappeared. A takeover expects the bucket to have those of later runs."""
        missing = self._topics.keys() & set(self.data.missing)
        has_later_run = any(run.epoch > self.data.epoch for run in self._earlier_runs)
        if self.start.is_takeover and (has_later_run or self.data.has_inherited_logs):
            return missing
        # An interrupted startup has created these, which a registry that was rolled back since then does not know.
        behind = self._select_logs(RepairKind.ADVANCE_LOG)
        never_begun = {part for part in behind if self.data.logs[part].leader_epoch == -1}
        return {*missing, *never_begun, *self._added_logs}

    @cached_property
    def _shortened_logs(self) -> set[PartitionId]:
        """The logs that have certainly lost records which the bucket does not have."""
        with_gap = {part for part, local in self.data.logs.items() if local.reserved_end > local.bounds.end}
        return with_gap | self._select_logs(*_KNOWN_LOSSES)

    @cached_property
    def _unflushed_logs(self) -> set[PartitionId]:
        """The logs that a power failure may have shortened without leaving any evidence."""
        return self.data.logs.keys() & set(self.data.unflushed)

    @cached_property
    def _outdated_logs(self) -> set[PartitionId]:
        """The logs that lack something which a witness knows, whether or not the bucket can supply it."""
        logs = self.data.logs
        recorded = self.state.recorded
        behind_registry = {part for part in recorded.keys() & logs.keys() if recorded[part].end > logs[part].bounds.end}
        behind_bucket = self._select_logs(RepairKind.ADVANCE_LOG)
        behind_groups = set(filter(self._is_behind_group_backup, self._select_logs(RepairKind.RESTORE_GROUPS)))
        behind = behind_registry | behind_bucket | behind_groups
        return self._missing_logs | self._shortened_logs | behind | self._list_returned_logs()

    def _list_returned_logs(self) -> set[PartitionId]:
        """Return the internal logs of a disk that has returned after it was declared lost."""
        if (bucket := self.bucket) is None:
            return set()
        internal = ((part, local) for part, local in self.data.logs.items() if is_internal(local.topic))
        return {part for part, local in internal if bucket.is_replaced(part, local.leader_epoch)}

    def _is_behind_group_backup(self, part: PartitionId) -> bool:
        """A backup is applied at every startup until the next one is stored. Only the first of those is a recovery."""
        assert self.bucket is not None
        assert self.bucket.groups is not None
        backup = self.bucket.groups
        if backup.epoch == self.data.epoch:
            return backup.log_ends.get(part, 0) > self.data.logs[part].bounds.end
        return backup.epoch > self.data.epoch or bool(self.state.unclaimed)

    @cached_property
    def _lost_logs(self) -> set[PartitionId]:
        """The logs that may have lost records. The coordinator's own matter only if a transaction is still open."""
        lost = self._shortened_logs if self._are_ends_known else self._outdated_logs | self._unflushed_logs
        if any(local.has_open_transaction for local in self.data.logs.values()):
            return lost
        return {part for part in lost if self._topics[part] != TRANSACTIONS_TOPIC}

    @cached_property
    def _are_ends_known(self) -> bool:
        """Whether the registry has the final end of every log, because the last run was shut down cleanly."""
        awaits_bucket = self.bucket is None and self.start.holder is not None
        if self.state.closed_epoch is None or awaits_bucket:
            return False
        epochs = [self.data.epoch, self.state.epoch, *(run.epoch for run in self._earlier_runs)]
        return self.state.closed_epoch == max(epoch for epoch in epochs if epoch is not None)

    def _has_unknown_end(self, part: PartitionId) -> bool:
        """The write-ahead log has everything that a log with `tierd.acks.durability=bucket` has committed."""
        local = self.data.logs.get(part)
        has_cut = self.bucket is not None and bool(self.bucket.assigned)
        is_in_bucket = has_cut and local is not None and local.waits_for_bucket
        return not (self._are_ends_known or part in self.data.exact_ends or is_in_bucket)

    @cached_property
    def _may_any_log_be_outdated(self) -> bool:
        """A missing directory affects only itself. Whatever else has shortened one log may have shortened others."""
        shortened = self._outdated_logs.difference(self.data.missing)
        has_other_damage = bool(shortened or self._added_logs or self.data.unflushed)
        return has_other_damage or self.data.has_inherited_logs or any(map(self._is_unknown, self._earlier_runs))

    @cached_property
    def _earlier_runs(self) -> list[OwnerClaim]:
        return [] if self.bucket is None else [claim for claim in self.bucket.claims if claim.topics]

    def _is_unknown(self, run: OwnerClaim) -> bool:
        """Return whether *run* may have served clients beyond the state of these data directories."""
        has_stopped_here = run.epoch == self.data.epoch and self.data.is_clean
        if run.holder != self.start.holder and run.epoch >= self.data.epoch and not has_stopped_here:
            return True
        may_follow_logs = run.epoch > self.data.epoch or bool(self.state.unclaimed)  # unclaimed epochs are unordered
        return may_follow_logs and run.epoch > self.state.claimed_epoch

    def _list_rolled_back_logs(self) -> set[PartitionId]:
        """Return the logs to which a later run of this very host may have appended records that nothing else knows."""
        own_runs = (run for run in self._earlier_runs if run.holder == self.start.holder)
        if not any(map(self._is_unknown, own_runs)):
            return set()
        logs = {part for part, local in self.data.logs.items() if not is_internal(local.topic)}
        return set(filter(self._has_unknown_end, logs)) - self._missing_logs - self._unflushed_logs

    # --- what the other logs have after the cut -----------------------------------------------------------------------
    def _find_tails(self) -> Iterator[Repair]:
        """An offline disk counts too. If it is declared lost later, the cut has moved on without it."""
        if self.bucket is None:
            return
        # Without a write-ahead log, the partitions reach the bucket at different times, so being behind shows nothing.
        lost = self._lost_logs if self.bucket.assigned else self._lost_logs.intersection(self.data.missing)
        if not (lost or self.data.has_unreported_loss or self.data.has_offline_logs):
            return
        replaced = self._select_logs(RepairKind.ADVANCE_LOG, RepairKind.DISCARD_LOG)
        replaced |= self._select_logs(RepairKind.RESTORE_GROUPS) & self._outdated_logs
        for part, local in self.data.logs.items():
            if local.stable_end is None or part in replaced:
                continue
            end = local.bounds.end
            start = min(max(self._find_cut(part, self.bucket), local.bounds.start), end)
            if start < end or local.has_open_transaction:
                yield self._build(RepairKind.REPORT_KEPT_TAIL, part, start, end)

    def _find_cut(self, part: PartitionId, bucket: BucketWitness) -> int:
        """Return the end of a log at the cut. For one that is not in the write-ahead log, that is the group backup."""
        if part in bucket.assigned:
            return bucket.assigned[part]
        return 0 if bucket.groups is None else bucket.groups.log_ends.get(part, 0)
