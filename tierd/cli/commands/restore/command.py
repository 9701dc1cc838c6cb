"""`tierd restore`: recreates partition directories from a bucket, which is only read."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.segments.segment_cache import SegmentCache
from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.base.clock import SystemClock
from tierd.base.disk import write_atomically
from tierd.base.errors import Archived, DiskFull, StartRefused, UsageError
from tierd.base.exit_codes import Exit
from tierd.base.ids import TopicPartition
from tierd.cli.commands.restore.access import RestoredAccess, choose_access
from tierd.cli.commands.restore.dry_run import predict_losses
from tierd.cli.commands.restore.end_offsets import (
    check_ids,
    check_request,
    read_ends,
    requested_bounds,
    restore_warnings,
)
from tierd.cli.commands.restore.group_offsets import (
    encode_commits,
    offsets_topic,
    share_state_topic,
    write_coordinator_topic,
)
from tierd.cli.commands.restore.kafka_bootstrap import (
    FORMATTED,
    check_formatted,
    kafka_topics,
    next_producer_id,
    read_formatted,
    write_bootstrap,
)
from tierd.cli.commands.restore.other_groups import OtherGroups
from tierd.cli.commands.restore.summary import RestoreSummary
from tierd.cli.commands.restore.topic_registry import register_topics
from tierd.cli.common.as_of_option import as_of_option, print_as_of_note
from tierd.cli.common.bucket_scan import scan_bucket
from tierd.cli.common.damage_advice import advising_on_damage, print_damage_advice
from tierd.cli.common.file_ownership import act_as_owner, input_paths
from tierd.cli.common.options import (
    READABLE_PATH,
    config_option,
    dry_run_option,
    include_deleted_option,
    json_option,
    pass_options,
    remote_option,
    require_bucket_url,
    set_option,
    topic_option,
)
from tierd.cli.common.output import print_json, progress_bar
from tierd.cli.common.parameter_types import IntegerType, ListType, TimeType, flatten
from tierd.cli.common.read_notes import print_not_covered, print_unverified
from tierd.cli.common.thaw_options import Thaw, print_thaw_hint, suggesting_thaw, thaw_options
from tierd.cli.common.wal_inventory import open_for_preview, open_wal_inventory
from tierd.config.load import CommandLineOptions, load
from tierd.config.model import Settings
from tierd.config.state_files import CATALOG, REGISTRY, RESTORE
from tierd.remote.errors import KeyMissing
from tierd.remote.metadata.group_offset_files import GroupFile
from tierd.remote.store_factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.storage.fs.scratch_directory import is_scratch_name, remove_abandoned_scratch
from tierd.tools.restore import journal
from tierd.tools.restore.archived_access import read_archived_access
from tierd.tools.restore.archived_groups import read_archived_groups
from tierd.tools.restore.archived_metadata import add_deleted_offsets, read_metadata
from tierd.tools.restore.cut.consistent.cut_planner import CutPlanner
from tierd.tools.restore.cut.consistent.cut_report import CutReport
from tierd.tools.restore.cut.until.cut_finder import UntilCutFinder, list_up_to_target
from tierd.tools.restore.cut.until.target_scan import CutTarget
from tierd.tools.restore.dropped_transactions import predict_dropped
from tierd.tools.restore.encryption_keys import check_keys
from tierd.tools.restore.group_offsets import RestoredOffsets, clamp_offsets
from tierd.tools.restore.journal import RestoreJournal, RestoreRequest
from tierd.tools.restore.partition_directory import RestoredPartition
from tierd.tools.restore.plan import RestorePlan, make_plan
from tierd.tools.restore.purged_records import apply_purges
from tierd.tools.restore.restorer import (
    RestoreProgress,
    Restorer,
    check_free_space,
    count_local_bytes,
    list_remaining_segments,
)
from tierd.tools.restore.share_group_records import encode_group_records, encode_state_records
from tierd.tools.restore.topic_settings import plan_settings
from tierd.tools.restore.wal_resume import list_tails, reopen_changed
from tierd.tools.restore.zookeeper_commands import format_commands
from tierd.tools.thaw.needed_objects import NeededObjects

ZOOKEEPER_COMMANDS = "zookeeper-commands.txt"
_SEGMENT_CACHE_BYTES = 16 * 1024 * 1024
_NO_TARGET = Path("/nonexistent")
_IGNORED_FILES = frozenset({file_names.LOCK, "lost+found"})


@click.command("restore", epilog="Example: tierd restore --remote s3://my-bucket/logs/ --to restored")
@remote_option
@as_of_option
@click.option("--to", metavar="DIR", type=READABLE_PATH, help="Empty directory to restore into; optional with --thaw.")
@topic_option
@click.option("--exclude-topic", "excluded", metavar="PATTERN", type=ListType(), multiple=True, callback=flatten,
              help="Omit matching topics; may be repeated.")  # fmt: skip
@click.option("--until", metavar="TIME", type=TimeType(relative=False),
              help="Restore only records before TIME (ISO 8601 or epoch milliseconds).")  # fmt: skip
@click.option("--offsets", metavar="FILE", type=READABLE_PATH, help="End partitions at the offsets in this JSON file.")
@click.option("--consistent", is_flag=True, help="End all partitions at the latest time that is archived in each.")
@click.option(
    "--assume-archived",
    metavar="TOPIC",
    type=ListType(),
    multiple=True,
    callback=flatten,
    help="With --consistent, ignore this topic's recovery point; may be repeated.",
)
@include_deleted_option
@click.option("--keep-ids", is_flag=True, help="Keep the topic ids; refused if the bucket has later offsets.")
@click.option("--kafka", is_flag=True, help="Restore into a freshly formatted Kafka log directory.")
@click.option(
    "--zookeeper-broker",
    metavar="ID",
    type=IntegerType(0, 2**31 - 1),
    help="Restore for the broker with this id in a new ZooKeeper-mode cluster.",
)
@click.option("--acls", is_flag=True, help="With --kafka, apply the archived ACLs and quotas.")
@click.option("--apply-retention", is_flag=True, help="Apply Kafka's archived retention, which deletes older records.")
@click.option("--state", metavar="DIR", type=READABLE_PATH, help="State directory. Default: <to>.tierd.")
@config_option
@set_option
@dry_run_option
@json_option
@thaw_options
@pass_options
def restore(
    options: CommandLineOptions,
    to: Path | None,
    topics: tuple[str, ...],
    excluded: tuple[str, ...],
    until: int | None,
    offsets: Path | None,
    consistent: bool,
    assume_archived: tuple[str, ...],
    include_deleted: bool,
    keep_ids: bool,
    kafka: bool,
    zookeeper_broker: int | None,
    acls: bool,
    apply_retention: bool,
    thaw: Thaw | None,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Restore partition directories from a bucket, with identical batches, as a clean shutdown would leave them.

    With --until, a partition ends before the first batch that has a record of that time or later, unless that
    record was appended earlier. With --offsets, it ends at the given offset. Either end is lowered if it would split a
    transaction in any partition. With --consistent, all partitions end at the same time, at or shortly before the
    earliest recovery point that mirror or watch mode has published for them, and each transaction is committed in all
    of its partitions or in none.

    Consumer group offsets are restored too, limited to the restored logs, and so are topic settings. Kafka's retention
    and the settings that need several brokers are only printed. Transactions without a marker are aborted and listed.

    With --kafka, the topics are added to the bootstrap.checkpoint of a directory that kafka-storage.sh has formatted
    for a combined broker and controller that has never started. Topics without their own retention keep everything.
    Share groups get their start offsets. --acls adds the newest archived ACLs and quotas, but no passwords.
    With --zookeeper-broker, commands for zookeeper-shell.sh are written to the state directory instead.

    Records and group offsets in the bucket's write-ahead log are included.

    Deleted topics and records are named while their objects exist, and restored with --include-deleted.

    With --thaw, nothing is restored. The frozen objects that it needs are requested, and the wait is printed.

    Each segment is verified before it is put in place: sizes, CRC-32Cs, every batch, and the indexes. To continue an
    interrupted restore, repeat the command. Restored topics are separate logs and get new ids. Use --keep-ids only if
    the owner of the bucket is permanently gone.

    Exits with 1 if offsets are missing from the bucket or its metadata is unreadable; everything else is restored.
    The output then says whether repeating the command can add objects that have come back. A dry run exits with 0
    even then: its last line starts with FAILURE, and `ok` is false in its JSON output.
    """
    if to is None and thaw is None:
        raise click.UsageError("Missing option '--to'")
    settings = load(replace(options, data=(to or _NO_TARGET,), is_standalone=True))
    url = require_bucket_url(settings)
    request = RestoreRequest(
        url=url,
        wanted=tuple(sorted(set(topics))),
        excluded=tuple(sorted(set(excluded))),
        until_ms=None if until is None else int(until),
        ends=() if offsets is None else read_ends(offsets),
        keep_ids=keep_ids,
        kafka=kafka,
        zookeeper_broker=zookeeper_broker,
        consistent=consistent,
        assumed_archived=tuple(sorted(set(assume_archived))),
        apply_retention=apply_retention,
        include_deleted=include_deleted,
        acls=acls,
        as_of_ms=settings.as_of_ms,
    )
    check_request(request)
    if thaw is not None:
        with advising_on_damage(settings), scan_bucket(settings, url) as inventory:
            print_as_of_note(settings)
            return thaw.run(inventory.bucket, partial(_rehearse, settings, inventory, request))
    job = _open_journal(settings, settings.data_dirs[0], request)
    if not dry_run:
        written = [settings.data_dirs[0], settings.state_dir]
        act_as_owner(written, create=written, read=input_paths(settings))
        remove_abandoned_scratch(settings.data_dirs[0])
        open_wal = partial(open_wal_inventory, parent=settings.data_dirs[0])
    else:
        open_wal = partial(open_for_preview, is_rehearsal=False)
    with (
        advising_on_damage(settings),
        suggesting_thaw(),
        scan_bucket(settings, url) as unscanned,
        open_wal(unscanned, topics, excluded) as (with_wal, wal),
    ):
        print_as_of_note(settings)
        inventory = BucketInventory(with_wal.bucket, with_wal.catalog, SegmentCache(_SEGMENT_CACHE_BYTES))
        summary = _plan(inventory, job.with_wal(wal), settings.data_dirs[0], dry_run=dry_run)
        if not dry_run:
            summary = _restore(settings, inventory, summary)
        else:
            summary = _predict(settings, inventory.bucket, summary)
    if as_json:
        print_json(summary.document())
    else:
        summary.print_text(settings.data_dirs[0], settings.state_dir)
    if zookeeper_broker is not None and not dry_run:
        command = f"zookeeper-shell.sh HOST:PORT < {settings.state_dir / ZOOKEEPER_COMMANDS}"
        click.echo(f"before the broker's first start, create the topics with: {command}", err=as_json)
    if summary.is_incomplete or (dry_run and any(partition.missing for partition in summary.plan.partitions)):
        print_damage_advice(settings)
    print_thaw_hint(inventory.bucket)
    return Exit.FAILED if summary.is_incomplete and not dry_run else Exit.DONE


