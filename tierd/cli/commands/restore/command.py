"""`tierd restore`: recreates partition directories from a bucket, which is only read."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import StartRefused
from tierd.base.exit_codes import Exit
from tierd.base.text import counted
from tierd.cli.commands.restore.end_offsets import check_ids, parse_request, requested_bounds, restore_warnings
from tierd.cli.commands.restore.glacier_thaw import thaw_bucket
from tierd.cli.commands.restore.group_offsets import format_groups, groups_document, offsets_topic, write_groups
from tierd.cli.commands.restore.kafka_bootstrap import FORMATTED, check_formatted, write_bootstrap
from tierd.cli.commands.restore.topic_registry import register_topics
from tierd.cli.common.bucket_scan import scan_bucket
from tierd.cli.common.options import (
    READABLE_PATH,
    config_option,
    dry_run_option,
    json_option,
    pass_options,
    remote_option,
    require_bucket_url,
    set_option,
)
from tierd.cli.common.output import print_json, progress_bar, size
from tierd.config.load import CommandLineOptions, load
from tierd.config.model import Settings
from tierd.config.state_files import REGISTRY, RESTORE
from tierd.remote.metadata.group_offset_files import GroupFile
from tierd.remote.store_factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.tiering.inventory.bucket_inventory import BucketInventory
from tierd.tiering.inventory.segment_cache import SegmentCache
from tierd.tiering.restore import journal
from tierd.tiering.restore.glacier_thaw import TIERS
from tierd.tiering.restore.group_offsets import RestoredOffsets, clamp_offsets, find_offsets_backup
from tierd.tiering.restore.journal import RestoreJournal, RestoreRequest
from tierd.tiering.restore.partition_directory import RestoredPartition
from tierd.tiering.restore.plan import PartitionPlan, RestorePlan, make_plan
from tierd.tiering.restore.point_in_time import CutPointFinder
from tierd.tiering.restore.restorer import RestoreProgress, Restorer
from tierd.tiering.verify.missing_offsets import COMPACTED
from tierd.tiering.verify.stoppable_group import stoppable_group

_SEGMENT_CACHE_BYTES = 16 * 1024 * 1024
_IGNORED_FILES = frozenset({file_names.LOCK, "lost+found"})


@click.command("restore", epilog="Example: tierd restore --remote s3://my-bucket/logs/ --to restored")
@remote_option
@click.option("--to", metavar="DIR", type=READABLE_PATH, required=True, help="Empty directory to restore into.")
@click.option("--topic", "topics", metavar="NAME", multiple=True, help="Select only this topic; may be repeated.")
@click.option("--until", metavar="TIME", help="Restore only records before TIME (ISO 8601 or epoch milliseconds).")
@click.option("--offsets", metavar="FILE", type=READABLE_PATH, help="End partitions at the offsets in this JSON file.")
@click.option("--keep-ids", is_flag=True, help="Keep the topic ids; refused if the bucket has later offsets.")
@click.option("--kafka", is_flag=True, help="Restore into a freshly formatted Kafka log directory.")
@click.option("--thaw", is_flag=True, help="Only request readable copies of objects in Glacier.")
@click.option("--thaw-days", metavar="N", type=click.IntRange(1), default=7, help="Days to keep them. Default: 7.")
@click.option("--thaw-tier", type=click.Choice(TIERS), default=TIERS[0], help="Glacier retrieval tier.")
@click.option("--state", metavar="DIR", type=READABLE_PATH, help="State directory. Default: <to>.tierd.")
@config_option
@set_option
@dry_run_option
@json_option
@pass_options
def restore(
    options: CommandLineOptions,
    to: Path,
    topics: tuple[str, ...],
    until: str | None,
    offsets: Path | None,
    keep_ids: bool,
    kafka: bool,
    thaw: bool,
    thaw_days: int,
    thaw_tier: str,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Restore partition directories from a bucket, byte for byte, as a clean shutdown would leave them.

    With --until, a partition ends before the first batch that has a record of that time or later. With --offsets, it
    ends at the given offset. Either end is lowered if it would split a transaction in any partition. Consumer group
    offsets are restored too, limited to the new log end offsets.

    With --kafka, the topics are added to the bootstrap.checkpoint of a directory that kafka-storage.sh has formatted
    for a combined broker and controller that has never started. Topics without their own retention keep everything.

    With --thaw, nothing is restored. Objects in Glacier are requested from S3, and the expected wait is printed.

    Each segment is verified before it is put in place: sizes, CRC-32Cs, every batch, and the indexes. To continue an
    interrupted restore, repeat the command. Restored topics are separate logs and get new ids. Use --keep-ids only if
    the owner of the bucket is permanently gone.

    Exits with 1 if offsets are missing from the bucket; everything else is restored.
    """
    settings = load(replace(options, data=(to,)))
    if thaw:
        return thaw_bucket(settings, topics, days=thaw_days, tier=thaw_tier, dry_run=dry_run, as_json=as_json)
    url = require_bucket_url(settings)
    request = parse_request(url, topics, until, offsets, keep_ids=keep_ids, kafka=kafka)
    job = _open_journal(settings, settings.data_dirs[0], request)
    with scan_bucket(settings, url) as inventory:
        inventory.segment_cache = SegmentCache(_SEGMENT_CACHE_BYTES)
        with stoppable_group(inventory.bucket) as (bucket, group):
            offsets_backup = group.submit(find_offsets_backup, bucket, job.asked.until_ms)
            plan = _apply_bounds(make_plan(inventory, topics), inventory.bucket, job)
        check_ids(plan, job)
        for line in restore_warnings(plan, request):
            click.echo(line, err=True)
        for name in plan.without_topic_file:
            effect = "its settings and its partitions without archived records are not restored"
            click.echo(f"topic {name}: WARNING: the bucket has no topic file; {effect}", err=True)
        job = job.with_ids(planned.topic.topic_id for planned in plan.topics)
        groups = _group_offsets(offsets_backup.result(), plan, job)
        if dry_run:
            _print_plan(plan, groups, as_json=as_json)
            return Exit.DONE
        restored = _restore(settings, inventory, plan, groups, job)
    if as_json:
        print_json(_document(plan, groups, [_restored_row(partition) for partition in restored], dry_run=False))
    else:
        _print_report(plan, groups, restored, settings.data_dirs[0])
        if not keep_ids:
            click.echo("the restored topics have new ids: they are separate logs from those in the bucket")
    has_gaps = any(partition.has_unaccepted_loss for partition in restored)
    return Exit.FAILED if has_gaps or plan.unreadable else Exit.DONE


