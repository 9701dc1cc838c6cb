"""Compares the data directories, the state directory and the bucket at startup. No I/O.

Each of them may be outdated or incomplete. What one lacks is restored from another, or recorded as a gap. A recorded
deletion wins, and an offset that any of them knows is not assigned again. `daemon/startup/recovery.py` explains
how the repairs are applied.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_changes import Config, RevisedConfig, find_risks
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_names import OFFSETS_TOPIC, TRANSACTIONS_TOPIC
from tierd.config.topic_precedence import TopicDefaults, is_internal
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.heads import Head
from tierd.remote.format.topic_files import TopicFile
from tierd.storage.fs.node_and_topic_ids import placeholder_topic_id
from tierd.tiering.interface.repairs import GroupBaseline, LogBounds, Repair, RepairKind, list_added_logs
from tierd.tiering.startup.witnesses import (
    NEVER,
    BucketWitness,
    DataWitness,
    LocalLog,
    StartKind,
    StateWitness,
    StoredGroupBackup,
)

_EMPTY = LogBounds()


def compare(data: DataWitness, state: StateWitness, bucket: BucketWitness | None, start: StartKind) -> list[Repair]:
    """Return what must be repaired or reported. *bucket* is None if there is none or it has not been read."""
    repairs = _Comparison(data, state, bucket, start).list_repairs()
    if start.is_mirror or start.is_resumed:
        return repairs
    return [*repairs, *RecoveryPolicy(data, state, bucket, start, repairs).list_repairs()]


def correct_head(head: Head, written: Head | None, latest_start: int | None) -> Head:
    """Return *head* without the offsets that the catalog or the data directory contradicts.

    This part of the comparison precedes the others, because loading a head applies its deletions. *written* is the
    catalog's record of its last write. *latest_start* is the log start offset, if no deletion can have followed it.
    """
    if written is not None and (written.incarnation, written.updated_ms) == (head.incarnation, head.updated_ms):
        return replace(
            head,
            log_start=written.log_start,
            copied_to=written.copied_to,
            erased_to=written.erased_to,
            erased_all=written.erased_all,
        )
    if latest_start is not None and head.log_start > (start := max(latest_start, head.erased_to)):
        return replace(head, log_start=start)
    return head


def find_retired(files: Sequence[TopicFile], local: Collection[Uuid], *, promotes: bool) -> dict[Uuid, int]:
    """Return when each topic was retired that must not be local. This precedes the others, like `correct_head`.

    A mirror keeps a *local* one that has no successor. It may have crashed while retiring it, and asks its source.
    """
    continued = {file.topic for file in files if file.retired_ms is None and file.deleted_ms is None}
    return {
        file.topic_id: file.retired_ms
        for file in files
        if file.retired_ms is not None and (file.topic_id not in local or file.topic in continued or promotes)
    }


@dataclass(frozen=True)
class _Comparison:
    data: DataWitness
    state: StateWitness
    bucket: BucketWitness | None
    start: StartKind

    def list_repairs(self) -> list[Repair]:
        repairs = [repair for topic in self.state.topics for repair in self._compare_topic(topic)]
        repairs += self._compare_topic_files()
        repairs += self._find_missing_topics()
        added = {part: LocalLog(topic, _EMPTY) for part, topic in list_added_logs(repairs).items()}
        for part, local in {**self.data.logs, **added}.items():
            if is_internal(local.topic):
                repairs += self._compare_internal_log(part, local)
            elif part.topic_id not in self._deleted:
                repairs += self._compare_log(part, local, is_added=part in added)
        repairs += self._compare_groups()
        repairs += self._compare_transactional_offsets()
        repairs += self._compare_access()
        return repairs

    # --- topics ------------------------------------------------------------------------------------------------------
    @cached_property
    def _deleted(self) -> set[Uuid]:
        """The topics that are deleted or retired."""
        topics = (*self.state.topics, *self.state.cached_topics.values(), *self._bucket_topics.values())
        return {*self._retired, *(topic.topic_id for topic in topics if topic.deleted_ms is not None)}

    @property
    def _retired(self) -> Collection[Uuid]:
        return () if self.bucket is None else self.bucket.retired

    @cached_property
    def _bucket_topics(self) -> dict[Uuid, TopicState]:
        return {} if self.bucket is None else {topic.topic_id: topic for topic in self.bucket.topics}

    @cached_property
    def _claimed_topics(self) -> set[Uuid]:
        claims = () if self.bucket is None else self.bucket.claims
        return {topic.topic_id for claim in claims for topic in claim.topics}

    def _compare_topic(self, local: TopicState) -> Iterator[Repair]:
        topic_id = local.topic_id
        if topic_id in self._retired and local.deleted_ms is None:
            yield Repair(RepairKind.RETIRE_TOPIC, local.topic, topic_id)
            return
        if topic_id in self._deleted:
            if local.deleted_ms is None:
                yield Repair(RepairKind.DELETE_TOPIC, local.topic, topic_id)
                yield from self._find_orphaned_records(local)
            return
        merged = local
        if (cached := self.state.cached_topics.get(topic_id)) is not None:
            merged = merge_topic(merged, cached, self.start.defaults)
        if self.bucket is not None and (file := self.bucket.files.get(topic_id)) is not None:
            is_later = self.state.epoch is None or file.epoch > self.state.epoch
            merged = merge_topic(merged, file.state, self.start.defaults, is_other_later=is_later)
        if merged != local:
            yield Repair(RepairKind.TAKE_SETTINGS, local.topic, topic_id, state=merged)
        count = max(merged.partitions, self._bucket_topics.get(topic_id, merged).partitions)
        if count > local.partitions:
            yield Repair(RepairKind.RESTORE_PARTITIONS, local.topic, topic_id, start=local.partitions, stop=count)
        is_readopted = local.adopted and merged.adopted is False
        if is_readopted and not self.data.has_offline_logs:
            yield from self._find_missing_partitions(local)

    def _find_missing_partitions(self, readopted: TopicState) -> Iterator[Repair]:
        """Find those that were lost with the registry. The broker creates none for a topic that it has adopted."""
        topic_id = readopted.topic_id
        for number in range(readopted.partitions):
            if PartitionId(topic_id, number) not in self.data.logs:
                yield Repair(RepairKind.RESTORE_PARTITIONS, readopted.topic, topic_id, start=number, stop=number + 1)

    def _find_orphaned_records(self, deleted: TopicState) -> Iterator[Repair]:
        """Find the records that were acknowledged after the deletion, which therefore did not ask to delete them."""
        for number in () if self.start.is_mirror else range(deleted.partitions):
            part = PartitionId(deleted.topic_id, number)
            local = self.data.logs.get(part)
            first = self.state.unclaimed.get(part)
            if local is not None and first is not None and first < local.bounds.end:
                kind = RepairKind.KEEP_ORPHANED_RECORDS
                yield Repair(kind, deleted.topic, deleted.topic_id, number, first, local.bounds.end)

    def _compare_topic_files(self) -> Iterator[Repair]:
        """Find the files that have gone back to an earlier state since the catalog wrote them."""
        if self.bucket is None:
            return
        registered = {topic.topic_id for topic in self.state.topics}
        with_objects = {part.topic_id for part in self.state.archived}
        for topic_id, cached in self.state.cached_topics.items():
            file = self.bucket.files.get(topic_id)
            if topic_id in self.state.unpublished or topic_id in self._retired:
                continue
            if cached.deleted_ms is not None:
                is_outdated = topic_id in with_objects if file is None else file.state.deleted_ms is None
            elif file is None:
                is_outdated = topic_id in registered
            else:
                merged = merge_topic(file.state, cached, self.start.defaults)
                is_outdated = merged.settings != file.state.settings or file.state.partitions < cached.partitions
            if is_outdated:
                yield Repair(RepairKind.REWRITE_TOPIC_FILE, cached.topic, topic_id)

    def _find_missing_topics(self) -> Iterator[Repair]:
        """Find the bucket's topics that are not local. Of several with one name, only the newest counts."""
        registered = {topic.topic_id for topic in self.state.topics}
        by_name = {topic.topic: topic for topic in self.state.topics if topic.topic_id not in self._deleted}
        unknown = {topic.topic_id for topic in by_name.values() if self._is_unknown_to_bucket(topic.topic_id)}
        candidates = (topic for topic in self._bucket_topics.values() if topic.topic_id not in unknown)
        by_age = sorted(candidates, key=lambda topic: (topic.created_ms, topic.topic_id not in self._deleted))
        for topic in {topic.topic: topic for topic in by_age}.values():
            if topic.topic_id in registered or not self._is_restorable(topic):
                continue
            if (local := by_name.get(topic.topic)) is None:
                yield Repair(RepairKind.RESTORE_TOPIC, topic.topic, topic.topic_id, state=topic)
            elif local.topic_id in unknown and not (self.start.is_mirror or self.start.is_takeover):
                yield from self._report_hidden(topic, local)

    def _is_unknown_to_bucket(self, topic_id: Uuid) -> bool:
        return self.bucket is not None and topic_id not in self.bucket.files and topic_id not in self._claimed_topics

    def _is_restorable(self, topic: TopicState) -> bool:
        assert self.bucket is not None
        topic_id = topic.topic_id
        if topic_id in self._deleted or is_internal(topic.topic) or topic.topic in self.data.host.unidentified:
            return False
        if topic_id == placeholder_topic_id(topic.topic):  # release 0.1.0 wrote files for topics without an id
            return False
        if topic_id in self.bucket.files or self.start.is_takeover:
            return True
        # The last run has uploaded it, but not written its file. Other folders without a file are those of the plugin.
        has_records = any(self._find_archived(topic, number).end for number in range(topic.partitions))
        return has_records and bool(self.bucket.claims) and topic_id not in self._claimed_topics

    def _find_archived(self, topic: TopicState, number: int) -> LogBounds:
        return self.state.archived.get(PartitionId(topic.topic_id, number), _EMPTY)

    def _report_hidden(self, hidden: TopicState, local: TopicState) -> Iterator[Repair]:
        for number in range(hidden.partitions):
            bounds = self._find_archived(hidden, number)
            if bounds.start < bounds.end:
                kind = RepairKind.REPORT_HIDDEN_TOPIC
                yield Repair(kind, local.topic, local.topic_id, number, bounds.start, bounds.end, hidden)

    # --- logs --------------------------------------------------------------------------------------------------------
    @cached_property
    def _own_claims(self) -> list[OwnerClaim]:
        """The claims of this data directory and its copies since the last one of any other, newest first.

        A recovery or a restore continues at the remote end offset by request, so earlier claims say nothing about it.
        """
        found: list[OwnerClaim] = []
        for claim in reversed(() if self.bucket is None else self.bucket.claims):
            if not self._is_own(claim):
                break
            if claim.topics:
                found.append(claim)
        return found

    @cached_property
    def _own_backup(self) -> StoredGroupBackup | None:
        """The group file, if the last run wrote it in this data directory or a copy."""
        if self.bucket is None or (backup := self.bucket.groups) is None:
            return None
        last = next((one for one in reversed(self.bucket.claims) if one.topics or one.epoch == backup.epoch), None)
        return backup if last is not None and last.epoch == backup.epoch and self._is_own(last) else None

    @cached_property
    def _backed_up_starts(self) -> Mapping[PartitionId, int]:
        """The log start offsets of the group file, if its run and all later ones had this data directory or a copy.

        Unlike a log's end, they still hold after a later run that has written no file, as during a pause.
        """
        if self.bucket is None or (file := self.bucket.group_file) is None:
            return {}
        runs = [one for one in self.bucket.claims if one.epoch == file.epoch or (one.epoch > file.epoch and one.topics)]
        return file.log_starts if runs and runs[0].epoch == file.epoch and all(map(self._is_own, runs)) else {}

    def _find_backed_up(self, part: PartitionId) -> LogBounds:
        start = self._backed_up_starts.get(part, 0)
        end = 0 if self._own_backup is None else self._own_backup.log_ends.get(part, 0)
        return LogBounds(start, max(start, end))

    def _is_own(self, claim: OwnerClaim) -> bool:
        return self.start.holder is not None and claim.holder.directory_id == self.start.holder.directory_id

    def _find_assigned_in_bucket(self, part: PartitionId) -> int:
        """Return the end of the offsets that the bucket knows, including those that were never uploaded."""
        first_append: int | None = None
        for claim in self._own_claims:
            if (first_append := claim.first_append(part)) != NEVER:
                break
        begun = 0 if first_append is None or first_append == NEVER else first_append
        in_wal = 0 if self.bucket is None else self.bucket.assigned.get(part, 0)
        return max(self.state.archived.get(part, _EMPTY).end, begun, in_wal, self._find_backed_up(part).end)

    def _compare_log(self, part: PartitionId, local: LocalLog, *, is_added: bool) -> Iterator[Repair]:
        def repair(kind: RepairKind, start: int, stop: int) -> Repair:
            return Repair(kind, local.topic, part.topic_id, part.partition, start, stop)

        archived = self.state.archived.get(part, _EMPTY)
        known = archived.merge(self.state.recorded.get(part, _EMPTY)).merge(self._find_backed_up(part))
        in_bucket = self._find_assigned_in_bucket(part)
        assigned = max(known.end, in_bucket, local.bounds.end, local.reserved_end)
        skipped_to = 0 if self.start.is_mirror else local.reserved_end
        available = max(local.bounds.end, skipped_to, archived.end, known.start)
        if known.start > local.bounds.start and not is_added:
            yield repair(RepairKind.RAISE_LOG_START, local.bounds.start, known.start)
        if (erased := self.state.erased.get(part, 0)) > local.bounds.start and not is_added:
            written_before = min(local.bounds.end, self.state.unclaimed.get(part, NEVER))
            yield repair(RepairKind.REPEAT_ERASURE, min(erased, written_before), erased)
        if self.bucket is not None and (diverged := self.bucket.diverged.get(part)) is not None:
            yield repair(RepairKind.DISCARD_LOG, diverged, archived.end)
            available = max(archived.end, known.start, local.bounds.start)
            if self.start.is_takeover:  # the operator has chosen the bucket's history
                assigned = in_bucket
        elif archived.end > local.bounds.end and not is_added:
            yield repair(RepairKind.ADVANCE_LOG, local.bounds.end, archived.end)
        if assigned > available:
            kind = RepairKind.REFETCH_OFFSETS if self.start.is_mirror else RepairKind.SKIP_OFFSETS
            yield repair(kind, available, assigned)
        first = self.state.unclaimed.get(part)
        may_reuse = self.bucket is not None and not self.start.is_mirror and not self.start.is_takeover
        assigned_here = max(local.bounds.end, self.state.recorded.get(part, _EMPTY).end)  # the log may be lost
        if may_reuse and first is not None and first < (stop := min(assigned_here, in_bucket)):
            yield repair(RepairKind.REPORT_REUSED_OFFSETS, first, stop)

    # --- groups, ACLs and quotas -------------------------------------------------------------------------------------
    def _compare_internal_log(self, part: PartitionId, local: LocalLog) -> Iterator[Repair]:
        assigned = self.state.recorded.get(part, _EMPTY).end
        if assigned <= local.bounds.end:
            return
        kind = RepairKind.REPORT_RECENT_STATE_LOST
        if local.topic == OFFSETS_TOPIC and not self.start.is_mirror:
            backup = None if self.bucket is None else self.bucket.groups
            if backup is not None and backup.log_ends.get(part, 0) >= assigned:
                return
            may_have_backup = self.bucket is None and self.start.holder is not None
            if backup is None and not may_have_backup:
                kind = RepairKind.REPORT_GROUPS_LOST
        yield Repair(kind, local.topic, part.topic_id, part.partition, local.bounds.end, assigned)

    def _choose_baseline(self, current: GroupBaseline, backup: StoredGroupBackup) -> GroupBaseline:
        """Return the state before the runs whose commits are later than *backup*.

        Those of a run that held its claim are not, once that run or a successor has written the backup.
        """
        runs = self.data.host.earlier_groups
        claimed = [self.state.claimed_epoch, *(epoch for epoch, earlier in runs.items() if earlier.is_claimed)]
        backed_up_epoch = max((epoch for epoch in claimed if epoch <= backup.epoch), default=-1)
        baseline = current
        for epoch, earlier in sorted(runs.items(), reverse=True):
            had_offline_logs = bool(earlier.ends and current.ends.keys() - earlier.ends.keys())
            if epoch > backed_up_epoch or had_offline_logs:
                baseline = baseline.merge_earlier(earlier)
        return baseline

    def _compare_groups(self) -> Iterator[Repair]:
        backup = None if self.bucket is None else self.bucket.groups
        if self.data.host.groups is None or self.bucket is None or backup is None:
            return
        baseline = self._choose_baseline(self.data.host.groups, backup)
        logs = {part: local for part, local in self.data.logs.items() if local.topic == OFFSETS_TOPIC}
        if not logs and backup.has_offsets:
            yield Repair(RepairKind.RESTORE_GROUPS, OFFSETS_TOPIC)
        for part, local in logs.items():
            end = min(baseline.ends.get(part.partition, 0), local.bounds.end)
            backed_up = backup.log_ends.get(part)
            shared: int | None
            if backup.epoch > baseline.epoch or self.bucket.is_replaced(part, baseline.epochs.get(part.partition)):
                shared = end
            elif backed_up is None:  # from an earlier release, or another `__consumer_offsets`
                shared = end if part.partition in baseline.damaged or not baseline.ends else None
            else:
                lacks_records = backed_up > end or (backed_up > 0 and part.partition in baseline.damaged)
                shared = min(end, backed_up) if lacks_records else None
            if shared is not None:
                yield Repair(RepairKind.RESTORE_GROUPS, OFFSETS_TOPIC, part.topic_id, part.partition, start=shared)

    def _compare_transactional_offsets(self) -> Iterator[Repair]:
        """A group must not keep the offsets of a transaction whose records are discarded, or it would skip input."""
        if self.bucket is not None and self.bucket.diverged and self.data.host.groups is not None:
            yield Repair(RepairKind.RESET_TRANSACTIONAL_OFFSETS, OFFSETS_TOPIC)

    def _compare_access(self) -> Iterator[Repair]:
        baseline = self.state.access
        backup = None if self.bucket is None else self.bucket.access
        if baseline is None or backup is None:
            return
        if baseline.epoch is None or backup.epoch > baseline.epoch or backup.revision > baseline.revision:
            yield Repair(RepairKind.RESTORE_ACCESS)