def _rehearse(settings: Settings, unscanned: BucketInventory, request: RestoreRequest, needed: NeededObjects) -> None:
    """Add what the restore would download. An unusable target counts as an empty one."""
    to, job = settings.data_dirs[0], RestoreJournal(asked=request)
    if to != _NO_TARGET:
        try:
            job = _open_journal(settings, to, request)
        except (StartRefused, UsageError) as error:
            needed.problems.append(str(error))
            to = _NO_TARGET
    with open_for_preview(unscanned, request.wanted, request.excluded, is_rehearsal=True) as (inventory, wal):
        _add_needed(inventory, job.with_wal(wal), to, needed)


def _add_needed(inventory: BucketInventory, job: RestoreJournal, to: Path, needed: NeededObjects) -> None:
    request = job.asked
    try:
        summary = _plan(inventory, job, None, dry_run=True)
    except Archived:
        if request.cuts and not (request.consistent or job.ends):  # the bulk need not wait for the round of the cut
            plan = make_plan(inventory, request, job.planned)
            bounds = requested_bounds(plan, job)
            for partition in plan.partitions:
                prefixes = list_up_to_target(partition, bounds.get(partition.source, CutTarget()))
                needed.add_segments(prefix.segment for prefix in prefixes)
        raise
    needed.add_segments(list_remaining_segments(to, summary.plan, summary.job))
    needed.problems += [*summary.predicted_failures, *predict_losses(inventory.bucket, summary)]