def _apply_bounds(plan: RestorePlan, bucket: Bucket, job: RestoreJournal) -> RestorePlan:
    """Return *plan* with the end offsets that --until or --offsets selects."""
    if not job.asked.cuts:
        return plan
    bounds = requested_bounds(plan, job)
    with progress_bar("restore") as update_progress:
        finder = CutPointFinder(bucket, None, _progress_callback(update_progress))
        return plan.with_partitions(finder.run(plan.partitions, bounds, settled=bool(job.ends)))


def _group_offsets(file: GroupFile | None, plan: RestorePlan, job: RestoreJournal) -> RestoredOffsets | None:
    """Return the consumer group offsets to restore, or None if the bucket has none for the planned topics."""
    if file is None:
        return None
    clamped = clamp_offsets(file, plan, job.ids, SystemClock().now_ms())
    return clamped if clamped.groups else None


def _open_journal(settings: Settings, to: Path, request: RestoreRequest) -> RestoreJournal:
    """Return the journal of an interrupted restore, or a new one. Raise StartRefused if the target is in use."""
    file = settings.state_dir / RESTORE
    saved = journal.load_journal(file)
    entries = {path.name for path in to.iterdir()} if to.exists() else set()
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
    if saved.asked != request:
        conflict = f"another restore was started in {to} ({saved.asked})"
        raise StartRefused(f"{conflict}: repeat that command, or remove {to} and {file}")
    if file_names.META_PROPERTIES in entries:
        raise StartRefused(f"a broker used {to} before its restore was complete: restore to another directory")
    return saved


def _restore(
    settings: Settings,
    inventory: BucketInventory,
    plan: RestorePlan,
    groups: RestoredOffsets | None,
    job: RestoreJournal,
) -> list[RestoredPartition]:
    disk, to, file = PosixDisk(), settings.data_dirs[0], settings.state_dir / RESTORE
    make_directory(disk, to)
    make_directory(disk, settings.state_dir)
    lock = DirectoryLock(to)
    try:
        if job.asked.cuts:
            job = replace(job, ends=plan.ends)
        journal.save_journal(disk, file, job)
        offsets = None if groups is None else offsets_topic(settings, job)
        group_log_ends = {} if groups is None or offsets is None else write_groups(disk, to, offsets, groups)
        with progress_bar("restore") as update_progress:
            report = _progress_callback(update_progress)
            restored = Restorer(
                inventory.bucket, disk, to, plan, job, None, report, group_log_ends, inventory.segment_cache
            ).run()
        if job.asked.kafka:
            write_bootstrap(disk, to, plan, job, offsets)
        else:
            register_topics(settings.state_dir / REGISTRY, plan, job, offsets)
        disk.unlink(file)
        disk.fsync_dir(settings.state_dir)
        if job.asked.kafka and not any(settings.state_dir.iterdir()):
            disk.rmdir(settings.state_dir)
        return restored
    finally:
        lock.release()


