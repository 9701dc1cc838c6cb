"""`tierd status`: the state of the daemon and of each topic in both tiers, from a running daemon or from its files."""

import os
import shutil
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import StartRefused, UsageError
from tierd.base.garbage_collection import loading_modules
from tierd.cli.commands.status_text import Layout, format_details, format_overview
from tierd.cli.common.command_line import build_location_command
from tierd.cli.common.control_client import NotRunning, send_request
from tierd.cli.common.damage_advice import print_damage_advice
from tierd.cli.common.options import (
    add_stored_remote,
    has_files,
    json_option,
    location_options,
    remote_option,
    set_option,
    topic_option,
)
from tierd.cli.common.output import print_document, print_json
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.modes import describe_mode
from tierd.config.topic_names import find_unmatched, matches_any
from tierd.remote.format.failures import Operation
from tierd.remote.format.views import ClaimState
from tierd.status.document import StatusDocument
from tierd.status.problems import ProblemKind
from tierd.status.summary import Summary, summarize

_MIN_WIDTH = 40
_TOPIC_LISTS = ("partitions", "deleted_topics", "deleted_records", "excluded_topics")
"""The keys of the document that --topic filters."""


@click.command("status", epilog="Example: tierd status --data data --topic orders")
@location_options
@topic_option
@click.option("--partitions", "show_partitions", is_flag=True, help="Show every partition, and every problem in full.")
@click.option("--internal", "show_internal", is_flag=True, help="Also show Kafka's internal topics.")
@click.option("--check", is_flag=True, help="Exit with 1 unless the verdict is OK and there is no problem.")
@remote_option
@set_option
@json_option
def status(
    options: CommandLineOptions,
    topics: tuple[str, ...],
    show_partitions: bool,
    show_internal: bool,
    check: bool,
    as_json: bool,
) -> int:
    """Show a verdict, the recovery point, each topic's sizes and archive lag, and the current problems.

    The recovery point is the time to which a consistent recovery from the bucket would return now.

    The daemon does not have to be running. Without --check, the exit code is 0 whatever the verdict. End offsets are
    exclusive. Unknown values are shown as - (null in JSON). --topic shows the partitions of the selected topics.
    Without it, --json has every partition.

    With --remote, show the mirror or the watch mode nodes of that bucket, their archive lag, and the problems that the
    bucket records. This works on any machine with read access to the bucket. --check then also fails for a node
    that reports a problem, or has stopped reporting.
    """
    if options.remote is not None:
        if topics or show_partitions or show_internal:
            raise UsageError(
                "--remote shows only nodes and problems; to list the topics in a bucket, run `tierd ls --remote URL`"
            )
        with loading_modules():
            from tierd.cli.commands.status_remote import has_remote_problem, print_remote_status, read_remote_status

        remote_status = read_remote_status(options)
        print_document(remote_status, as_json, print_remote_status)
        return int(check and has_remote_problem(remote_status))
    settings = load(options)
    try:
        document = send_request(settings.control_socket, "status").result
    except NotRunning:
        if not has_files(settings):
            raise
        document = _read_stopped_status(settings)
    names = _match_topics(document, topics)
    selected = _select_topics(document, names) if names else document
    if as_json:
        print_json(selected)
        return int(check and summarize(document).has_problem)
    layout = Layout(width=_find_width(), show_internal=show_internal, topics=names)
    format_text = format_details if topics or show_partitions else format_overview
    summary = summarize(document)
    click.echo("\n".join(format_text(summary, layout)))
    _print_location_options(summary)
    if _may_be_damaged(summary.document):
        with suppress(StartRefused, OSError):  # the registry is unreadable, so the bucket is unknown
            print_damage_advice(add_stored_remote(settings), is_certain=_is_damaged(summary.document))
    return int(check and summary.has_problem)


def _print_location_options(summary: Summary) -> None:
    """The daemon writes the remedies, and does not know how this command has found it."""
    has_remedies = summary.document["problems"] or summary.document.get("unverified")
    command = build_location_command("COMMAND ...")
    if has_remedies and command.options:
        click.echo(f"note: run the commands above with the options of this one: {command}", err=True)


def _may_be_damaged(document: Mapping[str, Any]) -> bool:
    """Whether the daemon misses objects in a bucket that responds. An emptied bucket suspends all archiving."""
    problems = document["problems"]
    has_failed_claim = any(row["operation"] == Operation.CLAIM for row in document.get("failures") or ())
    is_claim_missing = document["claim"] == ClaimState.PENDING and not has_failed_claim
    is_suspended = is_claim_missing or any(
        row["kind"] == ProblemKind.UNARCHIVED and row.get("topic") is None for row in problems
    )
    has_losses = any(row["kind"] in (ProblemKind.LOST_IN_BUCKET, ProblemKind.ROTTEN_HEAD) for row in problems)
    return (is_suspended or has_losses) and not document.get("outage")


def _is_damaged(document: Mapping[str, Any]) -> bool:
    """A daemon without logs of its own also reports offsets that were never uploaded as lost in the bucket."""
    if describe_mode(document["mode"]).owns_logs:
        return _may_be_damaged(document)
    others = [row for row in document["problems"] if row["kind"] != ProblemKind.LOST_IN_BUCKET]
    return _may_be_damaged({**document, "problems": others})


def _read_stopped_status(settings: Settings) -> StatusDocument:
    with loading_modules():
        from tierd.daemon.offline.status import offline_status
        from tierd.daemon.offline.topics import add_bucket_status

    document = offline_status(settings)
    add_bucket_status(document, settings, SystemClock())
    return document


def _match_topics(document: Mapping[str, Any], patterns: Collection[str]) -> set[str]:
    """Return the topics that match one of *patterns*. Raise UsageError if a pattern matches none."""
    known = {row["topic"] for key in _TOPIC_LISTS for row in document.get(key) or ()}
    if unknown := find_unmatched(patterns, known):
        raise UsageError(f"there is no topic {unknown[0]!r}; run `tierd status` without --topic to list the topics")
    return {name for name in known if matches_any(name, patterns)}


def _select_topics(document: Mapping[str, Any], topics: Collection[str]) -> dict[str, Any]:
    """Return the document without the rows of other topics."""
    lists = {key: [row for row in document[key] if row["topic"] in topics] for key in _TOPIC_LISTS if document.get(key)}
    return {**document, **lists}


def _find_width() -> int | None:
    """Return the width of the terminal, or None for a pipe or file unless COLUMNS is set."""
    if not sys.stdout.isatty() and not os.environ.get("COLUMNS", "").isdigit():
        return None
    return max(_MIN_WIDTH, shutil.get_terminal_size().columns)