def _plan(inventory: BucketInventory, job: RestoreJournal, to: Path | None, *, dry_run: bool) -> RestoreSummary:
    """Without the target *to*, plan only what decides which objects are read."""
    request = job.asked
    with stoppable_group(inventory.bucket) as (bucket, group):
        if request.consistent:
            planner = CutPlanner(bucket, request)
            plan, job = _plan_logs(inventory, job, planner)
            assert job.consistent is not None
            metadata, cut = planner.read_metadata(plan, job.consistent)
            job = replace(job, consistent=cut)
        else:
            reading = group.submit(read_metadata, bucket, job.cut_ms)
            plan, job = _plan_logs(inventory, job, None)
            metadata = reading.result()
        reading_groups = group.submit(read_archived_groups, bucket, job.cut_ms)
        archived = read_archived_access(bucket)
        access = RestoredAccess(archived, None) if to is None else choose_access(archived, plan, request, to)
        check_ids(plan, job)
        has_keys = _check_keys(bucket, plan, dry_run=dry_run)
        for line in restore_warnings(plan, request):
            click.echo(line, err=True)
        notes = plan.not_covered
        print_not_covered(notes if job.consistent is None else CutReport(job.consistent, request).filter_notes(notes))
        predicted = group.imap(lambda part: (part.name, predict_dropped(bucket, part)), plan.partitions)
        dropped = dict(predicted) if dry_run and to is not None else {}
    job = job.with_ids(planned.topic.topic_id for planned in plan.topics)
    tombstones = [planned.tombstone for planned in plan.topics if planned.tombstone is not None]
    metadata = add_deleted_offsets(inventory.bucket, metadata, tombstones, job.cut_ms)
    groups, archived_groups = _group_offsets(metadata.offsets, plan, job), reading_groups.result()
    shares = _group_offsets(archived_groups.share_offsets, plan, job)
    resumed = [item for offsets in (groups, shares) if offsets is not None for item in offsets.groups]
    plan = apply_purges(plan, resumed, include_deleted=request.include_deleted)
    print_unverified(plan.unverified)
    other_groups = OtherGroups(
        archived=archived_groups,
        shares=shares,
        consumer_groups=frozenset(() if groups is None else (item.group for item in groups.groups)),
        is_for_kafka=request.is_for_kafka,
        supports_shares=shares is not None
        and request.kafka
        and to is not None
        and read_formatted(to).supports_share_groups,
    )
    return RestoreSummary(
        plan=plan,
        job=job,
        metadata=metadata,
        settings=plan_settings(plan, metadata.settings, request),
        groups=groups,
        other_groups=other_groups,
        access=access,
        dropped=dropped,
        restored=None,
        predicted_failures=() if has_keys else ("an encryption key is missing",),
    )