def _progress_callback(update_progress: Callable[[Mapping[str, Any]], None]) -> Callable[[RestoreProgress], None]:
    return lambda progress: update_progress(asdict(progress))


def _document(
    plan: RestorePlan, groups: RestoredOffsets | None, partitions: Sequence[Mapping[str, Any]], *, dry_run: bool
) -> dict[str, Any]:
    """Return the --json document. End offsets are exclusive."""
    return {
        "url": plan.url,
        "dry_run": dry_run,
        "bytes": plan.size_bytes,
        "groups": groups_document(groups),
        "partitions": partitions,
    }


def _planned_row(partition: PartitionPlan) -> dict[str, Any]:
    return {
        "topic": partition.name.topic,
        "source_id": str(partition.source.topic_id),
        "partition": partition.name.partition,
        "log_start": partition.log_start,
        "log_end": partition.log_end,
        "source_end": partition.source_end,
        "torn": partition.is_end_lowered,
        "segments": len(partition.segments),
        "bytes": partition.size_bytes,
        "missing": partition.missing,
    }


def _restored_row(restored: RestoredPartition) -> dict[str, Any]:
    offsets = {"log_start": restored.log_start, "log_end": restored.log_end}
    warnings = [{"start": gap.start, "stop": gap.stop, "reason": gap.reason} for gap in restored.warnings]
    missing = {"lost": [asdict(lost) for lost in restored.lost], "warnings": warnings}
    return _planned_row(restored.plan) | offsets | {"topic_id": str(restored.topic_id)} | missing


def _print_plan(plan: RestorePlan, groups: RestoredOffsets | None, *, as_json: bool) -> None:
    if as_json:
        print_json(_document(plan, groups, [_planned_row(partition) for partition in plan.partitions], dry_run=True))
        return
    for partition in plan.partitions:
        contents = f"{counted(len(partition.segments), 'segment')}, {size(partition.size_bytes)}"
        reason = ", lowered to keep a transaction complete" if partition.is_end_lowered else ""
        cut = f"; the bucket ends at {partition.source_end}{reason}" if partition.is_cut else ""
        click.echo(
            f"{partition.name}: offsets {partition.log_start} to {partition.log_end} (exclusive), {contents}{cut}"
        )
        for start, stop in partition.missing:
            click.echo(f"{partition.name}: offsets {start} to {stop - 1} are missing from the bucket", err=True)
    click.echo(f"would be restored: {_format_total(plan, groups, plan.size_bytes)}")


def _print_report(
    plan: RestorePlan, groups: RestoredOffsets | None, restored: Sequence[RestoredPartition], to: Path
) -> None:
    for partition in restored:
        for lost in partition.lost:
            label = "accepted as lost" if lost.accepted else "LOST"
            click.echo(f"{partition.plan.name}: {label}: offsets {lost.start} to {lost.stop - 1}: {lost.reason}")
        if unexplained := [warning for warning in partition.warnings if warning.reason != COMPACTED]:
            first, *others = unexplained
            more = f" and {counted(len(others), 'more range')}" if others else ""
            where = f"offsets {first.start} to {first.stop - 1}{more}"
            click.echo(f"{partition.plan.name}: WARNING: {where}: {first.reason}", err=True)
    total = _format_total(plan, groups, sum(partition.size_bytes + partition.indexes_bytes for partition in restored))
    incomplete = sum(partition.has_unaccepted_loss for partition in restored)
    losses = f"; offsets are LOST in {counted(incomplete, 'partition')}" if incomplete else ""
    click.echo(f"restored to {to}: {total}{losses}")


def _format_total(plan: RestorePlan, groups: RestoredOffsets | None, size_bytes: int) -> str:
    offsets = "" if groups is None else f"; {format_groups(groups)}"
    topics, partitions = counted(len(plan.topics), "topic"), counted(len(list(plan.partitions)), "partition")
    return f"{topics}, {partitions}, {size(size_bytes)}{offsets}"
