"""`tierd status`: each partition's offsets and size in both tiers, from a running daemon or from its files."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any

import click
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from tierd.base.text import counted
from tierd.cli.common.control_client import NotRunning, send_request
from tierd.cli.common.fleet_output import format_fleet
from tierd.cli.common.options import has_files, json_option, location_options, remote_option, set_option
from tierd.cli.common.output import age, format_reason, format_refused_delete, plain_table, print_document, size
from tierd.config.load import CommandLineOptions, load
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.daemon.offline.status import offline_status
from tierd.remote.status.views import ClaimState
from tierd.tiering.model.excluded_topics import ExcludedTopic, summarize_exclusions

COLUMNS = (
    "partition",
    "log start",
    "local start",
    "copied to",
    "end",
    "local",
    "remote",
    "oldest not copied",
    "waiting",
)
_NUMERIC_COLUMNS = range(1, 7)
_MIN_TEXT_WIDTH = 12


@click.command("status", epilog="Example: tierd status --data data")
@location_options
@remote_option
@set_option
@json_option
def status(options: CommandLineOptions, as_json: bool) -> int:
    """Show each partition's offsets and size in both tiers, and why its next segment is not copied yet.

    The daemon does not have to be running. End offsets are exclusive. Unknown values are shown as - (null in JSON).

    With --remote, show only the watch mode nodes of that bucket and their archive lag. This works on any machine with
    read access to the bucket.
    """
    if options.remote is not None:
        from tierd.cli.commands.status_remote import print_remote_status, read_remote_status  # slow to import

        print_document(read_remote_status(options), as_json, print_remote_status)
        return 0
    settings = load(options)
    try:
        document = send_request(settings.control_socket, "status").result
    except NotRunning:
        if not has_files(settings):
            raise
        document = offline_status(settings) | {"failures": None}
    print_document(document, as_json, _print_status)
    return 0


def _print_status(document: Mapping[str, Any]) -> None:
    running = "running" if document["running"] else "not running"
    owner = f", epoch {_or_dash(document['epoch'])}, claim {_or_dash(document['claim'])}"
    if document["claim"] == ClaimState.NONE:
        owner = ""  # archive mode and watch mode do not claim the bucket
    click.echo(f"tierd {document['version']}, {running}{owner}")
    if document.get("trouble"):
        click.echo(document["trouble"])
    for directory in document.get("directories") or ():
        if directory["state"] == "offline":
            partitions = counted(directory["partitions"], "partition")
            click.echo(f"{directory['path']} is offline, with {partitions}: {directory['reason']}")
        elif not document["running"] and directory["id"] is None and not document["partitions"]:
            click.echo(f"{directory['path']} has no partitions and no directory id; check that it is a data directory")
    for line in format_fleet(document):
        click.echo(line)
    rows = list(_table_rows(document["partitions"]))
    console = Console()
    if console.is_terminal:
        console.print(terminal_table(rows))
    else:
        for line in plain_table(COLUMNS, rows, _NUMERIC_COLUMNS):
            click.echo(line)
    for line in _notes(document):
        click.echo(line)


def terminal_table(rows: Sequence[Sequence[str]]) -> Table:
    """Build a table that fits the terminal. Text columns are wrapped; numbers never are."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for number, name in enumerate(COLUMNS):
        is_text = number in (0, len(COLUMNS) - 1)
        table.add_column(
            name if is_text else name.replace(" ", "\n"),
            justify="right" if number in _NUMERIC_COLUMNS else "left",
            no_wrap=not is_text,
            overflow="fold",
            min_width=_MIN_TEXT_WIDTH if is_text else None,
        )
    for row in rows:
        table.add_row(*map(escape, row))
    return table


def _notes(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the problems and notes that are printed below the table."""
    for problem in document.get("problems") or ():
        yield f"{problem['where']}: {problem['detail']}"
    yield from filter(None, (space["detail"] for space in document.get("pin_space") or ()))
    yield from summarize_exclusions(ExcludedTopic(**row) for row in document.get("excluded_topics") or ())
    bucket = document.get("bucket") or {"notes": (), "delete_refused": ()}
    yield from map(format_refused_delete, bucket["delete_refused"])
    yield from (f"note: {note}" for note in bucket["notes"])
    yield from _compaction_summary(document["partitions"])
    if document.get("set_aside"):
        files = counted(
            document["set_aside"], "corrupt file or part of a file was", "corrupt files or parts of files were"
        )
        yield f"{files} quarantined at startup"


def _table_rows(partitions: Iterable[Mapping[str, Any]]) -> Iterator[list[str]]:
    """Yield the cells of each row. The online partitions of an internal topic are folded into one row."""
    for topic, group in groupby(partitions, key=lambda row: row["topic"]):
        rows = list(group)
        online = [row for row in rows if not row.get("offline")]
        if topic in LOCAL_ONLY_TOPICS and len(online) > 1:
            local, reason = size(sum(row["local_bytes"] or 0 for row in online)), _partition_cells(online[0])[-1]
            yield [f"{topic}-*", "-", "-", "-", "-", local, "-", "-", f"{len(online)} partitions; {reason}"]
            rows = [row for row in rows if row.get("offline")]
        yield from map(_partition_cells, rows)


def _partition_cells(row: Mapping[str, Any]) -> list[str]:
    offsets = [_or_dash(row[name]) for name in ("log_start", "local_start", "copied_to", "log_end")]
    waiting = row["waiting"]
    return [
        f"{row['topic']}-{row['partition']}",
        *offsets,
        size(row["local_bytes"]),
        size(row["remote_bytes"]),
        age(row.get("oldest_unarchived_ms", row["oldest_uncopied_ms"])),
        format_reason(waiting["reason"], waiting["detail"]) if waiting else "",
    ]


def _compaction_summary(rows: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield one summary line for all compacted partitions, if any of them has dirty bytes."""
    compacted = [(f"{row['topic']}-{row['partition']}", row["compaction"]) for row in rows if row.get("compaction")]
    dirty = [(stats["dirty_bytes"], name, stats["dirty_ratio"]) for name, stats in compacted if stats["dirty_bytes"]]
    if dirty:
        dirty_bytes, name, ratio = max(dirty)
        yield (
            f"compaction backlog: {len(dirty)} of {counted(len(compacted), 'compacted partition')}; "
            f"the largest is {name} with {size(dirty_bytes)}, {ratio:.0%} of its cleanable bytes"
        )


def _or_dash(value: object) -> str:
    return "-" if value is None else str(value)
