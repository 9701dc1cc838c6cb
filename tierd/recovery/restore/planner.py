"""Decides what a restore writes: the logs and their ends, group offsets, settings and ACLs. Blocking."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain

from tierd.base.clock import SystemClock, format_utc
from tierd.base.errors import Archived, CorruptFile, DiskFull
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.base.text import printable
from tierd.query.records.events import UNREADABLE
from tierd.query.records.not_covered import describe_compacted_state, may_lack_values
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.reader.segments.transactions import TransactionOutcome, outcome_of, read_aborted
from tierd.reader.verify.findings import Finding, check_record_count
from tierd.recovery.restore.archived_metadata import (
    ArchivedMetadata,
    add_deleted_offsets,
    read_archived_access,
    read_archived_groups,
    read_metadata,
)
from tierd.recovery.restore.coordinator_logs import RestoredOffsets, clamp_offsets
from tierd.recovery.restore.cut.consistent import ConsistentCut, CutPlanner
from tierd.recovery.restore.cut.end_offsets import check_ids, requested_bounds
from tierd.recovery.restore.cut.recovery_point import list_names
from tierd.recovery.restore.cut.report import CutReport
from tierd.recovery.restore.cut.until import CutTarget, UntilCutFinder, list_up_to_target
from tierd.recovery.restore.journal import RestoreJournal, RestoreRequest
from tierd.recovery.restore.kafka_target import read_formatted
from tierd.recovery.restore.lost_ranges import LostRange, apply_purges, list_lost_ranges, predict_dropped
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan, make_plan, plan_topics, scan_archive
from tierd.recovery.restore.restorer import (
    RestoreProgress,
    check_free_space,
    count_local_bytes,
    list_remaining_segments,
)
from tierd.recovery.restore.result import OtherGroups, RestoredAccess, RestoreListener, RestoreResult, choose_access
from tierd.recovery.restore.target import RestoreTarget
from tierd.recovery.restore.topic_selection import (
    Refusals,
    find_named_ids,
    omit_topics,
    select_topics,
    use_original_names,
)
from tierd.recovery.restore.topic_settings import plan_settings
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.format.group_offsets import GroupFile
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk


def plan_restore(
    inventory: BucketInventory,
    job: RestoreJournal,
    target: RestoreTarget | None,
    listener: RestoreListener,
    *,
    dry_run: bool,
) -> RestoreResult:
    """Scan the bucket and plan the restore that *job* requests or has begun. Nothing is written.

    Without a *target*, plan only what decides which objects are read. Raises UsageError, StartRefused,
    CutPointUnreadable and the bucket's errors.
    """
    request = job.asked
    with stoppable_group(inventory.bucket) as (bucket, group):
        logs = _LogPlanner(inventory, job, listener)
        if request.consistent:
            plan, metadata = _plan_consistent(bucket, logs, target)
        else:
            reading_metadata = group.submit(read_metadata, bucket, job.cut_ms)
            plan = logs.plan_to_requested_ends()
            metadata = reading_metadata.result()
        job = logs.job
        reading_groups = group.submit(read_archived_groups, bucket, job.cut_ms)
        refusals = Refusals()
        with refusals.collect():
            access = _choose_access(bucket, plan, request, target)
        with refusals.collect():
            check_ids(plan, job)
        refusals.raise_all()
        missing_key = _check_keys(bucket, plan, listener, dry_run=dry_run)
        plan = _add_compaction_notes(bucket, plan, request.until_ms)
        _report_limits(plan, job, listener)
        predicted = group.imap(lambda part: (part.name, predict_dropped(bucket, part)), plan.partitions)
        dropped = dict(predicted) if dry_run and target is not None else {}
    job = job.with_ids(planned.topic.topic_id for planned in plan.topics)
    tombstones = [planned.tombstone for planned in plan.topics if planned.tombstone is not None]
    metadata = add_deleted_offsets(inventory.bucket, metadata, tombstones, job.cut_ms)
    groups = select_group_offsets(metadata.offsets, plan, job)
    archived_groups = reading_groups.result()
    shares = select_group_offsets(archived_groups.share_offsets, plan, job)
    resumed = [item for offsets in (groups, shares) if offsets is not None for item in offsets.groups]
    plan = apply_purges(plan, resumed, include_deleted=request.include_deleted)
    listener.report_unverified(plan.unverified)
    other_groups = OtherGroups(
        archived=archived_groups,
        shares=shares,
        consumer_groups=frozenset(() if groups is None else (item.group for item in groups.groups)),
        is_for_kafka=request.is_for_kafka,
        supports_shares=shares is not None and _supports_share_groups(request, target),
    )
    return RestoreResult(
        plan=plan,
        job=job,
        metadata=metadata,
        settings=plan_settings(plan, metadata.settings, request),
        groups=groups,
        other_groups=other_groups,
        access=access,
        dropped=dropped,
        lost=predict_lost_ranges(inventory.bucket, plan, reads_indexes=target is not None) if dry_run else {},
        restored=None,
        predicted_failures=() if missing_key is None else ("an encryption key is missing",),
        predicted_error=missing_key,
    )


class _LogPlanner:
    """Plans the logs up to the requested ends, or to those of an interrupted run, and records them in `job`."""

    def __init__(self, inventory: BucketInventory, job: RestoreJournal, listener: RestoreListener) -> None:
        self._inventory = inventory
        self._listener = listener
        self.job = job
        self.uncut: RestorePlan | None = None
        """The selected logs up to their ends in the bucket, once they are listed."""

    def plan_to_requested_ends(self) -> RestorePlan:
        with self._listener.show_progress() as report:
            plan = self._list_logs(report)
        if self.job.asked.cuts or self.job.ends:
            with self._listener.show_progress() as report:
                plan = self._apply_bounds(plan, report)
            self._record_ends(plan)
        return plan

    def plan_consistent(self, bucket: Bucket) -> tuple[RestorePlan, ArchivedMetadata]:
        with self._listener.show_progress() as report:
            planner = CutPlanner(bucket, self.job.asked, report)
            # The logs are listed only now, because the planner has read the node reports.
            if self.job.ends:
                assert self.job.consistent is not None
                cut = planner.plan(self._apply_bounds(self._list_logs(report), report), resumed=self.job.consistent)
            elif self.job.asked.live_only:
                cut = self._plan_live(planner, report)
            else:
                cut = planner.plan(self._list_logs(report))
        self._record_ends(cut.plan)
        self.job = replace(self.job, consistent=cut.time)
        return cut.plan, cut.metadata

    def _list_logs(self, report: Callable[[RestoreProgress], None]) -> RestorePlan:
        listed = partial(_report_listed, report)
        return self._record_topics(make_plan(self._inventory, self.job.asked, self.job.planned, listed))

    def _plan_live(self, planner: CutPlanner, report: Callable[[RestoreProgress], None]) -> ConsistentCut:
        request = self.job.asked
        contents = scan_archive(self._inventory, request)
        selection = select_topics(contents, request, ())

        def omit(absent_ids: frozenset[Uuid]) -> RestorePlan:
            named_ids = find_named_ids(selection, absent_ids, request)
            live = use_original_names(omit_topics(selection, absent_ids - named_ids), named_ids)
            return self._record_topics(plan_topics(contents, request, live))

        return planner.plan_live(plan_topics(contents, request, selection, (), partial(_report_listed, report)), omit)

    def _record_topics(self, plan: RestorePlan) -> RestorePlan:
        self.uncut = plan
        self.job = replace(self.job, planned=plan.planned_topics)
        return plan

    def _apply_bounds(self, plan: RestorePlan, report: Callable[[RestoreProgress], None]) -> RestorePlan:
        """Truncate *plan* at the ends in the journal, or else at those of --until or --offsets."""
        finder = UntilCutFinder(self._inventory.bucket, None, report)
        partitions = finder.run(plan.partitions, requested_bounds(plan, self.job), settled=bool(self.job.ends))
        plan = plan.with_partitions(partitions)
        return plan if self.job.end_findings is None else plan.with_end_findings(self.job.end_findings)

    def _record_ends(self, plan: RestorePlan) -> None:
        self.job = replace(self.job, ends=plan.ends, end_findings=plan.end_findings)


def _report_listed(report: Callable[[RestoreProgress], None], done: int, total: int) -> None:
    report(RestoreProgress(done, total, 0, 0, "listed"))


def _plan_consistent(
    bucket: Bucket, logs: _LogPlanner, target: RestoreTarget | None
) -> tuple[RestorePlan, ArchivedMetadata]:
    """Plan a consistent restore. If the cut is refused, the error also says whether the ACLs would be."""
    refusals = Refusals()
    with refusals.collect():
        return logs.plan_consistent(bucket)
    if logs.uncut is not None:
        with refusals.collect():
            _choose_access(bucket, logs.uncut, logs.job.asked, target)
    raise refusals.join()


def _choose_access(
    bucket: Bucket, plan: RestorePlan, request: RestoreRequest, target: RestoreTarget | None
) -> RestoredAccess:
    archived = read_archived_access(bucket)
    return RestoredAccess(archived, None) if target is None else choose_access(archived, plan, request, target.data_dir)


def select_group_offsets(file: GroupFile | None, plan: RestorePlan, job: RestoreJournal) -> RestoredOffsets | None:
    """Return the group offsets to restore, or None if the bucket has none for the planned topics."""
    if file is None:
        return None
    clamped = clamp_offsets(file, plan, job.ids, SystemClock().now_ms(), job.cut_ms)
    return clamped if clamped.groups else None


def _supports_share_groups(request: RestoreRequest, target: RestoreTarget | None) -> bool:
    if not request.kafka or target is None:
        return False
    return read_formatted(target.data_dir).supports_share_groups


def _check_keys(bucket: Bucket, plan: RestorePlan, listener: RestoreListener, *, dry_run: bool) -> KeyMissing | None:
    """Raise KeyMissing. A dry run warns and returns it, because sizes and offsets are known without the keys."""
    try:
        check_keys(bucket, plan)
    except KeyMissing as error:
        if not dry_run:
            raise
        listener.warn(f"WARNING: the restore would fail, and open transactions cannot be listed: {error}")
        return error
    return None


def _add_compaction_notes(bucket: Bucket, plan: RestorePlan, until_ms: int | None) -> RestorePlan:
    def is_affected(part: PartitionRestorePlan) -> bool:
        return part.is_cut and may_lack_values(
            bucket,
            part.compactable,
            part.evidence.losses,
            compacted_below=part.evidence.compacted_below or ALL_OFFSETS,
            stop=part.log_end,
            until_ms=until_ms,
        )

    notes = list(plan.topic_notes)
    for planned in plan.topics:
        if numbers := [part.name.partition for part in planned.partitions if is_affected(part)]:
            notes.append(describe_compacted_state(planned.topic.name, numbers))
    return replace(plan, topic_notes=tuple(notes))


def _report_limits(plan: RestorePlan, job: RestoreJournal, listener: RestoreListener) -> None:
    for line in _list_warnings(plan, job.asked):
        listener.warn(line)
    notes = plan.not_covered
    if job.consistent is not None:
        notes = CutReport(job.consistent, job.asked).filter_notes(notes)
    listener.report_not_covered(notes)


def _list_warnings(plan: RestorePlan, request: RestoreRequest) -> Iterator[str]:
    """Yield warnings about ways in which the result may differ from what the operator expects."""
    yield from (f"cannot parse {key}: records that were deleted may be restored" for key in plan.unreadable)
    yield from (f"{key}: the segment is damaged, and its records are not restored" for key in plan.broken_manifests)
    for name in plan.without_topic_file:
        effect = "its settings and its partitions without archived records are not restored"
        yield f"topic {name}: WARNING: the bucket has no topic file; {effect}"
    if request.consistent:
        return
    if request.until_ms is not None:
        yield f"restoring records before {format_utc(request.until_ms)} ({request.until_ms} ms)"
    emptied = [planned for planned in plan.partitions if planned.is_cut and planned.log_end <= planned.log_start]
    if emptied and request.cuts:
        names = ", ".join(str(planned.name) for planned in emptied)
        yield f"warning: the cut leaves no records in {names}"


# --- Checks that a restore has its encryption keys before it writes anything. Blocking.
def check_keys(bucket: Bucket, plan: RestorePlan) -> None:
    """Raise KeyMissing if a key of the planned segments is not configured, or does not decrypt one that is tried.

    Raises RemoteUnavailable.
    """
    by_key = {key_id: segment for part in plan.partitions for key_id, segment in part.prefixes.sample_keys().items()}
    if missing := sorted(by_key.keys() - bucket.ring.ids):
        raise KeyMissing(
            f"{plan.url} has segments whose encryption key is not configured: {', '.join(map(repr, missing))}. Pass "
            "each key with -c FILE or --set remote.encryption.key.files=DIR/KEY_ID.pem; the file name is the key id"
        )
    for segment in by_key.values():
        with suppress(NotFound, CorruptFile, ObjectArchived):  # the download reports these
            SegmentObjects(bucket, segment).decoder()


# --- Predicts why a restore would fail. It downloads no segments, so it does not find corrupt ones.
def predict_failures(
    bucket: Bucket, target: RestoreTarget, result: RestoreResult, listener: RestoreListener
) -> RestoreResult:
    """Return *result* with the failures that a dry run can foresee."""
    failures = [*result.predicted_failures, *predict_losses(result)]
    try:
        if not path_exists(target.journal_file):  # an interrupted restore needs less than its plan
            segments = (item.segment for part in result.plan.partitions for item in part.prefixes if item.is_whole)
            local_bytes = 0 if result.job.wal is None else count_local_bytes(bucket, segments, target.data_dir)
            check_free_space(PosixDisk(), target.data_dir, result.plan.size_bytes - local_bytes)
    except DiskFull as error:
        listener.warn(f"WARNING: the restore would fail: {error}")
        failures.append("the disk has too little free space")
        result = replace(result, predicted_error=result.predicted_error or error)
    return replace(result, predicted_failures=failures)


def predict_losses(result: RestoreResult) -> Iterator[str]:
    """Yield the reasons for which the restore would exit with 1."""
    if names := [name for name, ranges in result.lost.items() if not all(lost.accepted for lost in ranges)]:
        yield f"offsets are missing in {list_names(names)}"
    if result.is_incomplete:
        yield "objects of the archive are missing or unreadable"
    if result.is_cut_in_doubt:
        yield "the cut is not guaranteed"
    if result.inexact_groups:
        yield f"these groups are not exact: {list_names(list(map(printable, result.inexact_groups)))}"


def predict_lost_ranges(
    bucket: Bucket, plan: RestorePlan, *, reads_indexes: bool
) -> dict[TopicPartition, tuple[LostRange, ...]]:
    """Return the losses that the metadata of each partition shows. Raises RemoteUnavailable."""

    def predict(part: PartitionRestorePlan) -> tuple[TopicPartition, tuple[LostRange, ...]]:
        unknown = _find_unknown(stoppable, part) if reads_indexes else ()
        return part.name, list_lost_ranges(
            part, holes=part.holes, findings=_check_counts(part), unknown=unknown, errors={}
        )

    with stoppable_group(bucket) as (stoppable, group):
        return dict(group.imap(predict, plan.partitions))


def _check_counts(part: PartitionRestorePlan) -> Iterator[Finding]:
    """Yield what the record counts show. A prefix has at most the records of its whole segment."""
    emptied = [(part.emptied, 0)] if part.emptied is not None and part.is_emptied_incomplete else []
    for prefix, records in chain(part.list_incomplete(), emptied):
        yield from check_record_count((prefix.base, prefix.stop), records, part.evidence, prefix.segment.segment_id)


def _find_unknown(bucket: Bucket, part: PartitionRestorePlan) -> Iterator[Span]:
    """Yield the last record of each transaction that an index lists without an outcome."""
    if not (part.holes or part.may_lack_records):  # no marker is missing
        return
    segments = (prefix.segment for _, prefix in part.prefixes.select(lambda block: block.has_transaction_index))
    for segment in (segment for segment in segments if segment.layout.transaction is not None):
        with suppress(*UNREADABLE):  # a dry run does not check objects
            for entry in read_aborted(bucket, segment):
                is_restored = part.log_start <= entry.marker_offset < part.log_end
                if is_restored and outcome_of(entry) is TransactionOutcome.UNKNOWN:
                    yield entry.marker_offset, entry.marker_offset + 1


# --- Finds the objects that a restore would download, for `--thaw`. Blocking.
def add_needed_objects(
    inventory: BucketInventory,
    job: RestoreJournal,
    target: RestoreTarget | None,
    listener: RestoreListener,
    needed: NeededObjects,
) -> None:
    """Add the segments that *target* lacks, or all without one. Raises Archived if planning needs frozen objects."""
    request = job.asked
    try:
        result = plan_restore(inventory, job, None, listener, dry_run=True)
    except Archived:
        if request.cuts and not (request.consistent or job.ends):
            _add_segments_before_cut(inventory, job, needed)
        raise
    data_dir = None if target is None else target.data_dir
    needed.add_segments(list_remaining_segments(data_dir, result.plan, result.job))
    needed.problems += [*result.predicted_failures, *predict_losses(result)]


def _add_segments_before_cut(inventory: BucketInventory, job: RestoreJournal, needed: NeededObjects) -> None:
    """Most segments need not wait for the round that thaws those which decide the cut."""
    plan = make_plan(inventory, job.asked, job.planned)
    bounds = requested_bounds(plan, job)
    for partition in plan.partitions:
        prefixes = list_up_to_target(partition, bounds.get(partition.source, CutTarget()))
        needed.add_segments(prefix.segment for prefix in prefixes)
