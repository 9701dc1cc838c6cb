"""`tierd restore`: recreates partition directories from a bucket, which is only read."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import format_timestamp, format_utc
from tierd.base.errors import Exit, StartRefused, UsageError
from tierd.base.offset_ranges import covers
from tierd.base.text import ShellCommand, Variable, counted, list_some, printable, quote
from tierd.cli.common.bucket_scan import scan_bucket
from tierd.cli.common.command_line import BUCKET_OPTIONS, parse_running_command
from tierd.cli.common.damage_advice import advising_on_damage, print_damage_advice
from tierd.cli.common.file_ownership import act_as_owner, input_paths
from tierd.cli.common.options import (
    READABLE_PATH,
    as_of_option,
    config_option,
    consistent_option,
    dry_run_option,
    include_deleted_option,
    json_option,
    live_only_option,
    pass_options,
    print_as_of_note,
    remote_option,
    require_bucket_url,
    set_option,
    topic_option,
)
from tierd.cli.common.output import format_offsets, print_json, progress_bar
from tierd.cli.common.parameter_types import IntegerType, ListType, TimeType, flatten
from tierd.cli.common.read_notes import print_not_covered, print_unverified
from tierd.cli.common.recoveries import (
    STREAMS_ADVICE,
    NextStep,
    describe_retention_step,
    format_steps,
    list_password_steps,
    open_for_preview,
    open_wal_inventory,
)
from tierd.cli.common.thaw_options import Thaw, print_thaw_hint, suggesting_thaw, thaw_options
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load_for_reading, load_for_restore
from tierd.config.model import Settings
from tierd.config.topic_definitions import add_unit
from tierd.query.records.not_covered import NotCovered
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.listing.reported_coverage import VANISHED
from tierd.reader.segments.replacements import SegmentReplaced
from tierd.reader.segments.segment_objects import SegmentCache
from tierd.reader.verify.findings import FindingKind
from tierd.recovery.replay.target_settings import SettingsScope
from tierd.recovery.restore.coordinator_logs import RestoredOffsets
from tierd.recovery.restore.cut.end_offsets import check_request, read_ends
from tierd.recovery.restore.cut.recovery_point import list_names
from tierd.recovery.restore.cut.report import CutReport
from tierd.recovery.restore.journal import RestoreRequest
from tierd.recovery.restore.lost_ranges import describe_purges
from tierd.recovery.restore.partition_directory import RestoredPartition
from tierd.recovery.restore.plan import PartitionRestorePlan
from tierd.recovery.restore.planner import add_needed_objects, plan_restore, predict_failures
from tierd.recovery.restore.restorer import RestoreProgress
from tierd.recovery.restore.result import OtherGroups, RestoredAccess, RestoreResult
from tierd.recovery.restore.target import CutFlags, RestoreTarget, begin_journal, open_journal
from tierd.recovery.restore.topic_selection import LeftOut
from tierd.recovery.restore.topic_settings import SettingsPlan, SkipKind, SkippedSetting, describe_skipped, group_topics
from tierd.recovery.restore.writer import ZOOKEEPER_COMMANDS, write_restore
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.remote.errors import KeyMissing
from tierd.remote.format.group_offsets import GroupInventory
from tierd.remote.format.notices import UnverifiedRange
from tierd.status.text import size
from tierd.storage.fs.temporary_directories import remove_abandoned_scratch
from tierd.tiering.snapshots.restore_policy import (
    AccessPlan,
    describe_lowered,
    describe_unverified_commits,
    summarize_access,
    to_access_json,
)
from tierd.tiering.snapshots.resume_point import describe_unsupported_groups

_SEGMENT_CACHE_BYTES = 16 * 1024 * 1024
_MAX_REPLANS = 20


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
    run = partial(_run, settings, request, flags, target, dry_run=dry_run, as_json=as_json)
    for _ in range(_MAX_REPLANS):
        try:
            return run()
        except SegmentReplaced:
            click.echo("note: segments were rewritten in the bucket; continuing with the new ones", err=True)
    return run()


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
        print_json(restore_document(result) | {"next_steps": list(map(asdict, steps))})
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


# --- Prints the warnings and the progress of a restore to standard error.
class ConsoleListener:
    """The command's `RestoreListener`."""

    def warn(self, line: str) -> None:
        click.echo(line, err=True)

    def report_not_covered(self, notes: Sequence[NotCovered]) -> None:
        print_not_covered(notes)

    def report_unverified(self, ranges: Sequence[UnverifiedRange]) -> None:
        print_unverified(ranges)

    @contextmanager
    def show_progress(self) -> Iterator[Callable[[RestoreProgress], None]]:
        with progress_bar("restore") as update:
            yield lambda progress: update(asdict(progress) | {"bytes": progress.bytes or None})


