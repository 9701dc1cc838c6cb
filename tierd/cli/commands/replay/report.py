"""Prints the result of `tierd replay` as text or as JSON, for one topic and for several."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

import click

from tierd.base.errors import Exit, RemoteUnavailable, TierdError
from tierd.base.text import counted, printable
from tierd.cli.common.output import plain_table, print_json
from tierd.cli.common.read_notes import join_not_covered, print_message, print_not_covered, print_unverified
from tierd.cli.common.recoveries import NextStep, format_steps
from tierd.kafka_client.admin import describe_names
from tierd.reader.wal.view_scope import WalReport
from tierd.recovery.replay.group_offsets import GroupOutcome
from tierd.recovery.replay.record_checker import ALTERATIONS
from tierd.recovery.replay.replayer import TargetChange
from tierd.recovery.replay.request import AccessResult, ReplayRequest, ReplayResult
from tierd.recovery.replay.target_settings import describe_not_applied
from tierd.recovery.restore.topic_settings import format_topics, group_topics
from tierd.remote.format.group_offsets import GroupInventory
from tierd.status.text import size
from tierd.tiering.snapshots.restore_policy import (
    ArchivedAccess,
    describe_lowered,
    describe_unverified_commits,
    to_access_json,
)

if TYPE_CHECKING:
    from tierd.recovery.restore.cut.report import CutReport

_MAX_ROWS = 30
_DONE = (GroupOutcome.SET, GroupOutcome.UNCHANGED)
_SKIPPED = "an earlier run has left these records out permanently: "
_STOPPED = "the replay is incomplete; a partition ends at its first missing record unless --skip-missing is given"
_GROUP_OUTCOMES = {
    GroupOutcome.SET: "set",
    GroupOutcome.UNCHANGED: "already set",
    GroupOutcome.KEPT: "kept, because a consumer or another tool has committed; --overwrite-offsets overrides that",
    GroupOutcome.ACTIVE: "not set, because the group has members; stop them and repeat the command",
    GroupOutcome.INCOMPLETE: "not set, because the replay stopped earlier, at missing records",
    GroupOutcome.FAILED: "not set",
}


def print_refusal(
    results: Sequence[ReplayResult], others: Sequence[TierdError], *, has_acls: bool, as_json: bool
) -> Exit:
    """Report a run of several topics that has not passed its checks. The *others* belong to no topic."""
    refused = [{"topic": item.topic, "target": item.target, "error": str(item.error)} for item in results if item.error]
    summary = (
        f"{len(refused)} of {counted(len(results), 'topic')} cannot be replayed, so nothing was written; "
        "correct the causes, or omit these topics with --exclude-topic"
    )
    if has_acls:
        summary += ". With --acls, the targets must keep their names, and have no other records"
    lines = [*(line for error in others for line in str(error).splitlines()), summary]
    for line in (*describe_errors(results), *lines):
        print_message("tierd", line)
    if as_json:
        print_json({"error": "\n".join(lines), "exit": int(Exit.REFUSED), "refused": refused})
    return Exit.REFUSED


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a run that has passed its checks."""

    request: ReplayRequest
    results: Sequence[ReplayResult]
    cut: CutReport | None
    notes: Sequence[str]
    """They were printed during the run, so only the JSON document has them."""
    is_single: bool
    """Whether the command names exactly one topic, which has a report without a list of topics."""
    inventory: GroupInventory
    archived_access: ArchivedAccess
    access: AccessResult | None
    """None without `--acls`."""
    wal: WalReport | None = None
    next_steps: Sequence[NextStep] = ()

    @property
    def _has_inexact_group(self) -> bool:
        """Whether a group that this run sets does not match the cut."""
        groups = self.request.groups
        if self.cut is None or groups is None:
            return False
        return any(not groups or name in groups for name in self.cut.cut.list_inexact())

    @property
    def _is_complete(self) -> bool:
        if self.cut is not None:
            cut = self.cut.cut
            if cut.has_loss_outside_logs or cut.has_avoided_loss or cut.is_in_doubt or self.cut.has_other_records:
                return False
        if self._has_inexact_group or (self.wal is not None and self.wal.failures):
            return False
        return all(result.is_complete for result in self.results) and not (self.access and self.access.errors)

    def print(self, *, as_json: bool) -> Exit:
        results, cut = self.results, self.cut
        not_covered = join_not_covered({result.topic: result.not_covered for result in results})
        print_not_covered(cut.filter_notes(not_covered) if cut else not_covered, self.request.selection)
        print_unverified([item for result in results for item in result.unverified])
        for accepted in (item for result in results for item in result.missing if item.is_accepted):
            print_message("note", accepted)
        for result in (item for item in results if item.earlier_unevaluated):
            records = counted(result.earlier_unevaluated, "record")
            print_message(
                "note", f"earlier runs left out {records} of {result.topic}, as --where could not be evaluated"
            )
        for line in self._describe_problems():
            print_message("tierd", line)
        if as_json:
            print_json(self._build_document() | self._describe_run())
        else:
            lines = [*self._summarize(), *self._summarize_groups(), *(cut.lines() if cut else ())]
            lines += [*self._summarize_access(), *(self.wal.lines() if self.wal else ())]
            click.echo("\n".join([*lines, *format_steps(self.next_steps)]))
        if any(isinstance(result.error, RemoteUnavailable) for result in results):
            return Exit.BUCKET_SILENT
        return Exit.DONE if self._is_complete else Exit.FAILED

    def _describe_problems(self) -> Iterator[str]:
        results = self.results
        yield from describe_errors(results)
        yield from self.access.errors if self.access else ()
        missing = [(item, item in result.skipped_earlier) for result in results for item in result.unaccepted]
        yield from (f"{_SKIPPED if is_earlier else ''}{item}" for item, is_earlier in missing)
        passed = {item for result in results for item in (*result.skipped_earlier, *result.purge_losses)}
        if not (self.request.skip_missing or all(item in passed for item, _ in missing)):
            yield _STOPPED
        for kind, description in ALTERATIONS.items():
            if count := sum(result.altered[kind] for result in results):
                yield f"{counted(count, 'record has', 'records have')} {description}"
        offsets = [(result.target, item) for result in results for item in result.groups]
        sources = [item.source for _, item in offsets]
        yield from describe_lowered([source.lowered for source in sources if source.lowered])
        yield from describe_unverified_commits([source.unverified for source in sources if source.unverified])
        for target, item in offsets:
            if item.translation is not None and not item.translation.is_exact:
                yield (
                    f"group {item.source.group} may read records of {target}-{item.source.partition} again: "
                    "another producer or a retry wrote between the replayed records, their checkpoints were "
                    "summarized, or the archive has changed since"
                )

    def _summarize(self) -> Iterator[str]:
        results, dry_run = self.results, self.request.dry_run
        created = [item.created for item in results if item.created is not None]
        if not self.is_single:
            yield from self._format_table()
        if created:
            what = counted(len(created), "topic")
            if self.is_single:
                what = f"topic {created[0].name} with {counted(created[0].partitions, 'partition')}"
            yield f"{'would create' if dry_run else 'created'} {what}"
        totals, target = _totals(results), results[0].target if self.is_single else counted(len(results), "topic")
        records = f"{counted(totals['records'], 'record')} ({size(totals['bytes'])})"
        earlier = f", after {totals['earlier_records']} in earlier runs" if totals["earlier_records"] else ""
        yield f"{'would replay' if dry_run else 'replayed'} {records} into {target}{earlier}"
        if not self.is_single and (count := sum(not item.is_complete for item in results)):
            yield f"{counted(count, 'topic is', 'topics are')} NOT COMPLETE; correct the cause and repeat the command"

    def _format_table(self) -> Iterator[str]:
        """A long table has only the topics that need attention, and then the largest."""
        shown = self.results
        if len(shown) > _MAX_ROWS:
            shown = sorted(shown, key=lambda item: (item.is_complete, -item.size_bytes))[:_MAX_ROWS]
        rows = [
            (item.topic, item.target, str(item.records), size(item.size_bytes), self._state(item)) for item in shown
        ]
        yield from plain_table(("topic", "target", "records", "size", "result"), rows, (2, 3))
        if more := len(self.results) - len(rows):
            yield f"and {counted(more, 'more topic')} (--json lists all)"

    def _state(self, result: ReplayResult) -> str:
        if result.is_complete:
            return "ready" if self.request.dry_run else "complete"
        if result.error:
            return "failed"
        if result.unaccepted:
            return "records missing"
        return "not all decoded" if result.undecodable else "offsets not set"

    def _summarize_groups(self) -> Iterator[str]:
        """Yield a line for each group and outcome. Of many groups, only those that need attention have their own."""
        names = {item.source.group for result in self.results for item in result.groups}
        is_long = not self.is_single and len(names) > _MAX_ROWS
        found: dict[tuple[str, GroupOutcome, str], list[str]] = defaultdict(list)
        for result in self.results:
            for item in result.groups:
                name = f"{'share group' if item.source.is_share else 'group'} {printable(item.source.group)}"
                label = "all groups" if is_long and item.outcome in _DONE else name
                found[label, item.outcome, item.error or ""].append(result.target)
        for (label, outcome, error), targets in sorted(found.items()):
            text = "would be set" if self.request.dry_run and outcome is GroupOutcome.SET else _GROUP_OUTCOMES[outcome]
            where = "" if self.is_single or outcome in _DONE else f" in {describe_names('topic', set(targets))}"
            yield f"{label}: {counted(len(targets), 'offset')}{where} {text}" + (error and f": {error}")

    def _summarize_access(self) -> Iterator[str]:
        if (access := self.access) is not None:
            verb = "would add" if self.request.dry_run else "added"
            state = "; NOT COMPLETE" if access.errors else ""
            yield f"{verb} {counted(access.acls, 'ACL')} and {counted(access.quotas, 'quota')}{state}"
            yield from access.plan.describe_logins()

    def _describe_run(self) -> dict[str, Any]:
        """Return the JSON keys that belong to no topic."""
        return {
            "complete": self._is_complete,
            "wal": self.wal and asdict(self.wal),
            "consistent": self.cut and self.cut.document(),
            "unarchived_groups": dict(sorted(self.inventory.unarchived.items())),
            "access": self._describe_access(),
            "notes": self.notes,
            "next_steps": list(map(asdict, self.next_steps)),
        }

    def _describe_access(self) -> dict[str, Any]:
        access = self.access or AccessResult()
        is_applied = self.access is not None and not (access.errors or self.request.dry_run)
        document = to_access_json(
            self.archived_access, access.plan, is_applied=is_applied, acls=access.acls, quotas=access.quotas
        )
        return document | {"errors": access.errors}

    def _build_document(self) -> dict[str, Any]:
        request, results = self.request, self.results
        if self.is_single:
            return _topic_document(request, results[0])
        return {
            "dry_run": request.dry_run,
            **_totals(results),
            "topics": [_topic_document(request, item) | {"error": item.error and str(item.error)} for item in results],
        }


