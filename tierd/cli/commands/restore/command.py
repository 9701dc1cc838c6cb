"""`tierd restore`: recreates partition directories from a bucket, which is only read."""

from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.segments.segment_cache import SegmentCache
from tierd.base.errors import StartRefused, UsageError
from tierd.cli.commands.restore.console import ConsoleListener
from tierd.cli.commands.restore.next_steps import list_next_steps
from tierd.cli.commands.restore.summary import print_summary, restore_document
from tierd.cli.common.as_of_option import as_of_option, print_as_of_note
from tierd.cli.common.bucket_scan import scan_bucket
from tierd.cli.common.damage_advice import advising_on_damage, print_damage_advice
from tierd.cli.common.file_ownership import act_as_owner, input_paths
from tierd.cli.common.next_steps import format_steps, to_steps_json
from tierd.cli.common.options import (
    READABLE_PATH,
    config_option,
    consistent_option,
    dry_run_option,
    include_deleted_option,
    json_option,
    live_only_option,
    pass_options,
    remote_option,
    require_bucket_url,
    set_option,
    topic_option,
)
from tierd.cli.common.output import print_json
from tierd.cli.common.parameter_types import IntegerType, ListType, TimeType, flatten
from tierd.cli.common.thaw_options import Thaw, print_thaw_hint, suggesting_thaw, thaw_options
from tierd.cli.common.wal_inventory import open_for_preview, open_wal_inventory
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load_for_reading, load_for_restore
from tierd.config.model import Settings
from tierd.daemon.offline.restore.writer import write_restore
from tierd.remote.errors import KeyMissing
from tierd.storage.fs.scratch_directory import remove_abandoned_scratch
from tierd.tools.restore.cut_flags import CutFlags
from tierd.tools.restore.dry_run import predict_failures
from tierd.tools.restore.end_offsets import check_request, read_ends
from tierd.tools.restore.journal import RestoreRequest
from tierd.tools.restore.planner import plan_restore
from tierd.tools.restore.rehearsal import add_needed_objects
from tierd.tools.restore.target import RestoreTarget, begin_journal, open_journal
from tierd.tools.thaw.needed_objects import NeededObjects

_SEGMENT_CACHE_BYTES = 16 * 1024 * 1024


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
@consistent_option
@click.option(
    "--assume-archived",
    metavar="TOPIC",
    type=ListType(),
    multiple=True,
    callback=flatten,
    help="Let the cut ignore this topic's recovery point; may be repeated.",
)
@live_only_option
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
@click.option("--apply-retention", is_flag=True, help="Apply the archived retention, which deletes older records.")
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
    consistent: bool | None,
    assume_archived: tuple[str, ...],
    live_only: bool | None,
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

    An archive of mirror or watch mode is restored as it was at the cut: all partitions end at the same time, at or
    shortly before their earliest recovery point or --until, and each transaction is committed in all of its partitions
    or in none. Topics that Kafka had deleted by then are restored only if --topic names them.

    In other archives, and with --no-consistent, each partition ends at its last archived record. With --until, it ends
    before the first batch that has a record of that time or later, unless that record was appended earlier. With
    --offsets, it ends at the given offset. Either end is lowered if it would split a transaction in any partition.

    Consumer group offsets are restored too, limited to the restored logs, and so are topic settings. Retention and the
    settings that need several brokers are only printed. Transactions without a marker are aborted and listed.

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

    Exits with 1 if offsets are missing from the bucket, its metadata is unreadable, or a group's offsets do not match
    the cut; everything else is restored. The output then says whether repeating the command can add objects that have
    come back. A dry run exits as the restore would, but reads no segments to check them.
    """
    if to is None and thaw is None:
        raise click.UsageError("Missing option '--to'")
    if to is None:
        settings = load_for_reading(replace(options, is_standalone=True))
        target = None
    else:
        settings = load_for_restore(options, to)
        target = RestoreTarget(settings.data_dirs[0], settings.state_dir)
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
        assumed_archived=tuple(sorted(set(assume_archived))),
        apply_retention=apply_retention,
        include_deleted=include_deleted,
        acls=acls,
        as_of_ms=settings.as_of_ms,
    )
    flags = CutFlags(consistent=consistent, live_only=live_only)
    check_request(request, flags)
    if thaw is not None:
        with advising_on_damage(settings), scan_bucket(settings, url) as inventory:
            print_as_of_note(settings)
            return thaw.run(inventory.bucket, partial(_rehearse, inventory, request, flags, target))
    assert target is not None
    return _run(settings, request, flags, target, dry_run=dry_run, as_json=as_json)


def _run(
    settings: Settings, request: RestoreRequest, flags: CutFlags, target: RestoreTarget, *, dry_run: bool, as_json: bool
) -> int:
    resumed = open_journal(target, request, flags)
    listener = ConsoleListener()
    if dry_run:
        open_wal = partial(open_for_preview, is_rehearsal=False)
    else:
        written = [target.data_dir, target.state_dir]
        act_as_owner(written, create=written, read=input_paths(settings))
        remove_abandoned_scratch(target.data_dir)
        open_wal = partial(open_wal_inventory, parent=target.data_dir)
    with (
        advising_on_damage(settings),
        suggesting_thaw(),
        scan_bucket(settings, request.url) as unscanned,
        open_wal(unscanned, request.wanted, request.excluded) as (with_wal, wal),
    ):
        print_as_of_note(settings)
        job = resumed or begin_journal(unscanned.bucket, request, flags)
        inventory = BucketInventory(with_wal.bucket, with_wal.catalog, SegmentCache(_SEGMENT_CACHE_BYTES))
        planned = plan_restore(inventory, job.with_wal(wal), target, listener, dry_run=dry_run)
        if dry_run:
            if wal is not None and with_wal is unscanned:  # only a missing key leaves the WAL out of a dry run
                planned = replace(planned, predicted_error=KeyMissing("; ".join(wal.failures)))
            result = predict_failures(inventory.bucket, target, planned, listener)
        else:
            result = write_restore(settings, inventory, target, planned, listener)
    steps = list(list_next_steps(result, target, has_keys=bool(settings.remote.encryption.key_files)))
    if as_json:
        print_json(restore_document(result) | {"next_steps": to_steps_json(steps)})
    else:
        print_summary(result, target.data_dir)
        for line in format_steps(steps):
            click.echo(line)
    if result.is_incomplete or (dry_run and any(partition.missing for partition in result.plan.partitions)):
        print_damage_advice(settings)
    print_thaw_hint(inventory.bucket)
    return result.exit_code


def _rehearse(
    unscanned: BucketInventory,
    request: RestoreRequest,
    flags: CutFlags,
    target: RestoreTarget | None,
    needed: NeededObjects,
) -> None:
    """Add what the restore would download. An unusable target counts as an empty one."""
    resumed = None
    if target is not None:
        try:
            resumed = open_journal(target, request, flags)
        except (StartRefused, UsageError) as error:
            needed.problems.append(str(error))
            target = None
    job = resumed or begin_journal(unscanned.bucket, request, flags)
    with open_for_preview(unscanned, request.wanted, request.excluded, is_rehearsal=True) as (inventory, wal):
        add_needed_objects(inventory, job.with_wal(wal), target, ConsoleListener(), needed)