# --- What the operator does after `tierd restore`.
_BOOTSTRAP = Variable("BOOTSTRAP")
_TOPIC_OPTIONS = ("--exclude-topic", "--include-deleted", "--until")
_CUT_OPTIONS = ("--consistent", "--no-consistent", "--live-only", "--no-live-only", "--assume-archived")


def list_next_steps(result: RestoreResult, target: RestoreTarget, *, has_keys: bool) -> Iterator[NextStep]:
    """A dry run has none."""
    if result.restored is None:
        return
    request = result.job.asked
    if request.zookeeper_broker is not None:
        shell = f"zookeeper-shell.sh {quote(Variable('ZOOKEEPER'))} < {quote(target.state_dir / ZOOKEEPER_COMMANDS)}"
        yield NextStep("Before the broker's first start, create the topics:", [shell])
    if request.is_for_kafka:
        yield NextStep("Start Kafka.")
    else:
        needed = [] if request.keep_ids else ["a new prefix"]
        if has_keys:
            needed.append("an encryption key")
        condition = f", with {' and '.join(needed)}" if needed else ""
        yield NextStep(f"Start tierd on {quote(target.data_dir)}{condition}.")
    if result.access.plan is not None:
        yield from list_password_steps(result.access.plan, _BOOTSTRAP, _find_client_config(result))
    if request.consistent and result.groups is not None:
        yield NextStep(f"Start the applications. {STREAMS_ADVICE}")
    postponed = {
        name: limits
        for name, topic in result.settings.topics.items()
        if (limits := [item for item in topic.skipped if item.kind is SkipKind.DELETES_RECORDS])
    }
    if postponed and request.is_for_kafka:
        yield NextStep(describe_retention_step(len(postponed)), [str(_build_replay_command(result))])
    elif postponed:
        yield NextStep(describe_retention_step(len(postponed)), list(_format_alter_commands(postponed, target)))


def _find_client_config(result: RestoreResult) -> Variable | None:
    """A cluster that had users or ACLs will need a login."""
    file = result.access.archived.file
    has_logins = file is not None and bool(file.acls.rows or file.users.rows)
    return Variable("CLIENT_CONFIG") if has_logins else None


def _build_replay_command(result: RestoreResult) -> ShellCommand:
    """Build the `tierd replay` command that applies the topic settings.

    `tierd replay` has the client of a running cluster. The command selects the same topics, and sends no records.
    """
    request = result.job.asked
    # A replay omits the id from the target of an earlier topic that is named exactly, but not of one that is matched.
    with_id = {item.topic.name for item in result.plan.topics if item.topic.name != item.topic.original_name}
    wanted = tuple(f"{name}*" if name in with_id else name for name in request.wanted)
    carried = (*_TOPIC_OPTIONS, *_CUT_OPTIONS, *BUCKET_OPTIONS)
    command = ShellCommand("tierd replay", wanted).with_options({"--all": not wanted})
    if request.ends and "--no-consistent" not in (option[0] for option in parse_running_command().options):
        command = command.with_options({"--no-consistent": True})
    return command.with_options_of(parse_running_command(), carried).with_options(
        {
            "--as-of": None if request.as_of_ms is None else str(request.as_of_ms),
            "--bootstrap": _BOOTSTRAP,
            "--client-config": _find_client_config(result),
            "--apply-settings": SettingsScope.ALL,
        }
    )