def describe_errors(results: Sequence[ReplayResult]) -> Iterator[str]:
    """An error that has ended several topics, such as an outage, is described once."""
    topics = defaultdict(list)
    for result in results:
        if result.error is not None:
            topics[str(result.error)].append(result.topic)
    for error, names in topics.items():
        yield f"{names[0] if len(names) == 1 else describe_names('topic', names)}: {error}"


def _totals(results: Sequence[ReplayResult]) -> dict[str, int]:
    return {
        "records": sum(item.records for item in results),
        "bytes": sum(item.size_bytes for item in results),
        "earlier_records": sum(item.earlier_records for item in results),
    }


def _topic_document(request: ReplayRequest, result: ReplayResult) -> dict[str, Any]:
    return {
        "topic": result.topic,
        "target": result.target,
        "dry_run": request.dry_run,
        "complete": result.is_complete,
        "created": result.created is not None,
        "replication_factor": result.replicas,
        "archived_replication_factor": result.archived_replicas,
        "restarted": result.is_restarted,
        "not_applied": [item.row() for item in result.not_applied],
        "transactional_id": None if request.at_least_once else result.transactional_id,
        "since_ms": request.selection.since_ms,
        "until_ms": request.selection.until_ms,
        **_totals([result]),
        "altered": {kind.value: result.altered[kind] for kind in ALTERATIONS},
        "final_marker": result.final_marker,
        "undecodable": result.undecodable,
        "unevaluated": result.unevaluated + result.earlier_unevaluated,
        "missing": [asdict(missing) for missing in result.missing],
        "not_covered": list(map(asdict, result.not_covered)),
        "unverified": [item.row() for item in result.unverified],
        "groups": [
            {
                "group": item.source.group,
                "share": item.source.is_share,
                "partition": item.source.partition,
                "source_offset": (item.source.lowered.committed if item.source.lowered else item.source.offset),
                "lowered": item.source.lowered and asdict(item.source.lowered),
                "unverified": item.source.unverified and asdict(item.source.unverified),
                "target_offset": item.translation and item.translation.offset,
                "exact": item.translation and item.translation.is_exact and not item.source.lowered,
                "existing_offset": item.existing,
                "outcome": item.outcome,
                "error": item.error,
            }
            for item in result.groups
        ],
    }