# --- Merges the descriptions of one topic in the registry, the catalog and the bucket, any of which may be outdated.
def merge_topic(
    local: TopicState, other: TopicState, defaults: TopicDefaults, *, is_other_later: bool = False
) -> TopicState:
    """Return *local* with the settings of *other* that are newer or, if their order is unknown, keep more records.

    *is_other_later* means that *other* comes from a run that the registry does not know.
    """
    if local.deleted_ms is not None or other.deleted_ms is not None:
        return local
    if local.adopted and local.created_ms != other.created_ms:
        return _merge_readopted(local, other)

    def keeps_more(first: Config, second: Config) -> bool:
        try:
            old, new = (defaults.resolve(local.topic, one, adopted=bool(local.adopted)) for one in (first, second))
        except TopicConfigError, KeyError, ValueError:  # settings of a later release
            return False
        stops_tiering = old.remote_storage_enable and not new.remote_storage_enable
        return stops_tiering or any(find_risks(old, new))

    return local.with_settings(local.settings.merge(other.settings, keeps_more, is_other_later=is_other_later))


def _merge_readopted(local: TopicState, earlier: TopicState) -> TopicState:
    """Merge a topic that the broker has adopted from its directories only because the registry was lost or old.

    The broker registers such a topic without settings, and with the current time as its creation time. The difference
    lasts until the registry has stored the result, so it survives restarts without the bucket. Clients have set any
    settings of *local* since the adoption, so those take precedence.
    """
    adopted = earlier.adopted is not False
    settings = RevisedConfig({**earlier.config, **local.config}, {**earlier.revisions, **local.revisions})
    return replace(
        local.with_settings(settings),
        created_ms=earlier.created_ms,
        adopted=adopted,
        # Further partitions of a topic from Kafka may belong to other brokers.
        partitions=local.partitions if adopted else max(local.partitions, earlier.partitions),
    )