def _format_alter_commands(postponed: dict[str, list[SkippedSetting]], target: RestoreTarget) -> Iterator[str]:
    for names, settings in group_topics(postponed):
        topic = names[0] if len(names) == 1 else Variable("topic")
        pairs = [f"{item.name}={add_unit(item.name, item.value)}" for item in settings]
        command = ShellCommand("tierd topics alter", (topic,)).with_options(
            {"--state": target.state_dir, "--set": pairs}
        )
        yield str(command) if len(names) == 1 else command.format_for_each("topic", names)


# --- The result of `tierd restore`, or its plan with --dry-run, as text and as JSON.
def restore_document(result: RestoreResult) -> dict[str, Any]:
    """Return the --json document. End offsets are exclusive."""
    restored = result.restored
    cut = _report_cut(result)
    return {
        "url": result.plan.url,
        "dry_run": restored is None,
        "ok": result.exit_code is Exit.DONE,
        "predicted_failures": list(result.predicted_failures),
        "bytes": result.plan.size_bytes,
        "groups": groups_document(result.groups),
        **other_groups_document(result.other_groups),
        "access": access_document(result.access, dry_run=restored is None),
        "partitions": list(_predicted_rows(result) if restored is None else map(_row, restored)),
        "dropped_transactions": [
            asdict(name) | asdict(txn) for name, dropped in result.dropped.items() for txn in dropped
        ],
        "wal": result.job.wal and asdict(result.job.wal),
        "consistent": cut and cut.document(),
        **settings_document(result.settings),
        "left_out": list(map(_left_out_row, result.plan.left_out)),
        "notes": [*_metadata_notes(result), *_deletion_notes(result), *_timestamp_notes(result)],
        "not_covered": list(map(asdict, result.plan.not_covered)),
        "unverified": [item.row() for item in result.plan.unverified],
    }


def print_summary(result: RestoreResult, to: Path) -> None:
    if result.restored is None:
        _print_planned_partitions(result)
    else:
        _print_losses(result.restored)
    cut = _report_cut(result)
    lines = (
        describe_settings(result.settings),
        _metadata_notes(result),
        _deletion_notes(result),
        _timestamp_notes(result),
        describe_lowered(() if result.groups is None else result.groups.lowered),
        describe_unverified_commits(() if result.groups is None else result.groups.unverified),
        _dropped_lines(result),
        () if result.job.wal is None else result.job.wal.lines(),
        () if cut is None else cut.lines(),
    )
    for line in (line for part in lines for line in part):
        click.echo(line)
    if result.restored is None:
        click.echo(f"would be restored: {_format_total(result, result.plan.size_bytes)}")
        if result.predicted_failures:
            click.echo(f"FAILURE: the restore would not succeed: {'; '.join(result.predicted_failures)}")
        return
    total = _format_total(result, sum(partition.size_bytes + partition.indexes_bytes for partition in result.restored))
    incomplete = sum(partition.has_unaccepted_loss for partition in result.restored)
    losses = f"; offsets are LOST in {counted(incomplete, 'partition')}" if incomplete else ""
    inexact = (
        f"; {counted(len(groups), 'group is', 'groups are')} NOT EXACT" if (groups := result.inexact_groups) else ""
    )
    click.echo(f"restored to {to}: {total}{losses}{inexact}")
    if result.is_repeatable:
        click.echo("if the missing objects can be put back, repeat this command before a broker uses the directory")
    if not result.job.asked.keep_ids:
        click.echo("the restored topics have new ids: they are separate logs from those in the bucket")


def _deletion_notes(result: RestoreResult) -> Iterator[str]:
    yield from result.plan.notes
    yield from describe_purges(result.plan)
    yield from (f"{item.name}: LOST: {VANISHED}" for item in result.vanished)
    for partition in result.plan.partitions:
        if (span := partition.undeleted) is not None:
            yield f"{partition.name}: includes the deleted {format_offsets(*span)}"
    for restored in result.restored or ():
        if (span := restored.plan.expired) is not None:
            offsets = format_offsets(*span)
            yield f"{restored.plan.name}: {offsets} expired or were deleted during the restore, and are left out"
    yield from (message for item in result.plan.left_out for message in item.messages)