# --- Prints the result of `tierd replay --apply-settings` as text or as JSON.
def print_settings_report(
    targets: Sequence[TargetChange], notes: Sequence[str], *, dry_run: bool, as_json: bool
) -> Exit:
    """Print the result of `--apply-settings`, and return the exit code.

    *notes* were printed during the run, so only the JSON document has them.
    """
    results = [target.result for target in targets]
    for line in describe_not_applied({result.target: result.not_applied for result in results}):
        print_message("note", line)
    for line in describe_errors(results):
        print_message("tierd", line)
    is_complete = not any(result.error for result in results)
    if as_json:
        rows = list(map(_to_row, targets))
        print_json({"dry_run": dry_run, "complete": is_complete, "topics": rows, "notes": notes})
    else:
        click.echo("\n".join(_summarize(targets, dry_run=dry_run)))
    return Exit.DONE if is_complete else Exit.FAILED


def _summarize(targets: Sequence[TargetChange], *, dry_run: bool) -> Iterator[str]:
    described = {
        target.result.target: [
            f"{name} as the cluster's default" if value is None else f"{name}={value}"
            for name, value in target.changes.items()
        ]
        for target in targets
    }
    for names, settings in group_topics(described):
        yield f"{format_topics(names)}: {printable(', '.join(settings))}"
    count = sum(bool(target.changes) for target in targets)
    yield f"{'would change' if dry_run else 'changed'} the settings of {count} of {counted(len(targets), 'topic')}"


def _to_row(target: TargetChange) -> dict[str, Any]:
    result = target.result
    return {
        "topic": result.topic,
        "target": result.target,
        "applied": target.changes,
        "not_applied": [item.row() for item in result.not_applied],
        "error": result.error and str(result.error),
    }
