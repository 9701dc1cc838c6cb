"""Prints the result of `tierd replay --apply-settings` as text or as JSON."""

from collections.abc import Iterator, Sequence
from typing import Any

import click

from tierd.base.exit_codes import Exit
from tierd.base.text import counted, printable
from tierd.cli.commands.replay.report import describe_errors
from tierd.cli.common.output import print_json
from tierd.cli.common.read_notes import print_message
from tierd.tools.replay.settings_applier import TargetChange
from tierd.tools.replay.target_settings import describe_not_applied
from tierd.tools.restore.skipped_settings import format_topics, group_topics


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