def _check_keys(bucket: Bucket, plan: RestorePlan, *, dry_run: bool) -> bool:
    """Raise KeyMissing. A dry run warns and returns False, because sizes and offsets are known without the keys."""
    try:
        check_keys(bucket, plan)
    except KeyMissing as error:
        if not dry_run:
            raise
        click.echo(f"WARNING: the restore would fail, and open transactions cannot be listed: {error}", err=True)
        return False
    return True


def _predict(settings: Settings, bucket: Bucket, summary: RestoreSummary) -> RestoreSummary:
    """Add the failures that a dry run can foresee."""
    failures = [*summary.predicted_failures, *predict_losses(bucket, summary)]
    try:
        if not (settings.state_dir / RESTORE).exists():  # an interrupted restore needs less than its plan
            to = settings.data_dirs[0]
            segments = (item.segment for part in summary.plan.partitions for item in part.prefixes if item.is_whole)
            check_free_space(PosixDisk(), to, summary.plan.size_bytes - count_local_bytes(bucket, segments, to))
    except DiskFull as error:
        click.echo(f"WARNING: the restore would fail: {error}", err=True)
        failures.append("the disk has too little free space")
    return replace(summary, predicted_failures=failures)


def _plan_logs(
    inventory: BucketInventory, job: RestoreJournal, planner: CutPlanner | None
) -> tuple[RestorePlan, RestoreJournal]:
    """Plan the logs up to the requested ends, or to those of an interrupted run, and record them in the journal."""
    plan = make_plan(inventory, job.asked, job.planned)
    job = replace(job, planned=plan.planned_topics)
    if not (job.asked.cuts or job.ends):
        return plan, replace(job, ends=plan.ends, end_findings=plan.end_findings) if job.asked.is_for_kafka else job
    with progress_bar("restore") as update_progress:
        report = _progress_callback(update_progress)
        if planner is not None and not job.ends:
            plan, consistent = planner.cut(plan, report)
            job = replace(job, consistent=consistent)
        else:
            finder = UntilCutFinder(inventory.bucket, None, report)
            plan = plan.with_partitions(
                finder.run(plan.partitions, requested_bounds(plan, job), settled=bool(job.ends))
            )
    if job.end_findings is not None:
        plan = plan.with_end_findings(job.end_findings)
    return plan, replace(job, ends=plan.ends, end_findings=plan.end_findings)


def _group_offsets(file: GroupFile | None, plan: RestorePlan, job: RestoreJournal) -> RestoredOffsets | None:
    """Return the consumer group offsets to restore, or None if the bucket has none for the planned topics."""
    if file is None:
        return None
    clamped = clamp_offsets(file, plan, job.ids, SystemClock().now_ms(), job.cut_ms)
    return clamped if clamped.groups else None


