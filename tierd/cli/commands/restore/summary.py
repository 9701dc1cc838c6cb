"""The result of `tierd restore`, or its plan with --dry-run, as text and as JSON."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from tierd.archive.listing.vanished_partitions import VANISHED
from tierd.archive.verify.findings import FindingKind
from tierd.base.clock import format_utc
from tierd.base.ids import TopicPartition
from tierd.base.text import counted
from tierd.cli.commands.restore.access import RestoredAccess
from tierd.cli.commands.restore.group_offsets import format_groups, groups_document
from tierd.cli.commands.restore.other_groups import OtherGroups
from tierd.cli.commands.restore.topic_settings import describe_replicas, describe_settings, settings_document
from tierd.cli.common.output import format_offsets, size
from tierd.tiering.metadata.kafka_restore_policy import describe_lowered
from tierd.tools.restore.archived_metadata import ArchivedMetadata
from tierd.tools.restore.cut.consistent.cut_report import CutReport
from tierd.tools.restore.cut.consistent.recovery_point import list_names
from tierd.tools.restore.dropped_transactions import DroppedTransaction
from tierd.tools.restore.group_offsets import RestoredOffsets
from tierd.tools.restore.journal import RestoreJournal
from tierd.tools.restore.partition_directory import RestoredPartition
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan
from tierd.tools.restore.purged_records import describe_purges
from tierd.tools.restore.topic_selection import LeftOut
from tierd.tools.restore.topic_settings import SettingsPlan


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreSummary:
    plan: RestorePlan
    job: RestoreJournal
    metadata: ArchivedMetadata
    settings: SettingsPlan
    groups: RestoredOffsets | None
    other_groups: OtherGroups
    access: RestoredAccess
    dropped: Mapping[TopicPartition, Sequence[DroppedTransaction]]
    restored: Sequence[RestoredPartition] | None
    """None in a dry run."""
    predicted_failures: Sequence[str] = ()
    """In a dry run, why the restore would not exit with 0."""

    @property
    def is_incomplete(self) -> bool:
        unreadable = self.metadata.are_offsets_unreadable or self.metadata.are_settings_unreadable
        unreadable |= self._has_wal_failure
        has_gaps = any(partition.has_unaccepted_loss for partition in self.restored or ())
        has_vanished = bool(self._vanished) or self._has_loss_outside_logs
        return unreadable or has_gaps or has_vanished or bool(self.plan.unreadable or self.plan.broken_manifests)

    @property
    def _has_wal_failure(self) -> bool:
        return self.job.wal is not None and bool(self.job.wal.failures)

    @property
    def _vanished(self) -> list[PartitionRestorePlan]:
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

    def document(self) -> dict[str, Any]:
        """Return the --json document. End offsets are exclusive."""
        restored, cut = self.restored, self._cut
        return {
            "url": self.plan.url,
            "dry_run": restored is None,
            "ok": not (self.is_incomplete or self.predicted_failures),
            "predicted_failures": list(self.predicted_failures),
            "bytes": self.plan.size_bytes,
            "groups": groups_document(self.groups),
            **self.other_groups.document(),
            "access": self.access.document(dry_run=restored is None),
            "partitions": list(map(_planned_row, self.plan.partitions) if restored is None else map(_row, restored)),
            "dropped_transactions": [
                asdict(name) | asdict(txn) for name, dropped in self.dropped.items() for txn in dropped
            ],
            "wal": self.job.wal and asdict(self.job.wal),
            "consistent": cut and cut.document(),
            **settings_document(self.settings),
            "left_out": list(map(_left_out_row, self.plan.left_out)),
            "notes": [*self._metadata_notes(), *self._deletion_notes(), *self._timestamp_notes()],
            "not_covered": list(map(asdict, self.plan.not_covered)),
            "unverified": [item.row() for item in self.plan.unverified],
        }

    def print_text(self, to: Path, state_dir: Path) -> None:
        if self.restored is None:
            _print_planned_partitions(self.plan)
        else:
            _print_losses(self.restored)
        lines = (
            describe_settings(self.settings, state_dir, is_for_kafka=self.job.asked.is_for_kafka),
            self._metadata_notes(),
            self._deletion_notes(),
            self._timestamp_notes(),
            describe_lowered(() if self.groups is None else self.groups.lowered),
            self._dropped_lines(),
            () if self.job.wal is None else self.job.wal.lines(),
            () if self._cut is None else self._cut.lines(),
        )
        for line in (line for part in lines for line in part):
            click.echo(line)
        if self.restored is None:
            click.echo(f"would be restored: {self._format_total(self.plan.size_bytes)}")
            if self.predicted_failures:
                click.echo(f"FAILURE: the restore would not succeed: {'; '.join(self.predicted_failures)}")
            return
        total = self._format_total(sum(partition.size_bytes + partition.indexes_bytes for partition in self.restored))
        incomplete = sum(partition.has_unaccepted_loss for partition in self.restored)
        losses = f"; offsets are LOST in {counted(incomplete, 'partition')}" if incomplete else ""
        click.echo(f"restored to {to}: {total}{losses}")
        if self.is_repeatable:
            click.echo("if the missing objects can be put back, repeat this command before a broker uses the directory")
        if not self.job.asked.keep_ids:
            click.echo("the restored topics have new ids: they are separate logs from those in the bucket")

    def _deletion_notes(self) -> Iterator[str]:
        yield from self.plan.notes
        yield from describe_purges(self.plan)
        yield from (f"{item.name}: LOST: {VANISHED}" for item in self._vanished)
        for partition in self.plan.partitions:
            if (span := partition.undeleted) is not None:
                yield f"{partition.name}: includes the deleted {format_offsets(*span)}"
        for restored in self.restored or ():
            if (span := restored.plan.expired) is not None:
                offsets = format_offsets(*span)
                yield f"{restored.plan.name}: {offsets} expired or were deleted during the restore, and are left out"
        yield from (message for item in self.plan.left_out for message in item.messages)

    def _timestamp_notes(self) -> Iterator[str]:
        if names := [partition.name for partition in self.plan.partitions if partition.has_misdated]:
            yield f"{list_names(names)}: includes records that are dated after --until, but were appended before it"

    def _dropped_lines(self) -> Iterator[str]:
        outcome = "it is aborted" if self.job.asked.is_for_kafka else "tierd aborts it at startup"
        outcome = "it would be aborted" if self.restored is None else outcome
        for name, dropped in self.dropped.items():
            for txn in dropped:
                what = f"the transaction at offset {txn.first_offset} is still open (producer id {txn.producer_id})"
                yield f"{name}: {what}; {outcome}"

    def _metadata_notes(self) -> Iterator[str]:
        """Yield what is missing from the groups, the topic settings and the access rules."""
        if self.metadata.are_offsets_unreadable:
            yield "WARNING: consumer group offsets are in the bucket, but are unreadable and not restored"
        elif self.groups is None:
            yield "the bucket has no consumer group offsets for these topics; consumers start at auto.offset.reset"
        if self.groups is not None and self.job.cut_ms is not None:
            for group, names in self.groups.reset.items():
                yield (
                    f"WARNING: group {group!r} restarts at the log start offset of {list_names(names)}: the bucket "
                    f"has no offset that it committed there before the cut ({format_utc(self.job.cut_ms)})"
                )
        if self.metadata.are_settings_unreadable:
            yield "WARNING: Kafka's topic settings are in the bucket, but are unreadable and not restored"
        elif unknown := [name for name, topic in self.settings.topics.items() if not topic.is_known]:
            yield f"the bucket has no topic settings for {list_names(unknown)}; the defaults apply"
        yield from describe_replicas(self.settings, is_for_kafka=self.job.asked.is_for_kafka)
        yield from self.other_groups.lines()
        yield from self.access.lines(dry_run=self.restored is None)

    @property
    def _cut(self) -> CutReport | None:
        with_losses = [str(partition.plan.name) for partition in self.restored or () if partition.lost]
        return None if self.job.consistent is None else CutReport(self.job.consistent, self.job.asked, with_losses)

    def _format_total(self, size_bytes: int) -> str:
        offsets = "" if self.groups is None else f"; {format_groups(self.groups)}"
        topics = counted(len(self.plan.topics), "topic")
        return f"{topics}, {counted(len(list(self.plan.partitions)), 'partition')}, {size(size_bytes)}{offsets}"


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
        "segments": len(partition.segments),
        "bytes": partition.size_bytes,
        "missing": partition.missing,
        "consumed": partition.consumed,
        "purged": partition.purged_spans,
    }


def _row(restored: RestoredPartition) -> dict[str, Any]:
    offsets = {"log_start": restored.log_start, "log_end": restored.log_end, "markers": restored.markers}
    warnings = [{"start": gap.start, "stop": gap.stop, "reason": gap.reason} for gap in restored.warnings]
    missing = {"lost": [asdict(lost) for lost in restored.lost], "warnings": warnings, "expired": restored.plan.expired}
    return _planned_row(restored.plan) | offsets | {"topic_id": str(restored.topic_id)} | missing


def _print_planned_partitions(plan: RestorePlan) -> None:
    for partition in plan.partitions:
        contents = f"{counted(len(partition.segments), 'segment')}, {size(partition.size_bytes)}"
        reason = ", ending earlier in order not to split a transaction" if partition.is_end_lowered else ""
        cut = f"{reason}; the last offset in the bucket is {partition.source_end - 1}" if partition.is_cut else ""
        click.echo(f"{partition.name}: {format_offsets(partition.log_start, partition.log_end)}, {contents}{cut}")
        for start, stop in partition.missing:
            click.echo(f"{partition.name}: {format_offsets(start, stop)} are missing from the bucket", err=True)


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
