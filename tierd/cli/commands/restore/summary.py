"""The result of `tierd restore`, or its plan with --dry-run, as text and as JSON."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from tierd.archive.listing.vanished_partitions import VANISHED
from tierd.archive.verify.findings import FindingKind
from tierd.base.clock import format_utc
from tierd.base.exit_codes import Exit
from tierd.base.offset_ranges import covers
from tierd.base.text import counted
from tierd.cli.commands.restore.access import access_document, describe_access
from tierd.cli.commands.restore.groups import (
    describe_other_groups,
    format_groups,
    groups_document,
    other_groups_document,
)
from tierd.cli.commands.restore.topic_settings import describe_replicas, describe_settings, settings_document
from tierd.cli.common.output import format_offsets
from tierd.status.text import size
from tierd.tiering.metadata.offset_clamping import describe_lowered, describe_unverified_commits
from tierd.tools.restore.cut.consistent.cut_report import CutReport
from tierd.tools.restore.cut.consistent.recovery_point import list_names
from tierd.tools.restore.partition_directory import RestoredPartition
from tierd.tools.restore.plan import PartitionRestorePlan
from tierd.tools.restore.purged_records import describe_purges
from tierd.tools.restore.result import RestoreResult
from tierd.tools.restore.topic_selection import LeftOut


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