def _timestamp_notes(result: RestoreResult) -> Iterator[str]:
    if names := [partition.name for partition in result.plan.partitions if partition.has_misdated]:
        yield f"{list_names(names)}: includes records that are dated after --until, but were appended before it"


def _dropped_lines(result: RestoreResult) -> Iterator[str]:
    outcome = "it is aborted" if result.job.asked.is_for_kafka else "tierd aborts it at startup"
    outcome = "it would be aborted" if result.restored is None else outcome
    for name, dropped in result.dropped.items():
        for txn in dropped:
            subject, producer = f"the transaction at offset {txn.first_offset}", f"producer id {txn.producer_id}"
            if txn.gap_start is None:
                yield f"{name}: {subject} is still open ({producer}); {outcome}"
            else:
                effect = "it may have been aborted, so read_committed consumers do not get its earlier records"
                yield f"{name}: {subject} ({producer}) is open at the gap at offset {txn.gap_start}; {effect}"


def _metadata_notes(result: RestoreResult) -> Iterator[str]:
    """Yield what is missing from the groups, the topic settings and the access rules."""
    if result.metadata.are_offsets_unreadable:
        yield "WARNING: consumer group offsets are in the bucket, but are unreadable and not restored"
    elif result.groups is None:
        yield "the bucket has no consumer group offsets for these topics; consumers start at auto.offset.reset"
    if result.groups is not None and result.job.cut_ms is not None:
        for group, names in result.groups.reset.items():
            yield (
                f"WARNING: group {group!r} restarts at the log start offset of {list_names(names)}: the bucket "
                f"has no offset that it committed there before the cut ({format_utc(result.job.cut_ms)})"
            )
    if result.metadata.are_settings_unreadable:
        yield "WARNING: Kafka's topic settings are in the bucket, but are unreadable and not restored"
    elif unknown := [name for name, topic in result.settings.topics.items() if not topic.is_known]:
        yield f"the bucket has no topic settings for {list_names(unknown)}; the defaults apply"
    yield from describe_replicas(result.settings, is_for_kafka=result.job.asked.is_for_kafka)
    yield from describe_other_groups(result.other_groups)
    yield from describe_access(result.access, dry_run=result.restored is None)


def _report_cut(result: RestoreResult) -> CutReport | None:
    with_losses = [str(name) for name, lost in result.lost.items() if lost]
    return None if result.job.consistent is None else CutReport(result.job.consistent, result.job.asked, with_losses)


def _format_total(result: RestoreResult, size_bytes: int) -> str:
    offsets = "" if result.groups is None else f"; {format_groups(result.groups)}"
    topics = counted(len(result.plan.topics), "topic")
    return f"{topics}, {counted(len(list(result.plan.partitions)), 'partition')}, {size(size_bytes)}{offsets}"


def _left_out_row(item: LeftOut) -> dict[str, Any]:
    return {
        "topic": item.name,
        "source_id": str(item.topic_id),
        "deleted_ms": item.tombstone and item.tombstone.deleted_ms,
        "partitions": list(map(asdict, item.ranges)),
    }


def _planned_row(partition: PartitionRestorePlan) -> dict[str, Any]:
    return {
        "topic": partition.name.topic,
        "source_id": str(partition.source.topic_id),
        "partition": partition.name.partition,
        "log_start": partition.log_start,
        "log_end": partition.log_end,
        "source_start": partition.source_start,
        "source_end": partition.source_end,
        "torn": partition.is_end_lowered,
        "segments": len(partition.prefixes),
        "bytes": partition.size_bytes,
        "missing": partition.missing,
        "consumed": partition.consumed,
        "purged": partition.purged_spans,
    }


def _predicted_rows(result: RestoreResult) -> Iterator[dict[str, Any]]:
    for partition in result.plan.partitions:
        yield _planned_row(partition) | {"lost": list(map(asdict, result.lost[partition.name]))}


def _row(restored: RestoredPartition) -> dict[str, Any]:
    offsets = {"log_start": restored.log_start, "log_end": restored.log_end, "markers": restored.markers}
    warnings = [{"start": gap.start, "stop": gap.stop, "reason": gap.reason} for gap in restored.warnings]
    missing = {"lost": [asdict(lost) for lost in restored.lost], "warnings": warnings, "expired": restored.plan.expired}
    return _planned_row(restored.plan) | offsets | {"topic_id": str(restored.topic_id)} | missing