def _open_journal(settings: Settings, to: Path, request: RestoreRequest) -> RestoreJournal:
    """Return the journal of an interrupted restore, or a new one. Raise StartRefused if the target is in use."""
    file = settings.state_dir / RESTORE
    saved = journal.load_journal(file)
    entries = {path.name for path in to.iterdir() if not is_scratch_name(path.name)} if to.exists() else set()
    if request.kafka:
        check_formatted(to)
        entries -= FORMATTED
    if saved is None:
        if (settings.state_dir / REGISTRY).exists():
            raise StartRefused(
                f"{settings.state_dir} belongs to a daemon or to a completed restore: use another --to or --state"
            )
        if entries - _IGNORED_FILES:
            raise StartRefused(f"{to} is not empty: restore to another directory")
        return RestoreJournal(asked=request)
    names = {f"{topic.name}.{topic.source}": topic.name for topic in saved.planned}
    if saved.asked != replace(request, wanted=tuple(sorted({names.get(name, name) for name in request.wanted}))):
        conflict = f"another restore was started in {to} ({saved.asked})"
        reformat = (
            ", and format the directory again with kafka-storage.sh" if request.kafka or saved.asked.kafka else ""
        )
        raise StartRefused(f"{conflict}: repeat that command, or remove {to} and {file}{reformat}")
    if file_names.META_PROPERTIES in entries or (settings.state_dir / CATALOG).exists():
        raise StartRefused(f"a broker used {to} before its restore was complete: restore to another directory")
    return saved


def _restore(settings: Settings, inventory: BucketInventory, planned: RestoreSummary) -> RestoreSummary:
    disk, to, file = PosixDisk(), settings.data_dirs[0], settings.state_dir / RESTORE
    plan, job, groups = planned.plan, planned.job, planned.groups
    others = planned.other_groups
    offsets = offsets_topic(settings, job) if groups is not None or others.restored else None
    share_state = share_state_topic(job) if others.restored else None

    def write_offsets(restored: Sequence[RestoredPartition]) -> Mapping[TopicPartition, int]:
        """Clamp the offsets to what was really restored, which a lost segment or an earlier run may have changed."""
        nonlocal groups, others
        actual = (
            replace(item.plan, log_start=item.log_start, log_end=item.log_end - item.markers) for item in restored
        )
        written = plan.with_partitions(actual)
        groups = _group_offsets(planned.metadata.offsets, written, job)
        others = replace(others, shares=_group_offsets(others.archived.share_offsets, written, job))
        ends: dict[TopicPartition, int] = {}
        if offsets is not None:
            records = list(encode_commits(groups, legacy=job.asked.zookeeper_broker is not None))
            records += (record for share in others.restored for record in encode_group_records(share))
            ends |= write_coordinator_topic(disk, to, offsets, records)
        if share_state is not None:
            records = [record for share in others.restored for record in encode_state_records(share)]
            ends |= write_coordinator_topic(disk, to, share_state, records)
        return ends

    make_directory(disk, to)
    make_directory(disk, settings.state_dir)
    lock = DirectoryLock(to)
    try:
        if job.wal is not None or job.tails:
            reopen_changed(disk, to, plan, job)
            job = replace(job, tails=tuple(list_tails(inventory.bucket, plan)))
        journal.save_journal(disk, file, job)
        with progress_bar("restore") as update_progress:
            report = _progress_callback(update_progress)
            restored = Restorer(
                inventory.bucket, disk, to, plan, job, None, report, write_offsets, inventory.segment_cache
            ).run()
        if job.asked.is_for_kafka:
            topics = kafka_topics(plan, planned.settings, job, filter(None, (offsets, share_state)))
            producer_id = next_producer_id(restored, SystemClock().now_ms())
            if job.asked.zookeeper_broker is None:
                write_bootstrap(disk, to, topics, producer_id, planned.access.plan)
            else:
                commands = format_commands(job.asked.zookeeper_broker, topics, producer_id)
                write_atomically(disk, settings.state_dir / ZOOKEEPER_COMMANDS, commands.encode())
        else:
            register_topics(settings.state_dir / REGISTRY, plan, planned.settings, job, offsets)
        dropped = {partition.plan.name: partition.dropped for partition in restored}
        summary = replace(planned, groups=groups, other_groups=others, dropped=dropped, restored=restored)
        if not summary.is_repeatable:
            disk.unlink(file)
            disk.fsync_dir(settings.state_dir)
        if job.asked.kafka and not any(settings.state_dir.iterdir()):
            disk.rmdir(settings.state_dir)
    finally:
        lock.release()
    return summary


def _progress_callback(update_progress: Callable[[Mapping[str, Any]], None]) -> Callable[[RestoreProgress], None]:
    return lambda progress: update_progress(asdict(progress))
