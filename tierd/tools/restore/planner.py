"""Decides what a restore writes: the logs and their ends, group offsets, settings and ACLs. Blocking."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.records.compacted_state import describe_compacted_state, may_lack_values
from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.base.clock import SystemClock, format_utc
from tierd.base.ids import Uuid
from tierd.remote.errors import KeyMissing
from tierd.remote.metadata.group_offset_files import GroupFile
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.store_factory import Bucket
from tierd.tools.restore.archived_access import read_archived_access
from tierd.tools.restore.archived_groups import read_archived_groups
from tierd.tools.restore.archived_metadata import ArchivedMetadata, add_deleted_offsets, read_metadata
from tierd.tools.restore.cut.consistent.cut_planner import ConsistentCut, CutPlanner
from tierd.tools.restore.cut.consistent.cut_report import CutReport
from tierd.tools.restore.cut.until.cut_finder import UntilCutFinder
from tierd.tools.restore.dropped_transactions import predict_dropped
from tierd.tools.restore.dry_run import predict_lost_ranges
from tierd.tools.restore.encryption_keys import check_keys
from tierd.tools.restore.end_offsets import check_ids, requested_bounds
from tierd.tools.restore.formatted_directory import read_formatted
from tierd.tools.restore.group_offsets import RestoredOffsets, clamp_offsets
from tierd.tools.restore.journal import RestoreJournal, RestoreRequest
from tierd.tools.restore.listener import RestoreListener
from tierd.tools.restore.other_groups import OtherGroups
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan, make_plan, plan_topics, scan_archive
from tierd.tools.restore.purged_records import apply_purges
from tierd.tools.restore.refusals import Refusals
from tierd.tools.restore.restored_access import RestoredAccess, choose_access
from tierd.tools.restore.restorer import (
    RestoreProgress,
)
from tierd.tools.restore.result import RestoreResult
from tierd.tools.restore.target import RestoreTarget
from tierd.tools.restore.topic_selection import find_named_ids, omit_topics, select_topics, use_original_names
from tierd.tools.restore.topic_settings import plan_settings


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
        elif not self.job.asked.is_for_kafka:
            return plan  # nothing is appended to the logs, so a resumed run may extend them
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