# --- Decides whether a startup is a recovery, and what that means for producers and groups. No I/O.
# `daemon/startup/recovery.py` explains the rules and their terms. This is the last step of the comparison, and takes
# the repairs of the earlier steps as its evidence. A restart, a crash, an offline disk and a lost state directory leave
# none.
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
        missing = {part: names[part.topic_id] for part in self.data.host.missing if part.topic_id in names}
        return missing | self._added_logs | {part: local.topic for part, local in self.data.logs.items()}

    # --- which logs are outdated --------------------------------------------------------------------------------------
    @cached_property
    def _missing_logs(self) -> set[PartitionId]:
        """The logs whose directory has disappeared. A takeover expects the bucket to have those of later runs."""
        missing = self._topics.keys() & set(self.data.host.missing)
        has_later_run = any(run.epoch > self.data.epoch for run in self._earlier_runs)
        if self.start.is_takeover and (has_later_run or self.data.host.has_inherited_logs):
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
        return self.data.logs.keys() & set(self.data.host.unflushed)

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
        return not (self._are_ends_known or part in self.data.host.exact_ends or is_in_bucket)

    @cached_property
    def _may_any_log_be_outdated(self) -> bool:
        """A missing directory affects only itself. Whatever else has shortened one log may have shortened others."""
        shortened = self._outdated_logs.difference(self.data.host.missing)
        has_other_damage = bool(shortened or self._added_logs or self.data.host.unflushed)
        return has_other_damage or self.data.host.has_inherited_logs or any(map(self._is_unknown, self._earlier_runs))

    @cached_property
    def _earlier_runs(self) -> list[OwnerClaim]:
        return [] if self.bucket is None else [claim for claim in self.bucket.claims if claim.topics]

    def _is_unknown(self, run: OwnerClaim) -> bool:
        """Return whether *run* may have served clients beyond the state of these data directories."""
        has_stopped_here = run.epoch == self.data.epoch and self.data.host.is_clean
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
        lost = self._lost_logs if self.bucket.assigned else self._lost_logs.intersection(self.data.host.missing)
        if not (lost or self.data.host.has_unreported_loss or self.data.has_offline_logs):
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