def _print_planned_partitions(result: RestoreResult) -> None:
    for partition in result.plan.partitions:
        contents = f"{counted(len(partition.prefixes), 'segment')}, {size(partition.size_bytes)}"
        reason = ", ending earlier in order not to split a transaction" if partition.is_end_lowered else ""
        cut = f"{reason}; the last offset in the bucket is {partition.source_end - 1}" if partition.is_cut else ""
        click.echo(f"{partition.name}: {format_offsets(partition.log_start, partition.log_end)}, {contents}{cut}")
        for lost in result.lost[partition.name]:
            offsets = format_offsets(lost.start, lost.stop)
            has_no_segment = covers(partition.missing, lost.start, lost.stop)
            what = f"{offsets} are missing from the bucket" if has_no_segment else f"{offsets}: {lost.reason}"
            click.echo(f"{partition.name}: {what}", err=True)


def _print_losses(restored: Sequence[RestoredPartition]) -> None:
    for partition in restored:
        for lost in partition.lost:
            label = "accepted as lost" if lost.accepted else "LOST"
            click.echo(f"{partition.plan.name}: {label}: {format_offsets(lost.start, lost.stop)}: {lost.reason}")
        if unexplained := [warning for warning in partition.warnings if warning.kind is not FindingKind.COMPACTED]:
            first, *others = unexplained
            more = f" and {counted(len(others), 'more range')}" if others else ""
            where = f"{format_offsets(first.start, first.stop)}{more}"
            click.echo(f"{partition.plan.name}: WARNING: {where}: {first.reason}", err=True)


# --- Describes what a restore does with the archived ACLs, quotas and user names.
_ENFORCEMENT = (
    "Kafka enforces the ACLs only if server.properties sets authorizer.class.name; "
    "also set super.users as in the source, because broker settings are not archived"
)


def access_document(access: RestoredAccess, *, dry_run: bool) -> dict[str, Any]:
    plan = access.plan or AccessPlan()
    is_applied = access.plan is not None and not dry_run
    acls = len(plan.deny) + len(plan.allow)
    return to_access_json(access.archived, plan, is_applied=is_applied, acls=acls, quotas=len(plan.quotas))


def describe_access(access: RestoredAccess, *, dry_run: bool) -> Iterator[str]:
    if (plan := access.plan) is None:
        yield from summarize_access(access.archived, "a restore with --kafka --acls applies the ACLs and quotas")
        return
    acls = len(plan.deny) + len(plan.allow)
    verb = "would be applied" if dry_run else "applied"
    yield f"{verb}: {counted(acls, 'ACL')} and {counted(len(plan.quotas), 'quota')}"
    if acls:
        yield _ENFORCEMENT
    yield from (f"WARNING: {warning}" for warning in plan.warnings)
    yield from plan.describe_logins()


# --- Describes the groups that a restore recovers, and those that the archive or the target lacks.
def groups_document(clamped: RestoredOffsets | None) -> dict[str, Any] | None:
    """Return the `groups` entry of the --json document."""
    if clamped is None:
        return None
    return {
        "taken_ms": clamped.taken_ms,
        "groups": len({group.group for group in clamped.groups}),
        "offsets": clamped.offsets,
        "set_back": len(clamped.lowered),
        "lowered": list(map(asdict, clamped.lowered)),
        "unverified": list(map(asdict, clamped.unverified)),
        "dropped": clamped.dropped,
        "reset_to_log_start": [
            {"group": group, **asdict(name)} for group, names in clamped.reset.items() for name in names
        ],
    }


def format_groups(clamped: RestoredOffsets) -> str:
    count = len({group.group for group in clamped.groups})
    lowered = f", {len(clamped.lowered)} lowered" if clamped.lowered else ""
    return f"{counted(clamped.offsets, 'offset')} of {counted(count, 'group')}{lowered}"


