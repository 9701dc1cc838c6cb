"""`tierd compact`: makes a running daemon compact and merge segments now."""

from collections.abc import Iterator, Mapping
from typing import Any

import click

from tierd.base.text import counted
from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import format_offsets, print_document, progress_bar
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.status.text import format_reason, sanitize, size


@click.command("compact", epilog="Example: tierd compact customers --data data --dry-run")
@click.argument("topic", required=False)
@location_options
@dry_run_option
@json_option
def compact(options: CommandLineOptions, topic: str | None, dry_run: bool, as_json: bool) -> int:
    """Compact topics and merge small segments now, whatever their dirty ratio and age.

    The command does what the settings allow, in the bucket and on the local disk. It does not close active segments;
    run `tierd copy --wait --roll` first to include them. In watch mode, run it on every node.

    With TOPIC, it also compacts the history from before an upgrade or a promotion, and so does the daemon from then on.
    That history is deleted after tierd.delete.delay.ms.

    Exits with 3 if some of the work must wait. Segments that are locked or in a cold storage class are only listed.
    """
    socket = load(options).control_socket
    with progress_bar("compact") as update_progress:
        reply = send_request(socket, "compact", on_progress=update_progress, topic=topic, dry_run=dry_run)
    print_document(reply.result, as_json, _print_text)
    return reply.exit


def _print_text(result: Mapping[str, Any]) -> None:
    for row in result["partitions"]:
        name = f"{row['topic']}-{row['partition']}"
        before = f"{counted(row['segments_before'], 'segment')}, {size(row['bytes_before'])}"
        if row["segments_before"] and result["dry_run"]:
            click.echo(f"{name}: would read {before}, to compact or merge")
        elif row["segments_before"]:
            after = f"{counted(row['segments_after'], 'segment')}, {size(row['bytes_after'])}"
            click.echo(f"{name}: replaced {before}, by {after}; removed {counted(row['removed_records'], 'record')}")
        for line in format_unrewritten(row):
            click.echo(f"{name}: {line}")
    if result["detail"]:
        click.echo(format_reason(result["outcome"], result["detail"]), err=True)
    elif not result["partitions"]:
        click.echo("nothing to compact or merge in the bucket")


def format_unrewritten(document: Mapping[str, Any]) -> Iterator[str]:
    for item in document["not_rewritten"]:
        offsets = f"{format_offsets(item['start'], item['stop'])} ({size(item['bytes'])})"
        action = "compacted" if item["reason"] in ("history", "backup") else "compacted or merged"
        yield f"{offsets} are not {action}: {item['detail']}; next: {item['next']}"
    if document["rewrite_waits"]:
        yield f"compaction and merging wait: {sanitize(document['rewrite_waits'])}"