def other_groups_document(others: OtherGroups) -> dict[str, Any]:
    shares = groups_document(others.shares)
    names = {"restored": [group.group for group in others.restored], "not_restored": others.not_restored}
    return {
        "share_groups": shares and shares | names,
        "unarchived_groups": dict(others.archived.inventory.unarchived),
    }


def describe_other_groups(others: OtherGroups) -> Iterator[str]:
    if others.shares is not None and others.restored:
        names = list_names([printable(group.group) for group in others.restored])
        subject = counted(len(others.restored), "share group continues", "share groups continue")
        yield f"{subject} at the start offsets of {format_utc(others.shares.taken_ms)}: {names}"
    yield from (f"WARNING: {line}" for line in _list_warnings(others))


def _list_warnings(others: OtherGroups) -> Iterator[str]:
    yield from others.archived.inventory.describe_unarchived()
    if not others.is_for_kafka:
        shares = () if others.shares is None else others.shares.groups
        streams = others.archived.inventory.streams_groups & others.consumer_groups
        yield from describe_unsupported_groups(GroupInventory(share_groups=shares, streams_groups=streams))
    elif others.not_restored:
        reason = "the directory is not formatted for them (Kafka 4.2 or later, or share.version=1)"
        if others.supports_shares:
            reason = "consumer groups have their names"
        names = list_names(list(map(printable, others.not_restored)))
        yield f"share groups are not recovered, because {reason}: {names}"


# --- Describes the topic settings that a restore applies and omits.
def describe_settings(settings: SettingsPlan) -> Iterator[str]:
    """Yield how the topics differ from the originals. Only the --json document lists the applied settings."""
    for name, topic in settings.topics.items():
        if topic.is_deleted:
            when = "in Kafka" if topic.deleted_ms is None else f"at {format_timestamp(topic.deleted_ms)}"
            yield f"topic {name}: DELETED {when}, but restored as a live topic; --exclude-topic omits it"
        if topic.is_refetched:
            yield f"topic {name}: REPLACED by `tierd refetch`, but restored as a live topic; --exclude-topic omits it"
    for names, skipped in group_topics({name: topic.skipped for name, topic in settings.topics.items()}):
        yield from describe_skipped(names, skipped)
    for other in settings.unarchived:
        shape = f"{counted(other.partitions, 'partition')}, replication factor {other.replication_factor}"
        values = _format_settings(sorted(other.effective.items())) or "unknown"
        yield f"topic {_escape(other.topic)}: NOT RESTORED, its records were not archived; {shape}; settings: {values}"


def describe_replicas(settings: SettingsPlan, *, is_for_kafka: bool) -> Iterator[str]:
    """Warn of the topics that had more than the one replica that a restore writes."""
    factors = {name: topic.source.replication_factor for name, topic in settings.topics.items() if topic.source}
    remedy = "add brokers, then run kafka-reassign-partitions.sh" if is_for_kafka else "tierd does not replicate"
    for factor in sorted({factor for factor in factors.values() if factor > 1}):
        names = [name for name, other in factors.items() if other == factor]
        subject = counted(len(names), "topic gets", "topics get")
        yield f"WARNING: {subject} 1 replica instead of {factor}: {list_some(names)}; {remedy}"


def settings_document(settings: SettingsPlan) -> dict[str, Any]:
    """Return the `topics` and `unarchived_topics` entries of the --json document."""
    topics = [
        {
            "topic": name,
            "deleted": topic.is_deleted,
            "replication_factor": topic.source and topic.source.replication_factor,
            "settings": topic.applied,
            "not_applied": [item.row() for item in topic.skipped],
        }
        for name, topic in settings.topics.items()
    ]
    unarchived = [
        {
            "topic": other.topic,
            "partitions": other.partitions,
            "replication_factor": other.replication_factor,
            "settings": other.effective,
        }
        for other in settings.unarchived
    ]
    return {"topics": topics, "unarchived_topics": unarchived}


def _format_settings(settings: Iterable[tuple[str, str]]) -> str:
    return " ".join(f"{_escape(name)}={_escape(value)}" for name, value in settings)


def _escape(text: str) -> str:
    return text if text.isprintable() else json.dumps(text)
